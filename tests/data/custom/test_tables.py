"""CSV dialects, feature encoding, standardization and warnings for tabular data."""

import gzip
import logging
import unicodedata
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import fedscale as fs
from fedscale.data.custom import cached, loading, validation
from fedscale.data.custom.labels import hold_out
from fedscale.data.custom.metadata import ReadOptions
from fedscale.data.custom.table import BadDataError

pytestmark = pytest.mark.usefixtures("cache")

ROWS = 60
RNG = np.random.default_rng(0)
CLEAN = pd.DataFrame(
    {
        "alcohol": (RNG.integers(1100, 1480, ROWS) / 100),
        "ash": RNG.integers(100, 330, ROWS) / 100,
        "proline": RNG.integers(2780, 16800, ROWS) / 10,
        "label": np.array(["Barolo", "Grignolino", "Barbéra"])[np.arange(ROWS) % 3],
    }
)


def read(name, **options):
    """Return the features, each row's class name and the metadata."""
    facts = loading.inspect_dataset(str(name), ReadOptions(**options))
    result = cached.read(cached.entry_path(facts.sha256, ReadOptions(**options)))
    return np.asarray(result.items), np.array(facts.classes)[result.labels], facts


def text(**keys):
    return CLEAN.to_csv(index=False, **keys)


def lines(change):
    return "\n".join(change(text().splitlines())) + "\n"


def decimals(value):
    return f"{value:,.1f}".replace(",", " ").replace(".", ",").replace(" ", ".")


GERMAN = text(sep=";", decimal=",")
FORMS = {
    "as it is": text(),
    "with row numbers": CLEAN.to_csv(),
    "shuffled twice": CLEAN.to_csv(index_label="index"),
    "semicolons and decimal commas": GERMAN,
    "of Excel": b"\xef\xbb\xbf" + GERMAN.replace("\n", "\r\n").encode(),
    "tabs and decimal commas": text(sep="\t", decimal=","),
    "with its separator": "sep=;\n" + GERMAN,
    "a title": "Wines of 2024;;;\n;;;\n" + GERMAN,
    "a title and a date": "Exported: 2024-01-02\nBy: A. B.\n\n" + text(),
    "empty rows and columns": lines(
        lambda rows: [f"{row},," for row in [*rows[:9], ",,,", "", *rows[9:], ",,,", ",,,"]]
    ),
    "a separator at the end": lines(lambda rows: [rows[0], *(f"{row}," for row in rows[1:])]),
    "spaces": lines(lambda rows: [row.replace(",", " , ") for row in rows]),
    "quotes": text(quoting=1),
    "quotes after spaces": text(quoting=1).replace(",", ", "),
    "units": lines(lambda rows: [rows[0], "%,g/l,mg/l,", *rows[1:]]),
    "a total": lines(lambda rows: [*rows, "Total,120.1,55000,"]),
    "a remark below": lines(lambda rows: [*rows, "", "Source: the cellar"]),
    "thousands": CLEAN.assign(proline=CLEAN["proline"].map("{:,.1f}".format)).to_csv(index=False),
    "thousands with points": CLEAN.assign(proline=CLEAN["proline"].map(decimals)).to_csv(
        index=False, sep=";", decimal=","
    ),
    "old Macs": text().replace("\n", "\r"),
    "separate accents": unicodedata.normalize("NFD", text()),
    "row names of R": CLEAN.to_csv(quoting=1).removeprefix('"",'),
    "compressed": gzip.compress(text().encode()),
    "a repeated header": lines(lambda rows: [*rows[:20], rows[0], *rows[20:]]),
    "joined Excel files": "\ufeff" + lines(lambda r: [*r[:20], f"\ufeff{r[0]}", *r[20:]]),
}


@pytest.mark.parametrize("form", FORMS)
def test_csv_variants_match_the_clean_file(form):
    content = FORMS[form]
    path = Path("wine.csv.gz" if form == "compressed" else "wine.csv")
    path.write_bytes(content if isinstance(content, bytes) else content.encode())
    items, labels, facts = read(path)
    assert (items == CLEAN.iloc[:, :3].to_numpy(np.float32)).all()
    assert (labels == CLEAN["label"]).all()
    assert facts.about.startswith("3 columns are used: alcohol, ash, proline; label: label")


