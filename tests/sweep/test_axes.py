"""Grids and searches accept the axes that people write, and every point that a run accepts."""

import functools

import networkx as nx
import numpy as np
import pytest
from torch import nn

import fedscale as fs
from fedscale.sweep.planning.plan import Plan
from fedscale.sweep.tuning.tuning_plan import TuningPlan

SMALL = {"data.name": "synthetic", "backbone.name": "linear", "data.clients": 4, "rounds": 1}
RATES = fs.Axis(low=0.01, high=1, log=True)


def plan_of(methods, overrides=SMALL, **options):
    sweep = fs.Sweep(methods, overrides=overrides, seeds=1, **options)
    return Plan.make(sweep, sweep._request())


def narrow(shape, num_classes):
    return nn.Linear(shape[0], num_classes)


def wide(shape, num_classes, width=16):
    return nn.Sequential(nn.Linear(shape[0], width), nn.ReLU(), nn.Linear(width, num_classes))


@pytest.mark.parametrize(
    "nested",
    [
        {"optimizer": {"momentum": [0, 0.9]}, "local": {"lr": 0.1}},
        {"optimizer": {"momentum": {"grid_search": [0, 0.9]}}, "local.lr": [0.1]},
        {
            "optimizer": {"parameters": {"momentum": {"values": [0, 0.9]}}},
            "local.lr": {"value": 0.1},
        },
    ],
)
def test_a_nested_grid_means_its_dotted_keys(nested):
    dotted = fs.Sweep("fedavg", grid={"optimizer.momentum": [0, 0.9], "local.lr": [0.1]})
    sweep = fs.Sweep("fedavg", grid=nested)
    assert (sweep.axes, sweep.name) == (dotted.axes, dotted.name)


def test_a_nested_grid_takes_ranges_and_refuses_what_it_cannot_follow():
    rates = {"min": 0.01, "max": 1, "distribution": "log_uniform_values"}
    assert fs.Sweep("fedavg", grid={"local": {"lr": rates}}).axes == {"local.lr": RATES}
    with pytest.raises(fs.ConfigError, match=r"cannot follow this distribution \(log_uniform\)"):
        fs.Sweep("fedavg", grid={"local.lr": {**rates, "distribution": "log_uniform"}})
    with pytest.raises(fs.ConfigError, match=r"local\.lr: .* both nested and as a dotted key"):
        fs.Sweep("fedavg", grid={"local": {"lr": [1]}, "local.lr": [2]})
    with pytest.raises(fs.ConfigError, match=r"did you mean optimizer\.momentum"):
        plan_of("fedavg", grid={"optimizer": {"momentun": [0, 0.9]}})


@pytest.mark.parametrize("key", ["server", "server.name"])
def test_a_dictionary_of_names_still_lists_them(key):
    sweep = fs.Sweep("fedavg", grid={key: {"adam": "FedAdam", "yogi": "FedYogi"}})
    assert sweep.axes == {key: fs.Axis(("adam", "yogi"))}


@pytest.mark.final_table(computed=False)
def test_a_search_chooses_among_functions_and_resumes(without_ray, cache, capsys):
    models = [narrow, wide, lambda shape, num_classes: wide(shape, num_classes, 4)]
    models += [lambda shape, num_classes: wide(shape, num_classes, 8)]
    fixed = {"data.name": "synthetic", "data.clients": 4, "rounds": 1}
    for trials in (3, 4):
        sweep = fs.Sweep("fedavg", grid={"backbone": models}, search=trials, seeds=1, **fixed)
        sweep.run(dry_run=True)
        sweep.run()
    printed = capsys.readouterr().out
    assert "3 of the runs are already complete" in printed
    assert "3 of 4 runs are complete" in printed
    assert sweep.runs["backbone.code"].nunique() == 4
    chosen = {trial.params["backbone"] for trial in fs.load_study(sweep._plan.folder).trials}
    assert chosen == {"narrow", "wide", "<lambda>", "<lambda> #4"}


def test_the_label_of_a_choice_has_no_address():
    axis = fs.Axis((functools.partial(wide, width=4), functools.partial(wide, width=8)))
    assert list(axis.choices) == ["partial", "partial #2"]


def test_a_search_tells_graphs_of_equal_size_apart():
    def plan(second):
        return plan_of("dpsgd", grid={"graph": [nx.path_graph(4), second]}, search=2)

    star = plan(nx.star_graph(3))
    runs = [star.space.run({"graph": name}) for name in star.space.distributions()["graph"].choices]
    assert [run.graph.edges for run in runs] == ["0-1 1-2 2-3", "0-1 0-2 0-3"]
    assert plan(nx.star_graph(3)).study.about == star.study.about
    assert plan(nx.star_graph([1, 0, 2, 3])).study.about != star.study.about


def test_a_search_gives_a_fixed_setting_to_the_component_that_it_samples():
    def plan(fraction):
        grid = {"merge.name": ["mean", "trimmed_mean"]}
        return plan_of("fedavg", {**SMALL, "merge.fraction": fraction}, grid=grid, search=2)

    trimmed = {"merge.name": "trimmed_mean", "merge.fraction": 0.3, "data.validation": 0.2}
    expected = fs.preset("fedavg", **SMALL, **trimmed)
    assert plan(0.3).space.run({"merge.name": "trimmed_mean"}).run_id == expected.run_id
    assert plan(0.3).study.about != plan(0.4).study.about


