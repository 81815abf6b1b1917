"""`--tune`: search spaces, the order of trials, selection on validation data, and reports."""

import json
import math
import runpy
from dataclasses import replace

import numpy as np
import pytest
from rich.console import Console

import fedscale as fs
from fedscale.cli.main import cli
from fedscale.config.methods import METHODS
from fedscale.regimes.asynchronous import FedAsync, FedBuff
from fedscale.report.figures.budget_curve import budget_curve
from fedscale.report.options import checked_options
from fedscale.report.tables import sweep_summary
from fedscale.store.history import preferred
from fedscale.store.parquet import reading
from fedscale.sweep import Request, shipped
from fedscale.sweep.options import run_command
from fedscale.sweep.planning.plan import Plan
from fedscale.sweep.tuning.tuning_plan import TuningPlan
from fedscale.sweep.tuning.tuning_stage import adopt_winners
from tests.support import languages, records, tabular
from tests.support.simulated_cluster import simulate
from tests.support.summaries import render, summary_of, sweep_table

SMALL = {"backbone.name": "linear", "data.clients": 4, "rounds": 2, "eval_every": 1}


def plan_of(folder, methods="fedavg", tune=8, prune="", fresh=False, **options):
    """Plan with `tpe`, which needs no stored losses. `test_race.py` simulates the race."""
    sweep = fs.Sweep(methods, tune=tune, name="tiny", **options)
    request = Request(results=str(folder), address="local", tune=tune, prune=prune, workers=0)
    return TuningPlan.of(Plan.make(sweep, replace(request, fresh=fresh, tuner="tpe")))


def peak(run):
    return -abs(math.log(run.local.lr / 0.2))


def train(run, root=""):
    orchestrator = tabular.start(run, root)
    while not orchestrator.done:
        row = orchestrator.advance()
    return row[run.task.main_measure.mean]


def search(plan, score=peak, parallel=1, results=None):
    """Return each search's trials on `parallel` slots, where the newest run always ends first."""
    simulate(plan, score, parallel, killed_after=results, in_step=False)
    return [each.study.points for each in plan.searches]


def test_shuffling_the_test_labels_changes_no_chosen_hyperparameter(tmp_path):
    training, (x, y) = tabular.dataset(200)
    outcomes, test_scores = [], []
    for labels in (y, np.random.default_rng(0).permutation(y)):
        keys = {**SMALL, "data": (training, (x, labels)), "data.alpha": 10}
        plan = plan_of(tmp_path, ["fedavg", "fedadam"], 5, **keys)
        search(plan, train)
        winners = [each.select() for each in plan.searches]
        outcomes.append([(selection.chosen, selection.best) for _, selection in winners])
        test_scores.append(train(winners[0][0]))
    assert outcomes[0] == outcomes[1] and outcomes[0][0][0] != {"local.lr": 0.05}
    assert test_scores[0] > test_scores[1] + 0.15


@pytest.mark.slow_except("halving")
@pytest.mark.parametrize("prune", ["", "halving"])
def test_trials_do_not_depend_on_parallelism_or_a_crash(tmp_path, prune):
    def plan(name):
        return plan_of(tmp_path / name, ["fedavg", "fedprox"], prune=prune)

    expected = search(serial := plan("serial"))
    assert [len(points) for points in expected] == [8, 8]
    assert expected[1][0] == {"local.lr": 0.05, "local.mu": 0.01}
    assert bool(serial.searches[0].study.pruned) == bool(prune)
    for results in (3, 8):
        search(plan("crashing"), parallel=5, results=results)
    assert search(plan("crashing"), parallel=3) == expected


@pytest.mark.slow
@pytest.mark.parametrize("prune", ["", "halving"])
def test_trials_do_not_depend_on_earlier_budgets(tmp_path, prune):
    expected = {n: search(plan_of(tmp_path / str(n), tune=n, prune=prune)) for n in (4, 8)}
    for budget, reused in ((4, 0), (8, 2), (4, 4), (8, 8)):
        plan = plan_of(tmp_path, tune=budget, prune=prune)
        assert plan.searches[0].remaining == budget - reused
        assert search(plan) == expected[budget]