def test_integer_labels_sort_numerically():
    frame = CLEAN.assign(label=np.arange(ROWS) % 12)
    frame.to_csv("a.csv", index=False)
    frame.to_csv("b.csv", index=False, sep=";", decimal=",", float_format="%.2f")
    frame.to_parquet("a.parquet")
    result = [read(name) for name in ("a.csv", "b.csv", "a.parquet")]
    assert {facts.classes for *_, facts in result} == {tuple(map(str, range(12)))}


def test_unrecognized_label_column_requires_data_label():
    CLEAN.rename(columns={"label": "Qualité"}).to_csv("wine.csv", index=False)
    with pytest.raises(fs.ConfigError, match=r"alcohol, ash, proline, Qualité; set data\.label="):
        fs.preset("fedavg", **{"data.name": "wine.csv"})
    typed = unicodedata.normalize("NFD", "qualité")
    keys = {"data.name": "wine.csv", "data.label": typed, "data.clients": 3}
    run = fs.preset("fedavg", overrides={**keys, "backbone.name": "mlp"})
    assert run.data.dataset_metadata.classes == ("Barbéra", "Barolo", "Grignolino")
    for name, match in (("fashion", "data.label=x: .*table"), ("wine.csv", "matches data.label=x")):
        with pytest.raises(fs.ConfigError, match=match):
            run.replace({"data.name": name, "data.label": "x"})


def test_headerless_columns_are_numbered():
    CLEAN.to_csv("wine.csv", index=False, header=False)
    with pytest.raises(BadDataError, match="the columns are 1, 2, 3, 4; set"):
        loading.inspect_dataset("wine.csv")
    items, labels, _ = read("wine.csv", label="4")
    assert items.shape == (ROWS, 3) and (labels == CLEAN["label"]).all()
    CLEAN.iloc[:, ::-1].to_csv("wine.data", index=False, header=False, sep=" ")
    items, labels, _ = read("wine.data", label="1")  # space-separated, with the label first
    assert items.shape == (ROWS, 3) and (labels == CLEAN["label"]).all()


def test_y_and_n_values_are_not_a_header():
    """The UCI voting and mushroom files have no header but contain the value y."""
    votes = pd.DataFrame({n: [*"yn?yn"] * 12 for n in "abc"}).assign(party=["left", "right"] * 30)
    votes.iloc[:, ::-1].to_csv("votes.data", index=False, header=False)
    with pytest.raises(BadDataError, match="the columns are 1, 2, 3, 4; set"):
        loading.inspect_dataset("votes.data")
    _, labels, facts = read("votes.data", label="1")
    assert (labels == votes["party"]).all() and facts.train + facts.test == 60


def test_folder_of_split_tables_and_shards(caplog):
    """Kaggle and the Hugging Face Hub use these layouts."""
    Path("wine").mkdir()
    CLEAN[:45].to_csv("wine/train.csv", index=False)
    CLEAN[45:].drop(columns="label").to_csv("wine/test.csv", index=False)
    assert read("wine")[2].train == 36
    assert "test.csv is ignored: no label column" in caplog.text
    Path("wine/test.csv").unlink()
    Path("wine/train.csv").unlink()
    for part, rows in (("train-0-of-2", CLEAN[:20]), ("train-1-of-2", CLEAN[20:45])):
        rows.to_parquet(f"wine/{part}.parquet", index=False)
    CLEAN[45:].to_parquet("wine/test-0-of-1.parquet", index=False)
    items, labels, facts = read("wine")
    assert (facts.train, facts.test) == (45, 15) and (labels == CLEAN["label"]).all()
    assert (items == CLEAN.iloc[:, :3].to_numpy(np.float32)).all()


