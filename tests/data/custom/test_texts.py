"""Text datasets from tables, folders, plain files and Python lists."""

import json
import os

import numpy as np
import pandas as pd
import pytest

import fedscale as fs
from fedscale.config import ConfigError
from fedscale.data.custom import loading
from fedscale.data.custom.loading import BadDataError
from fedscale.data.custom.metadata import ReadOptions
from tests.data.custom.helpers import is_corrected

TEXTS = [f'Part {n}, it said "so",\nand went on; {"é" * n}' for n in range(1, 13)]
LABELS = ["good", "bad", "bad"] * 4


pytestmark = pytest.mark.usefixtures("cache")


def read(name, options=loading.DEFAULT_OPTIONS):
    """Return the texts and class names of both splits in file order, and the metadata."""
    facts = loading.inspect_dataset(name, options)
    result = loading.load(name, facts.sha256, options)
    rows = np.concatenate([result.train.rows, result.test.rows])
    labels = np.concatenate([result.train.labels, result.test.labels])
    texts = [result.train.images[0][row] for row in range(len(rows))]
    classes = np.array(facts.classes)[labels[np.argsort(rows)]]
    return texts, classes.tolist(), facts


def write(form, frame):
    if form == "parquet":
        frame.to_parquet("t.parquet")
    elif form == "jsonl":
        frame.to_json("t.jsonl", orient="records", lines=True)
    elif form == "csv of Windows":
        frame.to_csv("t.csv", index=False, encoding="utf-8-sig", lineterminator="\r\n")
        return "t.csv"
    else:
        frame.to_csv(f"t.{form}", index=False, sep="\t" if form == "tsv" else ",")
    return f"t.{form}"


@pytest.mark.parametrize("form", ["csv", "tsv", "parquet", "jsonl", "csv of Windows"])
def test_text_column_is_read_exactly(form):
    frame = pd.DataFrame({"id": range(12), "text": TEXTS, "label": LABELS, "user": list("ab") * 6})
    texts, labels, facts = read(write(form, frame))
    assert texts == TEXTS
    assert labels == LABELS
    assert (facts.dtype, facts.clients, facts.train + facts.test) == ("text", 2, 12)


def test_unlabelled_test_table_is_used_only_with_unlabelled_training_data():
    for folder, labels in (("both", LABELS), ("none", None)):
        os.makedirs(folder)
        for name in ("train", "test"):
            frame = pd.DataFrame(
                {"text": TEXTS, **({"y": labels} if labels and name == "train" else {})}
            )
            frame.to_csv(f"{folder}/{name}.csv", index=False)
    result = read("both")[2]
    assert result.labelled and result.train + result.test == 12
    assert any("test.csv is ignored" in note for note in result.notes)
    result = read("none")[2]
    assert not result.labelled and (result.train, result.test) == (12, 12)


def test_stray_quotes_do_not_merge_rows():
    mark = '"'
    rows = [f"{n % 2}\t{mark * (n % 3 == 0)}the {n}{mark} pipe of {n}" for n in range(1, 13)]
    with open("t.tsv", "w") as file:
        file.write("\n".join(["label\tsentence", *rows]))
    assert read("t.tsv")[0] == [row[2:] for row in rows]


def test_stray_quotes_do_not_merge_rows_of_unequal_length():
    mark = '"'
    texts = [f"{mark * (n % 3 == 0)}the {n}{mark} pipe of {n}" for n in range(1, 13)]
    rows = [f"{n % 2}\t{text}" + "\t" * (n == 4) for n, text in enumerate(texts)]
    with open("t.tsv", "w") as file:
        file.write("\n".join(["label\tsentence", *rows]))
    assert read("t.tsv")[0] == texts
    assert is_corrected("t.tsv")


@pytest.mark.parametrize("form", ["a {}\tb", "one {}\n", 'one {}\n"Hi" she said'])
def test_quoted_cells_may_hold_tabs_and_line_breaks(form):
    texts = [form.format(n) for n in range(12)]
    pd.DataFrame({"label": LABELS, "text": texts}).to_csv("t.tsv", sep="\t", index=False)
    assert read("t.tsv")[0] == [text.strip() for text in texts]


