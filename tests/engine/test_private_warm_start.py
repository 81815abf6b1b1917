"""A warm start from private weights draws fresh noise, and its ε covers both runs or says so."""

import numpy as np
import pytest

import fedscale as fs
from fedscale.engine.warm_start.privacy_history import ENTRY, Training
from fedscale.local import poisson
from tests.support import tabular
from tests.updates.test_dp_sgd_budget import ORDERS, divergences

DP = {"privacy.name": "dp_sgd", "privacy.epsilon": 4, "local.batch_size": 4}


def export(number, **keys):
    """Return a run on one of several exports of a table, which differ in their last rows."""
    settings = {"data": tabular.dataset(40 + number), "data.partition": "iid", "rounds": 2}
    return tabular.config(clients=4, **settings | {"regime.participation": 1} | keys)


def saved(config, path):
    run = fs.run(config)
    fs.save_model(run, path)
    return run, {"warm_start.path": str(path)}


def divergence(run):
    """Return the largest Rényi divergence of any client, by numerical integration."""
    rows = run.clients[run.clients["round"] == run.config.rounds]
    batches = np.ceil(rows["samples"] / 4)
    pairs = zip(rows["privacy_noise"], batches, strict=True)
    steps_per_batch = run.config.rounds * run.config.local.epochs
    return np.max([steps_per_batch * k * divergences(z, 1 / k) for z, k in pairs], axis=0)


@pytest.mark.slow
def test_epsilon_covers_a_chain_of_private_runs(tmp_path):
    keys = DP | {"data.partition": "iid"}
    first, start = saved(export(0, **keys), tmp_path / "first.safetensors")
    second, start = saved(export(4, **keys | start), tmp_path / "second.safetensors")
    third = fs.run(export(8, **keys | start | {"privacy.epsilon": 3}))
    conversion = np.log1p(-1 / ORDERS) - np.log(1e-5 * ORDERS) / (ORDERS - 1)
    for chain in [first, second], [first, second, third]:
        expected = (sum(map(divergence, chain)) + conversion).min()
        assert chain[-1].summary["privacy_epsilon"] == pytest.approx(expected, 1e-6)
        assert "includes the DP-SGD steps" in chain[-1].summary["warnings"]
        assert "leaves out" not in chain[-1].summary["warnings"]


@pytest.mark.slow
@pytest.mark.parametrize("is_indirect", [False, True])
@pytest.mark.parametrize(
    "keys",
    [
        {"privacy.name": "dp_sgd"},
        {"privacy.mode": "local"},
        {"privacy.name": "adaptive", "privacy.count_noise": 1000},
    ],
    ids=["dp_sgd", "local", "central"],
)
def test_a_warm_start_never_repeats_the_noise(keys, is_indirect, tmp_path):
    def flat(run):
        return np.concatenate([run.payload[name][0].ravel() for name in sorted(run.payload)[:2]])

    model = {"backbone.name": "mlp", "backbone.width": 100, "rounds": 1}
    private = model | keys | {"privacy.noise": 100, "privacy.clip": 1e-3}
    idle = model | {"local.lr": 1e-9}
    initial = flat(fs.run(export(0, **idle)))
    first, start = saved(export(0, **private), tmp_path / "first.safetensors")
    if is_indirect:
        _, start = saved(export(1, **idle | start), tmp_path / "idle.safetensors")
    second = fs.run(export(2, **private | start), results=str(tmp_path / "results"))
    noises = flat(first) - initial, flat(second) - flat(first)
    assert abs(np.corrcoef(*noises)[0, 1]) < 0.2
    is_covered = keys == {"privacy.name": "dp_sgd"} and not is_indirect
    assert ("ε does not cover" in fs.compare(tmp_path / "results").to_markdown()) != is_covered


@pytest.mark.slow
@pytest.mark.parametrize("is_private", [False, True])
def test_batches_and_cohorts_change_only_after_a_private_run(is_private, tmp_path, monkeypatch):
    _, start = saved(export(1, **DP if is_private else {}), tmp_path / "first.safetensors")
    draw, batches = poisson._draw_batches, []
    monkeypatch.setattr(
        poisson, "_draw_batches", lambda *a: batches.append(draw(*a)) or batches[-1]
    )
    central = {"privacy.noise": 1, "regime.participation": 0.5, "rounds": 8}
    draws = []
    for keys in {}, start:
        batches.clear()
        fs.run(export(0, **DP | keys))
        steps = fs.run(export(0, **central | keys)).rounds["gradient_steps"].tolist()
        draws.append((str(batches), steps))
    assert [cold != warm for cold, warm in zip(*draws, strict=True)] == [is_private] * 2


def test_only_different_built_in_datasets_are_known_to_differ():
    def may_share(*names):
        first, second = (Training.of({"data.name": name}) for name in names)
        return first.may_share_samples(second)

    assert not may_share("mnist", "fmnist")
    assert may_share("fashion", "fmnist") and may_share("mnist", "export.csv")


@pytest.mark.slow
def test_a_start_with_unknown_steps_is_marked(tmp_path):
    first = fs.run(export(0, **DP))
    del first.samples[ENTRY]  # Earlier releases did not store it.
    fs.save_model(first, tmp_path / "first.safetensors")
    second = fs.run(export(1, **DP, **{"warm_start.path": str(tmp_path / "first.safetensors")}))
    assert second.summary["privacy_epsilon"] <= 4
    assert "leaves out training" in second.summary["warnings"]
