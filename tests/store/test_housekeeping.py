"""`fedscale runs list`, `clean` and `remove`."""

import io
import shutil
from contextlib import suppress
from itertools import count

import pandas as pd
import pytest

import fedscale as fs
from fedscale.store.history import preferred
from fedscale.store.io import files, lock
from fedscale.store.parquet import packs
from fedscale.store.searches import selection_updates
from fedscale.store.searches.tuning import Selection
from tests.support import records
from tests.support.edited_project import fedscale


@pytest.fixture(scope="module")
def stored(tmp_path_factory):
    """Write two superseded runs and two current ones. Those of seed 0 are packed."""
    root = tmp_path_factory.mktemp("stored")
    ids = {}
    for seed in (0, 1):
        packs.pack(root, "s")
        for code in ("aaaa", "bbbb"):
            config = records.config(seed, rounds=4, name="rule.py:Rule", code=code)
            run_id = ids[code, seed] = records.write(root, "s", config, links=False)
            preferred.prefer_code(root / "s", [records.run_record(config)["config"]])
            for name in (f"_state/{run_id}.safetensors", f"_state/{run_id}.shards/a"):
                files.write_bytes(root / "s", name, bytes(1000))
    return root, ids


@pytest.fixture
def run_ids(stored, tmp_path, monkeypatch):
    """Copy the stored runs into the test's folder, and return their IDs by code and seed."""
    root, ids = stored
    monkeypatch.chdir(tmp_path)
    shutil.copytree(root, "results")
    return ids


def checkpoint_files(folder):
    return sorted(path for path in (folder / "results/s/_state").rglob("*") if path.is_file())


def test_lists_show_state_and_size(run_ids, capsys):
    assert fedscale("runs list") == 0
    assert "8.0 kB       2 completed, 2 superseded" in capsys.readouterr().out
    assert fedscale("runs list results/s aaaa seed=1,5") == 0
    _, _, row = capsys.readouterr().out.splitlines()
    expected = f"{run_ids['aaaa', 1]} completed superseded aaaa 2026-01-01 00:00 2.0 kB"
    assert row.split() == expected.split()


@pytest.mark.slow_except("sed=0")
@pytest.mark.parametrize("selectors", ["", "sed=0", "seed=7", "a", "dfrost", "aaaa unknown"])
def test_a_wrong_selector_removes_nothing(run_ids, tmp_path, capsys, selectors):
    assert fedscale(f"runs remove results {selectors} --yes") == 2
    assert capsys.readouterr().err.count("\n") == 1 and len(checkpoint_files(tmp_path)) == 8


@pytest.mark.slow_except("clean results aaaa-4")
@pytest.mark.parametrize(
    ("command", "left"), [("clean results aaaa", 4), ("remove results aaaa", 2)]
)
def test_deleting_asks_and_respects_the_lock(run_ids, tmp_path, monkeypatch, capsys, command, left):
    def answer(text, options=""):
        monkeypatch.setattr("sys.stdin", io.StringIO(text))
        return fedscale(f"runs {command} {options}")

    before = fs.load("results/s")
    assert [answer("\n"), answer(""), answer("y\n", "--dry-run")] == [0, 2, 0]
    output = capsys.readouterr().out
    assert run_ids["aaaa", 0] in output and "of 2 runs (4.0 kB)" in output
    with lock.hold_lock("results/s", lambda: None):
        assert answer("y\n") == 2
    assert len(checkpoint_files(tmp_path)) == 8
    assert answer("y\n") == 0
    kept = {path.stem for path in checkpoint_files(tmp_path)}
    assert kept == {run_ids["bbbb", 0], run_ids["bbbb", 1], "a"}
    assert fs.load("results/s").equals(before)
    assert len(fs.load("results/s", "runs", replaced=True)) == left


def test_plain_cleaning_lists_superseded_models_and_keeps_them(run_ids, tmp_path, capsys):
    assert fedscale("runs clean --yes") == 0
    output = capsys.readouterr().out
    assert [run_id in output for run_id in run_ids.values()] == [True, False, True, False]
    assert "2 superseded runs (4.0 kB)" in output and len(checkpoint_files(tmp_path)) == 8
    remedy = output.split("`")[1].removeprefix("fedscale ")
    assert fedscale(f"{remedy} --yes") == 0 and len(checkpoint_files(tmp_path)) == 4


@pytest.mark.slow
def test_an_unfinished_single_run_is_removed_only_by_its_id(run_ids):
    run_id = records.write("results", "runs", records.config(), status="running", upto=2)
    assert fedscale("runs remove results status=running --yes") == 2
    assert fedscale(f"runs remove results {run_id} --yes") == 0
    assert set(fs.load("results")["sweep"]) == {"s"}


@pytest.mark.slow
def test_tuning_another_method_warns_and_frees_no_further_checkpoint(run_ids, tmp_path, caplog):
    winner = Selection("fedavg", "", {}, [], "", [], {}, {})
    winner.content["method"] = "fedavg"
    for folder in ("results/new", "results/s", "results/s"):
        selection_updates.add(folder, [winner])
    (warning,) = caplog.messages
    assert "its earlier runs of dfrost count as unselected" in warning
    assert fedscale("runs clean results/s version_status=superseded --yes") == 0
    kept = {path.stem for path in checkpoint_files(tmp_path)}
    assert kept == {run_ids["bbbb", 0], run_ids["bbbb", 1], "a"}


class Killed(BaseException):
    pass


@pytest.mark.slow
def test_removing_survives_a_kill_before_any_change(run_ids, tmp_path):
    before = fs.load("results/s")
    shutil.move("results", "original")
    changes_left = 0

    def mortal(change):
        def call(*arguments):
            nonlocal changes_left
            changes_left -= 1
            if changes_left < 0:
                raise Killed
            return change(*arguments)

        return call

    for allowed in count():
        changes_left = allowed
        shutil.copytree("original", "results")
        with pytest.MonkeyPatch.context() as patch, suppress(Killed):
            for name in ("put", "delete_path", "remove_folder"):
                patch.setattr(files, name, mortal(getattr(files, name)))
            fedscale("runs remove results aaaa --yes")
            break
        completed = fs.load("results/s", where={"status": "completed"}, replaced=True)
        shown = completed[completed["version_status"] != "superseded"]
        assert shown.reset_index(drop=True).equals(before)
        assert set(completed.groupby("run_id").size()) == {4}
        if fedscale("runs remove results aaaa --yes") != 0:  # Only leftover rows remain.
            assert fedscale("runs clean --yes") == 0
        assert set(pd.read_parquet("results/s/rounds")["run_id"]) == {run_ids["bbbb", 0]}
        assert len(checkpoint_files(tmp_path)) == 4
        shutil.rmtree("results")
    assert allowed > 10
