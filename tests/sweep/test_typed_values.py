"""Every key and value of a sweep's definition reaches a run, is reported, or is refused."""

import numpy as np
import pytest
import yaml

import fedscale as fs
from fedscale.merge.ot import OT
from fedscale.sweep.planning.plan import Plan
from fedscale.sweep.tuning.tuning_plan import TuningPlan
from tests.sweep.test_axes import RATES, SMALL, narrow, plan_of, wide


def values_of(plan, key):
    return [run.flat().get(key) for run, _ in plan.grid]


def everywhere(key, value):
    return [
        {"cases": {"one": {key: value}, "other": {"local.epochs": 2}}},
        {"references": {"one": ("fedavg", {key: value})}},
        {"offline": {key: value}},
        {"grid": {key: [value]}, "references": {"plain": "fedavg"}},
    ]


@pytest.mark.parametrize("key", ["data.dirichlet_alpha", "merge.boost"])
def test_a_key_that_no_known_component_has_is_refused(key):
    for options in everywhere(key, 1):
        with pytest.raises(fs.ConfigError, match=f"^{key}=1: "):
            plan_of("fedavg", **options)


@pytest.mark.parametrize(
    "key, value", [("merge.epsilon", 0.5), ("optimizer.rho", 0.5), ("graph.name", "ring")]
)
def test_another_methods_key_is_passed_over_unless_all_runs_get_it(key, value):
    for options in everywhere(key, value):
        plan = plan_of("fedavg", **options)
        assert set(values_of(plan, key)) == {None}
        assert any(note.startswith(f"{key} does not apply") for note in plan.notes)
    with pytest.raises(fs.ConfigError, match=f"^{key}={value}: "):
        plan_of("fedavg", grid={key: [value]})
    with pytest.raises(fs.ConfigError, match=f"{key} comes from the settings for all runs"):
        plan_of("fedavg", {**SMALL, key: value})


def test_a_seed_is_refused_only_where_it_would_name_a_case():
    with pytest.raises(fs.ConfigError, match=r"seed=5: .* Sweep\(seeds="):
        plan_of("fedavg", cases={"five": {"seed": 5}, "six": {"seed": 6}})
    assert not plan_of("fedavg", cases={"zero": {"seed": 0}}).notes
    for options in ({"references": {"one": ("fedprox", {"seed": 5})}}, {"offline": {"seed": 5}}):
        plan = plan_of("fedavg", **options)
        assert set(values_of(plan, "seed")) == {0}
        assert any("has the sweep's seeds, so seed=5 from" in note for note in plan.notes)


def test_a_method_passes_over_the_key_of_another_with_a_note():
    references = {"server": ("fedavg", {"graph.name": "complete"})}
    plan = plan_of("dpsgd", {**SMALL, "graph.degree": 2}, references=references)
    assert "graph.name does not apply to fedavg and is ignored there" in plan.notes
    plan = plan_of("fedavg", cases={"a": {"algorithm.boost": 0.5}, "b": {"local.epochs": 2}})
    assert "algorithm.boost does not apply to fedavg and is ignored there" in plan.notes


@pytest.mark.parametrize("words", [["method=dpsgd_pt"], ["merge.name=mean"]])
def test_a_command_may_remove_the_component_of_a_cases_key_but_hides_no_typo(words):
    def plan(key):
        script = fs.Sweep(["dpsgd_pt", "dfrost"], cases={"a": {key: 0.5}})
        flags = {"search": "grid", "scale": "offline", "num_samples": None, "seeds": (0,)}
        return Plan.make(*script._with_arguments(words, **flags))

    assert set(values_of(plan("merge.epsilon"), "merge.name")) == {"mean"}
    with pytest.raises(fs.ConfigError, match=r"merge\.firmness=0\.5: unknown key"):
        plan("merge.firmness")


@pytest.mark.parametrize(
    "case, grid",
    [
        ({"local.lr": 0.1}, {"local.lr": [0.1, 1]}),
        ({"merge": "median"}, {"merge.name": ["mean", "trimmed_mean"]}),
        ({"merge": "median"}, {"merge": ["mean", "trimmed_mean"]}),
    ],
)
def test_a_case_cannot_set_what_the_grid_varies(case, grid):
    with pytest.raises(fs.ConfigError, match="the case 'named' sets what the grid varies"):
        plan_of("fedavg", cases={"named": case}, grid=grid)


