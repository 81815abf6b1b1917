"""The algorithms without a server equal their papers' equations, computed here on flat vectors.

A node's vector has the 58 parameters of a small network, and then its 10 BatchNorm statistics.
"""

import math
from collections import Counter
from contextlib import contextmanager
from functools import cache
from types import SimpleNamespace
from unittest.mock import patch

import networkx as nx
import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn

import fedscale as fs
from tests.support import tabular
from tests.support.recorded import final_clients

NAMES = "qg_dsgdm", "decentlam", "relaysgd", "dfedsam", "epidemic", "dispfl", "dac", "l2c"
NODES, ROUNDS, LR, DECAY, WEIGHT_DECAY, P = 6, 4, 0.2, 0.8, 0.01, 58
MODEL_BYTES = 4 * (P + 10 + 1)  # BatchNorm also counts its batches.
LAYERS = {
    "0.weight": slice(0, 30),
    "1.weight": slice(30, 35),
    "1.bias": slice(35, 40),
    "3.weight": slice(40, 55),
    "3.bias": slice(55, 58),
}
TEST_X, TEST_Y = map(torch.tensor, tabular.dataset(0)[1])
TREE = nx.Graph([(0, 1), (1, 2), (2, 3), (2, 4), (4, 5)])
SETUPS = {
    "tree": {"graph": TREE, "graph.resample": False},
    "batches": {
        "graph": TREE,
        "graph.resample": False,
        "regime.mix_after": "batch",
        "local.batch_size": 4,
        "rounds": 2,
    },
    "complete": {"graph.name": "complete", "graph.resample": False},
    "changing": {
        "graph.name": "erdos_renyi",
        "graph.probability": 0.7,
        "graph.link_drop": 0.1,
        "regime.participation": 0.8,
    },
}


def network(shape, num_classes):
    return nn.Sequential(nn.Linear(6, 5, bias=False), nn.BatchNorm1d(5), nn.Tanh(), nn.Linear(5, 3))


def logits(v, x, statistics=None):
    """Run the network; in training mode if there are `statistics`, which it then updates."""
    z, is_training = x.double() @ v[:30].view(5, 6).T, statistics is not None
    mean, variance = (statistics if is_training else v[P:].detach()).view(2, 5)
    z = F.batch_norm(z, mean, variance, v[30:35], v[35:40], is_training)
    return z.tanh() @ v[40:55].view(3, 5).T + v[55:P]


def gradient(v, x, y, statistics=None):
    v = v.detach().requires_grad_()
    return torch.autograd.grad(F.cross_entropy(logits(v, x, statistics), y), v)[0][:P]


def sgd(v, batches, lr, direction=gradient):
    for x, y in batches:
        statistics = v[P:].clone()
        step = direction(v, x, y, statistics) + WEIGHT_DECAY * v[:P]
        v = torch.cat([v[:P] - lr * step, statistics])
    return v


def config(name, setup, **keys):
    """Return a run of an algorithm on D-PSGD's preset, by default with two full-batch steps."""
    common = {"rounds": ROUNDS, "eval_every": ROUNDS, "local.lr": LR, "local.decay": DECAY}
    common |= {"optimizer.weight_decay": WEIGHT_DECAY, "data.min_size": 8}
    if setup == "batches":  # BatchNorm cannot train on a last batch of one sample.
        common |= {"data.min_size": 12, "local.epochs": 1}
    chosen = {"algorithm.name": name} if isinstance(name, str) else {"algorithm": name}
    keys = common | SETUPS[setup] | chosen | keys
    return tabular.config("dpsgd", NODES, 12, backbone=network, **keys)


def settings(**values):
    return {f"algorithm.{key}": value for key, value in values.items()}


class Recorder(fs.Algorithm):
    """Keeps the initial weights, the data, and the neighbours and batches of every call."""

    def client_update(self, client, message):
        client.state["initial"] = nn.utils.parameters_to_vector(client.model.parameters())
        client.state["data"] = [*next(iter(client.loader(1000, shuffle=False)))]
        batches = [[*b] for _ in range(client.config.local.epochs) for b in client.loader()]
        client.state.setdefault(client.round, []).append([client.neighbours, batches])
        return message


