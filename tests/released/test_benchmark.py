"""A benchmark's baselines and results, as earlier releases stored them, stay valid."""

import runpy
import shutil
from pathlib import Path

import pandas as pd
import pytest

import fedscale as fs
from fedscale.cli.main import cli
from fedscale.sweep.options import run_command

VERSIONS = ("326b504d", "fd0c20b2", "dade2ebb", "d17800a2", "a3e8e23f")
FIRST_AND_LAST = VERSIONS[0], VERSIONS[-1]


@pytest.fixture
def release(request, unpack_release, without_figures, monkeypatch):
    release = unpack_release(request.param)
    monkeypatch.chdir(release.folder)
    release.script = runpy.run_path("benchmark.py")
    return release


def assert_recorded_table(table, release):
    expected = pd.DataFrame(release.benchmark).set_index("name")
    actual = table.set_index("name").loc[expected.index, expected.columns]
    assert len(table) == len(expected) >= 3
    pd.testing.assert_frame_equal(actual, expected, check_dtype=False, atol=1e-6)


@pytest.mark.slow_except("326b504d")
@pytest.mark.parametrize("release", VERSIONS, indirect=True)
def test_a_baseline_starts_from_its_stored_values_and_repeats_its_score(release):
    expected = pd.DataFrame(release.benchmark).set_index("name").loc["fedavg", "accuracy"]
    accepting = fs.Sweep("parts/mine.py:Mine", benchmark="benchmark.py:SMALL", baselines="stored")
    accepting.run(dry_run=True)
    configs = [fs.preset("fedavg", benchmark="benchmark.py:SMALL", seed=seed) for seed in (3, 5)]
    assert configs[0].local.lr != release.script["SMALL"].settings["local.lr"]
    scores = [fs.run(config).rounds["accuracy_mean"].iloc[-1] for config in configs]
    assert sum(scores) / 2 == pytest.approx(expected, abs=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("release", FIRST_AND_LAST, indirect=True)
@pytest.mark.usefixtures("without_ray")
def test_a_new_sweep_accepts_the_stored_baselines(release):
    shutil.rmtree("results")
    assert run_command(cli, release.script["COMPARE"].split()) == 0
    assert fs.load("results/own", "runs")["method"].tolist() == ["Mine", "Mine"]
    assert_recorded_table(pd.read_csv("results/figures/own.csv"), release)


@pytest.mark.slow
@pytest.mark.parametrize("release", FIRST_AND_LAST, indirect=True)
@pytest.mark.usefixtures("without_corrections")
def test_stored_results_are_exported_without_the_benchmark(release):
    for name in ("benchmark.py", "small.baselines.jsonl"):
        Path(name).unlink()
    export = "report results --sweep own --values accuracy,total_bytes_sent --versus fedavg"
    assert run_command(cli, export.split()) == 0
    table = Path("results/paper/own.tex").read_text()
    for accuracy in release.benchmark["accuracy"]:
        assert f"{100 * accuracy:.1f}" in table