def test_a_search_refuses_a_listed_value_that_no_trial_can_have():
    with pytest.raises(fs.ConfigError, match=r"graph\.degree=4"):
        plan_of("dpsgd", grid={"graph.degree": [2, 4, 3]}, search=2)
    fixed = {key: value for key, value in SMALL.items() if key != "data.clients"}
    plan_of("dpsgd", fixed, grid={"graph.degree": [2, 4], "data.clients": [4, 8]}, search=2)


@pytest.mark.parametrize("search", [0, 2])
def test_a_reference_takes_a_swept_value_only_instead_of_an_invalid_default(search):
    grid = {"local.lr": [0.3, 0.7], "graph.degree": [2, 3]}
    plan = plan_of("dpsgd", grid=grid, references={"usual": "dpsgd"}, search=search)
    (reference,) = [run for run, label in plan.grid if label]
    settings = {"graph.degree": 2, "data.validation": 0.2 if search else 0}
    assert reference.run_id == fs.preset("dpsgd", **SMALL, **settings).run_id
    assert "the reference 'usual' uses graph.degree=2, because the default is invalid" in plan.notes


def test_a_single_graph_and_wrapped_arrays_are_plain_values():
    ring = nx.cycle_graph(4)
    grid = {"parameters": {"graph": ring, "local.steps": {"values": np.arange(1, 3)}}}
    axes = fs.Sweep("dpsgd", grid=grid).axes
    assert axes["graph"].values == (ring,) and list(axes["local.steps"].choices) == [1, 2]


@pytest.mark.parametrize(
    "grid, message",
    [
        ({"local.lr": {"values": [1, 2], "probabilities": [0.1, 0.9]}}, "cannot follow"),
        ({"local.lr": {"distribution": "normal", "mu": 1, "sigma": 1}}, "cannot follow"),
        ({"optimiser": {"momentum": [0, 0.9]}}, r"did you mean optimizer\.momentum"),
    ],
)
def test_a_dictionary_is_not_mistaken_for_its_keys(grid, message):
    with pytest.raises(fs.ConfigError, match=message):
        plan_of("fedavg", grid=grid)


def test_tuning_replaces_an_invalid_default_by_its_range():
    plan = plan_of("dpsgd", grid={"graph.degree": fs.Axis(low=2, high=3)}, tune=2)
    (search,) = TuningPlan.of(plan).searches
    assert search.space.run({"graph.degree": 3}).graph.degree == 3


def test_computed_values_and_typed_ones_are_the_same_runs(without_ray, cache):
    def run_ids(name, values):
        sweep = fs.Sweep("fedavg", grid={"optimizer.momentum": values}, seeds=1, name=name, **SMALL)
        sweep.run()
        return set(sweep.runs["run_id"])

    computed = run_ids("computed", np.arange(0.2, 0.35, 0.1))
    as_released = fs.preset("fedavg", **SMALL, **{"optimizer.momentum": 0.2 + 0.1})
    assert as_released.run_id in computed
    assert run_ids("computed", [0.2, 0.3]) == run_ids("computed", ["0.2", "0.3"]) == computed
    assert len(run_ids("typed", [0.3, 0.2 + 0.1, 0.300001])) == 2
    assert len(fs.load("results/computed", "runs")) == 2


class Scaled(fs.Algorithm):
    tau: float = 1.0


@pytest.mark.parametrize("method", [Scaled, "fedavg", "scaffold", "local_only"])
def test_methods_share_cases_that_set_a_custom_algorithms_key(method):
    cases = {"short": {"algorithm.tau": 0.5}, "long": {"local.epochs": 5, "algorithm.tau": 2.0}}
    assert len(plan_of(method, cases=cases).grid) == 2


@pytest.mark.parametrize(
    "method, key",
    [
        (Scaled, "algorithm.tua"),
        ("fedavg", "algoritm.tau"),
        ("fedavg", "algorithm.nmae"),
        ("fedavg", "local.participation"),
    ],
)
def test_shared_cases_still_refuse_a_misspelled_key(method, key):
    with pytest.raises(fs.ConfigError, match="unknown key"):
        plan_of(method, cases={"short": {key: 0.5}, "usual": {}})


def dropping(shape, num_classes, dropout=0):
    return nn.Sequential(nn.Dropout(dropout), nn.Linear(shape[0], num_classes))


def test_a_range_of_fractions_suits_an_argument_whose_default_is_zero():
    def distribution(key, high):
        fixed = {**SMALL, "backbone.name": f"{__file__}:dropping"}
        plan = plan_of("fedavg", fixed, grid={key: fs.Axis(low=0, high=high)}, search=2)
        return type(plan.space.distributions()[key]).__name__

    assert distribution("backbone.dropout", 0.5) == "FloatDistribution"
    assert distribution("backbone.dropout", 1) == "IntDistribution"
    with pytest.raises(fs.ConfigError, match="must be whole numbers"):
        distribution("local.steps", 2.5)
