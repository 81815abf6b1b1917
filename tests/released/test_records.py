"""Results of older releases load completely, and their commands can be repeated."""

import contextlib
import io
import json
import runpy
import sys
import tarfile
from pathlib import Path

import pandas as pd
import pytest

import fedscale
from fedscale.cli.main import cli
from fedscale.config import from_json
from fedscale.store.parquet import store
from fedscale.sweep.options import run_command
from tests.support.inline_tune import inline_tune, without_table
from tests.support.summaries import summary_of

HERE = Path(__file__).parent
FIRST, SECOND = "a9610d0", "ff312ef"
EXPECTED = [
    (version, *item)
    for version in (FIRST, SECOND)
    for item in json.loads((HERE / version / "expected.json").read_text()).items()
]
LOCAL = ["--address", "local", "--workers", "0", "--seeds", "0"]


def unpacked(folder):
    for version in (FIRST, SECOND):
        with tarfile.open(HERE / version / "records.tar.xz") as archive:
            archive.extractall(folder / version, filter="data")
    return folder


def run_and_capture(place, *words):
    """Run a script of a released version, or the command, in its folder; return what it prints."""
    output = io.StringIO()
    with without_table(), pytest.MonkeyPatch.context() as patch, contextlib.redirect_stdout(output):
        patch.chdir(place)
        if words[0].endswith(".py"):
            patch.setattr(sys, "argv", list(words))
            with pytest.raises(SystemExit) as ended:
                runpy.run_path(words[0], run_name="__main__")
            status = ended.value.code
        else:
            status = run_command(cli, words)
    assert not status, output.getvalue()
    return output.getvalue()


@pytest.fixture(scope="module")
def stored(tmp_path_factory):
    """The unmodified results of the first two releases."""
    return unpacked(tmp_path_factory.mktemp("stored"))


@pytest.mark.slow_except("a9610d0-results/stopped-*")
@pytest.mark.usefixtures("without_corrections")
@pytest.mark.parametrize(("version", "folder", "expected"), EXPECTED, ids=lambda x: str(x)[:20])
def test_tables_load_completely(version, folder, expected, stored):
    place = stored / version / folder
    runs = fedscale.load(place, "runs")
    assert dict(zip(runs["run_id"], runs["status"], strict=True)) == expected["status"]
    assert {table: len(fedscale.load(place, table)) for table in expected["rows"]} == expected[
        "rows"
    ]
    last = fedscale.load(place).dropna(subset="accuracy_mean").groupby("run_id", observed=True)
    assert last["accuracy_mean"].last().to_dict() == pytest.approx(expected["accuracy"])
    for text in runs["config"][~runs["config"].str.contains("trimmed.py")]:
        assert from_json(text).total_steps > 0, "a recorded configuration can be run again"


def test_columns_are_available_under_current_names(stored):
    runs = fedscale.load(stored / FIRST / "results" / "own", "runs")
    assert set(runs["method"]) == {"ssdfl", "pdfl", "fedavg_oneshot"}
    assert runs.set_index("method")["optimizer.name"].to_dict() == {
        "ssdfl": "mixed",
        "pdfl": "mixed",
        "fedavg_oneshot": "adam",
    }
    assert "local.optimizer" not in runs
    clusters = runs.set_index("method")["regime.clustering"].dropna().to_dict()
    assert clusters == {"ssdfl": "planted"}, "the others have no such setting"


@pytest.mark.slow
@pytest.mark.usefixtures("without_ray")
@pytest.mark.parametrize("name", ["own", "stopped"])
def test_repeating_a_command_of_the_first_release_loses_no_row_and_counts_no_run_twice(
    name, tmp_path
):
    place = unpacked(tmp_path) / FIRST
    folder = place / "results" / name
    before = {table: fedscale.load(folder, table, replaced=True) for table in ("rounds", "clients")}
    run_and_capture(place, str(HERE / FIRST / f"{name}.py"), *LOCAL)

    for table, expected in before.items():
        kept = fedscale.load(folder, table, {"run_id": {*expected["run_id"]}}, replaced=True)
        columns = expected.filter(regex="^(round|client|loss|accuracy)").columns
        pd.testing.assert_frame_equal(kept[columns], expected[columns])
    rows = summary_of(folder).rows
    assert rows["runs"].max() == 1, "no mean has the only seed twice"


@pytest.mark.slow
def test_documented_queries_still_work(stored, monkeypatch):
    """As docs/records.md, docs/tutorial.md and the notebook of the second version do."""
    import duckdb

    from fedscale.report.figures.curves import epsilon_curve

    monkeypatch.chdir(stored / SECOND)
    last = fedscale.load("results/dfrost_eps", where={"round": 24})
    means = last.groupby(["method", "merge.epsilon"], dropna=False)["accuracy_mean"].agg("mean")
    assert means["dfrost", 0.1] == pytest.approx(0.54375) and len(means) == 4
    assert epsilon_curve(fedscale.load("results/dfrost_eps")).axes
    last = fedscale.load("results/who", where={"round": 10})
    pairs = last.pivot(index=["method", "seed"], columns="graph.name", values="accuracy_mean")
    assert pairs[["complete", "ring"]].notna().all(axis=None) and len(pairs) == 4
    assert fedscale.load("results/dfrost_eps", "clients", {"label": ""}, replaced=True).size
    runs, rounds = (
        f"read_parquet('results/dfrost_eps/{table}/**/*.parquet', union_by_name = true)"
        for table in ("runs", "rounds")
    )
    query = f"SELECT method, accuracy_mean FROM {runs} JOIN {rounds} USING (run_id)"
    assert len(duckdb.sql(f"{query} WHERE round = steps").fetchall()) == 4