def test_the_grid_may_vary_the_settings_of_a_cases_component():
    cases = {"robust": {"merge": "trimmed_mean"}}
    plan = plan_of("fedavg", cases=cases, grid={"merge.fraction": [0.1, 0.3]})
    assert values_of(plan, "merge.fraction") == [0.1, 0.3]


def test_a_whole_component_replaces_a_fixed_setting_as_its_dotted_keys_do():
    fixed = {**SMALL, "merge.name": "trimmed_mean"}
    whole = plan_of("fedavg", fixed, grid={"merge": ["mean", "median"]})
    assert values_of(whole, "merge.name") == ["mean", "median"]
    reference = plan_of("fedavg", fixed, references={"robust": ("fedavg", {"merge": "median"})})
    assert values_of(reference, "merge.name") == ["median", "trimmed_mean"]
    assert len(plan_of("fedavg", grid={"backbone": [narrow, wide]}).grid) == 2

    rules = [OT(epsilon=0.2), OT(epsilon=0.3)]
    plan = plan_of("dfrost", {"merge.epsilon": 1, "merge.lam": 0.5}, grid={"merge": rules})
    assert values_of(plan, "merge.epsilon") == [0.2, 0.3]
    assert values_of(plan, "merge.lam") == [0.5, 0.5]


def test_a_whole_partition_splits_the_fixed_dataset_even_if_that_has_clients():
    plan = plan_of("fedavg", grid={"data": ["iid", "dirichlet"]})
    assert values_of(plan, "data.name") == ["synthetic", "synthetic"]
    assert plan.run_ids == plan_of("fedavg", grid={"data.partition": ["iid", "dirichlet"]}).run_ids


def test_a_nested_case_does_not_turn_fedprox_into_fedavg():
    with pytest.raises(fs.ConfigError, match=r"write \{'local\.lr': 0\.3\} instead"):
        plan_of("fedprox", cases={"fast": {"local": {"lr": 0.3}}})
    assert values_of(plan_of("fedavg", cases={"fast": {"local": {"lr": 0.3}}}), "local.lr") == [0.3]
    named = {"plain": {"local": {"name": "train", "lr": 0.3}}}
    assert values_of(plan_of("fedprox", cases=named), "local.name") == ["train"]


@pytest.mark.parametrize("key", ["merge", "merge.name"])
@pytest.mark.parametrize("values", [{"fraction": [0.1, 0.3]}, OT(epsilon=2)])
def test_settings_under_a_components_name_are_not_dropped(key, values):
    with pytest.raises(fs.ConfigError, match="would lose the values under this name"):
        fs.Sweep("fedavg", grid={key: {"trimmed_mean": values}})


@pytest.mark.parametrize("style", [("Mean", "red"), {"name": "Mean", "color": "red"}, 3])
def test_a_dictionary_of_plot_styles_lists_its_keys(style):
    plan = plan_of("fedavg", grid={"merge.name": {"mean": style, "median": style}})
    assert values_of(plan, "merge.name") == ["mean", "median"]
    assert any("takes only the keys" in note for note in plan.notes)


@pytest.mark.parametrize("slot, name", [("compression", "topk"), ("server", "adam")])
def test_a_dictionary_of_labels_may_switch_a_component_off(slot, name):
    plan = plan_of("fedavg", grid={slot: {"none": "without", name: "with"}})
    assert values_of(plan, f"{slot}.name") == [None, name]


def test_a_value_without_effect_is_refused_only_if_a_row_would_show_it():
    plan = plan_of("dpsgd", {**SMALL, "graph.degree": 2}, grid={"server.name": ["none", "adam"]})
    assert values_of(plan, "server.name") == [None]
    assert "server.name does not apply to dpsgd and is ignored there" in plan.notes
    averages = {"regime.average": ["uniform", "samples"]}
    with pytest.raises(fs.ConfigError, match=r"regime\.average=samples"):
        plan_of("fedavg", {**SMALL, "merge": "median"}, grid=averages)


def test_the_rank_is_ignored_where_lora_is_not_trained():
    fixed = {**SMALL, "backbone.name": "mlp"}
    ranks = {"backbone.rank": [2, 4]}
    plan = plan_of("fedavg", fixed, grid={"backbone.train": ["head", "lora"], **ranks})
    runs = [(run.backbone.train, run.backbone.rank) for run, _ in plan.grid]
    assert runs == [("head", 4), ("lora", 2), ("lora", 4)]
    with pytest.raises(fs.ConfigError, match="applies only to LoRA"):
        plan_of("fedavg", fixed, grid={"backbone.rank": [2, 8]})


