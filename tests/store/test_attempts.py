"""A replaced attempt changes no result, and the union of two folders loses none."""

import shutil
import time
from contextlib import suppress
from dataclasses import replace
from itertools import count

import pandas as pd
import pytest

import fedscale as fs
from fedscale.store import reuse
from fedscale.store.checkpoints import checkpoint
from fedscale.store.io import files
from fedscale.store.parquet import packs, reading, store
from tests.support import records
from tests.support.stored_attempts import Writer, result
from tests.support.tiny_run import config, finish, orchestrator, same


def merge(source, destination):
    """Do what `rsync -a source/ destination/` does."""
    return shutil.copytree(source, destination, dirs_exist_ok=True)


def assert_stored_once(root, runs=1):
    assert len(pd.read_parquet(root / "s/runs")) == runs
    assert len(pd.read_parquet(root / "s/rounds")) == 3 * runs
    assert len(list(root.glob("s/_state/*"))) == runs and not list(root.glob("s/_live/*"))


@pytest.mark.slow
def test_a_returning_node_leaves_the_final_model(tmp_path, small_transformers):
    run = config(rounds=3, eval_every=1)
    suspended = orchestrator(run, str(tmp_path), resume=True)
    suspended.advance()
    successor = finish(orchestrator(run, str(tmp_path), resume=True))
    rows = reading.load(tmp_path / "tiny")
    suspended.advance()
    loaded = fs.load_run(tmp_path / "tiny", min(tmp_path.glob("tiny/_state/*")).stem)
    assert loaded.summary["round"] == 3 and same(loaded.payload, successor.payload())
    assert reading.load(tmp_path / "tiny").equals(rows)

    # Earlier releases could overwrite the final model.
    saved = checkpoint.read(tmp_path / "tiny", run.run_id)
    checkpoint.write(str(tmp_path), "tiny", run.run_id, replace(saved, round=2))
    with pytest.raises(fs.StoreError, match=r"completed round 3, but .* from round 2"):
        fs.load_run(tmp_path / "tiny", run.run_id)


@pytest.mark.slow
@pytest.mark.parametrize("packed", [False, True])
def test_an_attempt_may_be_suspended_before_any_write(tmp_path, packed, monkeypatch):
    put = files.put

    def suspend_at(root, number):
        writes = count()
        seen = []

        def put_late(*arguments):
            if next(writes) == number:
                time.sleep(0.002)  # Before the first write, only the time orders the attempts.
                Writer(root, 2.0).finish()
                if packed:
                    packs.pack(root, "s")
                seen.append(result(root))
            put(*arguments)

        with monkeypatch.context() as patch, suppress(fs.StoreError):
            patch.setattr(files, "put", put_late)
            Writer(root, 1.0).finish()
        return seen

    for number in count():
        root = tmp_path / str(number)
        if not (seen := suspend_at(root, number)):
            break
        assert [result(root)] == seen and seen[0][0] == "completed"
        packs.pack(root, "s")
        packs.clean_up(root, "s")
        assert [result(root)] == seen
        assert_stored_once(root)
    assert number == 12


def test_a_successor_counts_even_if_its_clock_is_behind(tmp_path, monkeypatch):
    first = Writer(tmp_path, 1.0).train(1)
    monkeypatch.setattr(time, "time_ns", lambda: 0)
    Writer(tmp_path, 2.0).finish()
    first.finish()
    assert result(tmp_path) == ("completed", [1, 2, 2], 2)


def test_an_attempt_that_fails_at_once_keeps_the_progress(tmp_path):
    Writer(tmp_path, 1.0).train(2)
    Writer(tmp_path, 2.0).record("failed")
    packs.pack(tmp_path, "s")
    assert result(tmp_path) == ("failed", [1, 1], 1)
    packs.remove_or_unpack(tmp_path, "s", reopen=[records.run_id(records.config(rounds=3))])
    Writer(tmp_path, 3.0).finish()
    packs.pack(tmp_path, "s")
    assert result(tmp_path) == ("completed", [1, 1, 3], 3)
    assert_stored_once(tmp_path)


def test_retries_do_not_fill_the_disk_with_checkpoints(tmp_path, monkeypatch):
    def full(*_):
        raise fs.StoreError("No space left on device")

    Writer(tmp_path, 1.0).train(2).record("failed")
    with monkeypatch.context() as patch, pytest.raises(fs.StoreError):
        patch.setattr(packs, "unpack_run", full)
        Writer(tmp_path, 2.0)
    Writer(tmp_path, 3.0)
    assert result(tmp_path) == ("running", [1, 1], 1)
    assert len(list(tmp_path.glob("s/_state/*"))) == 1