@cache
def recorded(setup):
    """Return the initial models, the data, and each iteration's graph of the active nodes."""
    run = config(Recorder(), setup)
    result, iterations = fs.run(run), []
    states = [result.client_state(id) for id in range(NODES)]
    for round in range(1, run.rounds + 1):
        active = {id: state[round] for id, state in enumerate(states) if round in state}
        for calls in zip(*active.values(), strict=True):
            graph = nx.Graph(dict(zip(active, (each[0] for each in calls), strict=True)))
            batches = dict(zip(active, (each[1] for each in calls), strict=True))
            lr = LR * DECAY ** (round - 1)
            iterations.append(SimpleNamespace(round=round, lr=lr, graph=graph, batches=batches))
    initial = torch.cat([states[0]["initial"].detach(), torch.zeros(5), torch.ones(5)]).double()
    return initial.expand(NODES, -1), [state["data"] for state in states], iterations


def metropolis(graph):
    weights = torch.zeros(NODES, NODES, dtype=torch.float64)
    for i, j in graph.edges:
        weights[i, j] = weights[j, i] = 1 / (1 + max(graph.degree[i], graph.degree[j]))
    return weights + torch.diag(1 - weights.sum(1))


def trained(models, step, direction=gradient):
    return torch.stack(
        [sgd(v, step.batches.get(i, ()), step.lr, direction) for i, v in enumerate(models)]
    )


def assert_models(result, expected):
    """Compare the test loss of every honest node."""
    expected = expected[:-1] if result.config.attack else expected
    losses = [F.cross_entropy(logits(v, TEST_X), TEST_Y).item() for v in expected]
    np.testing.assert_allclose(final_clients(result)["loss"], losses, rtol=1e-5)
    assert not result.summary["warnings"]


def assert_bytes(result, setup, per_iteration):
    """Check both directions against a function from an iteration to its bytes."""
    expected = Counter()
    for step in recorded(setup)[2]:
        expected[step.round] += per_iteration(step)
    for column in ("bytes_sent", "bytes_downloaded"):
        assert result.rounds[column].tolist() == [*expected.values()]


def to_every_neighbour(size):
    return lambda step: 2 * len(step.graph.edges) * size


@contextmanager
def spy(name, hook, read):
    """Collect `read(party, argument, result)` of every call of a hook, by round and node.

    Create the run before, because its checks read the hook's code.
    """
    kind, calls = fs.Algorithm._import(name), {}
    original = getattr(kind, hook)

    def wrapper(self, party, argument):
        result = original(self, party, argument)
        node = party if isinstance(party, fs.Client) else party.client
        calls[party.round, node.id] = read(party, argument, result)
        return result

    with patch.object(kind, hook, wrapper):
        yield calls


def sign_flip(before, sent):
    """Negate the change of the last node's parameters."""
    sent = sent.clone()
    sent[-1, :P] = 2 * before[-1, :P] - sent[-1, :P]
    return sent


ATTACK = {"attack.name": "sign_flip", "attack.fraction": 0.2, "attack.placement": "last"}


@pytest.mark.slow_except("batches-False")
@pytest.mark.parametrize(
    ("setup", "nesterov"), [("batches", False), ("batches", True), ("changing", False)]
)
def test_qg_dsgdm_averages_each_nodes_movement_into_its_momentum(setup, nesterov):
    models, _, iterations = recorded(setup)
    beta, buffer = 0.7, torch.zeros(NODES, P, dtype=torch.float64)
    for step in iterations:
        sent, active = trained(models, step), [*step.graph]
        g = (models - sent)[:, :P] / step.lr
        m = beta * buffer + g
        sent[active, :P] = (models[:, :P] - step.lr * (g + beta * m if nesterov else m))[active]
        mixed = metropolis(step.graph) @ sent
        buffer[active] = (beta * buffer + (1 - beta) * (models - mixed)[:, :P] / step.lr)[active]
        models = mixed
    result = fs.run(config("qg_dsgdm", setup, **settings(beta=beta, nesterov=nesterov)))
    assert_models(result, models)
    assert_bytes(result, setup, to_every_neighbour(MODEL_BYTES))


