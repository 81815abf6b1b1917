"""Nested JSON: instances inside a row, and the limit on depth."""

import gzip
import json

import pytest

from fedscale.data.custom.table import BadDataError
from fedscale.data.custom.tables import columns, table_files
from fedscale.data.custom.text import conversations


@pytest.mark.parametrize(
    "instances",
    [
        [{"input": "a", "output": "b c"}, {"input": "", "output": "d"}],
        [{"input": "a", "output": ["b c", "other"]}, {"input": "", "output": ["d"]}],
        {"input": ["a", ""], "output": ["b c", "d"]},
    ],
)
def test_each_instance_is_an_example(instances, tmp_path):
    rows = [{"instruction": f"Please solve task {n} now.", "instances": instances} for n in (0, 1)]
    (tmp_path / "d.json").write_text(json.dumps(rows))
    frame = columns.to_split(table_files.read_table(str(tmp_path / "d.json"))[0]).items
    table = frame.columns.select(conversations.choose_columns(frame, "", False))
    assert [*map(conversations.as_pair, conversations.encode_examples(table))] == [
        (f"Please solve task {n} now.{context}", response)
        for n in (0, 1)
        for context, response in (("\n\na", "b c"), ("", "d"))
    ]


@pytest.mark.parametrize("name", ["d.json", "d.jsonl", "d.jsonl.gz"])
@pytest.mark.parametrize("depth", [99, 100, 100_000])
def test_depth_is_limited_and_brackets_in_strings_do_not_count(name, depth, tmp_path):
    text = '"[' * 300 + "\\"
    row = f'{{"text": {json.dumps(text)}, "meta": ' + '{"a":' * depth + "1" + "}" * depth + "}\n"
    content = (2 * row).encode()
    (tmp_path / name).write_bytes(gzip.compress(content) if name.endswith("gz") else content)
    if depth < 100:
        assert table_files.read_table(str(tmp_path / name))[0]["text"].to_pylist() == [text] * 2
    else:
        with pytest.raises(BadDataError, match="more than 100 levels"):
            table_files.read_table(str(tmp_path / name))


def test_a_deeply_nested_chat_in_a_cell_is_refused():
    with pytest.raises(BadDataError, match="not a valid JSON list"):
        conversations._parse_message_list('[{"role": ' + "[" * 100_000)
