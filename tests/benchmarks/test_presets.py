"""A benchmark is the same experiment for every method, and its results say what was changed."""

from typing import ClassVar

import pandas as pd
import pytest

import fedscale as fs
from fedscale.cli.main import cli
from fedscale.config import benchmarks, from_json
from fedscale.config.methods import METHODS
from fedscale.config.rerun import rerun_advice
from fedscale.local.base import Train
from fedscale.local.optimizers import Adam
from fedscale.report.figures.titles import describe
from fedscale.sweep.options import run_command
from fedscale.sweep.planning.plan import Plan
from fedscale.sweep.tuning.tuning_space import TuningSpace

SETTINGS = {"data.name": "fashion", "data.clients": 6, "backbone.name": "mlp", "rounds": 3}
SETTINGS |= {"local.lr": 0.07}
SERVER = fs.Benchmark("on-server", {**SETTINGS, "regime.participation": 0.5})
GRAPH = {"regime.name": "gossip", "graph.name": "ring", "graph.resample": False}
RING = fs.Benchmark("on-ring", SETTINGS | GRAPH)


class Mine(fs.Algorithm):
    lam: float = 0.1

    def search_space(self, run):
        return {"lam": "0.01..1", "local.epochs": [1, 5]}

    def client_update(self, client, message):
        return super().client_update(client, {**message, "lam": self.lam})


def accepted(benchmark):
    runs = {}
    for method in METHODS:
        try:
            runs[method] = fs.preset(method, benchmark=benchmark)
        except fs.ConfigError as error:
            assert len(str(error).splitlines()) == 1
    return runs


@pytest.mark.slow
@pytest.mark.parametrize(
    ("benchmark", "included", "refused"),
    [
        (SERVER, "fedavg scaffold fedadam fedper", "dpsgd fedbuff ssdfl dfrost afl dense feddf"),
        (RING, "dpsgd dfedavgm d2 tracking fedper", "fedavg fedadam sgp dpsgd_pt cfl fedmd"),
    ],
    ids=["server", "ring"],
)
def test_no_method_brings_settings_of_the_experiment(benchmark, included, refused):
    runs = accepted(benchmark)
    assert runs.keys() >= {*included.split()} and runs.keys().isdisjoint(refused.split())
    expected = {
        "data.train_size": 0,
        "data.test_size": 0,
        "data.eval_size": 0,
        "data.public": "",
        "backbone.batch_norm": False,
        "local.epochs": 1,
        "local.batch_size": 32,
        "local.steps": 0,
        "eval_every": 1,
        "precision": "auto",
        **benchmark.settings,
    }
    first = benchmarks.conditions(runs[included.split()[0]])
    for method, run in runs.items():
        if method not in ("centralized", "ntkdfl"):  # They lack a protocol or local steps.
            assert {key: run.flat()[key] for key in expected} == expected, method
            assert benchmarks.conditions(run) == first and run.overridden == "", method


@pytest.mark.parametrize(
    ("key", "value", "is_condition"),
    [
        ("rounds", 4, True),
        ("precision", "bfloat16", True),
        ("data.alpha", 0.77, True),
        ("backbone.width", 17, True),
        ("local.epochs", 2, True),
        ("local.steps", 2, True),
        ("local.batch_size", 5, True),
        ("local.random_crop", 2, True),
        ("local.random_flip", True, True),
        ("local.decay", 0.9, True),
        ("local.lr_schedule", "cosine", True),
        ("local.warmup_rounds", 1, True),
        ("optimizer.weight_decay", 0.01, True),
        ("regime.participation", 1, True),
        ("local.lr", 0.5, False),
        ("optimizer.momentum", 0.5, False),
        ("data.eval_size", 100, False),
    ],
)
def test_the_experiments_conditions_are_those_that_the_manual_lists(key, value, is_condition):
    """Stored baselines are shown only beside runs that have the same conditions."""
    usual = fs.preset("fedavg", benchmark=SERVER)
    changed = fs.preset("fedavg", benchmark=SERVER, **{key: value})
    assert (benchmarks.conditions(changed) != benchmarks.conditions(usual)) == is_condition