@pytest.mark.slow_except("batches")
@pytest.mark.parametrize("setup", ["batches", "changing"])
def test_decentlam_takes_momentum_steps_on_the_corrected_gradient(setup):
    models, _, iterations = recorded(setup)
    beta, momentum = 0.7, torch.zeros(NODES, P, dtype=torch.float64)
    for step in iterations:
        mixed, active = metropolis(step.graph) @ trained(models, step), [*step.graph]
        momentum[active] = (beta * momentum + (models - mixed)[:, :P] / step.lr)[active]
        mixed[active, :P] = (models[:, :P] - step.lr * momentum)[active]
        models = mixed
    result = fs.run(config("decentlam", setup, **settings(beta=beta)))
    assert_models(result, models)
    assert_bytes(result, setup, to_every_neighbour(MODEL_BYTES))


@pytest.mark.slow_except("batches-tree1")
@pytest.mark.parametrize(
    ("setup", "tree"), [("tree", TREE), ("batches", TREE), ("complete", nx.star_graph(NODES - 1))]
)
def test_relaysgd_averages_all_models_with_the_delays_of_a_spanning_tree(setup, tree):
    (models, _, iterations), history = recorded(setup), []
    delays = dict(nx.shortest_path_length(tree))
    for step in iterations:
        history.insert(0, trained(models, step))
        arrived = [
            [history[max(0, hops - 1)][j] for j, hops in delays[i].items() if hops <= len(history)]
            for i in range(NODES)
        ]
        models = torch.stack([torch.stack(each).mean(0) for each in arrived])
    result = fs.run(config("relaysgd", setup))
    assert_models(result, models)
    counts = 4 + 4  # The number of models; and outside "model", BatchNorm's count has 8 bytes.
    assert_bytes(result, setup, lambda step: 2 * (NODES - 1) * (MODEL_BYTES + counts))


@pytest.mark.slow_except("batches-2")
@pytest.mark.parametrize(("setup", "steps"), [("batches", 2), ("changing", 3)])
def test_dfedsam_takes_sharpness_aware_steps_and_then_several_gossip_steps(setup, steps):
    def sharpness_aware(v, x, y, statistics):
        g = gradient(v, x, y, statistics)
        return gradient(v + F.pad(0.3 * g / g.norm(), (0, 10)), x, y, statistics.clone())

    models, _, iterations = recorded(setup)
    for step in iterations:
        models = metropolis(step.graph).matrix_power(steps) @ trained(models, step, sharpness_aware)
    result = fs.run(config("dfedsam", setup, **settings(rho=0.3, exchanges=steps)))
    assert_models(result, models)
    assert_bytes(result, setup, to_every_neighbour(steps * MODEL_BYTES))


def receivers(client, message, update):
    return {*update["model"]} - {client.id}


@pytest.mark.slow_except("changing-attack0")
@pytest.mark.parametrize(("setup", "attack"), [("changing", {}), ("complete", ATTACK)])
def test_epidemic_learning_averages_what_random_senders_push(setup, attack):
    run = config("epidemic", setup, **settings(peers=2), **attack)
    with spy("epidemic", "client_update", receivers) as chosen:
        result = fs.run(run)
    models, _, iterations = recorded(setup)
    for step in iterations:
        links = torch.eye(NODES, dtype=torch.float64)
        for sender in step.graph:
            assert chosen[step.round, sender] <= {*step.graph[sender]}
            links[[*chosen[step.round, sender]], sender] = 1
        sent = trained(models, step)
        models = links / links.sum(1, keepdim=True) @ (sign_flip(models, sent) if attack else sent)
    assert_models(result, models)
    assert_bytes(result, setup, lambda s: MODEL_BYTES * sum(min(2, d) for _, d in s.graph.degree))


@pytest.mark.slow
def test_epidemic_learning_chooses_uniformly_and_anew_after_every_batch():
    links, original = Counter(), fs.Algorithm._import("epidemic").aggregate

    def aggregate(self, server, updates):
        links.update((each.client_id, server.client.id) for each in updates[1:])
        original(self, server, updates)

    keys = {"regime.mix_after": "batch", "local.epochs": 15, "rounds": 1, **settings(peers=2)}
    run = config("epidemic", "complete", **keys)
    with patch.object(type(run.algorithm), "aggregate", aggregate):
        fs.run(run)
    assert len(links) == 30 and links.total() == 15 * NODES * 2
    # Each link has a binomial count with the mean 6 and the variance 3.6.
    assert 8 < sum((count - 6) ** 2 / 3.6 for count in links.values()) < 65


