"""`--from` starts a sweep from exactly the settings of a tuned sweep's winners."""

import json
import runpy
from dataclasses import replace
from pathlib import Path

import pytest

import fedscale as fs
from fedscale.cli.main import cli
from fedscale.report.compare.paper_files import _appendix_files
from fedscale.report.values import objective
from fedscale.store.parquet import store
from fedscale.store.searches import inherited as inherited_file
from fedscale.store.searches import tuning
from fedscale.sweep.options import run_command
from fedscale.sweep.planning import starting_values
from fedscale.sweep.planning.plan import Plan
from fedscale.sweep.tuning.tuning_plan import TuningPlan
from tests.support import records
from tools.manual.published import resolve_command

MINE = """
import fedscale as fs

class Mine(fs.Algorithm):
    beta: float = 0.5
    clip: bool = True

    def client_update(self, client, message):
        return super().client_update(client, message)

class NoClip(Mine):
    clip: bool = False
"""


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("mine.py").write_text(MINE)


def store_winners(*winners):
    """Store a tuned sweep, given each winner's configuration, tuned keys and condition."""
    selections = []
    for config, keys, condition in winners:
        record = records.run_record(json.loads(config.json_text()), run_id=config.run_id)
        store.write_run("results", "main", record)
        chosen = {key: config.flat()[key] for key in keys}
        about = [], "accuracy_mean", [0.5], {}, config.content()
        selections.append(tuning.Selection(config.method, condition, chosen, *about))
    tuning.write("results/main", selections)


def planned(words):
    plan = resolve_command(f"fedscale sweep {words} --from results/main --seeds 0")
    return [config for config, _ in plan.grid]


@pytest.mark.slow_except("fedprox-*")
@pytest.mark.parametrize(
    ("method", "scale", "settings"),
    [
        ("fedprox", "offline", {"rounds": 7, "local.mu": 0.123456789012, "data.clients": 10}),
        ("fedadam", "offline", {"server.name": "none", "backbone.name": "mlp"}),
        ("fedavg", "paper", {"data.name": "fashion", "data.partition": "iid"}),
        ("fedavg", "offline", {"regime.name": "gossip", "compression.name": "topk"}),
        ("fedbn", "offline", {"optimizer.name": "adam", "data.local_test": 0.2}),
        ("fedrep", "offline", {"algorithm.head_epochs": 3}),
        ("dfrost", "offline", {"merge.name": "mean"}),
        ("fedavg", "fmnist-server-v3", {"rounds": 3}),
        ("mine.py:Mine", "offline", {"algorithm.beta": 0.25}),
    ],
)
def test_the_unchanged_point_is_the_winners_run(method, scale, settings):
    winner = fs.preset(method, scale, {**settings, "local.lr": 0.0314159265358979})
    store_winners((winner, ["local.lr"], ""))
    same, other = planned(f"{method} local.batch_size={winner.local.batch_size},3")
    assert (same.run_id, same.scale) == (winner.run_id, scale)
    assert other.run_id == winner.replace({"local.batch_size": 3}).run_id


def test_each_condition_gets_its_own_winner():
    rates = {0.1: 0.02, 1.0: 0.3}
    winners = [fs.preset("fedavg", **{"data.alpha": a, "local.lr": r}) for a, r in rates.items()]
    store_winners(*((w, ["local.lr"], f"data.alpha={w.data.alpha}") for w in winners))
    assert [run.local.lr for run in planned("fedavg data.alpha=1,0.1")] == [0.3, 0.02]
    assert [run.local.lr for run in planned("fedavg data.alpha=1 rounds=2,3")] == [0.3, 0.3]
    search = "data.alpha=0.1,1 local.epochs=1..3 --search optuna"
    for words in ("rounds=2,3", "data.alpha=0.1,0.5", search):
        with pytest.raises(fs.ConfigError, match=r"separate winner for each of data\.alpha=0\.1; "):
            planned(f"fedavg {words}")


