"""`fedscale watch` shows a driver that is preparing, waiting or has stopped."""

import shutil
from contextlib import contextmanager, suppress

import pytest

import fedscale as fs
from fedscale.config.recording import recording
from fedscale.store import activity, housekeeping
from fedscale.store.io import files, lock
from tests.support import records
from tests.support.edited_project import fedscale, sweep

pytestmark = pytest.mark.usefixtures("project")


@contextmanager
def driver(stop_reason="", is_lock_lost=False):
    with (
        lock.hold_lock("results/real", lambda: None),
        activity.recorded("results/real", lambda: stop_reason, lambda: is_lock_lost),
    ):
        yield


@pytest.fixture
def watch(capsys):
    def output(arguments=""):
        capsys.readouterr()
        assert fedscale(f"watch --once {arguments}") == 0
        return " ".join(capsys.readouterr().out.split())

    return output


def test_a_sweep_without_runs_shows_its_state_and_reason(watch):
    with suppress(fs.ConfigError), driver():
        assert watch().startswith("real: no run yet; preparing (since 20")
        records.write("results", "trial", records.config())
        activity.report("waiting", "for a [bold] GPU")
        assert "UTC): for a [bold] GPU trial: 1 runs" in watch()
        raise fs.ConfigError("no node has started")
    output = watch("--sweep real")
    assert "stopped (since" in output and output.endswith("UTC): no node has started")


def test_a_sweep_with_runs_shows_only_what_its_runs_do_not(watch):
    records.write("results", "real", records.config())
    with driver("interrupted"):
        activity.report("training")
        assert "UTC" not in watch()
        activity.report("waiting", "all nodes were lost")
        assert "real: waiting" in watch()
    assert "UTC): interrupted" in watch()
    with driver():
        pass
    assert "UTC" not in watch()


def test_a_killed_driver_does_not_look_alive(watch):
    with driver():
        activity.report("waiting", "for a GPU")
        shutil.copytree("results", "killed")  # A kill leaves these files, but no lock.
    assert "stopped (after" in watch("killed") and "was waiting" in watch("killed")
    with housekeeping.locked("killed", ["real"]):
        assert activity.read("killed/real").state == "stopped"


def test_only_the_latest_driver_counts():
    with driver(is_lock_lost=True):
        files.write_bytes("results/real", activity.NAME, b"of another driver")
    assert files.read_bytes("results/real", activity.NAME) == b"of another driver"
    assert activity.read("results/real") is None
    activity._write("results/real", activity.Activity("stopped", "interrupted", "2020", "head"))
    assert activity.read("results/real")
    with recording("results/real", [], list):  # A command of an earlier release stores no state.
        assert activity.read("results/real") is None


@pytest.mark.slow
def test_a_sweep_stores_how_it_has_ended(monkeypatch):
    assert sweep("fedavg --seeds 0") == 0
    assert activity.read("results/main").state == "finished"

    def refuse(*_):
        raise fs.ConfigError("the data is missing")

    monkeypatch.setattr("fedscale.sweep.tune_runner.execute", refuse)
    assert sweep("fedavg --seeds 1-1") == 2
    assert activity.read("results/main").reason == "the data is missing"