@pytest.mark.slow
def test_every_method_has_a_valid_space_that_starts_at_its_default(tmp_path):
    searches = plan_of(tmp_path, [*METHODS]).searches
    for each in searches:
        assert each.space.run(each.space.default_point()).run_id == each.space.base.run_id
    keys = {each.title: {*each.space.axes} for each in searches}
    assert keys["dfrost"] == {"local.lr", "local.prompt_lr", "merge.epsilon", "merge.lam"}
    assert keys["ssdfl"] == {"local.lr", "regime.tau_a", "regime.tau_r"}
    assert [name for name in keys if not keys[name]] == ["fedpft"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "settings", "key", "first"),
    [
        ("fedavg", {"privacy.epsilon": 1}, "privacy.clip", 1),
        ("fedopal", {"privacy.noise": 1}, "privacy.statistics_clip", 1),
        ("dpsgd", {"compression.name": "topk"}, "compression.gamma", 0.2 / 1.1),
        ("fedasync", {}, "regime.alpha", 0.6),
        ("fedbuff", {}, "server.lr", 1),
    ],
)
def test_decisive_settings_are_tuned_and_older_searches_resume(
    tmp_path, method, settings, key, first
):
    plan = plan_of(tmp_path / "new", method, 3, **settings)
    (points,), (only,) = search(plan, lambda run: run.flat().get(key, 0)), plan.searches
    assert points[0][key] == pytest.approx(first) and len({each[key] for each in points}) == 3
    assert only.space.run(points[0]).run_id == only.space.base.run_id
    assert only.select()[0].flat()[key] == only.select()[1].chosen[key]

    with pytest.MonkeyPatch.context() as patch:
        for kind in (fs.Privacy, fs.Compression, FedAsync, FedBuff):
            patch.setattr(kind, "search_space", lambda self, run: {})
        search(plan_of(tmp_path, method, 3, **settings))
    hint = [*plan_of(tmp_path, method, 3, **settings).describe()][-1].partition("add: ")[2]
    settings = settings | dict(word.split("=") for word in hint.split())
    assert plan_of(tmp_path, method, 3, **settings).searches[0].remaining == 0


def test_a_range_replaces_the_default_for_fedbuffs_server_rate(tmp_path):
    axis = fs.Axis(low=0.5, high=2)
    (only,) = plan_of(tmp_path, "fedbuff", grid={"server.lr": axis}).searches
    assert only.space.axes["server.lr"] == axis


def test_given_values_stay_fixed_and_ranges_do_not_add_components(tmp_path):
    grid = {"local.lr": [0.1, 0.2], "server.lr": fs.Axis(low=0.5, high=2)}
    points = search(plan_of(tmp_path, ["fedavg", "fedadam"], 2, grid=grid))
    assert points[:2] == [[{}], [{}]] and points[2][0] == points[3][0] == {"server.lr": 0.5}


def test_custom_components_declare_ranges_and_choices(tmp_path):
    class Mine(fs.Local):
        pull: float = 5.0
        repeats: int = 1

        def search_space(self, run):
            return {**super().search_space(run), "pull": "0.1..1:log", "repeats": "2,3"}

    axes = plan_of(tmp_path, local=Mine(lr=0.1)).searches[0].space.axes
    assert axes == {"local.pull": fs.Axis((), 0.1, 5, True), "local.repeats": fs.Axis((1, 2, 3))}


@pytest.mark.slow
def test_longer_cycles_buy_no_training(tmp_path):
    plan = plan_of(tmp_path, "sdfl", tune_overrides={"rounds": 10})
    (only,), (points,) = plan.searches, search(plan, lambda run: run.regime.tau_a)
    winner = only.select()[0]
    assert winner.regime.tau_a > 3
    for run, budget in [(winner, 120), *((only.space.run(point), 30) for point in points)]:
        assert budget - run.regime.tau_a < run.rounds * run.regime.tau_a <= budget
    edges = {"regime.tau_a": 1, "regime.tau_r": 5, "local.lr": 0.5}  # τ_a cannot be lower
    assert [*dict(only.space._near_ends(edges))] == ["regime.tau_r", "local.lr"]
    assert not dict(only.space._near_ends({"local.lr": 0.02}))


def test_minimized_metrics_and_methods_that_always_diverge(tmp_path):
    plan = plan_of(tmp_path, ["fedavg", "scaffold"], 4, metric="loss")
    points = search(plan, lambda run: run.local.lr if run.method == "fedavg" else math.nan)
    adopt_winners(plan, final := plan.searches[0].final)
    assert {run.local.lr for run, _ in final.grid} == {min(p["local.lr"] for p in points[0])}
    assert final.untested[0].startswith("scaffold: not tested")


