"""A truncated file gives the undisturbed result, or one line with its name and a remedy."""

import os
import re
import shutil
from contextlib import chdir, contextmanager
from functools import partial
from pathlib import Path

import pandas as pd
import pytest

import fedscale as fs
from fedscale.engine.orchestrator import RoundOrchestrator
from fedscale.store.checkpoints import state
from fedscale.store.parquet.listing import DamagedFileError
from fedscale.store.parquet.schemas import SCHEMAS
from fedscale.store.searches import baselines
from fedscale.sweep.execution.outcomes import Outcome, classify
from tests.support.inline_tune import inline_tune, without_figures
from tests.support.small_sweeps import (
    SMALL,
    after_each_round,
    assert_same_runs,
    command,
    interrupt_at,
    payload,
    sweep,
)
from tests.support.tiny_run import untimed

pytestmark = [
    pytest.mark.usefixtures("cache", "without_ray"),
    pytest.mark.final_table(computed=False),
]
GRID = "scaffold rounds=3 eval_every=1 --seeds 0"
METHOD = """
import fedscale as fs


class Mine(fs.Algorithm):
    def client_update(self, client, message):
        client.state["visits"] = client.state.get("visits", 0) + 1
        return super().client_update(client, message)
"""


@pytest.fixture(scope="module", autouse=True)
def small_shards():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(state, "SHARD_BYTES", 64)
        yield


@pytest.fixture(scope="module")
def stored(tmp_path_factory):
    """A folder with the results of an interrupted sweep and of an undisturbed one."""
    folder = tmp_path_factory.mktemp("stored")
    with chdir(folder), inline_tune(table=False):
        with interrupt_at(0, 3):
            assert sweep(f"{GRID} --results interrupted") == 130
        assert sweep(f"{GRID} --results undisturbed") == 0
    return folder