@pytest.mark.slow
def test_a_subclass_or_another_component_keeps_the_other_values():
    winner = fs.preset("mine.py:Mine", **{"algorithm.beta": 0.25, "local.lr": 0.2})
    store_winners((winner, ["algorithm.beta", "local.lr"], ""))
    (ablated,) = planned("mine.py:NoClip")
    assert (ablated.algorithm.beta, ablated.algorithm.clip, ablated.local.lr) == (0.25, False, 0.2)
    store_winners((fs.preset("fedprox", **{"local.mu": 0.5, "local.lr": 0.2}), ["local.mu"], ""))
    plain, proximal = planned("fedprox local.name=train,fedprox")
    assert (plain.local.key, plain.local.lr, proximal.local.mu) == ("train", 0.2, 0.5)


def test_the_objective_is_inherited_unless_another_is_given():
    store_winners((fs.preset("fedavg"), [], ""))
    objective.save("results/main", "loss:min")
    command = "fedscale sweep fedavg rounds=2,3 --from results/main/"
    assert resolve_command(command).ranking == "loss:min"
    assert resolve_command(f"{command} --objective accuracy").ranking == "accuracy_mean:max"


def test_a_run_is_credited_with_the_tuned_values_that_it_kept():
    keys = ["algorithm.beta", "local.lr"]
    points = [(0.1, 0.25, 0.2), (1, 0.25, 0.3)]
    points = [dict(zip(["data.alpha", *keys], each, strict=True)) for each in points]
    store_winners(*((fs.preset("mine.py:Mine", **each), keys, "") for each in points))
    plan = resolve_command("fedscale sweep mine.py:NoClip data.alpha=0.1,1 --from results/main/")
    inherited = [*starting_values.inherited(plan)]
    kept = inherited_file.kept(inherited, "NoClip", points[1])
    assert (kept.source, [*kept.selection.chosen.values()]) == ("the sweep main", [0.25, 0.3])
    ablated = inherited_file.kept(inherited, "NoClip", points[0] | {"algorithm.beta": 0})
    assert ablated.selection.chosen == {"local.lr": 0.2}
    assert inherited_file.kept(inherited, "fedavg", points[0]) is None


def test_a_benchmark_supplies_its_custom_model():
    Path("net.py").write_text(
        "from torch import nn\ndef make(): return nn.Sequential(nn.Flatten(), nn.Linear(784, 10))\n"
    )
    keys = {"data.name": "fashion", "backbone.name": "net.py:make", "local.lr": 0.1, "rounds": 2}
    Path("lab.py").write_text(f"import fedscale as fs\nOURS = fs.Benchmark('ours', {keys})\n")
    winner = fs.preset("fedavg", benchmark="lab.py:OURS", **{"local.lr": 0.25})
    store_winners((winner, ["local.lr"], ""))
    assert planned("fedavg --benchmark lab.py:OURS")[0].run_id == winner.run_id


@pytest.mark.slow
def test_stored_names_of_code_are_not_loaded():
    winner = fs.preset("fedavg", **{"algorithm.name": "mine.py:Mine", "algorithm.beta": 0.1})
    store_winners((winner, ["algorithm.beta"], ""))
    with pytest.raises(fs.ConfigError, match=r"pass it again as algorithm\.name=FILE\.py"):
        planned("fedavg")
    assert planned("fedavg algorithm.name=mine.py:Mine")[0].run_id == winner.run_id


