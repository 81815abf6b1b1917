"""Store a benchmark's baselines, and compare a method with them without training them again."""

import contextlib
import io
import json
import shlex
import shutil
from dataclasses import replace
from functools import lru_cache
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from PIL import Image

import fedscale as fs
from fedscale.cli.main import cli
from fedscale.config import benchmarks
from fedscale.data import catalogue
from fedscale.report import build
from fedscale.report.figures import legends
from fedscale.report.html import html_report
from fedscale.report.values.view import SweepView
from fedscale.store.parquet.store import write_rows, write_run
from fedscale.store.searches import baselines, caveats
from fedscale.sweep.leaderboards import board_text, kept_baselines, leaderboard, stored_baselines
from fedscale.sweep.options import run_command
from fedscale.sweep.planning.request import Request
from tests.support import records
from tests.support.inline_tune import inline_tune, without_table
from tools.manual import leaderboards

pytestmark = pytest.mark.final_table

LAB = """
import fedscale as fs

OURS = fs.Benchmark(
    "ours",
    {
        "data.name": "fashion",
        "data.train_size": 200,
        "data.test_size": 20,
        "data.clients": 3,
        "data.alpha": 1.0,
        "data.local_test": 0.25,
        "backbone.name": "linear",
        "local.lr": 0.0002,
        "rounds": 3,
        "eval_every": 2,
    },
    baselines=["local_only", "fedavg"],
    ranges={"local.lr": "0.0002..0.05:log"},
)


class Mine(fs.Algorithm):
    def client_update(self, client, message):
        return super().client_update(client, message)
"""
OURS = "--benchmark lab.py:OURS"
STORE = "benchmarks lab.py:OURS --store --tune 2 --seeds 3,5"


def command(text):
    output = io.StringIO()
    with contextlib.redirect_stdout(output), contextlib.redirect_stderr(output):
        status = run_command(cli, shlex.split(text))
    return status, output.getvalue()


def store(folder, text, complete=False, expected=0):
    """Run a storing command in `folder` without the sweeps' reports, which take seconds.

    Unless it is `complete`, it also leaves out the controls and the second searches.
    """
    with inline_tune(), without_table(), pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        patch.setattr(leaderboard, "MARGIN_SEARCHES", 2)
        for stage in () if complete else ("add_controls", "add_second_searches"):
            patch.setattr(leaderboard._Checks, stage, lambda _, stored: stored)
        status, output = command(text)
    assert status == expected, output
    return output


@pytest.fixture(scope="module")
def stored_folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("lab")
    (folder / "lab.py").write_text(LAB)
    store(folder, STORE)
    return folder


@pytest.fixture
def lab(stored_folder, tmp_path, monkeypatch, without_ray):
    """Work in a folder with only the benchmark's file and its stored baselines."""
    for name in ("lab.py", "ours.baselines.jsonl"):
        shutil.copy(stored_folder / name, tmp_path)
    monkeypatch.chdir(tmp_path)
    return benchmarks.find("lab.py:OURS")


def score(run):
    return run.rounds["accuracy_mean"].iloc[-1]


def test_the_stored_scores_are_those_of_single_runs_with_the_tuned_values(lab):
    stored = lab._stored()
    assert stored.seeds == [3, 5] and [*stored.scores] == ["local_only", "fedavg"]
    best = max(stored.scores, key=lambda name: sum(stored.scores[name]))
    assert stored.doubled.keys() == {"local_only", best}
    config = fs.preset(best, benchmark=lab, seed=5)
    assert config.local.lr == stored.selections[best]["chosen"]["local.lr"] != 0.0002
    assert config.overridden == ""
    assert score(fs.run(config)) == pytest.approx(stored.scores[best][1], abs=1e-6)
    assert score(fs.run(config.replace({"rounds": 6}))) == pytest.approx(stored.doubled[best][1])
    status, output = command("benchmarks lab.py:OURS")
    assert status == 0 and f"{100 * np.mean(stored.scores[best]):.2f} ±" in output
    assert "With twice the rounds, Local only" in output and "edge of their range" in output