@pytest.mark.slow_except("tree")
@pytest.mark.parametrize("setup", ["tree", "changing"])
def test_dispfl_averages_where_masks_overlap_then_prunes_and_regrows(setup):
    def flat_mask(client, message, update):
        return torch.cat([update["masks"][name].flatten() for name in LAYERS])

    run = config("dispfl", setup, **settings(density=0.6, prune_rate=0.4))
    with spy("dispfl", "client_update", flat_mask) as used:
        result = fs.run(run)
    (models, data, iterations), first = recorded(setup), next(iter(used.values()))
    # Of 0.6 × 58 weights, the vectors keep their 13, and the matrices share 21.8 as 5 + 6 to 3 + 5.
    assert [int(first[layer].sum()) for layer in LAYERS.values()] == [13, 5, 5, 9, 3]
    models, masks, evaluated = models.clone(), first.repeat(NODES, 1), models.clone()
    models[:, :P] *= masks
    for step in iterations:
        old = masks.clone()
        rate = 0.4 / 2 * (1 + math.cos(math.pi * (step.round - 1) / ROUNDS))
        for i, batches in step.batches.items():
            assert used[step.round, i].equal(old[i])
            evaluated[i] = sgd(models[i], batches, step.lr, lambda *a, m=old[i]: m * gradient(*a))
            sizes, slopes = evaluated[i].abs().tolist(), gradient(evaluated[i], *data[i]).abs()
            for layer in LAYERS.values():
                kept = sorted((k for k in range(P)[layer] if old[i, k]), key=sizes.__getitem__)
                pruned = kept[: math.ceil(rate * len(kept))]
                masks[i, pruned] = False
                free = sorted(
                    (k for k in range(P)[layer] if not masks[i, k]), key=lambda k: -slopes[k]
                )
                masks[i, free[: len(pruned)]] = True
        for i in step.graph:
            group = [i, *step.graph[i]]
            mean = evaluated[group, :P].sum(0) / old[group].sum(0).clamp(min=1)
            models[i] = torch.cat([mean * masks[i], evaluated[i, P:]])
    assert len(masks.unique(dim=0)) > 1
    assert_models(result, evaluated)
    assert_bytes(result, setup, to_every_neighbour(4 * 35 + 4 + 1 + 1 + 2 + 1))


@pytest.mark.slow_except("changing-attack0")
@pytest.mark.parametrize(("setup", "attack"), [("changing", {}), ("complete", ATTACK)])
def test_dac_scores_sampled_peers_and_adopts_their_similarities(setup, attack):
    run = config("dac", setup, **settings(peers=2, tau=1), **attack)
    with spy("dac", "select", lambda server, candidates, chosen: chosen) as peers:
        result = fs.run(run)
    models, data, iterations = recorded(setup)
    sizes = torch.tensor([len(y) for _, y in data]).double()
    scores, measured, evaluated = (
        np.zeros((NODES, NODES)),
        np.eye(NODES, dtype=bool),
        models.clone(),
    )
    for step in iterations:
        sent, offered = trained(models, step), scores.copy()
        evaluated[[*step.graph]] = sent[[*step.graph]]
        sent = sign_flip(models, sent) if attack else sent
        models = sent.clone()
        for i in step.graph:
            chosen, (x, y) = peers.get((step.round, i), []), data[i]
            assert {*chosen} <= {*step.graph[i]}
            for k in chosen:
                scores[i, k], measured[i, k] = 1 / F.cross_entropy(logits(sent[k], x), y), True
            for j in np.flatnonzero(~measured[i]):
                if known := [(scores[i, k], offered[k, j]) for k in chosen if offered[k, j]]:
                    scores[i, j] = max(known)[1]
            models[i] = sizes[[i, *chosen]] @ sent[[i, *chosen]] / sizes[[i, *chosen]].sum()
    assert_models(result, evaluated)
    stored = [result.client_state(id)["similarities"] for id in range(NODES)]
    np.testing.assert_allclose(stored, scores, rtol=1e-4)
    size = MODEL_BYTES + 4 * NODES
    assert_bytes(result, setup, lambda step: size * sum(min(2, d) for _, d in step.graph.degree))


