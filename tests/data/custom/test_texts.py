"""Texts that users bring: tables, folders and files of them, and what is refused."""

import json
import os

import numpy as np
import pandas as pd
import pytest

import fedscale as fs
from fedscale.config import ConfigError
from fedscale.data.custom import loading
from fedscale.data.custom.loading import BadData
from fedscale.data.custom.metadata import ReadOptions

TEXTS = [f'Part {n}, it said "so",\nand went on; {"é" * n}' for n in range(1, 13)]
LABELS = ["good", "bad", "bad"] * 4


@pytest.fixture(autouse=True)
def cache(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(loading, "held", {})
    monkeypatch.setattr(loading, "_looked", {})


def read(name, options=loading.AS_IS):
    """Texts of both halves in the order of the file, labels, clients, facts."""
    facts = loading.look(name, options)
    found = loading.load(name, facts.sha256, options)
    rows = np.concatenate([found.train.rows, found.test.rows])
    labels = np.concatenate([found.train.labels, found.test.labels])
    texts = [found.train.images[0][row] for row in range(len(rows))]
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
    elif form == "cp1252":
        frame.to_csv("t.csv", index=False, encoding="cp1252")
        return "t.csv"
    else:
        frame.to_csv(f"t.{form}", index=False, sep="\t" if form == "tsv" else ",")
    return f"t.{form}"


@pytest.mark.parametrize("form", ["csv", "tsv", "parquet", "jsonl", "csv of Windows", "cp1252"])
def test_a_column_of_texts_is_read_letter_by_letter(form):
    frame = pd.DataFrame({"id": range(12), "text": TEXTS, "label": LABELS, "user": list("ab") * 6})
    texts, labels, facts = read(write(form, frame))
    assert texts == TEXTS
    assert labels == LABELS
    assert (facts.dtype, facts.clients, facts.train + facts.test) == ("text", 2, 12)


def test_tables_for_training_and_testing_have_labels_both_or_none():
    for folder, half in (("both", LABELS), ("none", None)):
        os.makedirs(folder)
        for name in ("train", "test"):
            frame = pd.DataFrame(
                {"text": TEXTS, **({"y": half} if half and name == "train" else {})}
            )
            frame.to_csv(f"{folder}/{name}.csv", index=False)
    found = read("both")[2]
    assert found.labelled and found.train + found.test == 12
    assert any("test.csv is left out" in note for note in found.notes)
    found = read("none")[2]
    assert not found.labelled and (found.train, found.test) == (12, 12)


def test_quotes_that_are_marks_in_a_text_swallow_no_rows():
    mark = '"'
    rows = [f"{n % 2}\t{mark * (n % 3 == 0)}the {n}{mark} pipe of {n}" for n in range(1, 13)]
    with open("t.tsv", "w") as file:
        file.write("\n".join(["label\tsentence", *rows]))
    assert read("t.tsv")[0] == [row[2:] for row in rows]


def test_a_folder_has_texts_by_class_or_client():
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


def test_a_file_of_running_text_has_its_paragraphs():
    paragraphs = [f"Speaker {n}:\nWell, {'so ' * n}it is, or not;\nwho knows?" for n in range(9)]
    with open("play.txt", "w", encoding="utf-16") as file:
        file.write("\n\n".join(paragraphs))
    texts, _, facts = read("play.txt")
    assert texts == paragraphs
    assert not facts.labelled


def test_texts_given_in_python():
    for data in ((TEXTS, LABELS), pd.DataFrame({"text": TEXTS, "label": LABELS})):
        name = loading.give(data)
        found = loading.load(name, loading.look(name).sha256)
        assert [*found.train.images[0]] == TEXTS


def test_which_column_has_the_texts():
    frame = pd.DataFrame({"size": [*range(3, 9)] * 2, "body": TEXTS, "title": TEXTS, "y": LABELS})
    frame.to_csv("t.csv", index=False)
    assert loading.look("t.csv").dtype == "float32"
    assert read("t.csv", ReadOptions(text="body"))[0] == TEXTS
    frame.drop(columns="size").to_csv("u.csv", index=False)
    refused = {
        "u.csv": ("", "has texts in body, title; say data.text=NAME"),
        "t.csv": ("words", "has no column data.text=words"),
    }
    for name, (column, message) in refused.items():
        with pytest.raises(BadData, match=message):
            loading.look(name, ReadOptions(text=column))


def test_empty_texts_are_told():
    frame = pd.DataFrame({"text": [*TEXTS, None, " "], "label": [*LABELS, "bad", "bad"]})
    frame.to_parquet("t.parquet")
    assert "2 of 14 texts are empty, the first is 13" in read("t.parquet")[2].notes


def test_networks_for_other_data_refuse_texts():
    with open("t.jsonl", "w") as file:
        file.writelines(json.dumps({"text": text}) + "\n" for text in TEXTS)
    for backbone in ("nano", "mlp", "cnn"):
        with pytest.raises(ConfigError, match=f"backbone.name={backbone}: reads no texts"):
            fs.preset("fedavg", **{"data.name": "t.jsonl", "backbone.name": backbone})