@pytest.mark.slow
def test_the_last_rounds_score_is_stored_even_if_an_earlier_one_is_better(tmp_path):
    settings = {"data.name": "synthetic", "backbone.name": "linear", "local.lr": 0.1, "rounds": 3}
    benchmark = fs.Benchmark("peak", settings)
    request = Request(seeds=(0,), results=str(tmp_path))
    plan = leaderboard._plan(benchmark, ["fedavg"], request, "baselines")
    (config,) = plan.every
    record = records.run_record(json.loads(config.json_text()), run_id=config.run_id)
    rounds = [records.round_row(number, score) for number, score in enumerate([0.5, 0.9, 0.7], 1)]
    sweep = Path(plan.folder).name
    write_run(tmp_path, sweep, record)
    write_rows(tmp_path, sweep, config.run_id, "rounds", rounds)
    assert leaderboard._collect(plan, benchmark, "").scores == {"fedavg": [0.7]}


@pytest.mark.slow
def test_repeating_the_command_trains_nothing_and_stores_the_same(stored_folder):
    file = stored_folder / "ours.baselines.jsonl"
    before = file.read_text()
    recorded = json.loads(before.splitlines()[0])["command"]
    output = store(stored_folder, recorded.removeprefix("fedscale"))
    assert "4 of 4 trials are complete" in output and "4 of 4 runs are" in output
    assert file.read_text() == before and str(stored_folder) not in before


@pytest.mark.slow
def test_a_baseline_is_not_kept_without_the_search_whose_winner_it_tried(
    lab, stored_folder, monkeypatch
):
    for stage in ("add_margin", "add_doubled_budget"):
        monkeypatch.setattr(leaderboard._Checks, stage, lambda _, stored: stored)
    shutil.copytree(stored_folder / "results", "earlier")
    store(".", f"{STORE} --methods local_only --results earlier")
    assert "add them to --only" in store(".", f"{STORE} --only fedavg", expected=2)


@pytest.mark.slow
def test_adding_one_baseline_stores_the_same_as_training_all(lab, stored_folder):
    old, new = "fedavg", "local_only"
    expected = lab.file.read_text()
    shutil.copytree(stored_folder / "results", "earlier")
    store(".", f"{STORE} --methods {old} --results earlier")
    assert [*lab._stored().scores] == [old]
    assert f"keeping the stored results of {old}" in store(".", f"{STORE} --only {new}")
    assert lab.file.read_text() == expected
    for sweep in ("ours-baselines-tuned", "ours-baselines-tuned-validation"):
        assert {*fs.load(f"results/{sweep}", "runs")["method"]} == {new}


@pytest.mark.slow
def test_a_retrained_baseline_loses_its_old_score_at_twice_the_budget(lab, monkeypatch):
    monkeypatch.setattr(leaderboard._Checks, "add_margin", lambda _, stored: stored)
    before = lab._stored()
    momentum = 'hyperparameters={"local_only": {"optimizer.momentum": 0.5}},\n    ranges='
    Path("lab.py").write_text(LAB.replace("ranges=", momentum))
    assert "doubling the budget: local_only" in store(".", f"{STORE} --only local_only")
    after = lab._stored()
    assert after.scores["fedavg"] == before.scores["fedavg"]
    config = fs.preset("local_only", benchmark="lab.py:OURS", seed=5).replace({"rounds": 6})
    assert config.optimizer.momentum == 0.5 and after.doubled != before.doubled
    assert score(fs.run(config)) == pytest.approx(after.doubled["local_only"][1])


