"""Semicolons that only end the lines of a CSV file."""

import pytest

from fedscale.data.custom.tables import delimited, parsing

ROWS = [f"{row % 3},{'ab'[row % 2]},{row / 4},{-row / 8}" for row in range(12)]
HEADER = "client,label,x,z"


def read(tmp_path, lines, label=""):
    (tmp_path / "d.txt").write_text("\n".join(lines))
    return delimited.read(str(tmp_path / "d.txt"), label)[0]


@pytest.mark.parametrize("separator", [",", "\t", ", "])
@pytest.mark.parametrize("end", [";", " ; ", ";;", ",;"])
@pytest.mark.parametrize("header", [[], [HEADER], [f"{HEADER};"]])
def test_they_are_not_part_of_the_table(tmp_path, header, end, separator):
    label = "label" if header else "2"
    expected = read(tmp_path, [HEADER] * len(header) + ROWS, label)
    lines = [*header, *(row + end for row in ROWS)]
    table = read(tmp_path, [line.replace(",", separator) for line in lines], label)
    assert table.drop_columns({"5"} & {*table.column_names}).equals(expected)
    # The file used to be misread, so its runs get other IDs.
    assert parsing.FileFormat.of(table).revision > parsing.FileFormat.of(expected).revision


def test_they_may_follow_words_if_they_end_every_line(tmp_path):
    table = read(tmp_path, [f"{row / 4},{'ab'[row % 2]};" for row in range(12)], "2")
    assert table["2"].to_pylist() == ["a", "b"] * 6


def test_source_code_keeps_them(tmp_path):
    table = read(tmp_path, ["label,text", *(f"{row % 2},x = {row};" for row in range(12))])
    assert table["text"][3].as_py() == "x = 3;"
    assert not parsing.FileFormat.of(table).revision


def test_they_remain_the_delimiter_beside_decimal_commas(tmp_path):
    table = read(tmp_path, ["label;x;", *(f"{row % 2};{row},5;" for row in range(12))])
    assert table["x"].to_pylist() == [row + 0.5 for row in range(12)]
    assert not parsing.FileFormat.of(table).revision