@pytest.mark.slow_except("scaffold *")
@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("scaffold --from results/main", "scaffold was not tuned there; use fedavg"),
        ("fedavg --from results/main --scale paper", "tuned on offline, not on paper"),
        ("fedavg --from results/missing", "--from results/missing"),
        ("fedavg --from results/eps", "not a finished sweep with --tune"),
    ],
)
def test_bad_input_is_refused_in_one_line(words, message, capsys):
    store_winners((fs.preset("fedavg"), [], ""))
    records.write("results", "eps", records.config())
    assert run_command(cli, ["sweep", *words.split(), "--dry-run"]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line


def test_a_saved_script_starts_from_the_winner_too():
    store_winners((fs.preset("fedavg", **{"local.lr": 0.2}), ["local.lr"], ""))
    words = "sweep fedavg rounds=2,3 --from results/main --save ablation.py --address local"
    assert run_command(cli, words.split()) == 0
    sweep = runpy.run_path("ablation.py")["SWEEP"]
    request = sweep.request([], scale="offline", search="grid", num_samples=None, address="local")
    assert {run.local.lr for run, _ in Plan.make(sweep, request).grid} == {0.2}


@pytest.mark.slow
def test_an_ablation_reuses_the_winners_runs_and_both_are_exported(without_ray, capsys):
    small = {"backbone.name": "linear", "data.clients": 4, "data.train_size": 200, "rounds": 2}
    main = fs.Sweep("fedprox", tune=2, seeds=1, name="main", overrides=small)
    main.run(workers=0, address="local")
    cases = {"full": {}, "no proximal term": {"local.mu": 0}}
    ablation = fs.Sweep("fedprox", cases=cases, seeds=1, name="abl", start_from="results/main")
    ablation.run(workers=0, address="local")
    assert "--from results/main: fedprox has local.lr=" in capsys.readouterr().out
    assert ablation.runs.query("case == 'full'")["run_id"].tolist() == [*main.runs["run_id"]]
    scores = fs.compare("results", "abl", rows="case").to_frame()
    assert scores.loc["full", "accuracy"] == pytest.approx(100 * main.table()["accuracy"][0])
    fs.compare("results", "main").save()
    row = Path("results/paper/main_appendix.md").read_text().splitlines()[2].split(" | ")
    assert row[3].endswith("(log)") and row[4] == "2" and float(row[5]) >= 0
    table = _appendix_files(fs.compare("results", "abl", rows="case")._grid, "abl")
    rows = [row.split(",")[:2] for row in table["abl_appendix.csv"].splitlines()[1:]]
    assert rows == [["full", "local.lr"], ["full", "local.mu"], ["no proximal term", "local.lr"]]
    assert "The tuned values come from a separate search." in table["abl_appendix.md"]


def test_an_interrupted_addition_blocks_only_its_own_methods():
    fedavg, fedprox = fs.preset("fedavg", **{"local.lr": 0.25}), fs.preset("fedprox")
    store_winners((fedavg, ["local.lr"], ""), (fedprox, [], ""))
    saved = tuning.read("results/main")
    untested = replace(saved[1], content=fedprox.replace({"rounds": 77}).content())
    tuning.write("results/main", [*saved, untested])
    assert planned("fedavg")[0].run_id == fedavg.run_id
    with pytest.raises(fs.ConfigError, match="tuned fedprox has not finished"):
        planned("fedprox rounds=77")


@pytest.mark.parametrize("data", [{}, {"data.name": "fashion"}, {"data.partition": "iid"}])
def test_a_winner_can_be_tuned_in_another_range(data):
    winner = fs.preset("fedprox", "offline", {**data, "local.lr": 0.03, "local.mu": 0.25})
    store_winners((winner, ["local.lr", "local.mu"], ""))
    plan = resolve_command(
        "fedscale sweep fedprox local.lr=0.001..0.1 --from results/main --tune 2"
    )
    (search,) = TuningPlan.of(plan).searches
    assert search.base.data == winner.data
    trials = search.space.examples()
    assert {(trial.data.validation, trial.local.mu) for trial in trials} == {(0.2, 0.25)}


@pytest.mark.parametrize("stated", [{}, {"algorithm.restart_lr": False}])
def test_a_default_that_depends_on_the_run_is_inherited_only_if_it_was_replaced(stated):
    winner = fs.preset("fedavg_ft", **{"local.lr": 0.2, "local.decay": 0.9}, **stated)
    store_winners((winner, ["local.lr"], ""))
    (same,) = planned("fedavg_ft")
    (constant,) = planned("fedavg_ft local.decay=1")
    assert same.run_id == winner.run_id and not constant.algorithm.restart_lr


def test_an_ablation_gets_the_defaults_that_its_changes_need():
    store_winners((fs.preset("fedavg_ft", **{"local.lr": 0.2}), ["local.lr"], ""))
    (scheduled,) = planned("fedavg_ft local.decay=0.9")
    assert scheduled.algorithm.restart_lr
