"""Record a release's interrupted sweep, saved models and run IDs as test fixtures.

With that release on PYTHONPATH, run `python ../record_release.py` in its folder here. It executes
the runs of `interrupted.py` without Ray, then the sweep of `tuned.py` and the commands of
`benchmark.py`, `stopped.py`, `merged.py`, `hospitals.py` and `analysis.py`, and writes
`interrupted.tar.xz`.
"""

import json
import runpy
import shutil
import sys
import tarfile
import tempfile
from contextlib import contextmanager, suppress
from functools import partial
from importlib import import_module
from pathlib import Path
from unittest import mock

import numpy as np
import pandas as pd
import pytest

import fedscale as fs
from fedscale.cli.main import cli
from fedscale.store.searches import tuning
from fedscale.sweep.options import run_command
from tests.support.inline_tune import inline_tune

COLUMNS = ["round", "loss", "accuracy_mean", "bytes_sent"]
OPTIONAL_COLUMNS = ["privacy_epsilon", "sim_seconds"]
IMAGES = np.random.default_rng(0).integers(0, 256, (2, 28, 28, 1), dtype=np.uint8)


def interrupt(record):
    if record["round"] >= 2:
        raise KeyboardInterrupt


def outcome(run):
    optional = run.rounds.filter(OPTIONAL_COLUMNS).dropna(axis=1)
    return {
        "run_id": run.config.run_id,
        "rounds": run.rounds[COLUMNS].values.tolist(),
        "columns": optional.to_dict("list"),
    }


def flatten(value, path):
    """Return the lists of numbers in a nested state by their path, which shows each key's type."""
    if not isinstance(value, dict):
        return {path: np.ravel(value).tolist()}
    flat = {}
    for key, item in value.items():
        flat |= flatten(item, f"{path}[{key!r}]")
    return flat


def node_state(run, node=1):
    """Return what one node of an algorithm's run has kept."""
    return flatten(run.client_state(node), "client") | flatten(run.server_state(node), "server")


def record_unstored():
    """Return the results of the runs whose files are too large or too many to keep."""
    expected = {}
    for label, (method, overrides) in runpy.run_path("interrupted.py")["UNSTORED"].items():
        run = fs.run(fs.preset(method, overrides=overrides))
        expected[label] = {**outcome(run), "logits": fs.load_model(run)(IMAGES).tolist()}
    return expected


def record_attempts(config, results, label):
    """Store three attempts of a run, each of which is abandoned after one round."""
    api = import_module("fedscale.engine.api")
    problem = api.load_problem(config)
    sink = api.Sink(results, sweep="interrupted", label=label)
    for _ in range(3):
        pool = api.client_actors.InlinePool(1, "cpu")
        api.RoundOrchestrator(config, problem, problem.dataset, pool, sink, resume=True).advance()


def record_runs(folder):
    """Store each run, and return what it gives when it is not interrupted."""
    api = import_module("fedscale.engine.api")
    expected = {}
    for label, (method, overrides) in runpy.run_path("interrupted.py")["RUNS"].items():
        config, is_complete = fs.preset(method, overrides=overrides), label.startswith("complete")
        run = fs.run(config)
        expected[label] = outcome(run)
        if label == "several attempts":
            record_attempts(config, f"{folder}/results", label)
            continue
        sink = partial(api.Sink, sweep="interrupted", label=label)
        sink.sweep = "interrupted"  # The command is recorded in this folder.
        with mock.patch.object(api, "Sink", sink), suppress(KeyboardInterrupt):
            fs.run(
                config, results=f"{folder}/results", on_measure=None if is_complete else interrupt
            )
        if is_complete:
            fs.save_model(run, folder / f"{label}.safetensors")
            expected[label]["logits"] = fs.load_model(run)(IMAGES).tolist()
        if is_complete and config.algorithm:
            expected[label]["state"] = node_state(run)
    return expected


def record_tuning(folder):
    """Store a tuned comparison, and return its chosen hyperparameters and test accuracies."""
    sweep = runpy.run_path("tuned.py")["SWEEP"]
    sweep.run(address="local", workers=0, results=f"{folder}/results")
    for name in ("figures", "tuned/figures"):
        shutil.rmtree(folder / "results" / name, ignore_errors=True)
    return {
        "chosen": {each.name: each.chosen for each in tuning.read(folder / "results/tuned")},
        "accuracy": sweep.table()["accuracy"].tolist(),
        "run_ids": sorted(sweep.runs["run_id"]),
    }


def record_benchmark(folder):
    """Store a benchmark's baselines and a comparison with them, and return the latter's table."""
    if not Path("benchmark.py").exists():
        return {}
    script = runpy.run_path("benchmark.py")
    with tempfile.TemporaryDirectory() as discarded:
        assert not run_command(cli, [*script["STORE"].split(), "--results", discarded])
    assert not run_command(cli, [*script["COMPARE"].split(), "--results", f"{folder}/results"])
    shutil.move(script["SMALL"].file, folder)
    table = pd.read_csv(folder / "results/figures/own.csv")
    for name in ("figures", "own/figures"):
        shutil.rmtree(folder / "results" / name, ignore_errors=True)
    return table[["name", "stored", "runs", "accuracy"]].to_dict("list")


def stored_rounds(results):
    """Return the rounds of all runs below a results folder, by their sweep's path and run ID."""
    return {
        f"{table.parent.relative_to(results)} {run_id}": {"rounds": rounds[COLUMNS].values.tolist()}
        for table in sorted(Path(results).rglob("rounds"))
        for run_id, rounds in fs.load(table.parent).groupby("run_id", observed=True)
    }