def test_ranges_under_a_name_apply_only_to_that_method(lab):
    Path("lab.py").write_text(LAB.replace("ranges={", 'ranges={"fedavg": {"local.lr": "0.1..1"}, '))
    status, output = command(f"{STORE} --dry-run")
    assert status == 0 and "fedavg: local.lr = 0.1 … 1 " in output
    assert "local_only: local.lr = 0.0002 … 0.05 (log)" in output
    with pytest.raises(fs.ConfigError, match=r"local\.epochs must be the same"):
        fs.Benchmark("other", lab.settings, ranges={"fedavg": {"local.epochs": "1..5"}})


@pytest.mark.slow
def test_a_method_is_tuned_like_the_stored_baselines(lab):
    Path("lab.py").write_text(LAB.replace("ranges=", 'tuner="tpe", ranges='))
    store(".", f"{STORE} --methods fedavg")
    Path("lab.py").write_text(LAB)
    status, output = command(f"sweep lab.py:Mine {OURS} --tune 2 --baselines stored --dry-run")
    assert status == 0 and "the tuner is tpe, as for the benchmark's stored baselines" in output
    assert "finalists" not in output and "unlike this sweep" not in output


@pytest.mark.slow
def test_an_own_method_joins_untuned_baselines(lab):
    untuned = "benchmarks lab.py:OURS --store --tune 0 --seeds 3 --methods fedavg"
    store(".", untuned)
    store(".", f"{untuned},lab.py:Mine --only lab.py:Mine")
    stored = lab._stored()
    assert [*stored.scores] == ["fedavg", "Mine"] and not stored.doubled
    assert stored.scores["Mine"] == pytest.approx(stored.scores["fedavg"])
    Path("lab.py").write_text(LAB.replace('"rounds": 3', '"rounds": 4'))
    status, output = command(f"{untuned},lab.py:Mine --only Mine")
    assert status == 2 and "since the results of fedavg were stored" in output


CHANGED = "has changed since the results of local_only were stored; add them to --only"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "edit", "message"),
    [
        ("--only fedprox", (), "not one of the baselines (local_only, fedavg)"),
        ("--only ''", (), "the list is empty"),
        ("--only fedavg --tune 3", (), "use --tune 2 --seeds 3,5"),
        ("--only fedavg --seeds 3", (), "use --tune 2 --seeds 3,5"),
        ("--only fedavg --methods fedavg", (), "results of local_only would be lost"),
        ("--only fedavg", ('"fedavg"]', '"fedavg", "ditto"]'), "no results of ditto are stored"),
        ("--only fedavg", ('"rounds": 3', '"rounds": 4'), CHANGED),
        ("--only fedavg", ('"eval_every": 2', '"eval_every": 1'), CHANGED),
        ("--only fedavg", ("..0.05", "..0.5"), CHANGED),
        ("--only fedavg", ('"local.lr": 0.0002', '"local.lr": 0.001'), CHANGED),
        ("--only fedavg", ("ranges=", 'objective="loss", ranges='), "objective accuracy_mean:max"),
        ("--only fedavg", ('"ours"', '"other"'), "has no stored baselines to keep"),
    ],
)
def test_baselines_that_the_full_command_would_not_give_are_not_kept(lab, arguments, edit, message):
    before = lab.file.read_text()
    Path("lab.py").write_text(LAB.replace(*edit) if edit else LAB)
    status, output = command(f"{STORE} {arguments}")
    assert status == 2 and message in output and len(output.splitlines()) == 1
    assert lab.file.read_text() == before and not Path("results").exists()


