"""References in loaded tables, and the ways in which users name the sweeps to read."""

import warnings

import pytest

import fedscale as fs
from fedscale.cli.main import cli
from fedscale.sweep.options import run_command
from tests.support import grids

EPS = "merge.epsilon"


@pytest.fixture
def root(tmp_path):
    for epsilon in (0.01, 0.1):
        grids.write(tmp_path, {EPS: epsilon}, 0, 0.5 + epsilon)
    grids.write(tmp_path, {"local.lr": 1e-20}, 0, 0.1, label="frozen")
    grids.write(tmp_path, {EPS: 0.5}, 0, 0.3, sweep="t")
    grids.write(tmp_path, {"method": "fedavg"}, 0, 0.2, sweep="t", label="plain")
    return tmp_path


def test_a_reference_with_the_swept_method_is_marked_and_can_be_excluded(root):
    with pytest.warns(UserWarning, match="'frozen' have the same method.*'reference': False"):
        final = fs.load(root / "s", "final")
    assert final.loc[final["reference"], "label"].tolist() == ["frozen"]
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        swept = fs.load(root / "s", "final", {"reference": False})
        assert len(fs.load(root / "s", "final", {"label": ["", "frozen"]})) == 3
        assert fs.load(root / "t", "final")["reference"].sum() == 1
    assert swept.groupby(EPS)["accuracy_mean"].mean().tolist() == pytest.approx([0.51, 0.6])
    assert fs.load(root / "s", where={"reference": True})["label"].tolist() == ["frozen"] * 2
    with pytest.raises(ValueError, match="filter by label"):
        fs.load(root / "s", where={"reference": "frozen"})


def test_a_list_of_folders_is_loaded_like_their_parent(root):
    where = {"reference": False}
    listed = fs.load([root / "s", str(root / "t")], "final", where)
    assert listed.equals(fs.load(root, "final", where))
    with pytest.raises(fs.ConfigError, match="takes one sweep's folder"):
        fs.effects(listed)


def test_compare_reads_the_folder_that_sweeps_write_by_default(root, monkeypatch):
    monkeypatch.setenv("FEDSCALE_RESULTS", str(root))
    assert fs.compare(sweep="t").to_frame().iloc[:, 0].tolist() == pytest.approx([30, 20])


@pytest.mark.slow
def test_the_report_command_takes_the_folder_of_one_sweep(root):
    assert not run_command(cli, ["report", str(root / "t")])
    assert [path.name for path in root.glob("figures/*.csv")] == ["t.csv"]