def test_categories_dates_and_missing_values_are_encoded(caplog):
    frame = CLEAN.assign(
        Id=np.arange(ROWS) + 500,
        soil=np.where(np.arange(ROWS) % 2, "clay", "chalk"),
        organic=np.arange(ROWS) % 5 > 2,
        picked=pd.date_range("2024-09-01", periods=ROWS).strftime("%d.%m.%Y"),
        sold=[f"{1 + n % 12:02}/{1 + n % 11:02}/{2000 + n}" for n in range(ROWS)],
        maker=[f"maker {n}" for n in range(ROWS)],
    )
    frame["ash"] = frame["ash"].astype(object)
    frame.loc[[3, 7], "ash"] = ["n/a", "-"]
    frame.to_csv("wine.csv", index=False)
    items, _, facts = read("wine.csv")
    assert items.shape == (ROWS, 3 + 2 + 1 + 1) and facts.shape == (7,)
    assert (items[:, 3] == 1 - np.arange(ROWS) % 2).all() and (items[:, 3:5].sum(1) == 1).all()
    assert (items[:, 5] == (np.arange(ROWS) % 5 > 2)).all()
    assert (items[:, 6] == np.arange(ROWS)).all()
    known = np.delete(np.arange(ROWS), [3, 7])
    assert items[3, 1] == items[7, 1] and abs(items[3, 1] - CLEAN["ash"][known].mean()) < 0.1
    for message in (
        "missing values (2 in column ash) are replaced by the training mean",
        "column soil is one-hot encoded as 2 features",
        "Id (an ID)",
        "sold (dates like 01/01/2000 may be day-first or month-first",
        "maker (60 distinct strings)",
    ):
        assert message in caplog.text


@pytest.mark.parametrize(
    "rows, match",
    [
        ("a;b;label\n1.234;5;x\n2.345;6;y\n", r"column a: 1\.234 may mean 1234 or a decimal"),
        ("a;b;label\n1,25;5;x\n2,5;1.75;y\n", "decimal commas and decimal points"),
        ("a,b,label\n1.2,5,x\nabout 2,6,y\n1.3,6,y\n", "a: 'about 2' in row 2 is not a number"),
        ("a,b,label\n1,2,x\n1,2,3,y\n", "row 2 has 4 values for 3 columns"),
        ("a,b,label\n", "no rows"),
        ("", "is empty"),
    ],
)
def test_ambiguous_or_malformed_files_are_rejected(rows, match):
    Path("odd.csv").write_text(rows)
    with pytest.raises(BadDataError, match=match):
        loading.inspect_dataset("odd.csv")


def test_guessed_thousands_separator_is_reported(caplog):
    Path("a.csv").write_text("a,label\n" + '"1,234",x\n"2,345",y\n"2,345",x\n' * 10)
    assert read("a.csv")[0].max() == 2345
    assert "column a: 1,234 is read as 1234" in caplog.text


@pytest.mark.slow
def test_large_file_with_decimal_commas():
    frame = pd.DataFrame(RNG.integers(0, 999, (20_000, 4)) / 8, columns=list("abcd"))
    frame.assign(label=np.arange(20_000) % 3).to_csv("a.csv", index=False, sep=";", decimal=",")
    items, *_ = read("a.csv")
    assert (items == frame.to_numpy(np.float32)).all()


def wine():
    """Return features on very different scales, and their labels."""
    labels = np.arange(120) % 2
    numbers = RNG.normal(size=(120, 4)) + 2 * labels[:, None]
    return numbers * [1, 1000, 0.001, 50] + [0, 5000, 0, 700], labels


def test_standardization_uses_training_statistics(caplog):
    numbers, labels = wine()
    numbers = np.concatenate([numbers, np.full((120, 1), 7.0), numbers[:, :1] > 0], axis=1)
    run = fs.preset(
        "fedavg",
        data=(numbers, labels),
        overrides={
            "backbone.name": "mlp", "data.clients": 4, "data.partition": "iid", "rounds": 10,
            "regime.participation": 1, "local.epochs": 3, "eval_every": 10,
        },
    )  # fmt: skip
    assert run.data.scale == "standard" and "data.scale=none" in caplog.text
    data = run.data.load()
    train, test = (next(s.groups(np.arange(len(s))))[1] for s in (data.train, data.test))
    assert np.allclose(train[:, :4].mean(0), 0, atol=1e-5) and np.allclose(train[:, :4].std(0), 1)
    assert not np.allclose(test[:, :4].mean(0), 0, atol=1e-3)  # test statistics are not used
    assert (train[:, 4] == 0).all() and {*np.unique(train[:, 5])} == {0, 1}
    result, plain = fs.run(run), fs.run(run.replace({"data.scale": "none"}))
    assert result.summary["accuracy_mean"] > 0.9 > plain.summary["accuracy_mean"] + 0.1
    model = fs.load_model(result)
    right = model(numbers).argmax(1).numpy() == labels
    assert right.mean() > 0.9 and plain.config.run_id != run.run_id
    fs.save_model(result, "m.safetensors")
    again = fs.load_model("m.safetensors")(numbers)
    assert (again == model(numbers)).all()