@pytest.mark.slow
def test_only_the_own_method_is_trained_and_paired_with_the_stored_ones(lab, monkeypatch):
    # The figures are drawn, but rendering them takes seconds.
    monkeypatch.setattr(build, "save", lambda *_: [])
    monkeypatch.setitem(caveats._REMARKS, "ours", caveats._EXTRA_TRIALS)
    status, output = command(f"sweep lab.py:Mine {OURS} --tune 3 --baselines stored")
    assert status == 0, output
    assert "benchmark ours ·" in output and "FedAvg (stored)" in output and "favours" in output
    runs = fs.load("results/Mine-ours-tuned", "rounds", {"round": 3})
    assert runs[["method", "seed"]].values.tolist() == [["Mine", 3], ["Mine", 5]]
    scores = {**lab._stored().scores, "Mine": runs["accuracy_mean"].tolist()}
    means = pd.Series({name: np.mean(values) for name, values in scores.items()})
    table = pd.read_csv("results/figures/Mine-ours-tuned.csv").set_index("name").loc[means.index]
    assert table["stored"].tolist() == [True, True, False] and (table["runs"] == 2).all()
    np.testing.assert_allclose(table["accuracy"], means, atol=1e-6)
    np.testing.assert_allclose(table["difference"].fillna(0), means - means.max(), atol=1e-6)
    assert table["tuned.trials"].tolist() == [2, 2, 3]
    for csv_table in table, fs.compare("results", "Mine-ours-tuned")._summary.flat_frame():
        assert csv_table["stored.note"].str.contains("had extra tuning trials").all()
    assert table["clients.beat_local_only"].notna().tolist() == [False, True, True]
    Path("lab.py").unlink()  # A report needs only the results.
    Path("ours.baselines.jsonl").unlink()
    reported = SweepView.load("results/Mine-ours-tuned").runs
    assert {*reported.loc[reported["stored"], "method"]} == {"local_only", "fedavg"}
    with legends.use_legend("results/Mine-ours-tuned", reported):
        page = html_report.sweep_data("results/Mine-ours-tuned", "Mine-ours-tuned")
    assert page["about"].endswith("Runs: 2 completed, 4 stored")
    shown = [run for run in page["runs"] if run["name"] == "FedAvg (stored)"]
    finals = [run["metrics"]["accuracy_mean"][-1] for run in shown]
    assert finals == pytest.approx(scores["fedavg"], abs=1e-5) and len(shown[0]["clients"]) == 3
    assert shown[0]["rounds"]["seconds"] == [None, None] and shown[0]["own"]["stored"] is True


@pytest.mark.slow
def test_stored_rows_equal_trained_rows_and_appear_in_figures(lab):
    mixed = fs.Sweep("local_only", benchmark=lab, baselines="stored", name="mixed")
    trained = fs.Sweep(["local_only", "fedavg"], benchmark=lab, seeds=[3, 5])
    mixed.run(), trained.run()
    options = {"last": 2, "target": 20}
    ours, expected = mixed.table(**options), trained.table(**options)
    assert ours["stored"].tolist() == [True, False]
    shared = [name for name in expected.select_dtypes("number") if "seconds" not in name]
    assert {"accuracy", "bytes_sent", "target.bytes", "clients.worst_tenth"} <= {*shared}
    np.testing.assert_allclose(
        ours[shared].astype(float), expected[shared].astype(float), atol=1e-5
    )
    figure = mixed.figure("round")
    assert figure.get_suptitle().startswith("benchmark ours ·")
    labels = figure.axes[0].get_legend_handles_labels()[1]
    assert labels == ["fedavg (stored) (2 runs)", "local_only (2 runs)"]
    baseline, own = figure.axes[0].lines
    assert own.get_zorder() > baseline.get_zorder()
    alone = fs.Sweep("local_only", benchmark=lab, seeds=[3, 5], name="mixed")
    alone.run()
    assert alone.table()["stored"].tolist() == [True, False]
    Path("results/mixed/_baselines.jsonl").unlink()
    assert fs.compare("results", "mixed").to_frame().shape[0] == 1
    assert "tuned values come from the benchmark" in fs.compare("results", "mixed").to_markdown()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("rounds=4", "Mine has rounds=4, but the baselines have rounds=3"),
        ("local.epochs=1,2", "Mine has local.epochs=2, but the baselines have local.epochs=1"),
        ("data.partition=iid", "Mine has data.partition=iid"),
        ("backbone.name=mlp", "Mine has backbone.name=mlp"),
        ("local.random_flip=true", "the baselines have local.random_flip=False"),
        ("regime.participation=0.5", "Mine has regime.participation=0.5"),
        ("attack.name=sign_flip", "the baselines have no attack.name"),
        ("eval_every=1", "Mine has eval_every=1, so its learning curve is not comparable"),
        ("data.eval_size=5", "use data.eval_size=0"),
        ("local.epochs=1..3 --tune 2", "it cannot be tuned"),
        ("--seeds 0,3", "use --seeds 3,5"),
        ("--until 1", "remove --until"),
        ("--objective loss", "use --objective accuracy_mean"),
        ("local.lr=0.01..1 --search optuna", "use --tune"),
    ],
)
def test_an_incomparable_sweep_is_refused(lab, arguments, message):
    status, output = command(f"sweep lab.py:Mine {OURS} --baselines stored {arguments}")
    assert status == 2 and message in output and len(output.splitlines()) == 1
    assert not Path("results").exists()