@pytest.mark.slow
def test_the_table_pairs_the_current_winners_at_each_grid_point(tmp_path):
    options = {**SMALL, "data": tabular.dataset(200), "grid": {"data.alpha": [1, 10]}, "rounds": 1}
    scores = {}
    for trials in (1, 4):
        plan = plan_of(tmp_path, ["centralized", "fedavg"], trials, **options)
        search(plan, lambda run: run.local.lr * (run.data.alpha - 2))
        adopt_winners(plan, final := plan.searches[0].final)
        scores |= {r.run_id: train(r, tmp_path) for r, _ in final.grid if r.run_id not in scores}
    summary = summary_of(final.folder)
    table = summary.rows
    means = np.reshape([scores[run.run_id] for run, _ in final.grid], (2, 2, 3)).mean(2)
    assert len(scores) > 12 and table["accuracy"].tolist() == pytest.approx(means.ravel())
    assert table["difference"].fillna(0).tolist() == pytest.approx((means - means.max(0)).ravel())
    assert table["tuned.local.lr"].tolist() == [run.local.lr for run, _ in final.grid[::3]]
    assert "test set" in str(render(summary).caption)


def natural_clients(_):
    """Return three large clients and twelve with one sample, which the holdout may take."""
    (x, y), test = tabular.dataset(102)
    owners = np.r_[np.arange(90) % 3, 3:15]
    data = (x, y, owners), (*test, np.arange(60) % 3)
    return {"data": data, "data.partition": "natural", "data.clients": 0}


def regression(_):
    data = tuple((x, 3 * x[:, 0] + 10) for x, _ in tabular.dataset(100))
    return {"data": data, "task.name": "regression"}


def language(folder):
    rows = [{"text": "abc"[n % 3 :] * (3 + n % 5) + str(n), "user": n % 4} for n in range(80)]
    (folder / "texts.jsonl").write_text("\n".join(map(json.dumps, rows)))
    model = {"backbone.name": "lstm", "backbone.width": 4, "backbone.length": 8}
    data = {"data.name": str(folder / "texts.jsonl"), "data.partition": "natural"}
    return {**model, **data, "task.name": "tokens"}


def lora(folder):
    words = languages.WORDS
    rows = [{"prompt": f"{a} {b}", "completion": words[0]} for a in words[:10] for b in words[:8]]
    (folder / "pairs.jsonl").write_text("\n".join(map(json.dumps, rows)))
    model = {"backbone.name": languages.write_architecture(folder / "model", "llama")}
    model |= {"backbone.train": "lora", "backbone.length": 48}
    return {**model, "data.name": str(folder / "pairs.jsonl")}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "ranges"),
    [
        ({"privacy.noise": 0.5}, {"privacy.clip": (0.01, 2)}),
        ({"compression.name": "topk"}, {"compression.ratio": (0.1, 0.9)}),
        ({"attack.name": "sign_flip", "attack.fraction": 0.25}, {}),
        (natural_clients, {}),
        (regression, {}),
        (language, {}),
        (lora, {"lora.alpha": (1, 32)}),
    ],
    ids=["privacy", "compression", "attack", "natural", "regression", "language", "lora"],
)
def test_other_kinds_of_experiments_are_tuned_and_reported(settings, ranges, tmp_path, cache):
    keys = settings(tmp_path) if callable(settings) else {"data": tabular.dataset(100), **settings}
    keys = {**SMALL, "data.partition": "iid", "regime.participation": 1, **keys}
    ranges = {"local.lr": (0.01, 8), **ranges}
    grid = {key: fs.Axis(low=low, high=high) for key, (low, high) in ranges.items()}
    plan = plan_of(tmp_path, "fedavg", 3, grid=grid, **keys)
    (points,), (only,) = search(plan, train), plan.searches
    validation = [only.study.told[number] for number in range(3)]
    assert len({*validation}) > 1 and np.isfinite(validation).all()
    adopt_winners(plan, final := only.final)
    winner = final.grid[0][0]
    assert winner.run_id == only.base.replace(points[np.argmax(validation)]).run_id
    score = train(winner, tmp_path)
    summary = summary_of(final.folder)
    table = summary.rows
    (row,) = table.to_dict("records")
    assert row["tuned.validation"] == max(validation)
    assert row[winner.task.main_measure.name] == pytest.approx(score)
    assert {*summary.tuned_keys} == {*ranges}
    assert "test set" in str(render(summary).caption)
    assert len(budget_curve([only.select()[1]]).axes[0].lines) == 1


