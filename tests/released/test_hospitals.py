"""Results of release 0.10 with folds, DP-SGD and metrics by site keep their values."""

import runpy

import pytest
from record_release import run_until

import fedscale as fs

pytestmark = pytest.mark.filterwarnings("ignore:value roc_auc_score")


@pytest.fixture
def release(unpack_release, without_figures, monkeypatch):
    release = unpack_release("a3e8e23f")
    monkeypatch.chdir(release.folder)
    release.script = runpy.run_path("hospitals.py")
    return release


def assert_recorded_values(release):
    for name, rows in release.script["read"]("hospitals").items():
        expected = release.hospitals[name]
        if name == "effects":  # Intervals over folds now also cover the choice of samples.
            assert all(row[-1] >= old[-1] - 1e-5 for row, old in zip(rows, expected, strict=True))
            rows = [row[:-1] for row in rows]
            expected = [old[:-1] for old in expected]
        assert rows == [pytest.approx(row, abs=1e-5) for row in expected], name


def test_tables_and_models_have_the_recorded_values(release):
    assert_recorded_values(release)


@pytest.mark.slow
@pytest.mark.final_table(computed=False)
@pytest.mark.usefixtures("without_ray", "with_recorded_hashes")
def test_every_run_is_reused(release):
    for command in release.script["COMMANDS"]:
        assert run_until(command, "hospitals") == 0
    assert set(fs.load("hospitals/folds", "runs", replaced=True)["version_status"]) == {"current"}
    assert_recorded_values(release)
