"""Client IDs, label spellings, and folders with one table per client or shard."""

from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import fedscale as fs
from fedscale.data.custom import loading, opening
from fedscale.data.custom.table import BadDataError
from tests.data.custom.helpers import convert, label_names, warnings_of

pytestmark = pytest.mark.usefixtures("cache")

X = np.random.default_rng(0).integers(900, size=(60, 2)) / 4
TABLE = pd.DataFrame(X, columns=["a", "b"]).assign(label=["low", "high"] * 30)


def write(name, rows):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    if ".json" in name:
        rows.to_json(name, orient="records", lines=".jsonl" in name)
    elif name.endswith(".parquet"):
        rows.to_parquet(name)
    else:
        rows.to_csv(name, index=False, header=not name.endswith(".data"))
    return name.partition("/")[0]


@pytest.mark.slow_except("ids0-True")
@pytest.mark.parametrize(
    "ids, corrected",
    [
        (["1.1", "1.10"], True),
        (["1", "1.0"], True),
        (["1.1", "1.2"], False),
        (["9", "10"], False),
        (["007", "7"], False),
        (["1000", "1e3"], False),
        (["NA", "None"], False),
        (["12345678901234567890", "12345678901234567891"], False),
    ],
)
def test_distinct_client_ids_stay_distinct(ids, corrected):
    table = TABLE.assign(client=np.repeat(ids, 30))
    data = convert(write("t.csv", table))
    file_hash = opening.open_files(loading.resolve_path("t.csv"), loading.DEFAULT_OPTIONS)[1]
    assert (
        (data.metadata.sha256 != file_hash)
        == (loading.cached_metadata(file_hash) is None)
        == corrected
    )
    assert data.clients.tolist() == [0] * 30 + [1] * 30
    write("splits/train.csv", table)
    assert convert(write("splits/test.csv", table[50:])).clients[60:].tolist() == [1] * 10


@pytest.mark.slow
def test_parquet_with_100_000_clients():
    ids = np.random.default_rng(0).permutation(100_000)
    table = pd.DataFrame({"a": ids / 7, "label": ids % 2, "client": [f"u{n:06}" for n in ids]})
    write("many/train.parquet", table)
    data = convert(write("many/test.parquet", table[:100]))
    assert data.metadata.clients == 100_000 and data.clients.tolist() == [*ids, *ids[:100]]


@pytest.mark.parametrize(
    "layout", ["{c}/{s}.csv", "{s}/{c}.jsonl", "{c}_{s}.parquet", "clients/{c}/{s}.json"]
)
def test_train_and_test_table_per_client(layout):
    for index, (split, client) in enumerate((s, c) for s in ("train", "test") for c in "pqr"):
        write(f"sites/{layout.format(c=client, s=split)}", TABLE[10 * index : 10 * index + 10])
    data = convert("sites")
    assert (data.items == X).all() and (data.testing == (np.arange(60) >= 30)).all()
    assert (data.clients == np.arange(60) // 10 % 3).all() and not data.metadata.warnings


def test_headerless_table_per_client_with_an_unmeasured_column():
    write("sites/north.data", TABLE[:30])
    data = convert(write("sites/south.data", TABLE[30:].assign(b="?")), label="3")
    assert (data.items[:30] == X[:30]).all() and (data.clients == np.arange(60) // 30).all()
    assert np.allclose(data.items[30:, 1], X[:30, 1][~data.testing[:30]].mean())


def test_a_value_equal_to_the_label_position_is_not_a_header():
    table = TABLE.assign(a=[10, 11, 12, 3, *[20] * 56])
    assert label_names(convert(write("t.data", table), label="3")) == [*TABLE["label"]]


@pytest.mark.parametrize("extension", ["csv", "jsonl", "jsonl.gz", "json", "parquet"])
def test_shard_columns_are_matched_by_name(extension):
    write(f"t/train-0.{extension}", TABLE[:20])
    write(f"t/train-1.{extension}", TABLE.iloc[20:40, ::-1].rename(columns=str.upper))
    data = convert(write(f"t/test.{extension}", TABLE.iloc[40:, [1, 2, 0]]))
    assert (data.items == X).all() and label_names(data) == [*TABLE["label"]]
    assert (data.metadata.test, data.metadata.clients) == (20, 0)


@pytest.mark.parametrize(
    "first, message",
    [("a", "only one of a.csv and z.csv has column b"), ("train", "z.csv belongs to neither")],
)
def test_inconsistent_folders_are_rejected(first, message):
    write(f"t/{first}.csv", TABLE)
    with pytest.raises(BadDataError, match=message):
        convert(write("t/z.csv", TABLE.drop(columns="b")))


def test_labels_with_a_final_dot_are_merged():
    dotted = TABLE[40:].assign(label=TABLE["label"] + ".")
    for source in ((TABLE[:40], dotted), pd.concat([TABLE[:40], dotted])):
        data = convert(source)
        assert label_names(data) == [*TABLE["label"]] and "'low.'" in warnings_of(data)
        assert data.revision == 1


@pytest.mark.parametrize(
    "names, reported",
    [
        *(((a, b), True) for a, b in (("low", "low!"), ("a", "'a'"), ("non-smoker", "nonsmoker"))),
        *(((a, b), False) for a, b in (("C", "C#"), ("A", "A-"), ("$", "$$"), ("v1.2", "v12"))),
    ],
)
def test_other_punctuation_keeps_classes_apart(names, reported):
    data = convert((X, [*names] * 30))
    assert len(data.metadata.classes) == 2 and ("punctuation" in warnings_of(data)) == reported


def test_data_warnings_are_stored_with_every_run():
    keys = {"backbone.name": "mlp", "data.clients": 2, "rounds": 1}
    for seed in (0, 1):
        run = fs.run(fs.preset("fedavg", data=(TABLE, TABLE[:10]), seed=seed, **keys))
        assert "10 of 10 test samples are among the training samples" in run.summary["warnings"]