@pytest.mark.slow
def test_a_range_for_lora_alpha_starts_at_the_rank(tmp_path, cache):
    grid = {"lora.alpha": fs.Axis(low=1, high=32)}
    (only,) = plan_of(tmp_path, grid=grid, **lora(tmp_path), **{"data.clients": 2}).searches
    assert only.space.default_point()["lora.alpha"] == only.base.backbone.rank == 4
    with pytest.raises(fs.ConfigError, match="no method in this sweep has this setting"):
        plan_of(tmp_path, grid=grid)


@pytest.mark.slow
def test_an_invalid_combination_counts_as_a_failed_trial(tmp_path):
    class Ordered(fs.Local):
        low: float = 0.0
        high: float = 1.0

        def search_space(self, run):
            return {"low": "0..1", "high": "0..1"}

        def check(self, run):
            if self.low > self.high:
                raise ValueError("local.low must not exceed local.high")

    plan = plan_of(tmp_path, local=Ordered())
    (points,), (only,) = search(plan, lambda run: run.local.low), plan.searches
    valid = [point["local.low"] for point in points if point["local.low"] <= point["local.high"]]
    assert len(valid) < len(points) == 8 and only.select()[0].local.low == max(valid)


@pytest.mark.slow
def test_fresh_outdates_the_old_test_runs_before_the_first_trial(tmp_path):
    options = {**SMALL, "data": tabular.dataset(200)}
    search(plan := plan_of(tmp_path, tune=2, **options))
    winner = plan.searches[0].select()[0]
    for run in (winner, unrelated := winner.replace({"rounds": 1})):
        train(run, tmp_path)
    plan_of(tmp_path, tune=2, fresh=True, **options).clear(Console())
    assert reading.completed_run_ids(str(tmp_path), "tiny") == {winner.run_id, unrelated.run_id}
    assert plan_of(tmp_path, tune=2, **options).searches[0].final.ledger._completed() == {
        unrelated.run_id
    }
    assert plan_of(tmp_path, tune=2, **options).searches[0].remaining == 2


@pytest.mark.slow
def test_an_unusable_test_set_is_reported_before_the_first_trial(tmp_path):
    class NeedsAllClasses(fs.Metric):
        columns = ("inverse",)

        def measure(self, labels, logits):
            return {"inverse": 1 / int(labels.max())}

    training, (x, y) = tabular.dataset(200)
    overrides = {**SMALL, "data": (training, (x, 0 * y)), "metric": NeedsAllClasses()}
    with pytest.raises(fs.ConfigError, match="division by zero"):
        fs.Sweep("fedavg", tune=2, overrides=overrides).run(results=str(tmp_path), address="local")
    assert not [*tmp_path.rglob("_search.json")]


def test_tune_overrides_must_apply_to_some_method(tmp_path):
    plan = plan_of(tmp_path, ["fedavg", "feddyn"], tune_overrides={"local.alpha": 0.5})
    assert plan.searches[1].space.base.local.alpha == 0.5
    assert "unlike the test runs, the trials use local.alpha=0.5" in plan.describe()
    with pytest.raises(fs.ConfigError, match="this setting of tune_overrides; remove it"):
        plan_of(tmp_path, tune_overrides={"local.alpha": 0.5})


@pytest.mark.slow
def test_last_evaluations_and_costs_to_a_target(tmp_path):
    for seed, accuracy in enumerate((0.9, 0.45)):  # Scores rise linearly over rounds 2, 4 and 6.
        records.write(tmp_path, "s", {**records.config(seed), "rounds": 6}, accuracy=accuracy)
    rounds = fs.load(tmp_path / "s")
    options = checked_options(last=2, target=60)
    summary = sweep_summary(rounds, options=options)
    (row,) = summary.rows.to_dict("records")
    assert row["accuracy"] == pytest.approx((0.6 + 0.9 + 0.3 + 0.45) / 4)
    assert (row["target.rounds"], row["target.reached"]) == (4, 1)
    assert row["target.bytes"] == rounds["bytes_sent"][:4].sum()
    assert ["4 (1 of 2)"] in [[*map(str, column.cells)] for column in render(summary).columns]
    options = checked_options(target=99)
    assert sweep_table(rounds, options=options)["target.rounds"].isna().all()