def test_an_algorithm_brings_its_protocol_but_not_its_graph_or_learning_rate():
    declared = fs.preset("qg_dsgdm", benchmark=RING)
    assert declared.regime.mix_after != "batch" and declared.local.lr == 0.07
    assert fs.preset("dac", benchmark=RING).graph.key == "ring"
    with pytest.raises(
        fs.ConfigError, match=r"method=qg_dsgdm: this method uses regime\.name=gossip"
    ):
        fs.preset("qg_dsgdm", benchmark=SERVER)


def test_an_algorithm_keeps_the_components_in_its_preset():
    class Adaptive(Mine):
        protocol = "server"
        preset: ClassVar = {"optimizer": Adam(), "local": Train(lr=0.5, epochs=7)}

    assert fs.preset(Adaptive).optimizer.key == "adam"
    run = fs.preset(Adaptive, benchmark=SERVER)
    assert (run.optimizer.key, run.local.lr, run.local.epochs) == ("adam", 0.07, 1)


def test_a_method_keeps_what_defines_it():
    assert fs.preset("scaffold", benchmark=SERVER).regime.average == "uniform"
    assert fs.preset("fedprox", benchmark=SERVER).local.mu == 0.01
    assert fs.preset("fedavgm", benchmark=SERVER).server.momentum == 0.9
    assert fs.preset("d2", benchmark=RING).regime.lazy
    assert fs.preset("dfedavgm", benchmark=RING).optimizer.momentum == 0.9
    adam = fs.Benchmark("adam", {**RING.settings, "optimizer.name": "adam"})
    optimizers = [fs.preset(name, benchmark=adam).optimizer.key for name in ("dpsgd", "dfedavgm")]
    assert optimizers == ["adam", "sgd"]


def test_a_benchmark_gives_the_run_that_its_settings_give():
    same = {**SERVER.settings, "data.train_size": 0, "data.test_size": 0, "local.batch_size": 32}
    plain = fs.preset("fedprox", overrides=same, eval_every=1, precision="auto")
    run = fs.preset("fedprox", benchmark=SERVER)
    assert run.run_id == plain.run_id and from_json(run.json_text()) == run
    assert plain.overridden is None and "overridden" not in plain.json_text()
    assert fs.preset("fedavg", "mnist") == fs.preset("fedavg", benchmark="mnist")


@pytest.mark.parametrize("method", [Mine, Mine(lam=0.1)], ids=["class", "instance"])
def test_a_custom_method_takes_the_protocol_and_cannot_tune_the_budget(method):
    ranges = {"local.lr": "0.02..0.5:log", "server.lr": "0.1..1"}
    benchmark = fs.Benchmark("ranged", RING.settings, ranges=ranges)
    run = fs.preset(method, benchmark=benchmark)
    assert (run.method, run.regime.key, run.graph.key) == ("Mine", "gossip", "ring")
    assert run.overridden == ""
    axes = TuningSpace.around(run, {}, {}, benchmark).axes
    assert axes.keys() == {"local.lr", "algorithm.lam"} and axes["local.lr"].high == 0.5
    assert "local.lr" not in TuningSpace.around(run, {"local.lr": 0.1}, {}, benchmark).axes


@pytest.mark.slow_except("overrides0-")
@pytest.mark.parametrize(
    ("overrides", "title"),
    [
        ({"seed": 3, "rounds": "3", "local.lr": "0.07", "cpus_per_worker": 1}, ""),
        ({"rounds": 9, "data.alpha": 2}, " changed by rounds=9, data.alpha=2"),
        ({"local.lr": 0.5}, " changed by local.lr=0.5"),
        ({"data.partition": "iid"}, " changed by data.partition=iid"),
        ({"attack.fraction": 0.4}, " changed by attack.name=sign_flip, attack.fraction=0.4"),
    ],
)
def test_the_title_names_the_benchmark_and_its_overrides(overrides, title):
    direct = fs.preset("fedavg", overrides=overrides, benchmark=SERVER)
    for run in (direct, fs.preset("fedavg", benchmark=SERVER).replace(overrides)):
        records = pd.DataFrame([{**run.flat(), "label": "", "run_id": run.run_id}])
        assert describe(records).split(" · ")[0] == f"benchmark on-server{title}"


