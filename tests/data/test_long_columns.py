"""A long column is first judged by its first rows, which must not change how it is read."""

import datetime

import numpy as np
import pyarrow as pa
import pytest

from fedscale.data.custom import offsets
from fedscale.data.custom.table import BadDataError
from fedscale.data.custom.tables import delimited, month_names, parsing
from fedscale.data.custom.tables.frame import Frame, has_high_cardinality
from fedscale.data.custom.tables.string_columns import FIRST_ROWS, trim


def long_column(first, *later):
    return pa.chunked_array([[first] * FIRST_ROWS, list(later)], pa.string())


@pytest.mark.parametrize(
    ("first", "later", "mark", "expected"),
    [
        ("1.5", ["NA", "$1,200"], ".", [1.5, None, 1200]),
        ("1,5", ["", "1.200"], ",", [1.5, None, 1200]),
        ("", ["true", "False"], ".", [None, True, False]),
        (
            "",
            ["3/4/2020", "13/4/2020"],
            ".",
            [None, *(datetime.datetime(2020, 4, d) for d in (3, 13))],
        ),
        ("2020-01-02", ["soon", ""], ".", ["2020-01-02", "soon", None]),
    ],
)
def test_later_rows_count(first, later, mark, expected):
    values = parsing.parse_column("c", long_column(first, *later), mark).to_pylist()
    assert values == expected[:1] * FIRST_ROWS + expected[1:]


def test_a_typo_is_found_by_the_share_of_rows_and_not_of_distinct_values():
    with pytest.raises(BadDataError, match=f"'a' in row {FIRST_ROWS + 2} is not a number"):
        parsing.parse_column("c", long_column("1", "", *"abcdefghijklmnopqrstuvwxyz"))
    assert parsing.parse_column("c", long_column("one", "1", "2", "3")).type == pa.string()


def test_a_late_decimal_comma_counts():
    assert parsing.detect_decimal_mark({"c": long_column("1", "2,5")}, False) == (",", "")


def test_late_values_count_as_categories_and_dates():
    assert has_high_cardinality(long_column("a", *map(str, range(100))))
    assert month_names.parse_dates(long_column("3 May 2020", "soon")) is None
    dates = month_names.parse_dates(long_column("3 May 2020", "4 May 2020"))
    assert [date.day for date in dates[-3:].to_pylist()] == [3, 3, 4]


@pytest.mark.parametrize("space", [" ", "\t", "\u00a0"])
def test_every_kind_of_space_is_trimmed(space):
    assert trim(long_column("a", f"b{space}"))[-1].as_py() == "b"


def test_blocks_of_rows_are_encoded_in_order():
    sizes = np.arange(40_000) / 4
    is_red = sizes % 3 == 0
    frame = Frame(pa.table({"size": sizes, "colour": np.where(is_red, "red", "blue")}))
    features = frame.features(np.ones(len(frame), bool))
    np.testing.assert_array_equal(features.items, np.column_stack([sizes, ~is_red, is_red]))


def test_one_distant_value_does_not_hide_the_need_for_an_offset():
    values = 1.7e9 + np.arange(100_000) % 50
    values[0] += 1e6
    assert offsets.of_column(values) == 1.7e9


def test_a_row_may_be_longer_than_a_block(tmp_path):
    text = "é" * 2**21
    (tmp_path / "t.csv").write_text(f"text,label\n{text},1\nshort,0\n", "utf-8")
    table, _, _ = delimited.read_cells(str(tmp_path / "t.csv"))
    assert table["text"].to_pylist() == [text, "short"]