@pytest.mark.slow
def test_the_last_evaluations_are_those_that_the_sweep_asked_for(tmp_path):
    configs = [{**records.config(seed), "eval_every": n} for seed, n in ((0, 1), (0, 2), (1, 2))]
    for config in configs:
        records.write(tmp_path, "s", config)
    for wanted, shown in ((0, [1, 2]), (1, [2, 2]), (0, [1, 2])):
        preferred.prefer_code(tmp_path / "s", [json.dumps(configs[wanted])])
        assert sorted(fs.load(tmp_path / "s", "runs")["eval_every"]) == shown
    assert sweep_table(fs.load(tmp_path / "s"))["runs"].tolist() == [2]
    options = checked_options(last=2)
    assert sweep_table(fs.load(tmp_path / "s"), options=options)["eval_every"].tolist() == [1, 2]


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("fedavg local.lr=0.1", "nothing to tune"),
        ("fedavg data.train_size=30 data.clients=2", "too small to split"),
        ("fedavg data.train_size=100 data.clients=100 data.partition=iid", "too small to split"),
        ("fedavg local.lr=1..0.1", "invalid range"),
        ("fedavg optimizer.momentum=0.5..2", "optimizer.momentum=2"),
        ("fedavg local.mu=0.1..1", "no method in this sweep"),
        ("fedavg data.alpha=0.1..1", "cannot be tuned"),
        ("fedavg data.validation=0", "needs validation data"),
        ("fedavg --search optuna", "cannot be combined with --search"),
        ("sdfl regime.tau_a=1..500", "exceeds the budget"),
    ],
)
def test_bad_input_gets_one_line_before_anything_is_written(words, message, tmp_path, capsys):
    flags = ["--tune", "4", "--address", "local", "--results", str(tmp_path / "out")]
    assert run_command(cli, ["sweep", *words.split(), *flags]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line and not (tmp_path / "out").exists()


def test_dry_runs_and_saved_scripts(tmp_path, capsys):
    command = ["sweep", "fedavg", "local.lr=0.01..1:log", "--address", "local"]
    assert run_command(cli, [*command, "--search", "optuna", "--dry-run"]) == 0
    assert "scored on held-out training data" in capsys.readouterr().out
    command += ["data.validation=0.3", "--tune", "5"]
    assert run_command(cli, [*command, "--dry-run"]) == 0
    assert "13 validation runs in all (data.validation=0.3" in capsys.readouterr().out
    assert run_command(cli, [*command, "--save", str(tmp_path / "s.py")]) == 0
    saved = runpy.run_path(str(tmp_path / "s.py"))["SWEEP"]
    assert saved.tune == 5 and saved.overrides == {"data.validation": 0.3}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "scale"),
    [
        ("dfrost_tuned", "paper"),
        ("fedopal_tuned", "paper"),
        ("ssdfl_tuned", "offline"),
        ("personalized_tuned", "offline"),
    ],
)
def test_shipped_sweeps_give_every_method_the_same_budget(name, scale):
    sweep = shipped.load(shipped.scripts()[name])
    plan = TuningPlan.of(Plan.make(sweep, Request(scale=scale, tune=sweep.tune, address="local")))
    assert {each.trials for each in plan.searches} == {sweep.tune}


@pytest.mark.slow
def test_an_interrupted_sweep_resumes_with_pruning_and_adaptive_seeds(tmp_path):
    options = {**SMALL, "data": tabular.dataset(200), "rounds": 4, "until": 100, "seeds": 2}
    sweep = fs.Sweep(["centralized", "fedavg"], tune=5, name="tiny", **options)
    flags = {"results": str(tmp_path), "address": "local", "workers": 0, "prune": "halving"}
    crashed = plan_of(tmp_path, sweep.methods, 5, "halving", **options)
    assert [each.study.next() for each in crashed.searches] == [0, 0]  # started, without a result
    sweep.run(**flags)
    trials, table = fs.load(tmp_path / "tiny-validation", "runs"), sweep.table()
    assert len(trials) == 10 and {*trials["status"]} == {"completed", "pruned"}
    assert {*trials["seed"]}.isdisjoint(sweep.runs["seed"])
    assert {*trials["data.validation"]} == {0.2} and {*sweep.runs["data.validation"]} == {0}
    finals = fs.load(tmp_path / "tiny-validation", where={"round": 4, "status": "completed"})
    assert [*table["tuned.validation"]] == [*finals.groupby("method")["accuracy_mean"].max()]
    assert table["runs"].min() > 2 and len(sweep.figure("trials").axes[0].lines) == 2
    with pytest.raises(fs.ConfigError, match="holds a tuned comparison"):
        fs.Sweep("fedavg", name="tiny").run(results=str(tmp_path), address="local")
