"""The order in which a sweep's sources of settings apply, and what a whole component replaces."""

import pickle
import re

import numpy as np
import pytest

import fedscale as fs
from fedscale.local.base import Train
from fedscale.merge.ot import OT
from fedscale.sweep import shipped
from fedscale.sweep.estimates import settings_text
from fedscale.sweep.planning.plan import Plan
from tests.sweep.test_axes import SMALL, plan_of
from tests.sweep.test_typed_values import values_of


def with_command(sweep, *words):
    sweep = shipped.load(shipped.scripts()[sweep]) if isinstance(sweep, str) else sweep
    flags = {"search": "grid", "scale": "offline", "num_samples": None, "seeds": (0,)}
    return Plan.make(*sweep._with_arguments(words, **flags))


def named(plan, name):
    return [run for run, label in plan.grid if name in (label, run.case)]


def test_a_reference_is_refused_if_it_would_train_without_its_own_setting():
    references = {"FedProx": ("fedavg", {"local.mu": 0.1})}
    with pytest.raises(fs.ConfigError, match=r"local\.mu"):
        plan_of("fedavg", references=references)
    references["FedProx"][1]["local.name"] = "fedprox"
    plan = plan_of("fedavg", references=references)
    assert {run.local.mu for run in named(plan, "FedProx")} == {0.1}


def test_each_source_has_priority_over_the_earlier_ones():
    keys = ["local.lr", "local.epochs", "local.batch_size", "rounds"]
    sweep = fs.Sweep(
        "fedavg",
        overrides=SMALL | dict.fromkeys(keys, 1),
        offline=dict.fromkeys(keys[1:], 2),
        references={"own": ("fedavg", {"rounds": 4})},
    )
    plan = with_command(sweep, "local.batch_size=3", "rounds=3")
    assert [[run.flat()[key] for key in keys] for run, _ in plan.grid] == [
        [1, 2, 3, 4],
        [1, 2, 3, 3],
    ]
    assert plan.notes == (
        "rounds=4 from the reference 'own' replaces rounds=3 from the command line",
    )


PRESET_UPDATES = {
    "preset": lambda: fs.preset("fedprox").local,
    "benchmark": lambda: fs.preset("fedprox", benchmark="niid-fmnist", **SMALL).local,
    "override": lambda: fs.preset("fedprox", **{"local.mu": 2}).local,
    "replace": lambda: fs.preset("fedprox").replace({"local.mu": 2}).local,
    "copy": lambda: fs.preset("fedprox").local.model_copy(update={"mu": 2}),
}


@pytest.mark.parametrize("make", PRESET_UPDATES.values(), ids=PRESET_UPDATES)
def test_a_typed_value_beats_one_that_a_preset_filled_in(make):
    local = make()
    places = [
        {"grid": {"local": [local]}},
        {"cases": {"proximal": {"local": local}}},
        {"offline": {"local": local}},
        {"references": {"proximal": ("fedavg", {"local": local})}},
    ]
    for options in places:
        plan = plan_of("fedavg", {**SMALL, "local.lr": 0.003}, **options)
        assert set(values_of(plan, "local.lr")) == {0.003}
        assert values_of(plan, "local.mu")[0] == local.mu
        assert not plan.notes


def test_a_stated_value_replaces_a_fixed_one_with_a_note_even_if_a_preset_has_it_too():
    run = fs.preset("fedavg")
    rate = run.local.lr
    for local in (
        Train(lr=rate),
        fs.preset("fedavg", **{"local.lr": rate}).local,
        run.replace({"local.lr": rate}).replace({"local.epochs": 3}).local,
        run.local.model_copy(update={"lr": rate}),
    ):
        plan = plan_of("fedavg", {**SMALL, "local.lr": 0.003}, grid={"local": [local]})
        assert values_of(plan, "local.lr") == [rate]
        assert plan.notes == (
            "local from the grid replaces local.lr=0.003 from the settings for all runs",
        )


def test_the_record_of_a_presets_settings_is_invisible():
    local = fs.preset("fedprox").local
    assert vars(local).keys() == type(local).model_fields.keys()
    assert pickle.loads(pickle.dumps(local)) == local