def test_a_search_says_that_it_ignores_cases_of_any_keys():
    cases = {"steep": {"merge.epsilon": 1}}
    plan = plan_of("fedavg", grid={"local.lr": RATES}, cases=cases, search=2)
    assert "a search ignores the cases (steep)" in plan.notes


@pytest.mark.parametrize(
    "key, computed, typed",
    [
        ("regime.participation", np.arange(0.4, 1.01, 0.2)[-1], 1),
        ("optimizer.momentum", 0.3 - 3 * 0.1, 0),
    ],
)
def test_a_computed_value_beyond_a_bound_is_the_bound(key, computed, typed):
    assert computed != typed
    expected = plan_of("fedavg", grid={key: [0.5, typed]}).run_ids
    assert plan_of("fedavg", grid={key: [0.5, computed]}).run_ids == expected
    assert plan_of("fedavg", cases={"a": {key: 0.5}, "b": {key: computed}}).run_ids == expected
    with pytest.raises(fs.ConfigError, match="input should be"):
        plan_of("fedavg", grid={key: [typed + 1e6 * (computed - typed)]})


def test_a_computed_zero_is_zero_but_a_tiny_value_is_not():
    key = "optimizer.weight_decay"
    assert values_of(plan_of("fedavg", grid={key: [3 * 0.1 - 0.3, 0.1]}), key) == [0, 0.1]
    for values in ([1e-16, 0.1], np.logspace(-16.5, 0, 4).tolist(), [10 / 3, 1e30]):
        assert values_of(plan_of("fedavg", grid={key: values}), key) == values
    positive = [np.finfo(float).eps, 0.1]
    assert values_of(plan_of("fedavg", grid={"local.lr": positive}), "local.lr") == positive


def test_the_spaces_of_wandb_and_tune_work_as_yaml_loads_them():
    grid = yaml.safe_load("""
        local.lr: {distribution: log_uniform_values, min: 1e-4, max: 1e-2}
        local.steps: {min: 1e1, max: 1e2}
        optimizer: {distribution: categorical, values: [sgd, adam]}
        optimizer.weight_decay: {grid_search: [1e-5, 0.001]}
        data.clients: {values: [1e1, 4]}
        local.batch_size: {values: 16}
        rounds: {distribution: constant, value: 2e0}
    """)
    plan = plan_of("fedavg", {}, grid=grid, search=2)
    assert plan.sweep.axes["local.lr"] == fs.Axis(low=1e-4, high=1e-2, log=True)
    assert plan.sweep.axes["local.steps"] == fs.Axis(low=10, high=100)
    examples = plan.space.examples()
    assert {run.optimizer.key for run in examples} == {"sgd", "adam"}
    assert {run.optimizer.weight_decay for run in examples} == {1e-5, 1e-3}
    assert {(run.data.clients, run.local.batch_size, run.rounds) for run in examples} == {
        (10, 16, 2)
    }


@pytest.mark.parametrize(
    "grid, message",
    [
        ({"local.lr": {"min": "small", "max": 1}}, "low=small: the bounds"),
        ({"local.lr": {"min": None, "max": 1}}, "low=None: the bounds"),
        ({"method": "bayes", "parameters": {"local.lr": {"values": [1]}}}, "pass only config"),
    ],
)
def test_a_space_that_cannot_be_read_is_refused(grid, message):
    with pytest.raises(fs.ConfigError, match=message):
        fs.Sweep("fedavg", grid=grid, search=2)


@pytest.mark.parametrize("options", [{}, {"search": 2}, {"tune": 2}])
@pytest.mark.parametrize(
    "axis",
    [
        [0.1, 1],
        RATES,
        {"values": [0.1, 1]},
        {"grid_search": [0.1, 1]},
        {"distribution": "categorical", "values": [0.1, 1]},
        {"min": "1e-2", "max": 1},
        {"distribution": "normal", "mu": 1, "sigma": 1},
    ],
)
def test_another_programs_key_gets_one_advice(axis, options):
    with pytest.raises(fs.ConfigError) as refusal:
        plan_of("fedavg", grid={"learning_rate": axis}, **options)
    assert str(refusal.value) == "learning_rate: unknown key; did you mean local.lr?"


def test_tuning_refuses_a_range_of_an_unknown_setting():
    with pytest.raises(fs.ConfigError, match=r"optimizer\.lr"):
        TuningPlan.of(plan_of("fedavg", grid={"optimizer": {"lr": {"min": 0, "max": 1}}}, tune=2))
