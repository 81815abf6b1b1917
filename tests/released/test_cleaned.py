"""A cleaned results folder with two versions of a method keeps its meaning."""

import runpy
from pathlib import Path

import pytest
from record_release import edit_method, run_until, version_statuses

import fedscale as fs
from fedscale.cli.main import cli
from fedscale.sweep.options import run_command


@pytest.fixture
def release(unpack_release, without_figures, monkeypatch):
    release = unpack_release("dade2ebb")
    monkeypatch.chdir(release.folder)
    return release


def test_the_same_runs_count(release):
    assert version_statuses("cleaned") == release.cleaned
    assert set(release.cleaned.values()) == {"current", "superseded", "stale"}
    current = {run_id for run_id, status in release.cleaned.items() if status == "current"}
    assert set(fs.load("cleaned/main")["run_id"]) == current


def test_the_earlier_code_can_be_restored(release):
    command = "runs show cleaned/ablation version_status=stale --restore copy"
    assert not run_command(cli, command.split())
    assert Path("copy/parts/mine.py").read_text() == Path("parts/mine.py").read_text()


@pytest.mark.slow
@pytest.mark.usefixtures("without_ray", "with_recorded_hashes")
def test_both_versions_are_reused_without_training(release):
    script = runpy.run_path("stopped.py")
    earlier = [run_id for run_id, status in release.cleaned.items() if status != "current"]
    assert run_until(script["MAIN"], "cleaned") == 0
    statuses = version_statuses("cleaned")
    assert {statuses[run_id] for run_id in earlier} == {"current"}

    edit_method(script["EDIT"])
    assert run_until(script["MAIN"], "cleaned") == 0
    assert version_statuses("cleaned") == release.cleaned