def test_well_scaled_features_keep_their_values_and_run_id(caplog):
    """The expected run ID is the one that earlier releases stored."""
    rng = np.random.default_rng(0)
    keys = {"backbone.name": "mlp", "data.clients": 4}
    labels = np.arange(40) % 4
    rng.integers(0, 255, (40, 8, 8), dtype=np.uint8)  # reproduces the original random stream
    run = fs.preset("fedavg", data=(rng.normal(size=(40, 5)), labels), overrides=keys)
    assert run.data.scale == "none" and run.run_id.endswith("85b2874daeac")
    assert "data.scale" not in caplog.text
    standard = run.replace({"data.scale": "standard"})
    assert standard.run_id != run.run_id
    assert standard.replace({"data.alpha": 1}).data.scale == "standard"
    assert fs.config.from_json(standard.json_text()) == standard
    CLEAN.to_csv("wine.csv", index=False)
    for typed, scale in (({"data.scale": "none"}, "none"), ({}, "standard")):
        other = run.replace(typed).replace({"data.alpha": 1}).replace({"data.name": "wine.csv"})
        assert other.data.scale == scale  # only an explicit setting carries over
    with pytest.raises(fs.ConfigError, match=r"data\.scale=standard: fashion has images"):
        run.replace({"data.name": "fashion", "data.scale": "standard"})


def test_outlier_is_reported_and_clipped(caplog):
    numbers, labels = wine()
    numbers[np.flatnonzero(~hold_out(labels))[0], 0] = 1e9
    run = fs.preset("fedavg", data=(numbers, labels), **{"backbone.name": "mlp", "data.clients": 2})
    assert "feature 1 has an extreme outlier (1e+09)" in caplog.text
    data = run.data.load()
    assert np.abs(next(data.train.groups(np.arange(96)))[1]).max() <= 10


@pytest.mark.parametrize("value", [1e4, 1e9, 1e20])
def test_an_outlier_of_any_size_is_found_but_not_in_a_constant_or_sparse_column(value):
    for seed in range(20):
        items = np.random.default_rng(seed).normal(size=(60, 3)).astype(np.float32)
        items[:, 1:] = 0.1
        items[0, :2] = value
        notes = validation.find_problems(items, np.arange(60) % 2, np.arange(60) >= 50)
        assert [note.split()[1] for note in notes if "outlier" in note] == ["1"]


def test_channels_are_standardized_separately():
    bands = RNG.normal(size=(40, 13, 9, 9)) * np.arange(1, 14)[:, None, None] * 100
    run = fs.preset(
        "fedavg", data=(bands, np.arange(40) % 2), **{"backbone.name": "mlp", "data.clients": 2}
    )
    train = run.data.load().train
    result = next(train.groups(np.arange(len(train))))[1]
    assert np.allclose(result.std((0, 2, 3)), 1, atol=1e-4)
    assert train.scale.mean.shape == (13, 1, 1)


def test_common_data_mistakes_give_warnings(caplog):
    caplog.set_level(logging.WARNING)
    numbers, labels = wine()
    same = (np.concatenate([numbers, numbers]), np.concatenate([labels, labels]))
    frame = CLEAN.assign(target=CLEAN["label"].str.len())
    for data, message in (
        (same, "repeated samples stay on one side"),
        (frame, "left out: target (a copy of the label)"),
        ((numbers, np.where(np.arange(120) % 3, "cat", "cat?")), "'cat', 'cat?' are different"),
        (((numbers, labels), (numbers / 1e4 - 9, labels)), "on different scales"),
    ):
        metadata = loading.inspect_dataset(loading.register_dataset(data))
        is_mended = data is same or data is frame
        assert message in " ".join(metadata.notes)
        assert (message in " ".join(metadata.warnings)) != is_mended
        assert message in caplog.text, message