@pytest.mark.slow
def test_missing_outdated_and_damaged_baselines_are_refused(lab):
    def refusal():
        status, output = command(f"sweep lab.py:Mine {OURS} --baselines stored")
        assert status == 2 and len(output.splitlines()) == 1
        return output

    Path("lab.py").write_text(LAB.replace('"rounds": 3', '"rounds": 4'))
    assert "changed in rounds since the results of fedavg, local_only were stored" in refusal()
    lab.file.write_text("".join(lab.file.read_text().splitlines(keepends=True)[:-1]))
    assert "damaged (it has 3 of 4 runs)" in refusal()
    lab.file.unlink()
    assert "has no stored baselines" in refusal()
    assert "never run in full" in command("benchmarks lab.py:OURS")[1]


def test_a_refusal_says_that_the_data_has_changed(tmp_path, monkeypatch, cache):
    monkeypatch.chdir(tmp_path)
    rows = [f"{n % 7},{n % 2}\n" for n in range(60)]
    Path("a.csv").write_text("".join(["age,label\n", *rows]))
    Path("b.csv").write_text("".join(["age,label\n", *rows[1:]]))
    settings = {"data.clients": 2, "backbone.name": "linear", "local.lr": 0.1, "rounds": 1}
    old, new = (
        fs.Benchmark("own", {"data.name": f"{name}.csv", **settings}, file="f") for name in "ab"
    )
    config = fs.preset("fedavg", benchmark=old)
    runs = [{"method": "fedavg", "seed": 0, "run_id": config.run_id}]
    about = benchmarks.conditions(config), "accuracy_mean", "max", 0, {}, [0], {"fedavg": [0.5]}
    baselines.write(".", "f", baselines.Baselines("store", "0", *about, {}, {}, runs))
    with pytest.raises(fs.ConfigError, match="the data has changed since the results of fedavg"):
        fs.Sweep("fedprox", benchmark=new, baselines="stored").run()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["fmnist-server-v3", "fmnist-ring-v3", "fmnist-personal-v3"])
def test_a_board_marks_the_methods_that_train_longer(name):
    assert "2.0 times the gradient computations" in command(f"benchmarks {name}")[1]


@pytest.mark.slow
def test_a_board_states_its_budget_and_how_its_baselines_were_tuned():
    _, output = command("benchmarks cifar10-server")
    assert "The budget is 100 rounds." in output and "converged" not in output
    assert "No trial beat the starting values of FedAvgM" in output
    assert "prompted that second search" in command("benchmarks fmnist-personal-v3")[1]


def test_a_board_says_if_twice_the_rounds_change_the_ranking():
    stored = benchmarks.find("fmnist-server-v3")._stored()
    assert "overtakes" not in " ".join(board_text._budget_notes(stored, str))
    reversed_order = replace(stored, doubled={"fedavg": [0.9], "fedadam": [0.8]})
    notes = " ".join(board_text._budget_notes(reversed_order, str))
    assert "fedavg then overtakes fedadam" in notes