@pytest.mark.parametrize("in_memory", [False, True])
def test_a_fixed_dataset_is_split_by_the_partitions_of_presets(in_memory, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    x, y = np.random.default_rng(0).normal(size=(400, 4)), np.arange(400) % 2
    np.savez("rows.npz", x=x, y=y)
    dataset = {"data": (x, y)} if in_memory else {"data.name": "rows.npz"}
    fixed = {**dataset, "data.clients": 2, "backbone.name": "linear"}
    partitions = [fs.preset("fedavg", **{"data.alpha": alpha}).data for alpha in (1, 10)]
    dotted = plan_of("fedavg", fixed, grid={"data.alpha": [1, 10]})
    assert plan_of("fedavg", fixed, grid={"data": partitions}).run_ids == dotted.run_ids
    search = plan_of("fedavg", fixed, grid={"data": partitions}, search=2)
    held_out = {run.replace({"data.validation": 0.2}).run_id for run in dotted.every}
    assert {run.run_id for run in search.space.examples()} == held_out
    (note,) = search.notes
    assert "held-out training data" in note


def test_a_fixed_partition_splits_the_datasets_of_presets():
    datasets = [fs.preset("fedavg", **{"data.name": name}).data for name in ("fashion", "scenes")]
    plan = plan_of("fedavg", {"data.partition": "iid"}, grid={"data": datasets})
    assert values_of(plan, "data.name") == ["fashion", "scenes"]
    assert values_of(plan, "data.partition") == ["iid", "iid"]


def test_a_search_trains_and_names_its_components_with_the_typed_value():
    updates = [fs.preset(method).local for method in ("fedavg", "fedprox")]
    plan = plan_of("fedavg", {**SMALL, "local.lr": 0.003}, grid={"local": updates}, search=2)
    assert [run.local.lr for run in plan.space.examples()] == [0.003, 0.003]
    assert all("lr=0.003" in name for name in plan.space.distributions()["local"].choices)

    rules = {"merge": [OT(epsilon=2), OT()]}
    plan = plan_of("dpsgd_pt", {"merge.epsilon": 1}, grid=rules, search=2)
    assert [run.merge.epsilon for run in plan.space.examples()] == [2, 1]


def test_a_case_and_the_command_change_the_components_of_the_grid():
    grid = {"local": [Train(lr=0.5)]}
    plan = plan_of("fedavg", cases={"slow": {"local.lr": 0.1}}, grid=grid)
    assert values_of(plan, "local.lr") == [0.1]
    assert "local.lr=0.1 from the case 'slow' replaces local.lr=0.5 from the grid" in plan.notes
    plan = with_command(fs.Sweep("fedavg", grid=grid, overrides=SMALL), "local.lr=0.1")
    assert values_of(plan, "local.lr") == [0.1]


def test_the_grid_replaces_a_value_that_all_cases_share():
    cases = {f"{epochs} epochs": {"local.lr": 0.1, "local.epochs": epochs} for epochs in (2, 3)}
    plan = plan_of("fedavg", cases=cases, grid={"local.lr": [0.1, 1]})
    assert values_of(plan, "local.lr") == [0.1, 1, 0.1, 1]


def test_a_named_component_outlasts_the_command_and_an_implied_one_gets_a_warning():
    references = {"median": ("fedavg", {"merge": "median"}), "plain": "fedprox"}
    sweep = fs.Sweep("fedavg", references=references, overrides=SMALL)
    plan = with_command(sweep, "merge.name=trimmed_mean")
    assert values_of(plan, "merge.name") == ["median", "trimmed_mean", "trimmed_mean"]
    assert "also replaces merge.name=mean in the reference 'plain'" in plan.notes[-1]


def test_a_dictionary_is_accepted_if_any_source_names_the_component():
    fixed = {**SMALL, "local": {"lr": 0.3}}
    for plan in (
        plan_of("fedprox", fixed, grid={"local.name": ["fedprox"]}),
        with_command(fs.Sweep("fedprox", overrides=fixed), "local.name=fedprox"),
    ):
        assert (values_of(plan, "local.name"), values_of(plan, "local.lr")) == (["fedprox"], [0.3])
    plan = plan_of("fedprox", grid={"local": [{"lr": 0.3}]})
    assert "replaces fedprox's local.name=fedprox" in plan.notes[0]


def test_a_scripts_settings_go_with_their_component():
    plan = with_command("ssdfl_periods", "graph.name=ring")
    assert set(values_of(plan, "graph.name")) == {"ring"}
    assert "graph.probability does not apply to graph.name=ring and is ignored there" in plan.notes
    fixed = {**SMALL, "merge.name": "trimmed_mean", "merge.fraction": 0.3}
    plan = plan_of("fedavg", fixed, offline={"merge": "median"})
    assert values_of(plan, "merge.name") == ["median"]


def test_the_command_beats_the_settings_that_a_script_gives_each_method():
    plan = with_command("time_to_target", "rounds=3", "graph.name=ring")
    assert set(values_of(plan, "rounds")) == {3}
    assert set(values_of(plan, "graph.name")) == {"ring", None}


@pytest.mark.parametrize(
    "script, word, row, key, value",
    [
        ("dfrost_eps", "merge.name=barycenter", "index-wise mean", "merge.name", "mean"),
        ("dfrost_lambda", "merge.name=ot", "index-wise mean", "merge.name", "mean"),
        ("privacy_budget", "privacy.clip=2", "no privacy", "privacy.name", None),
        ("dfrost_byzantine", "attack.fraction=0.3", "no attack", "attack.name", None),
        ("byzantine_rules", "attack.fraction=0.1", "no attack", "attack.name", None),
        (
            "compression_bytes",
            "compression.error_feedback=true",
            "uncompressed",
            "compression.name",
            None,
        ),
    ],
)
def test_the_rows_of_built_in_scripts_keep_what_their_names_state(script, word, row, key, value):
    runs = named(with_command(script, word), row)
    assert {run.flat().get(key) for run in runs} == {value}


def test_an_error_names_the_source_of_a_value_that_was_not_typed():
    sweep = fs.Sweep("fedavg", cases={"odd": {"local.lr": -1}}, overrides=SMALL)
    with pytest.raises(fs.ConfigError, match=r"local\.lr comes from the case 'odd'"):
        with_command(sweep)


def test_a_preview_shows_the_grids_components_as_they_train():
    grid = {"local": [fs.preset("fedprox").local, Train(lr=0.5)]}
    plan = with_command(fs.Sweep("fedavg", grid=grid, overrides=SMALL | {"local.lr": 0.007}))
    assert [run.local.lr for run, _ in plan.grid] == [0.007, 0.5]
    (line,) = [line for line in settings_text.describe(plan) if line.endswith("(swept)")]
    assert re.findall(r"\blr=([\d.]+)", line) == ["0.007", "0.5"]