def test_dac_samples_from_the_softmax_without_replacement():
    similarities = np.array([0, 0.5, 0, 1, 0.25], np.float32)
    server = SimpleNamespace(
        client=SimpleNamespace(state={"similarities": similarities}, num_clients=5)
    )
    dac = fs.Algorithm._import("dac")
    counts = Counter(tuple(dac(peers=2, tau=2).select(server, [1, 2, 3])) for _ in range(3000))
    p = dict(zip([1, 2, 3], np.exp([1, 0, 2]) / np.exp([1, 0, 2]).sum(), strict=True))
    assert len(counts) == 6
    for (first, second), count in counts.items():
        assert count / 3000 == pytest.approx(p[first] * p[second] / (1 - p[first]), abs=0.03)
    assert dac(peers=2, tau=1e6).select(server, [1, 2, 3, 4]) == [3, 1]


@pytest.mark.slow_except("tree")
@pytest.mark.parametrize("setup", ["complete", "tree"])
def test_l2c_learns_its_mixing_weights_and_then_removes_neighbours(setup):
    keys = settings(mixing_lr=0.3, validation=0.4, prune_round=2, peers=2)
    result, (models, data, iterations) = fs.run(config("l2c", setup, **keys)), recorded(setup)
    held_out = [result.client_state(id)["is_held_out"] for id in range(NODES)]
    assert [int(each.sum()) for each in held_out] == [int(0.4 * len(y)) for _, y in data]
    splits = [[(x[m], y[m]) for m in (~h, h)] for (x, y), h in zip(data, held_out, strict=True)]
    alphas = [torch.zeros(NODES, dtype=torch.float64, requires_grad=True) for _ in range(NODES)]
    optimizer = torch.optim.Adam(alphas, 0.3, weight_decay=0.01)
    peers = {i: [*iterations[0].graph[i]] for i in range(NODES)}
    for step in iterations:
        half = torch.stack([sgd(v, [splits[i][0]] * 2, step.lr) for i, v in enumerate(models)])
        changes, models = (models - half)[:, :P], models.clone()
        optimizer.zero_grad()
        for i, (_, (x, y)) in enumerate(splits):
            group = [i, *peers[i]]
            v = torch.cat(
                [models[i, :P] - alphas[i][group].softmax(0) @ changes[group], half[i, P:]]
            )
            F.cross_entropy(logits(v, x), y).backward()
            models[i] = v.detach()
        optimizer.step()
        if step.round == 2:
            peers = {i: sorted(js, key=lambda j, i=i: -alphas[i][j])[:2] for i, js in peers.items()}
    assert_models(result, models)

    def size(step):
        return 4 * P * sum(d if step.round <= 2 else min(2, d) for _, d in step.graph.degree)

    assert_bytes(result, setup, size)


PLAIN = {
    "qg_dsgdm": settings(beta=0),
    "decentlam": settings(beta=0),
    "dfedsam": settings(rho=0, exchanges=1),
}
"""The settings with which an algorithm is D-PSGD."""
OPTIONS = {
    "compression": {"compression.name": "topk", "compression.gamma": 0.5},
    "attack": ATTACK,
    "omniscient": {**ATTACK, "attack.name": "ipm", "merge.name": "median"},
    "labels": {**ATTACK, "attack.name": "label_flip"},
    "batches": {"regime.mix_after": "batch"},
    "lazy": {"regime.lazy": True},
    "sampling": {"regime.participation": 0.5},
    "failures": {"graph.link_drop": 0.3},
    "momentum": {"optimizer.momentum": 0.5},
    "own models": {"backbone.init": "per_client"},
    "privacy": {"privacy.noise": 0.01},
}
REFUSED = {
    "qg_dsgdm": "momentum, privacy",
    "decentlam": "momentum",
    "relaysgd": "compression, attack, omniscient, lazy, sampling, failures, privacy",
    "dfedsam": "privacy",
    "epidemic": "compression, lazy, privacy",
    "dispfl": "compression, attack, omniscient, batches, lazy, privacy",
    "dac": "compression, batches, lazy, privacy",
    "l2c": "compression, attack, omniscient, batches, lazy, sampling, failures, privacy",
}
ALSO_RUN = "omniscient", "labels", "momentum", "own models", "privacy"
"""The options that most algorithms meet in no other test."""


