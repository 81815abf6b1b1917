"""Oversized inputs are refused with their place and the limit, and smaller ones stay cheap."""

import gzip
import json
import tracemalloc

import numpy as np
import pyarrow as pa
import pyarrow.json
import pyarrow.parquet as pq
import pytest

import fedscale as fs
from fedscale.data import settings_files, size_limits, utf8
from fedscale.data.custom import hashing
from fedscale.data.custom.table import BadDataError
from fedscale.data.custom.tables import json_tables
from fedscale.data.custom.tables.table_files import read_table

ROWS = [{"a": row / 8, "note": "uv"[row % 2], "label": row % 2} for row in range(6000)]
WIDE_ROW = {f"k{key}": 1 for key in range(6000)}
CSV = "a,note,label\n" + "".join(f"{row['a']},{row['note']},{row['label']}\n" for row in ROWS)


def json_lines(rows):
    return "".join(json.dumps(row) + "\n" for row in rows)


@pytest.fixture
def read(tmp_path):
    def read(name, text):
        content = text.encode()
        (tmp_path / name).write_bytes(gzip.compress(content, 1) if ".gz" in name else content)
        return read_table(str(tmp_path / name))[0]

    return read


OVERSIZED = {
    "numbers.csv": (lambda: "0.5," * 100_000 + "1", "line 1 has 100,001 columns.* 100,000"),
    "numbers.txt": (lambda: "0.5 " * 100_001, "line 1 has 100,001 columns.* 100,000"),
    "name.csv": (lambda: "n" * 100_001 + CSV, "name of column 1 .* limit is 100,000"),
    "row.csv": (lambda: CSV + "1," + "x" * 16_000_000, "line 6,002 .* limit of 16.0 MB"),
    "row.csv.gz": (lambda: "a,label\r1,2\r" + "x" * 17_000_000, "line 3 .* limit of 16.0 MB"),
    "header.csv": (
        lambda: CSV.replace("\n", "," + ",".join(WIDE_ROW) + "\n", 1),
        "6,003 columns.* limit is 100 times",
    ),
    "first.jsonl": (lambda: json_lines([WIDE_ROW, *ROWS]), "number 1 has 6,000.* 100 times"),
    "last.jsonl": (lambda: json_lines([*ROWS, WIDE_ROW]), "number 6,001 has 6,000.* 100 times"),
    "last.json": (lambda: json.dumps([*ROWS, WIDE_ROW]), "number 6,001 has 6,000.* 100 times"),
    "lists.json": (lambda: json.dumps([[1, 2]] * 6000 + [[1] * 6000]), "row 6,001 has 6,000"),
    "ids.jsonl": (
        lambda: json_lines({"ratings": {key: 1}} for key in WIDE_ROW),
        "column ratings have 6,000 different keys",
    ),
    "deep.jsonl": (lambda: '{"a": 1}\n{"a": ' + "[" * 100, "line 2, .* more than 100 levels"),
    "integer.json": (lambda: '\n[{"a": ' + "1" * 5000 + "}]", "line 2 .* more than 4,300 digits"),
}


@pytest.mark.parametrize("name", OVERSIZED)
def test_a_refusal_names_the_place_and_the_limit(read, name):
    make_text, message = OVERSIZED[name]
    with pytest.raises(BadDataError, match=message):
        read(name, make_text())


@pytest.mark.parametrize("kind", ["csv", "jsonl", "json", "parquet", "categories"])
def test_a_long_cell_is_refused_in_every_format(read, kind, tmp_path, monkeypatch):
    monkeypatch.setattr(size_limits, "MAX_EXAMPLE_BYTES", 1000)
    rows = [*ROWS[:4], {"a": 1.5, "note": "x" * 2000, "label": 1}]
    table = pa.Table.from_pylist(rows)
    if kind == "categories":
        table = table.set_column(1, "note", table["note"].dictionary_encode())
    pq.write_table(table, tmp_path / "d.parquet")
    texts = {"csv": table.to_pandas().to_csv(), "jsonl": json_lines(rows), "json": json.dumps(rows)}
    with pytest.raises(BadDataError, match=r"column note: row 5 has 2\.0 kB .* limit is 1\.0 kB"):
        read(f"d.{kind}", texts[kind]) if kind in texts else read_table(f"{tmp_path}/d.parquet")


def test_the_columns_of_parquet_are_counted_before_it_is_read(tmp_path, monkeypatch):
    pq.write_table(pa.Table.from_pylist(ROWS), tmp_path / "d.parquet")
    monkeypatch.setattr(size_limits, "MAX_COLUMNS", 2)
    monkeypatch.delattr(pq, "read_table")
    with pytest.raises(BadDataError, match=r"^the table has 3 columns, but the limit is 2"):
        read_table(str(tmp_path / "d.parquet"))


@pytest.mark.parametrize("name", ["d.csv", "d.csv.gz", "d.json"])
def test_a_text_that_exceeds_memory_is_refused(read, name, monkeypatch):
    monkeypatch.setattr(utf8, "process_memory", lambda: 6 * 10**6)
    with pytest.raises(BadDataError, match=r"more than 2\.0 MB of text, which is the limit"):
        read(name, "1,2\n" * 10**6)


@pytest.mark.parametrize(("slot", "kind"), [("graph", "edge_list"), ("devices", "csv")])
def test_a_large_file_of_settings_is_refused(slot, kind, tmp_path, monkeypatch):
    monkeypatch.setattr(settings_files, "MAX_SETTINGS_FILE_BYTES", 1000)
    (tmp_path / "d.csv").write_text("0,1\n" * 500)
    with pytest.raises(fs.ConfigError, match=r"the file has 2\.0 kB, but the limit is 1\.0 kB"):
        fs.preset("dpsgd", **{f"{slot}.name": kind, f"{slot}.file": str(tmp_path / "d.csv")})


def test_empty_cells_at_the_end_of_the_header_are_not_padded(read):
    expected = read("plain.csv", CSV)
    tracemalloc.start()
    table = read("d.csv", CSV.replace("\n", "," * 16_000 + "\n", 1))
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert table.equals(expected)
    assert peak_bytes < 30 * 10**6  # Padding would take 8 bytes for each of 96 million cells.


def test_repeated_names_do_not_grow_without_bound(read):
    table = read("d.csv", "a," * 1100 + "label\n" + ("1.5," * 1100 + "x\n"))
    assert table.column_names[:3] == ["a", "a.1", "a.1.1"]
    assert table.column_names[-2:] == ["a.1100", "label"]


@pytest.mark.parametrize(
    ("first", "last"),
    [(1, 2), (1, 1.5), (1.5, 1), (None, 1), ("2020-01-02", "x"), ("x", "2020-01-02"), ([], [1])],
)
@pytest.mark.parametrize("extra", [{}, {"b": 1}])
def test_the_first_lines_of_json_do_not_decide_its_types(first, last, extra, tmp_path, monkeypatch):
    monkeypatch.setattr(json_tables, "_SAMPLE_BYTES", 1)
    path = tmp_path / "d.jsonl"
    path.write_text(json_lines([{"a": first}, {"a": last} | extra]))
    assert json_tables._parse_lines(str(path)).equals(pyarrow.json.read_json(path))


def test_one_long_string_does_not_widen_the_others_for_hashing():
    strings = np.array(["a"] * 2000 + ["x" * 10**6], object)
    assert sum(memoryview(chunk).nbytes for chunk in hashing._chunks([strings])) < 2 * 10**6
    ordinary = np.array(["a", "bcd"], object)
    assert hashing.hash_arrays(ordinary) == hashing.hash_arrays(ordinary.astype(str))
