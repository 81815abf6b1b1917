"""`--fresh` deletes a completed run only after its replacement has finished."""

import shutil
from contextlib import chdir
from pathlib import Path

import pytest

import fedscale as fs
from fedscale.engine.errors import ClientFailedError, DivergedError
from fedscale.store.parquet import packs, reading
from tests.support.inline_tune import inline_tune
from tests.support.small_sweeps import (
    SMALL,
    after_each_round,
    assert_same_runs,
    command,
    interrupt_at,
    statuses,
    sweep,
)

pytestmark = [
    pytest.mark.usefixtures("cache", "without_ray"),
    pytest.mark.final_table(computed=False),
]
GRID = "scaffold rounds=2 eval_every=1 --seeds 0-2"


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory):
    """The folder of a completed sweep."""
    project = tmp_path_factory.mktemp("undisturbed")
    with chdir(project), inline_tune(table=False):
        assert sweep(GRID) == 0
    return project / "results/s"


@pytest.fixture
def before(undisturbed, cache):
    """Copy the completed sweep into the test's folder, and return its attempts."""
    shutil.copytree(undisturbed, "results/s")
    return attempts("results/s")


def attempts(folder):
    """Return the attempt that counts for each run, in the order of the run IDs."""
    return {key: copy.attempt for key, copy in sorted(reading.read_index(folder).chosen.items())}


def replaced(before, folder="results/s"):
    return [attempts(folder)[run_id] != attempt for run_id, attempt in before.items()]


def raising(error, seed=None):
    def fail(run, round):
        if round == 2 and seed in (None, run.seed):
            raise error

    return after_each_round(fail)


def assert_one_copy_each(folder="results/s"):
    copies = reading.read_index(folder).copies
    assert all(len(of_run) == 1 for of_run in copies.values())
    assert len([*Path(folder).glob("_state/*.safetensors")]) == len(copies)


@pytest.mark.slow_except("True")
@pytest.mark.parametrize("is_killed", [True, False])
def test_an_interrupted_command_keeps_the_old_runs_and_resumes(
    is_killed, before, undisturbed, monkeypatch, capsys
):
    with interrupt_at(1, 2), monkeypatch.context() as patch:
        if is_killed:  # Nothing is tidied up.
            patch.setattr(packs, "pack", lambda *_: 0)
        assert sweep(f"{GRID} --fresh") == 130
    assert "2 runs keep their earlier results" in capsys.readouterr().out
    assert replaced(before) == [True, False, False]
    assert_same_runs("results/s", undisturbed)

    with after_each_round() as trained:
        assert sweep(GRID) == 0
    assert [round for _, round in trained] == [2, 1, 2]
    assert replaced(before) == [True] * 3
    assert_same_runs("results/s", undisturbed)
    assert_one_copy_each()


def test_a_failed_replacement_keeps_the_old_run_and_is_reported(before, capsys):
    with raising(ValueError("a bug"), seed=1):
        assert sweep(f"{GRID} --fresh") == 1
    assert "failed: ValueError: a bug" in capsys.readouterr().out
    assert replaced(before) == [True, False, True] and statuses("results/s") == ["completed"] * 3
    assert fs.load_run("results/s", list(before)[1]).payload

    with after_each_round() as trained:  # A second `--fresh` also restarts the replacement.
        assert sweep(f"{GRID} --fresh") == 0
    assert len(trained) == 6
    assert_one_copy_each()


@pytest.mark.slow
def test_a_diverged_replacement_is_a_result(before):
    with raising(DivergedError("the loss is NaN"), seed=1):
        assert sweep(f"{GRID} --fresh") == 0
    assert statuses("results/s") == ["completed", "diverged", "completed"]
    assert_one_copy_each()


@pytest.mark.slow
def test_a_replacement_can_be_watched_and_stopped(before, monkeypatch, capsys):
    monkeypatch.setattr("fedscale.store.io.throttle.LOCAL_INTERVAL_S", 0)

    def steer(run, round):
        if (run.seed, round) == (1, 1):
            command("watch results --once")
            command(f"runs stop results {run.run_id}")

    with after_each_round(steer):
        assert sweep(f"{GRID} --fresh") == 0
    assert "1 running" in capsys.readouterr().out
    assert replaced(before) == [True, False, True]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("error", "tuner"), [(KeyboardInterrupt(), "race"), (ValueError("a bug"), "tpe")]
)
def test_a_tuned_sweep_keeps_its_table_until_it_is_replaced(error, tuner):
    tuned = f"fedavg rounds=2 eval_every=1 --tune 2 --tuner {tuner} --seeds 0"
    assert sweep(tuned) == 0
    folders = sorted(path.parent for path in Path("results").glob("s*/runs"))
    before = [attempts(folder) for folder in folders]
    table = fs.load(folders[0], "final")
    with raising(error):
        assert sweep(f"{tuned} --fresh") != 0
    for folder, earlier in zip(folders, before, strict=True):
        assert not any(replaced(earlier, folder))
    assert fs.load(folders[0], "final").equals(table)

    assert sweep(tuned) == 0
    for folder, earlier in zip(folders, before, strict=True):
        assert all(replaced(earlier, folder))


@pytest.mark.slow
def test_the_trials_of_a_replaced_search_go_when_the_new_one_has_finished():
    search = "fedavg local.lr=0.01..1:log rounds=1 --seeds 0 --search optuna --num-samples"
    assert sweep(f"{search} 2") == 0
    assert sweep(f"{search} 1 --fresh") == 0
    assert len(attempts("results/s")) == 1


def test_a_single_run_is_replaced_only_by_a_completed_one():
    run = f"run fedavg rounds=3 eval_every=1 {SMALL} --results results"
    assert command(run) == 0
    before = attempts("results/runs")
    for error in (KeyboardInterrupt(), ClientFailedError("a bug")):
        with raising(error):
            assert command(run) != 0
        assert replaced(before, "results/runs") == [False]
        assert fs.load_run("results/runs", *before).payload
    assert command(run) == 0
    assert replaced(before, "results/runs") == [True]