def test_text_folders_by_class_or_client():
    for n, text in enumerate(TEXTS):
        for place in (f"classes/{LABELS[n]}", f"people/clients/{'ab'[n % 2]}"):
            os.makedirs(place, exist_ok=True)
            with open(f"{place}/{n}.txt", "w", newline="") as file:
                file.write(text.replace("\n", "\r\n"))
    texts, labels, _ = read("classes")
    assert sorted(zip(texts, labels, strict=True)) == sorted(zip(TEXTS, LABELS, strict=True))
    texts, _, facts = read("people")
    assert (facts.clients, facts.labelled) == (2, False)
    assert sorted(texts) == sorted(line for text in TEXTS for line in text.split("\n"))


def test_prose_is_split_into_paragraphs():
    paragraphs = [f"Speaker {n}:\nWell, {'so ' * n}it is, or not;\nwho knows?" for n in range(9)]
    with open("play.txt", "w", encoding="utf-8-sig") as file:
        file.write("\n\n".join(paragraphs))
    texts, _, facts = read("play.txt")
    assert texts == paragraphs
    assert not facts.labelled


def test_texts_passed_in_python():
    for data in ((TEXTS, LABELS), pd.DataFrame({"text": TEXTS, "label": LABELS})):
        name = loading.register_dataset(data)
        result = loading.load(name, loading.inspect_dataset(name).sha256)
        assert [*result.train.images[0]] == TEXTS


def test_text_column_selection():
    frame = pd.DataFrame({"size": [*range(3, 9)] * 2, "body": TEXTS, "title": TEXTS, "y": LABELS})
    frame.to_csv("t.csv", index=False)
    assert loading.inspect_dataset("t.csv").dtype == "float32"
    assert "set data.text=body to train on its texts" in " ".join(
        loading.inspect_dataset("t.csv").warnings
    )
    assert read("t.csv", ReadOptions(text="body"))[0] == TEXTS
    frame.drop(columns="size").to_csv("u.csv", index=False)
    refused = {
        "u.csv": ("", r"contain text \(body, title\); set data.text=NAME"),
        "t.csv": ("words", "no column matches data.text=words"),
    }
    for name, (column, message) in refused.items():
        with pytest.raises(BadDataError, match=message):
            loading.inspect_dataset(name, ReadOptions(text=column))


def test_empty_texts_are_reported():
    frame = pd.DataFrame({"text": [*TEXTS, None, " "], "label": [*LABELS, "bad", "bad"]})
    frame.to_parquet("t.parquet")
    assert "2 of 14 texts are empty (first: row 13)" in read("t.parquet")[2].notes


@pytest.mark.slow_except("3-20000-csv", "3-20000-tsv", "3-20000-jsonl")
@pytest.mark.parametrize("form", ["csv", "tsv", "jsonl"])
@pytest.mark.parametrize("row, repeats", [(0, 20_000), (0, 300_000), (3, 20_000), (3, 300_000)])
def test_long_texts_are_read_completely(form, row, repeats):
    texts = [*TEXTS[:row], "long book " * repeats + "end", *TEXTS[row + 1 :]]
    assert read(write(form, pd.DataFrame({"text": texts, "label": LABELS})))[:2] == (texts, LABELS)


@pytest.mark.pairwise
@pytest.mark.slow_except("False-t.json-utf-8", "False-t.jsonl-utf-8-sig", "True-t.json-utf-8-sig")
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("name", ["t.json", "t.jsonl"])
@pytest.mark.parametrize("lines", [False, True])
def test_json_is_read_by_content_with_or_without_a_byte_order_mark(encoding, name, lines):
    frame = pd.DataFrame({"text": TEXTS, "label": LABELS})
    with open(name, "w", encoding=encoding) as file:
        file.write(frame.to_json(orient="records", lines=lines, force_ascii=False))
    assert read(name)[:2] == (TEXTS, LABELS)


def test_non_text_models_reject_texts():
    with open("t.jsonl", "w") as file:
        file.writelines(json.dumps({"text": text}) + "\n" for text in TEXTS)
    for backbone in ("nano", "mlp", "cnn"):
        with pytest.raises(
            ConfigError, match=f"backbone.name={backbone}: this model cannot process"
        ):
            fs.preset("fedavg", **{"data.name": "t.jsonl", "backbone.name": backbone})


@pytest.mark.slow
def test_an_overlong_text_is_refused_when_the_table_is_read(tmp_path):
    (tmp_path / "d.csv").write_text("text\n" + "a short text\n" * 9 + "a" * 10_100_000)
    with pytest.raises(loading.BadDataError, match=r"row 10 has 10\.1 MB"):
        loading.inspect_dataset(str(tmp_path / "d.csv"))