@pytest.fixture(scope="module")
def resumed(tmp_path_factory):
    """Repeat the commands that created the second release's results, and return the output."""
    place = unpacked(tmp_path_factory.mktemp("again"))
    second = place / SECOND
    small = ["data.train_size=20", "data.test_size=10", "prompts.count=1", "local.epochs=1"]
    ring = ["graph.name=ring", "data.name=offline", "backbone.name=nano", "rounds=1"]
    search = ["data.validation=0", "--search", "optuna", "--num-samples", "3"]
    with inline_tune():
        return place, {
            "stopped": run_and_capture(
                second,
                *("sweep", "dpsgd", "graph.name=ring", "data.clients=6", "data.train_size=60"),
                *("data.test_size=20", "backbone.channels=1-1", "optimizer.momentum=0.9"),
                *("optimizer.carry=true", "local.epochs=1", "rounds=30", "eval_every=1"),
                *("--name", "stopped", *LOCAL),
            ),
            "searched": run_and_capture(
                second,
                *("sweep", "dfrost", "merge.epsilon=0.001..10:log", "data.clients=6"),
                *(*small, *ring, "--name", "searched", *search, *LOCAL),
            ),
            "notebook": notebook(second),
        }


def notebook(place):
    """Run and return a smaller version of the sweep in ff312ef's notebook."""
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(place)
        patch.syspath_prepend(HERE / SECOND / "parts")
        from trimmed import Trimmed

        sweep = fedscale.Sweep(
            "dfrost",
            grid={"merge": ["ot", Trimmed()], "merge.trim": [0, 1]},
            seeds=1,
            rounds=1,
            **{"data.train_size": 20, "data.test_size": 10, "local.steps": 1},
        )
        sweep.run(address="local", workers=0, results=str(place / "results"))
    return sweep


@pytest.mark.slow
def test_a_sweep_in_python_has_its_tables_and_figures(resumed):
    sweep = resumed[1]["notebook"]
    assert len(sweep.table()) == len(sweep.runs) == 3 and sweep.figure("round").axes
    last = sweep.clients.query("round == 1").groupby(["merge.name", "domain"])
    assert last[["accuracy", "accuracy_own"]].mean().notna().all(axis=None)


@pytest.mark.slow
def test_an_interrupted_run_resumes_to_the_same_results(resumed):
    place, texts = resumed
    assert "1 runs, 26 rounds" in texts["stopped"]
    folder = place / SECOND / "results" / "stopped"
    (text,) = fedscale.load(folder, "runs")["config"]
    expected = fedscale.run(from_json(text)).rounds
    actual = fedscale.load(folder)
    assert actual["accuracy_mean"].dropna().tolist() == expected["accuracy_mean"].dropna().tolist()
    # The stored rounds ran on another CPU, which may round differently.
    for column in ("loss", "disagreement"):
        values = expected[column].dropna().tolist()
        assert actual[column].dropna().tolist() == pytest.approx(values, rel=1e-5)


@pytest.mark.slow
def test_a_search_resumes(resumed):
    assert "1 runs, 1 rounds" in resumed[1]["searched"], "two of three points have their results"


@pytest.mark.slow
def test_other_readers_see_the_settings_after_a_new_run(tmp_path):
    runs = unpacked(tmp_path) / FIRST / "results" / "runs"
    before = pd.read_parquet(runs / "runs")
    small = {"data.train_size": 40, "data.test_size": 10}
    fedscale.run(fedscale.preset("fedcgs", **small), results=str(runs.parent))
    after = pd.read_parquet(runs / "runs")
    assert len(after) == len(before) + 1 and not set(before) - set(after)
    assert after["merge.epsilon"].notna().sum() == len(before)
    assert len(store.load(runs, "runs")) == len(after)


@pytest.mark.slow
def test_saved_models_load(stored, monkeypatch):
    monkeypatch.chdir(stored / SECOND)
    run = fedscale.load_run("results/runs", "fedavg-s0-f9b7687fbe0d")
    for source in (run, "mine.safetensors"):
        model = fedscale.load_model(source, client=3)
        assert len(model.classes) == 10


@pytest.mark.slow
def test_server_optimizer_columns_coexist_with_the_old_server_keys(tmp_path):
    results = unpacked(tmp_path) / FIRST / "results"
    small = {"rounds": 1, "data.clients": 4, "data.train_size": 40, "data.test_size": 10}
    fedscale.run(fedscale.preset("fedadam", **small), results=str(results))
    runs = fedscale.load(results / "runs", "runs").set_index("method")
    assert runs["server.lr"].dropna().to_dict() == {"fedadam": 0.01}
    assert runs.loc["fedadam", "merge.name"] == "mean"
    for name, count in {"adam": 1, "none": len(runs) - 1}.items():
        assert len(fedscale.load(results / "runs", "runs", {"server.name": name})) == count
