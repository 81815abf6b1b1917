"""Dates and labels of another task are read correctly, or named in a message."""

import re

import numpy as np
import pandas as pd
import pytest

import fedscale as fs
from fedscale.data.custom.preprocessing import Preprocessor
from fedscale.data.custom.table import BadDataError
from tests.data.custom.helpers import convert, is_corrected, warnings_of


@pytest.fixture(autouse=True)
def _empty_folder_and_cache(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


def table(name="rows.csv", **columns):
    rng = np.random.default_rng(0)
    frame = pd.DataFrame({"weight": rng.normal(size=60), "label": np.arange(60) % 2} | columns)
    frame.to_csv(name, index=False)
    return name


@pytest.mark.parametrize("split", [{}, {"split": ["train"] * 50 + ["test"] * 10}])
@pytest.mark.parametrize(
    ("labels", "task"),
    [
        (np.arange(60) * 7, "if so, set task.name=regression"),
        ([f"${1000 * n:,}" for n in range(1, 61)], "plain numbers, and set task.name=regression"),
        ([f"the answer is number {n}" for n in range(60)], "language model"),
        ([f"c{n};c{n + 1}" for n in range(29)] + [f"c{n}" for n in range(31)], "multi-label"),
    ],
)
def test_labels_of_another_task_are_named_first(labels, task, split):
    with pytest.raises(BadDataError, match=f"{task}.*; classification fails because"):
        convert(table(label=labels, **split))


def test_a_misspelled_class_is_not_taken_for_another_task():
    labels = ["cat", "dog"] * 29 + ["cat", "dgo"]
    with pytest.raises(BadDataError, match=r"^class dgo .*; check its spelling"):
        convert(table(label=labels, split=["train"] * 50 + ["test"] * 10))


DAYS = pd.Timestamp("2023-11-03") + pd.to_timedelta(np.arange(60) * 9, "D")


@pytest.mark.parametrize(
    "spelling",
    [
        *("%d %b %Y", "%d %B %Y", "%b. %d, %Y", "%A, %B %dth, %Y", "%d-%b-%Y", "%d%b%Y"),
        *("%Y-%b-%d", "%d\xa0%b\xa0%Y", "%d %b %Y 18:30", "%d %B %Y, 06:30:15"),
    ],
)
def test_dates_with_month_names_equal_iso_dates_and_get_a_new_hash(spelling):
    time = "".join(re.findall(r" [\d:]+$", spelling))
    written = ["N/A", *DAYS[1:].strftime(spelling)]
    data = convert(table(visit=written))
    expected = convert(table("iso.csv", visit=["", *DAYS[1:].strftime(f"%Y-%m-%d{time}")]))
    np.testing.assert_array_equal(data.items, expected.items)
    assert is_corrected("rows.csv") and not is_corrected("iso.csv")

    saved = {"kinds": [["float32", [2]]], "preprocessing": data.metadata.preprocessing}
    np.testing.assert_array_equal(Preprocessor(saved)("rows.csv"), expected.items)


@pytest.mark.parametrize(
    "visits", [DAYS.strftime("%d-%b-%y"), [*DAYS[1:].strftime("%d %b %Y"), "30 Feb 2024"]]
)
def test_unclear_dates_are_ignored_as_dates(visits):
    assert "are unclear or invalid" in warnings_of(convert(table(visit=visits)))


def test_dates_that_releases_used_as_categories_or_left_beside_a_text_stay_so():
    dates = DAYS.strftime("%d %b %Y")
    assert convert(table("few.csv", visit=np.resize(dates[:3], 60))).metadata.shape == (4,)
    assert not is_corrected("few.csv")
    kept = convert(table(visit=dates), keep_columns="visit")
    assert kept.metadata.shape == (1 + kept.metadata.train,)
    texts = [f"a report on case {n}" for n in range(60)]
    assert convert(pd.DataFrame({"text": texts, "visit": dates, "y": [0, 1] * 30})).metadata.texts


@pytest.mark.parametrize("size", [0, -1, float("inf"), "full"])
def test_a_request_for_a_full_batch_gets_a_hint(size):
    with pytest.raises(fs.ConfigError, match=r"for a full batch, set local.batch_size=1000000$"):
        fs.preset("fedavg", **{"local.batch_size": size})