def short_run(name, keys):
    keys = {"graph.name": "ring", "graph.resample": False, "rounds": 2, **keys}
    return tabular.config("dpsgd", 4, **keys | ({"algorithm.name": name} if name else {}))


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES)
def test_an_option_changes_the_result_or_is_refused_before_starting(name):
    fewer = settings(exchanges=2) if name == "dfedsam" else {}
    refused, usual = [], fs.run(short_run(name, fewer)).clients["loss"].to_numpy()
    for option, keys in OPTIONS.items():
        try:
            run = short_run(name, fewer | keys)
        except fs.ConfigError as error:
            assert "\n" not in str(error) and "no available component" not in str(error)
            refused.append(option)
            continue
        if option in ALSO_RUN:
            losses = fs.run(run).clients["loss"].to_numpy()
            assert np.isfinite(losses).all() and not np.array_equal(losses, usual), option
    assert ", ".join(refused) == REFUSED[name]


class FirstIsEmpty(fs.Data):
    def split(self, labels, clients, rng):
        return [np.arange(0), *np.array_split(np.arange(len(labels)), clients - 1)]


@pytest.mark.slow_except("qg_dsgdm", "relaysgd", "dispfl")
@pytest.mark.parametrize("name", NAMES)
def test_a_node_without_data_gets_its_neighbours_models_or_is_refused(name):
    run = short_run(name, {"data.partition": FirstIsEmpty, "local.lr": 1})
    if name in PLAIN:
        result = fs.run(run)
        assert result.clients["loss"].max() < 0.9 * math.log(3)
        assert result.summary["warnings"] == "1 of 4 clients have no samples"
    else:
        with pytest.raises(fs.ConfigError, match="a client without samples"):
            fs.run(run)


@pytest.mark.parametrize("name", ["relaysgd", "l2c"])
@pytest.mark.parametrize("graph", [{}, {"graph.name": "ring"}, {"graph": nx.path_graph(20)}])
def test_a_method_keeps_its_fixed_graph_with_any_topology(name, graph):
    assert fs.preset(name, overrides=graph).graph.offers == {"one graph"}


@pytest.mark.slow
@pytest.mark.parametrize("option", ["compression", "attack", "omniscient"])
def test_without_momentum_or_perturbation_compression_and_attacks_act_as_in_dpsgd(option):
    expected = fs.run(short_run("", OPTIONS[option]))
    for name, keys in PLAIN.items():
        actual = fs.run(short_run(name, OPTIONS[option] | keys))
        np.testing.assert_allclose(actual.clients["loss"], expected.clients["loss"], rtol=1e-4)
        assert actual.rounds["bytes_sent"].equals(expected.rounds["bytes_sent"])


MESSAGES = {
    "qg_dsgdm": 84,
    "decentlam": 84,
    "relaysgd": 84 + 4,
    "dfedsam": 4 * 84,
    "epidemic": 84,
    "dispfl": 4 * 11 + 3 + 1,
    "dac": 84 + 4 * 4,
    "l2c": 84,
}
"""The bytes that a node with a linear model of 21 weights sends to one neighbour in a round."""
PASSES = {"dfedsam": 2, "dispfl": 1.5, "dac": 1.5, "l2c": 0.9}
"""The operations of a round, as a multiple of D-PSGD's two gradients of a linear model."""


@cache
def seconds(name, speed, bandwidth):
    keys = {"devices.name": "uniform", "devices.latency": 0, "data.partition": "iid"}
    keys |= {"devices.speed": speed, "devices.bandwidth": bandwidth, "rounds": 1}
    return fs.run(short_run(name, keys)).rounds["sim_seconds"].iloc[-1]


@pytest.mark.slow_except("relaysgd")
@pytest.mark.parametrize("name", NAMES)
def test_simulated_time_follows_the_bytes_and_the_operations(name):
    transfers, operations = (
        seconds(name, *x) / seconds("", *x) for x in [(1e20, 1e-3), (1e-6, 1e20)]
    )
    assert transfers == pytest.approx(MESSAGES[name] / 84, rel=1e-3)
    assert operations == pytest.approx(PASSES.get(name, 1), rel=0.02)


def test_relaysgd_refuses_a_disconnected_graph():
    with pytest.raises(fs.ConfigError, match=r"no spanning tree; set graph\.connect=bridge"):
        config("relaysgd", "tree", graph=nx.Graph([(0, 1), (1, 2), (3, 4), (4, 5)]))


def test_dfedsam_refuses_a_second_perturbation():
    with pytest.raises(fs.ConfigError, match="perturb the weights twice"):
        config("dfedsam", "tree", **{"optimizer.name": "sam"})