def test_an_untuned_method_beside_tuned_ones_is_pointed_out(lab):
    status, output = command(f"sweep fedavg,lab.py:Mine {OURS} --dry-run")
    assert status == 0 and "tuned hyperparameters: fedavg" in output
    assert "not tuned, unlike the others: Mine; add --tune 2" in output


def test_a_saved_script_keeps_the_benchmark_and_the_seeds(lab):
    assert command(f"sweep lab.py:Mine {OURS} --baselines stored --save saved.py")[0] == 0
    script = Path("saved.py").read_text()
    assert all(f"    {line},\n" in script for line in SAVED)


SAVED = ('benchmark="lab.py:OURS"', 'baselines="stored"', "seeds=(3, 5)")


class EnoughRoundsError(Exception):
    pass


def replay(config, rounds):
    """Return the result row of an early round, without changing the learning rate schedule."""
    rows = []

    def stop(row):
        rows.append(row)
        raise EnoughRoundsError

    if "algorithm.finetune_epochs" in config.flat():  # It affects none of the compared columns.
        config = config.replace({"algorithm.finetune_epochs": 0})
    brief_evaluation = {"eval_every": rounds, "data.eval_clients": 1}
    with pytest.raises(EnoughRoundsError):
        fs.run(config.replace(brief_evaluation | {"workers": 0}), on_measure=stop)
    return rows[0]


def is_within_rounding(config, rounds, loss, expected):
    """Return whether the rounding of another processor can explain the difference of two losses.

    At high learning rates, rounding errors grow to several percent within two rounds. A larger
    difference than 1 % is therefore accepted only if a negligible change of the learning rate has
    a similar effect.
    """
    nudged = (
        replay(config.replace({"local.lr": config.local.lr * (1 + change)}), rounds)["loss"]
        for change in (1e-4, -1e-4, 2e-4, -2e-4)
    )
    error = abs(loss - expected)
    return error <= 0.01 * abs(expected) or any(error <= 5 * abs(each - loss) for each in nudged)


def assert_follows_from_its_command(benchmark):
    """Check every run's ID and score and every search, and replay the start of one seed."""
    stored = benchmark._stored(with_runs=True)
    stored = stored.rows(stored.methods)
    advice = f"repeat: {stored.command}"
    assert stored.ranges == benchmark._shared_ranges, advice
    for method, selection in stored.selections.items():
        start = fs.preset(method, benchmark=benchmark._without_stored()).flat()
        assert all(start.get(key) == value for key, value in selection["defaults"].items()), method
    request = Request(tune=stored.trials, seeds=tuple(stored.seeds))
    plan = leaderboard._plan(benchmark._without_stored(), [*stored.scores], request, "baselines")
    assert not kept_baselines.changed(plan, stored), advice
    assert "--methods" in stored.command or [*stored.scores] == [*benchmark.baselines], advice
    replayed = {}
    for run in stored.runs:
        method, rows = run["method"], baselines.decode(run["rounds"])
        config = fs.preset(method, benchmark=benchmark, seed=run["seed"])
        assert config.run_id == run["run_id"], f"{method}: {advice}"
        assert benchmarks.conditions(config) == stored.conditions, f"{method}: {advice}"
        assert config.eval_every == run["config"]["eval_every"], f"{method}: {advice}"
        if run["status"] == "completed":
            final = stored.scores[method][stored.seeds.index(run["seed"])]
            assert final == pytest.approx(rows[stored.metric].iloc[-1]), method
            replayed[method] = config, rows
    for method, (config, rows) in replayed.items():
        if (benchmark.name, method) == ("fmnist-personal-v3", "fedavg"):
            continue  # The server's board replays FedAvg, and this one FedAvg with fine-tuning.
        # The loss depends on aggregation from the second round on, unless clients mix every step.
        # A round of ten epochs takes minutes, and the other boards replay FedAvg's aggregation.
        has_long_rounds = method == "fedavg" and config.local.epochs >= 10
        mixes_every_step = config.flat().get("regime.mix_after") == "batch"
        rounds = 1 if has_long_rounds or mixes_every_step or method == "local_only" else 2
        row, expected = replay(config, rounds), rows.iloc[rounds - 1]
        for count in rows.columns.intersection(["gradient_steps", "bytes_sent"]):
            assert row[count] == pytest.approx(expected[count]), f"{method}: {advice}"
        assert is_within_rounding(config, rounds, row["loss"], expected["loss"]), method


