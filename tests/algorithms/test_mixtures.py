"""The methods that give clients different server models: FedAMP, FedFomo, IFCA, CFL and FedEM."""

import math

import pytest
import torch
import torch.nn.functional as F

import fedscale as fs
from tests.support import tabular
from tests.support.recorded import PLANTED, assert_close, config, final_clients, record, stepped

GROUPS = PLANTED | {"backbone.name": "linear", "local.lr": 1.0, "clients": 6, "per_client": 80}


def distance(a, b):
    return sum(float((a[key] - b[key]).square().sum()) for key in a) ** 0.5


def assert_recovers_groups(result, cluster_of):
    groups = final_clients(result)["group"]
    pairs = {(group, cluster_of[client]) for client, group in groups.items()}
    assert len(pairs) == len({cluster for _, cluster in pairs}) == 2
    assert result.summary["accuracy_mean"] > 0.8


def test_fedamp_mixes_models_by_attention_and_takes_a_proximal_step():
    alpha, sigma, lam = 0.0005, 0.002, 0.001
    settings = {"algorithm.alpha": alpha, "algorithm.sigma": sigma, "algorithm.lam": lam}
    _, calls = record("fedamp", **settings, **{"local.epochs": 2})
    own, *others = (call.update["model"] for call in calls[1].values())
    xi = [alpha * math.exp(-(distance(own, other) ** 2) / sigma) / sigma for other in others]
    assert 0.01 < sum(xi) < 0.6
    cloud = {
        k: own[k] + sum(w * (m[k] - own[k]) for w, m in zip(xi, others, strict=True)) for k in own
    }
    call, weights = calls[2][0], cloud
    assert_close(call.message["model"], cloud)
    for _ in range(2):
        model = call.with_weights(weights)
        penalty = sum(
            (value - cloud[key]).square().sum() for key, value in model.named_parameters()
        )
        weights = stepped(model, F.cross_entropy(model(call.x), call.y) + lam / 2 / alpha * penalty)
    assert_close(call.update["model"], weights)


@pytest.mark.parametrize("name", ["fedamp", "cfl"])
def test_methods_that_compare_models_refuse_buffered_updates(name):
    with pytest.raises(fs.ConfigError, match=r"use regime\.name=server"):
        tabular.config("fedbuff", **{"algorithm.name": name})


def test_fedfomo_weights_models_by_their_validation_gain_per_distance():
    result, calls = record("fedfomo", **GROUPS)
    call = calls[2][0]
    held_out, rest = call.state["order"][:12], call.state["order"][12:]

    def loss(weights):
        return F.cross_entropy(
            call.with_weights(weights)(call.x[held_out]), call.y[held_out]
        ).item()

    start, models = calls[1][0].model.state_dict(), [c.update["weights"] for c in calls[1].values()]
    gains = [max(0, loss(start) - loss(each)) / distance(start, each) for each in models]
    assert 1 < sum(gain > 0 for gain in gains) < 6
    assert_close(result.client_state(0)["previous"], fs.average(models, gains))
    model = call.with_weights(fs.average(models, gains))
    F.cross_entropy(model(call.x[rest]), call.y[rest]).backward()
    assert_close(call.update["weights"], {k: v - v.grad for k, v in model.named_parameters()})


@pytest.mark.slow
def test_fedfomo_learns_to_download_from_its_own_group():
    result, calls = record("fedfomo", **GROUPS, rounds=10, **{"algorithm.downloads": 2})
    groups = final_clients(result)["group"]
    last = [call for round in (8, 9, 10) for call in calls[round].values()]
    same = [groups[call.id] == groups[k] for call in last for k in call.message["models"]]
    assert len(same) == 36 and sum(same) > 26  # Random downloads would give 14.


def test_ifca_recovers_planted_groups_and_serves_unseen_clients():
    settings = {"algorithm.clusters": 2, "data.unseen_clients": 2}
    result = fs.run(config("ifca", **GROUPS, **settings, rounds=6))
    assert_recovers_groups(result, final_clients(result)["cluster_index"])
    assert result.summary["accuracy_unseen"] > 0.8


@pytest.mark.slow_except("0.7")
@pytest.mark.parametrize("participation", [1, 0.7])
def test_cfl_recovers_planted_groups(participation):
    result = fs.run(config("cfl", **GROUPS, rounds=16, **{"regime.participation": participation}))
    assert_recovers_groups(result, result.server_state()["node_of"])


@pytest.mark.slow
def test_cfl_compares_the_updates_of_different_rounds():
    """Two updates per round are too few for a split."""
    result = fs.run(config("cfl", **GROUPS, rounds=24, **{"regime.participation": 1 / 3}))
    assert_recovers_groups(result, result.server_state()["node_of"])
    assert not result.summary["warnings"]


def test_cfl_warns_if_it_ends_with_fewer_clusters_than_groups():
    warnings = fs.run(config("cfl", **GROUPS, **{"algorithm.gamma": 1})).summary["warnings"]
    assert "1 cluster(s) for 2 groups" in warnings


@pytest.mark.slow
def test_cfl_is_fedavg_on_clients_of_one_distribution():
    settings = {k: v for k, v in GROUPS.items() if k not in PLANTED} | {"rounds": 16}
    result, averaged = fs.run(config("cfl", **settings)), fs.run(config("fedavg", **settings))
    assert not result.summary["warnings"]
    (root,) = result.server_state()["nodes"]
    assert_close(
        next(iter(root["model"].values())), torch.tensor(averaged.payload["head.weight"][0])
    )


def test_fedem_takes_the_papers_e_and_m_steps():
    result, calls = record("fedem", **{"algorithm.components": 2})
    call = calls[2][0]
    models = [call.with_weights(each) for each in call.message["models"]]
    assert_close(
        call.message["models"][1], fs.average(c.update["models"][1] for c in calls[1].values())
    )
    losses = torch.stack([F.cross_entropy(m(call.x), call.y, reduction="none") for m in models])
    q = call.state["pi"][:, None] * (-losses.detach()).exp()
    q /= q.sum(0)
    assert_close(result.client_state(0)["pi"], q.mean(1))
    expected = [stepped(model, (q[m] * losses[m]).mean()) for m, model in enumerate(models)]
    assert_close(call.update["models"], expected)


@pytest.mark.slow
def test_fedem_gives_each_planted_group_its_own_component():
    result = fs.run(config("fedem", **GROUPS, rounds=12, **{"algorithm.components": 2}))
    assert_recovers_groups(result, [int(result.client_state(i)["pi"].argmax()) for i in range(6)])