def truncate(path):
    os.truncate(path, os.path.getsize(path) // 2)


def first(pattern):
    return min(Path("results").glob(pattern))


@pytest.mark.slow_except("_live/*/rounds-*")
@pytest.mark.parametrize(
    "pattern",
    [
        "_live/*/rounds-*",
        "_live/*/clients-*",
        "_live/*/run~*",
        "_state/*.safetensors",
        "_state/*/*",
    ],
)
def test_a_run_with_a_damaged_file_starts_again_and_the_sweep_says_why(pattern, stored, capsys):
    shutil.copytree(stored / "interrupted", "results")
    truncate(path := first(f"s/{pattern}"))
    with after_each_round() as trained:
        assert sweep(GRID) == 0
    output = capsys.readouterr().out
    assert f"starts again, because {path} is damaged" in output and "retrying" not in output
    assert len(trained) == 3
    assert_same_runs("results/s", stored / "undisturbed/s")


@pytest.mark.slow
def test_damage_that_only_the_trial_finds_is_no_outage(stored, capsys):
    assert classify(DamagedFileError("a: damaged")) is Outcome.EXCEPTION
    shutil.copytree(stored / "interrupted", "results")
    shard = max(
        Path("results").glob("s/_state/*/*"), key=lambda path: b"rows." in path.read_bytes()
    )
    shard.write_bytes(bytes(shard.stat().st_size))
    assert sweep(GRID) == 0
    assert re.search(f"started again, because .*{shard.name} is damaged", capsys.readouterr().out)
    assert_same_runs("results/s", stored / "undisturbed/s")


def test_a_damaged_checkpoint_is_not_extended(stored, capsys):
    shutil.copytree(stored / "undisturbed", "results")
    truncate(path := first("s/_state/*.safetensors"))
    assert sweep(GRID.replace("rounds=3", "rounds=4")) == 0
    output = capsys.readouterr().out
    assert f"because {path} is damaged" in output and "4 rounds in total" in output
    assert "resume from" not in output


class Refused(str):
    """The message with which an operation was refused."""


def outcomes(folder, capsys):
    """Return what loading and reporting give, by operation."""

    def rows(table):
        frame = untimed(fs.load(folder, table)).drop(columns="revision", errors="ignore")
        return frame.drop(columns="warnings", errors="ignore").to_csv()

    def models():
        run_ids = fs.load(folder, "runs").query("steps > 0")["run_id"]
        states = [payload(folder, run_id) for run_id in run_ids]
        return [{name: value.tobytes() for name, value in each.items()} for each in states]

    def report():
        capsys.readouterr()
        if command(f"report results --sweep {folder.name}"):
            return Refused(capsys.readouterr().err.strip())
        table = Path(f"results/figures/{folder.name}.csv")
        return table.exists() and pd.read_csv(table).filter(regex="^(?!.*seconds)").to_csv()

    operations = {table: partial(rows, table) for table in SCHEMAS}
    operations["models"] = models
    operations["report"] = report
    results = {}
    for name, operation in operations.items():
        try:
            with without_figures():
                results[name] = operation()
        except (fs.StoreError, fs.ConfigError) as error:
            results[name] = Refused(error)
    return results


def follow(message, path, repeat):
    """Check that a refusal names the file in one line, and do what it advises."""
    assert path.name in message and "\n" not in message, message
    if removal := re.search(r"`fedscale (runs remove \S+ \S+)`", message):
        assert command(f"{removal[1]} --yes") == 0
    elif "delete its folder" in message:
        shutil.rmtree(path.parent)
    elif re.search("delete (it|the file)|remove _", message):
        path.unlink()
    else:
        assert "repeat" in message, message
    assert command(repeat + " --fresh" * ("command with --fresh" in message)) == 0, message


def kinds_of_files():
    """Return one file of each kind in the results folder."""
    paths = sorted(path for path in Path("results").rglob("*") if path.is_file())
    names = r"[\w-]+-s\d+-[0-9a-f]+|[0-9a-f]{8,}|\d+"
    return {re.sub(names, "#", str(path)): path for path in paths if path.stat().st_size}


SCENARIOS = {
    "finished": "sweep mine.py:Mine local.lr=0.1,0.01 rounds=1 --seeds 0 --name s "
    "--objective loss:min --label Mine=Ours",
    "interrupted": "sweep ssdfl rounds=2 eval_every=1 --seeds 0 --name s",
    "tuned": "sweep fedavg rounds=1 --seeds 0 --name s --tune 2",
    "single": "run scaffold rounds=1 --results results",
}
OWN_FILES = {
    "finished": "results/s/",
    "interrupted": "_live/#/clusters|interim|_plan",
    "tuned": "tuning|search|race|inherit",
    "single": r"rounds/#~#\.parquet",
}
"""The files that each scenario truncates. Reports only write figures, and never read them."""
DISPENSABLE = [
    r"/_revisions/",
    r"/_(activity|code|legend|objective|order|plan|planned|race|search|tuning)\.\w+$"
    r"|/_(commands|samples|source)/|/_lock$|/all-columns\.parquet$",
]
"""Groups of files that can all be truncated at once without a refusal or a changed result.

A plain file is restored from its revision, so these two are in different groups.
"""


@pytest.mark.slow
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_each_kind_of_file_may_be_truncated(scenario, capsys):
    Path("mine.py").write_text(METHOD)
    repeat = f"{SCENARIOS[scenario]} {SMALL}"
    if scenario == "interrupted":
        repeat = repeat.replace(" regime.participation=1", "")
        advance = RoundOrchestrator.advance

        def advance_once(self):
            if self.committed:
                raise KeyboardInterrupt
            return advance(self)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(RoundOrchestrator, "advance", advance_once)
            assert command(repeat) == 130
    else:
        assert command(repeat) == 0
    if scenario == "finished":
        assert command(f"{repeat} --fresh") == 0
    folder = min(path for path in Path("results").iterdir() if (path / "_commands").exists())
    kinds = kinds_of_files()
    shutil.copytree("results", "intact")
    before = outcomes(folder, capsys)
    after = before
    if scenario == "interrupted":
        assert command(repeat) == 0
        after = outcomes(folder, capsys)
    assert not any(isinstance(outcome, Refused) for outcome in after.values()), after

    paths = [path for kind, path in kinds.items() if re.search(OWN_FILES[scenario], kind)]
    assert paths
    for pattern in DISPENSABLE:
        if group := [path for path in paths if re.search(pattern, str(path))]:
            with truncated(*group):
                assert outcomes(folder, capsys) == before
                assert command(repeat) == 0
                assert outcomes(folder, capsys) == after
    for path in paths:
        if not re.search("|".join(DISPENSABLE), str(path)):
            with truncated(path):
                check_recovery(path, folder, repeat, before, after, capsys)


@contextmanager
def truncated(*paths):
    """Restore the intact results, truncate some files, and name them in any error."""
    shutil.rmtree("results")
    shutil.copytree("intact", "results")
    for path in paths:
        truncate(path)
    try:
        yield
    except Exception as error:
        error.add_note(f"truncated: {', '.join(map(str, paths))}")
        raise


def check_recovery(path, folder, repeat, before, after, capsys):
    for name, outcome in outcomes(folder, capsys).items():
        if outcome != before[name]:
            assert isinstance(outcome, Refused), f"{name} has changed"
            assert path.name in outcome and "\n" not in outcome, outcome
    if command(repeat):
        follow(capsys.readouterr().err.strip(), path, repeat)
    latest = outcomes(folder, capsys)
    if refusals := [outcome for outcome in latest.values() if isinstance(outcome, Refused)]:
        follow(refusals[0], path, repeat)
        latest = outcomes(folder, capsys)
    assert latest == after


def test_a_truncated_model_file_is_named():
    keys = dict(word.split("=") for word in SMALL.split())
    fs.save_model(fs.run(fs.preset("fedavg", rounds=1, **keys)), "model.safetensors")
    truncate("model.safetensors")
    with pytest.raises(fs.ConfigError, match=r"model\.safetensors.*;"):
        fs.load_model("model.safetensors")


def test_truncated_baselines_are_restored_or_named():
    shipped = Path(fs.__file__).parent / "benchmarks"
    stored = baselines.read(shipped, "mnist.baselines.jsonl")
    for name in (baselines.NAME, "mine.baselines.jsonl"):
        baselines.write("results", name, stored)
        truncate(f"results/{name}")
    assert baselines.read("results") == stored
    with pytest.raises(fs.StoreError, match=r"mine\.baselines\.jsonl: .* damaged.*; restore it"):
        baselines.read("results", "mine.baselines.jsonl")