@pytest.mark.slow
@pytest.mark.parametrize("column", ["loss", "bytes_sent", "accuracy_mean"])
def test_a_changed_result_no_longer_follows_from_its_command(lab, column):
    assert_follows_from_its_command(lab)
    *lines, last = lab.file.read_text().splitlines()
    run = json.loads(last)
    run["rounds"][column] = (1.03 * baselines.decode(run["rounds"])[column]).tolist()
    lab.file.write_text("\n".join([*lines, json.dumps(run)]))
    with pytest.raises(AssertionError, match="fedavg"):
        assert_follows_from_its_command(lab)


def test_the_leaderboard_shows_the_stored_results(lab):
    stored, shown = lab._stored(), leaderboards.load([lab])
    text = leaderboards.render_page("<!-- leaderboards -->\nold\n<!-- end -->\n", shown)
    (row,) = (line for line in text.splitlines() if line.startswith("| FedAvg |"))
    _, accuracy, steps, sent, tuned = row.replace("*", "").strip("| ").split(" | ")
    scores = 100 * np.array(stored.scores["fedavg"])
    assert accuracy == f"{scores.mean():.2f} ± {scores.std(ddof=1):.2f}"
    runs = [fs.run(fs.preset("fedavg", benchmark=lab, seed=seed)).rounds for seed in stored.seeds]
    assert int(steps) == round(np.mean([run["gradient_steps"].sum() for run in runs]))
    assert float(sent) == pytest.approx(runs[0]["bytes_sent"].sum() / 1e6, rel=0.01)
    assert tuned == f"local.lr={stored.selections['fedavg']['chosen']['local.lr']:.3g}"
    assert "With twice the rounds, Local only scores" in text and "old" not in text.split()
    (axes,) = leaderboards.plot(shown).axes
    assert axes.containers[1].lines[0].get_xdata() == pytest.approx([scores.mean()])


@pytest.mark.slow
def test_the_page_of_leaderboards_is_current():
    shown, text = leaderboards.load(), leaderboards.PAGE.read_text()
    advice = "Run: python -m tools.manual.leaderboards"
    assert leaderboards.BLOCK.search(text) and leaderboards.render_page(text, shown) == text, advice
    if shown:
        with Image.open(leaderboards.PAGE.with_name(leaderboards.FIGURE)) as image:
            assert image.info["Comment"] == leaderboards.digest(shown), advice


@pytest.mark.slow
@pytest.mark.parametrize("name", benchmarks.names())
def test_shipped_baselines_follow_from_their_command(name, monkeypatch):
    monkeypatch.setattr(catalogue, "load", lru_cache(catalogue.load))  # once for all methods
    benchmark = benchmarks.find(name)
    if (stored := benchmark._stored(with_runs=True)) is None:
        status, output = command(f"sweep fedavg --benchmark {name} --baselines stored")
        assert status == 2 and "has no stored baselines" in output
    elif benchmark.settings["data.name"] == "fmnist":  # CI has this dataset in full.
        assert_follows_from_its_command(benchmark)
    elif benchmark.settings["data.name"] in ("mnist", "cifar10", "cifar100"):
        assert not stored_baselines.outdated(benchmark, stored)
    else:  # Building its configuration would download the data.
        shared = benchmark.settings.keys() & stored.conditions.keys()
        assert all(stored.conditions[key] == benchmark.settings[key] for key in shared)
