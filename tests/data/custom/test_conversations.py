"""Instruction data, chats and sentence pairs in the formats in which they are published."""

import json

import pandas as pd
import pytest

from fedscale.data.base import IID

Q, A = "what is the word for number {}", "the word for it is {}"


def write(path, row):
    rows = pd.DataFrame([json.loads(json.dumps(row).replace("{}", str(n))) for n in range(10)])
    if path.suffix == ".tsv":
        rows.to_csv(path, sep="\t", index=False)
    else:
        rows.to_json(path, orient="records", lines=".jsonl" in path.name)
    return str(path)


def first_example(name, **options):
    texts = IID(name=name, clients=2, **options).load().train.images[0]
    return [(m["role"], m["content"].replace("0", "{}")) for m in json.loads(texts[0])]


@pytest.mark.parametrize(
    ("file", "row"),
    [
        ("alpaca.json", {"instruction": Q, "input": "", "output": A, "text": Q + A}),
        ("dolly.jsonl.gz", {"instruction": Q, "context": None, "response": A, "tags": ["a"]}),
        ("a.tsv", {"Completion": A, "Prompt": Q}),
        ("a.jsonl", {"input": Q, "target": A}),
        ("a.tsv", {"input": Q, "target": A}),
        (
            "a.jsonl",
            {"messages": [{"role": "user", "content": Q}, {"role": "assistant", "content": A}]},
        ),
        ("a.json", {"conversations": [{"from": "human", "value": Q}, {"from": "gpt", "value": A}]}),
        ("qnli.tsv", {"index": "{}", "question": Q, "sentence": A}),
    ],
)
def test_formats_are_recognized(tmp_path, file, row):
    assert first_example(write(tmp_path / file, row)) == [("user", Q), ("assistant", A)]


def test_an_unclear_response_column_must_be_named(tmp_path):
    name = write(tmp_path / "a.jsonl", {"text": Q, "summary": A})
    with pytest.raises(ValueError, match=r"set data\.text=text\+summary"):
        first_example(name)
    assert first_example(name, text="text+summary") == [("user", Q), ("assistant", A)]


def test_an_unknown_role_is_named(tmp_path):
    with pytest.raises(ValueError, match="example 1: unknown role 'robot'"):
        first_example(write(tmp_path / "a.jsonl", {"messages": [{"role": "robot", "content": A}]}))


def test_a_test_file_without_the_label_column_gives_way_to_dev(tmp_path):
    pair = {"#1 String": Q, "#2 String": A}
    for split, extra in (("train", "Quality"), ("dev", "Quality"), ("test", "index")):
        write(tmp_path / f"{split}.tsv", {extra: "{}", **pair})
    assert "test.tsv is ignored" in " ".join(IID(name=str(tmp_path)).facts.notes)