def test_a_checkpoint_that_was_copied_without_its_marker_is_resumed(tmp_path):
    Writer(tmp_path, 1.0).train(2)
    shutil.rmtree(tmp_path / "s/_attempts")
    packs.clean_up(tmp_path, "s")
    Writer(tmp_path, 2.0).finish()
    assert result(tmp_path) == ("completed", [1, 1, 2], 2)


def test_a_pruned_run_can_be_continued_and_pruned_again(tmp_path):
    for value in (1, 2):
        writer = Writer(tmp_path, float(value)).train(value)
        assert result(tmp_path)[0] == "running"
        store.set_status(tmp_path, "s", writer.run_id, "pruned", "")
    assert result(tmp_path) == ("pruned", [1, 2], 2)


def test_resuming_a_completed_run_changes_nothing(tmp_path):
    Writer(tmp_path, 1.0).finish()
    packs.pack(tmp_path, "s")
    Writer(tmp_path, 2.0).record("failed")
    assert result(tmp_path) == ("completed", [1, 1, 1], 1)
    assert_stored_once(tmp_path)


def test_a_repeated_single_run_replaces_the_model_only_if_it_completes(tmp_path):
    for value, status, kept in [(1.0, "completed", 1), (2.0, "failed", 1), (3.0, "completed", 3)]:
        Writer(tmp_path, value, resume=False).train(3).record(status)
        packs.pack(tmp_path, "s", alone=True)
        assert result(tmp_path) == ("completed", [kept] * 3, kept)
        assert_stored_once(tmp_path)


@pytest.mark.slow_except("False")
@pytest.mark.parametrize("alone", [False, True])
def test_both_directions_of_a_merge_keep_every_run_once(tmp_path, alone):
    for name, value, seed in [("mine", 1.0, 1), ("theirs", 2.0, 2)]:
        Writer(tmp_path / name, value).finish()
        Writer(tmp_path / name, value, seed=seed, **{name: 1}).finish()
        packs.pack(tmp_path / name, "s", alone=alone)
    merged = [
        merge(tmp_path / source, merge(tmp_path / target, tmp_path / f"into {target}"))
        for source, target in [("mine", "theirs"), ("theirs", "mine")]
    ]
    rows = reading.load(merged[0] / "s")
    for root in merged:
        assert reading.load(root / "s").equals(rows) and len(rows) == 9
        assert result(root) == ("completed", [2, 2, 2], 2)
        packs.clean_up(root, "s")
        pd.testing.assert_frame_equal(reading.load(root / "s"), rows, check_like=True)
        assert result(root) == ("completed", [2, 2, 2], 2)
        assert_stored_once(root, runs=3)
        assert {"merge.mine", "merge.theirs"} <= set(pd.read_parquet(root / "s/runs"))


def test_an_older_copy_of_the_folder_undoes_nothing(tmp_path):
    root = tmp_path / "mine"
    writer = Writer(root, 1.0).train(1)
    half_way = merge(root, tmp_path / "half way")
    writer.finish()
    packs.pack(root, "s")
    unnamed = merge(root, tmp_path / "unnamed")
    reuse.rename(root, "s", {writer.run_id: ("", "new label")})
    for older in (half_way, unnamed):
        merge(older, root)
        assert result(root) == ("completed", [1, 1, 1], 1)
    packs.pack(root, "s")
    assert reading.load(root / "s", "runs")["label"].tolist() == ["new label"]
    assert_stored_once(root)


@pytest.mark.parametrize(("mine", "theirs"), [("diverged", "failed"), ("completed", "completed")])
def test_a_later_failure_or_a_copy_without_models_replaces_no_result(tmp_path, mine, theirs):
    for name, value, status in [("mine", 1.0, mine), ("theirs", 2.0, theirs)]:
        Writer(tmp_path / name, value).train(3).record(status)
        packs.pack(tmp_path / name, "s")
    shutil.rmtree(tmp_path / "theirs/s/_state")
    root = merge(tmp_path / "theirs", tmp_path / "mine")
    packs.clean_up(root, "s")
    assert result(root) == (mine, [1, 1, 1], 1)