def test_a_sweep_is_named_after_the_benchmark_and_takes_its_objective():
    benchmark = fs.Benchmark("local", SETTINGS, objective="accuracy_own_mean")
    flags = {"scale": "offline", "search": "grid", "num_samples": None}
    sweep = fs.Sweep("fedavg", benchmark=benchmark, offline={"rounds": 1})
    plan = Plan.make(sweep, sweep.request([], **flags, address="local"))
    assert (sweep.name, plan.metric, plan.base.rounds) == ("fedavg-local", "accuracy_own_mean", 3)
    assert sweep.request([], **flags, objective="loss").objective == "loss"
    other = sweep.request([], **flags, benchmark="mnist")
    assert sweep._named_for(other).name == "fedavg-local-mnist" and not other.objective


def test_another_protocol_must_be_asked_for():
    with pytest.raises(fs.ConfigError, match=r"uses regime.name=gossip, but .* regime.name=server"):
        fs.preset("d2", benchmark=SERVER)
    run = fs.preset("d2", overrides=GRAPH, benchmark=SERVER)
    assert run.regime.lazy and "regime.name" in run.overridden.split()


def test_the_debugging_command_repeats_a_run():
    built_in = fs.preset("fedprox", benchmark="mnist", rounds=7)
    assert rerun_advice(built_in).endswith("fedscale run fedprox rounds=7 --benchmark mnist")
    custom = fs.preset("fedprox", benchmark=SERVER)
    overrides = dict(word.split("=") for word in rerun_advice(custom).split() if "=" in word)
    assert fs.preset("fedprox", overrides=overrides).run_id == custom.run_id


@pytest.mark.parametrize(
    ("name", "settings", "options", "message"),
    [
        ("Ours!", SETTINGS, {}, "lowercase"),
        ("mnist", SETTINGS, {}, "another name"),
        ("paper", SETTINGS, {}, "another name"),
        ("ours", {"data.name": "fashion", "rounds": 2}, {}, "lack backbone.name"),
        ("ours", {**SETTINGS, "seed": 1}, {}, "seed belongs to a run"),
        ("ours", {**SETTINGS, "local.lrr": 1}, {}, "benchmark=ours: local.lrr=1: unknown key"),
        ("ours", {**SETTINGS, "graph.name": "ring"}, {}, "add regime.name=gossip"),
        ("ours", SETTINGS, {"ranges": {"local.epochs": [1, 2]}}, "same for every method"),
        ("ours", SETTINGS, {"hyperparameters": {"fedavg": {"rounds": 9}}}, "same for every method"),
    ],
)
def test_an_invalid_benchmark_is_refused(name, settings, options, message):
    with pytest.raises(fs.ConfigError, match=message):
        fs.preset("fedavg", benchmark=fs.Benchmark(name, settings, **options))


def test_a_custom_benchmark_cannot_have_the_name_of_a_built_in_one():
    with pytest.raises(fs.ConfigError, match="give your benchmark another name"):
        fs.preset("fedavg", benchmark=fs.Benchmark("cifar10-server", SETTINGS))


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("run fedavg --benchmark femnis", "did you mean femnist?"),
        ("run fedavg --benchmark mnist --scale paper", "remove the scale or the benchmark"),
        ("run fedavg --benchmark missing.py:OURS", "missing.py: No such file"),
        ("run fedavg --benchmark fedscale.benchmarks.mnist:OURS", "use BENCHMARK"),
        ("sweep fedavg,dpsgd --benchmark mnist", "method=dpsgd: this method uses"),
        ("sweep fedavg --baselines stored", "add --benchmark NAME"),
        ("benchmarks mnist --tune 3", "add --store"),
        ("benchmarks --store", "name the benchmark"),
    ],
)
def test_a_wrong_command_gets_one_line(command, message, capsys):
    assert run_command(cli, command.split()) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line
