"""A baseline whose mechanism has no effect says so once, with settings that help."""

import json
import re
from pathlib import Path

import pytest

import fedscale as fs
from tests.support import recorded, tabular

ROOT = Path(__file__).parents[2]
FASHION = {"backbone.name": "mlp", "eval_every": 1000, "cpus_per_worker": 1}
GROUPS = FASHION | {"data.partition": "iid", "data.client_groups": 2, "data.local_test": 0.25}


def advice(warning):
    """Return the settings that a warning recommends after its last semicolon."""
    return dict(re.findall(r"(\w+\.\w+)=([\d.e-]*\d)", warning.rpartition(";")[2]))


def outcome(method, settings, score="accuracy_mean"):
    summary = fs.run(fs.preset(method, overrides=settings)).summary
    return summary[score], summary["warnings"]


@pytest.mark.slow
def test_ifca_warns_if_it_uses_one_model():
    settings = GROUPS | {"data.permute_labels": True, "algorithm.clusters": 2, "rounds": 8}
    _, warnings = outcome("ifca", settings)
    assert warnings.count("chose the same one of the 2 models") == 1
    for key, value in {"algorithm.clusters": 3, "regime.participation": 1}.items():
        assert key in warnings
        assert "chose the same" not in outcome("ifca", settings | {key: value})[1]


@pytest.mark.parametrize(
    ("settings", "warns"),
    [
        ({"algorithm.clusters": 1}, False),
        ({"regime.name": "gossip", "graph.name": "complete"}, True),
        ({"early_stopping.patience": 1, "eval_every": 1}, True),
    ],
)
def test_ifca_on_clients_without_groups(settings, warns):
    keys = {"algorithm.clusters": 2, "backbone.name": "linear", "local.lr": 1.0, "rounds": 4}
    run = fs.run(recorded.config("ifca", per_client=200, **keys | settings))
    assert run.summary["warnings"].count("chose the same") == warns


@pytest.mark.slow
def test_cfl_names_settings_that_separate_rotated_groups():
    settings = GROUPS | {"data.rotation": 180}
    missed = fs.run(fs.preset("cfl", overrides=settings))
    assert "1 cluster(s) for 2 groups" in missed.summary["warnings"]
    remedy = advice(missed.summary["warnings"])
    found = fs.run(fs.preset("cfl", overrides=settings | remedy))
    assert not found.summary["warnings"]
    node_of = found.server_state()["node_of"]
    groups = recorded.final_clients(found)["group"]
    pairs = {(group, node_of[client]) for client, group in groups.items()}
    assert len(pairs) == len({node for _, node in pairs})  # No cluster has clients of both groups.
    page = (ROOT / "docs/reference/personalization.md").read_text()
    assert " ".join(f"{key}={value}" for key, value in remedy.items()) in page


def trained_clients(method, scale, settings):
    """Return the number of clients that train in a round, and the run's warnings."""
    small = {"data": tabular.dataset(400), "data.partition": "iid", "backbone.name": "linear"}
    small |= {"rounds": 1, "local.epochs": 1, "workers": 0, "cpus_per_worker": 1}
    small |= {"data.clients": 100 if scale == "paper" else 20}
    run = fs.run(fs.preset(method, scale, small | settings))
    return int(run.rounds["gradient_steps"].iloc[0]), run.summary["warnings"]


@pytest.mark.parametrize(
    ("scale", "settings", "trained", "usual"),
    [
        ("paper", {}, 25, 10),
        ("paper", {"regime.clients_per_round": 10}, 3, 10),
        ("offline", {"regime.participation": 0.4}, 2, 8),
    ],
)
def test_power_of_choice_names_the_fraction_that_equals_fedavg(scale, settings, trained, usual):
    assert trained_clients("fedavg", scale, settings)[0] == usual
    count, warnings = trained_clients("power_of_choice", scale, settings)
    assert count == trained
    assert f"trains {trained} of the clients, whereas FedAvg would train {usual};" in warnings
    count, warnings = trained_clients("power_of_choice", scale, settings | advice(warnings))
    assert count == usual
    assert "power_of_choice" not in warnings


@pytest.mark.parametrize(
    ("scale", "settings", "expected"),
    [
        ("offline", {}, ""),
        ("offline", {"algorithm.fraction": 0.5}, ""),
        ("offline", {"algorithm.ratio": 1}, ""),
        ("offline", {"algorithm.fraction": 1}, "select nothing; lower algorithm.fraction"),
        ("offline", {"algorithm.fraction": 1, "regime.participation": 0.5}, "fraction=0.5"),
        ("fmnist-server-v3", {}, "regime.participation=1 algorithm.fraction=0.2"),
        ("niid-fmnist", {}, "only the other methods with regime.clients_per_round=3"),
    ],
)
def test_what_power_of_choice_says(scale, settings, expected):
    run = fs.preset("power_of_choice", scale, settings)
    warnings = " ".join(run.algorithm._warnings(run, None))
    assert warnings.endswith(expected) if expected else not warnings


def test_no_stored_baseline_has_a_component_that_gives_these_warnings():
    names = set()
    for path in (ROOT / "fedscale/benchmarks").glob("*.baselines.jsonl"):
        for line in path.read_text().splitlines()[1:]:
            config = json.loads(line)["config"]
            config = json.loads(config) if isinstance(config, str) else config
            names |= {(config.get(slot) or {}).get("name") for slot in ("algorithm", "merge")}
    assert {"mean", "dfedsam"} <= names
    assert not names & {"centered_clip", "ifca", "cfl", "power_of_choice"}