def run_until(command, results, limit=None):
    """Run a command with Ctrl-C after `limit` evaluations, and return their number."""
    from fedscale.sweep.trial import Trial

    step, results_so_far = Trial.step, []

    def limited(trial):
        if len(results_so_far) == limit:
            raise KeyboardInterrupt
        results_so_far.append(step(trial))
        return results_so_far[-1]

    with mock.patch.object(Trial, "step", limited):
        status = run_command(cli, [*command.split(), "--results", results])
    assert status == (0 if limit is None else 130)
    return sum(result["rounds_done"] > 0 for result in results_so_far)


@contextmanager
def working_in(folder):
    """Change to `folder` with a copy of `parts`, and finally delete that copy and all figures."""
    shutil.copytree("parts", folder / "parts")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        patch.setattr("matplotlib.figure.Figure.savefig", lambda *_, **__: None)
        yield
    for unneeded in (folder / "parts", *folder.rglob("figures")):
        shutil.rmtree(unneeded)


def record_stopped(folder):
    """Store each interrupted command, and return what it gives when it is not interrupted."""
    script, expected = runpy.run_path("stopped.py"), {}
    with working_in(folder):
        if "PRETRAINING" in script:
            run_until(script["PRETRAINING"], "results")
        for name, (command, limit) in script["COMMANDS"].items():
            with tempfile.TemporaryDirectory() as whole:
                total = run_until(command, whole)
                remaining = total - run_until(command, name, limit % total)
                expected[name] = {"runs": stored_rounds(whole), "remaining": remaining}
    return expected


def edit_method(edit):
    source = Path("parts/mine.py")
    source.write_text(source.read_text().replace(*edit))


def version_statuses(results):
    sweeps = (fs.load(f"{results}/{name}", "runs", replaced=True) for name in ("main", "ablation"))
    return {run.run_id: run.version_status for runs in sweeps for run in runs.itertuples()}


def record_cleaned(folder):
    """Store a cleaned folder with two versions of a method, and return each run's status."""
    script = runpy.run_path("stopped.py")
    if "EDIT" not in script:
        return {}
    with working_in(folder):
        run_until(script["MAIN"], "cleaned")
        run_until(script["ABLATION"], "cleaned")
        edit_method(script["EDIT"])
        run_until(script["MAIN"], "cleaned")
        assert not run_command(cli, ["runs", "clean", "cleaned", "--yes"])
        return version_statuses("cleaned")


def record_merged(folder):
    """Store a merged folder, and return the logits of its models."""
    if not Path("merged.py").exists():
        return {}
    record = runpy.run_path("merged.py")["record"]
    with working_in(folder):
        return record()


def record_hospitals(folder):
    """Store sweeps with folds, DP-SGD and metrics by site, and return what is read from them."""
    if not Path("hospitals.py").exists():
        return {}
    script = runpy.run_path("hospitals.py")
    with working_in(folder):
        for command in script["COMMANDS"]:
            run_until(command, "hospitals")
        return script["read"]("hospitals")


def analysis_tables():
    """Return the values of each table of `analysis.py` by column."""
    tables = runpy.run_path("analysis.py")["tables"]("analysis")
    return {
        name: {
            str(key): json.loads(column.to_json(orient="values")) for key, column in table.items()
        }
        for name, table in tables.items()
    }


def record_analysis(folder):
    """Store the sweeps of a Python program, and return the tables that it reads."""
    if not Path("analysis.py").exists():
        return {}
    program = shutil.copy("analysis.py", folder)
    with working_in(folder):
        tables = analysis_tables()
    Path(program).unlink()
    return tables


def custom_run_ids():
    """Return the run ID of a preset with each component and model in `parts`."""
    run_ids = {}
    for path in sorted(Path("parts").glob("*.py")):
        for name, value in runpy.run_path(str(path), run_name="example").items():
            if callable(value) and getattr(value, "__module__", "") == "example":
                slot = getattr(value, "slot", "metric" if name == "surprise" else "backbone")
                key = f"{slot}.{getattr(value, 'selector', 'name')}"
                for method in ("fedavg", "scaffold", "dpsgd", "afl"):
                    with suppress(fs.ConfigError):
                        config = fs.preset(method, "offline", {key: f"{path}:{name}"}, [])
                        run_ids[f"{method} {key}={path}:{name}"] = config.run_id
    return run_ids


def anonymous(entry):
    entry.uid, entry.gid, entry.uname, entry.gname = 0, 0, "", ""
    return entry


if __name__ == "__main__":
    sys.argv = [""]  # Otherwise, the results would store the path of this script.
    with tempfile.TemporaryDirectory() as temporary, inline_tune():
        output = Path(temporary)
        facts = {
            "python": sys.version_info[:2],
            "runs": record_runs(output),
            "unstored": record_unstored(),
            "run_ids": custom_run_ids(),
            "tuned": record_tuning(output),
            "benchmark": record_benchmark(output),
            "stopped": record_stopped(output),
            "cleaned": record_cleaned(output),
            "merged": record_merged(output),
            "hospitals": record_hospitals(output),
            "analysis": record_analysis(output),
        }
        (output / "expected.json").write_text(json.dumps(facts))
        with tarfile.open("interrupted.tar.xz", "w:xz") as archive:
            archive.add(output, ".", filter=anonymous)
