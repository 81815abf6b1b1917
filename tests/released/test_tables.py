"""Each release's sweeps give the comparison tables that the release itself wrote for them."""

import tarfile
from pathlib import Path

import pandas as pd
import pytest

import fedscale as fs
from fedscale.core.keys import LATER
from tests.support.grids import assert_final_matches
from tests.support.summaries import summary_of

KEYS = fs.RunConfig().flat()
HERE = Path(__file__).parent
TABLES = {f"{path.parts[-3]}-{path.stem}": path for path in sorted(HERE.glob("*/tables/*.csv"))}
RESULTS = ["runs", "accuracy", "accuracy_std", "difference", "difference_ci", "bytes_sent"]
WITH_FINAL_TABLE = ("a9610d0", "ff312ef-runs", "ff312ef-searched", "326b504d", "940e61d4")
"""The table "final" is derived from the rounds, so each kind of sweep suffices, old and new."""


def settings(table):
    return sorted(name for name in table if name in KEYS or name in LATER)


def comparable(table, columns):
    table = table.sort_values(["name", *settings(table)])
    return table[["name", *settings(table), *columns]].reset_index(drop=True).astype({"name": str})


@pytest.mark.slow_except("326b504d-own")
@pytest.mark.usefixtures("without_corrections")
@pytest.mark.parametrize("name", TABLES)
def test_a_stored_sweep_has_the_recorded_rows_settings_and_differences(name, tmp_path):
    path = TABLES[name]
    for archive_path in path.parents[1].glob("*.tar.xz"):
        with tarfile.open(archive_path) as archive:
            archive.extractall(tmp_path, filter="data")
    folder = tmp_path / "results" / path.stem
    summary = summary_of(folder)
    if name.startswith(WITH_FINAL_TABLE):
        assert_final_matches(folder, summary)
    actual = summary.rows
    expected = pd.read_csv(path)
    if name.startswith("a9610d0"):
        expected["name"] = expected["name"].replace("fedavg", "fedavg_oneshot")
    if path.stem == "runs":  # Tables now show how the experiments of unrelated runs differ.
        actual = actual.drop(columns=[key for key in settings(actual) if key not in LATER])
    if name == "ff312ef-runs":  # That release also subtracted scores on different datasets.
        expected["difference"] = float("nan")
    columns = [column for column in RESULTS if column in expected]
    tables = comparable(actual, columns), comparable(expected, columns)
    pd.testing.assert_frame_equal(*tables, check_dtype=False, check_categorical=False, atol=1e-6)
