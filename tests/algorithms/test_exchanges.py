"""Several exchanges, mixing after every mini-batch, selection, and messages per neighbour."""

import copy

import numpy as np
import pandas as pd
import pytest
import torch
import torch.nn.functional as F
from torch import nn

import fedscale as fs
from fedscale.core import seeds
from fedscale.engine import scheduling
from fedscale.engine.errors import ClientFailedError
from fedscale.engine.rounds import exchange, gossip
from tests.algorithms.examples import Delegating, Explicit, OwnLoop, Picky, Plain, network
from tests.algorithms.test_results import assert_equivalent, column, model, run, tables
from tests.support import tabular
from tests.support.fake_gpu import simulated_gpu
from tests.support.tiny_run import finish, same

MODEL = 4 * (tabular.FEATURES + 1) * tabular.CLASSES
RING = {"clients": 6, "graph.name": "ring", "graph.resample": False}
BATCH = {"regime.mix_after": "batch", "local.batch_size": 4}
# One byte per second in each direction, so that a transfer takes as many seconds as it has bytes.
SLOW_LINKS = {"devices.bandwidth": 8e-6, "devices.latency": 0, "devices.speed": 1e6}
SLOW_CPUS = {"devices.bandwidth": 1e12, "devices.latency": 0, "devices.speed": 1e-9}


class Mixing(Plain):
    def aggregate(self, server, updates):
        Explicit.aggregate(self, server, updates)


class Gossiping(Delegating):
    """Trains once, and then only mixes."""

    protocol = "gossip"
    exchanges: int = 3

    def client_update(self, client, message):
        if client.exchange == 1:
            client.train(client.model)
        return {"model": client.model.state_dict()}


class ByLoss(fs.Algorithm):
    """All sampled clients report a loss, and the two worst train the model that they have."""

    exchanges = 2

    def select(self, server, candidates):
        if server.exchange == 1:
            return candidates
        server.state["chosen"] = sorted(candidates, key=server.state["loss"].get)[-2:]
        return server.state["chosen"]

    def broadcast(self, server, client_id):
        return {"model": server.model.state_dict()} if server.exchange == 1 else {}

    def client_update(self, client, message):
        if client.exchange == 2:
            return super().client_update(client, message)
        x, y = client.dataset[:]
        return {"loss": client.loss(client.model.eval()(x), y).item()}

    def aggregate(self, server, updates):
        if server.exchange == 1:
            server.state["loss"] = {u.client_id: u["loss"] for u in updates}
        else:
            super().aggregate(server, updates)


class Addressed(Plain):
    """Sends the model to its first neighbour only, and j numbers to neighbour j."""

    def client_update(self, client, message):
        state = super().client_update(client, message)["model"]
        notes = {id: torch.full([id], client.id * 1.0) for id in (client.id, *client.neighbours)}
        return {"model": fs.To.fromkeys(client.neighbours[:1], state), "note": fs.To(notes)}

    def aggregate(self, server, updates):
        super().aggregate(server, updates)
        server.state["got"] = {u.client_id: ("model" in u, u["note"].tolist()) for u in updates}


class MixFirst(fs.Algorithm):
    def client_update(self, client, message):
        return message

    def aggregate(self, server, updates):
        super().aggregate(server, updates)
        server.client.train(server.model)


def setup(session):
    """Return the initial weights, each client's data and the first mixing matrix of a session."""
    context = session.pool.workers[0].context
    train = context.problem.dataset.train
    x = context.inputs(train, np.arange(len(train)))
    data = [(x[rows], torch.tensor(train.labels[rows])) for rows in context.partition]
    layer = nn.Linear(tabular.FEATURES, tabular.CLASSES)
    layer.load_state_dict({k.split(".")[-1]: torch.tensor(v[0]) for k, v in model(session).items()})
    step = next(session.config.regime.steps(session.config, session.shares, 1))
    return layer, data, torch.tensor(step.weights).float()


def mix(layers, matrix):
    with torch.no_grad():
        for tensors in zip(*(each.parameters() for each in layers), strict=True):
            for own, mean in zip(
                tensors, torch.tensordot(matrix, torch.stack(tensors), 1), strict=True
            ):
                own.copy_(mean)


def descend(layer, optimizer, x, y):
    optimizer.zero_grad()
    F.cross_entropy(layer(x), y).backward()
    optimizer.step()


def assert_models(session, layers):
    for name, rows in model(session).items():
        expected = torch.stack([each.state_dict()[name.split(".")[-1]] for each in layers])
        np.testing.assert_allclose(rows, expected, atol=2e-6)


@pytest.mark.slow_except("algorithm1")
@pytest.mark.parametrize("algorithm", [None, Plain(), Mixing()])
def test_mixing_after_every_batch_equals_a_plain_loop(algorithm):
    keys = RING | BATCH | {"optimizer.momentum": 0.5, "local.decay": 0.5, "rounds": 2}
    keys["local.epochs"] = 1
    session = tabular.start(tabular.config("dpsgd", algorithm=algorithm, **keys))
    first, data, matrix = setup(session)
    layers = [copy.deepcopy(first) for _ in data]
    optimizers = [torch.optim.SGD(each.parameters(), 0.1, momentum=0.5) for each in layers]
    sizes = [len(y) for _, y in data]
    steps = -(-max(sizes) // 4)
    assert min(sizes) + 4 < max(sizes)
    for round in (1, 2):
        batches = [
            [
                rows
                for epoch in range(steps)
                for rows in torch.tensor(
                    seeds.stream(0, "batches", round + (epoch << 17), id).permutation(size)
                ).split(4)
            ]
            for id, size in enumerate(sizes)
        ]
        for step in range(steps):
            for layer, optimizer, (x, y), own in zip(
                layers, optimizers, data, batches, strict=True
            ):
                optimizer.param_groups[0]["lr"] = 0.1 * 0.5 ** (round - 1)
                descend(layer, optimizer, x[own[step]], y[own[step]])
            mix(layers, matrix)
    assert_models(finish(session), layers)
    assert column(session, "gradient_steps") == [6 * steps] * 2
    for name in ("bytes_sent", "bytes_downloaded"):
        assert column(session, name) == [steps * 6 * 2 * MODEL] * 2


@pytest.mark.slow_except("algorithm0-keys0")
@pytest.mark.parametrize(
    "algorithm, keys",
    [
        (OwnLoop(), {}),
        (Plain(), {"devices.name": "lognormal", "regime.participation": 0.5}),
        (Plain(), {"optimizer.name": "adam", "attack.name": "sign_flip"}),
        (Mixing(), {"compression.name": "topk", "compression.ratio": 0.5}),
    ],
)
def test_an_algorithm_mixes_after_every_batch_as_the_built_in_method_does(algorithm, keys):
    keys = RING | BATCH | {"rounds": 2, "local.steps": 2} | keys
    actual, expected = run("dpsgd", algorithm=algorithm, **keys), run("dpsgd", **keys)
    timed = ["sim_seconds"] * ("devices.name" in keys)
    assert_equivalent(actual, expected, "bytes_sent", "gradient_steps", *timed)
    assert not actual.warnings


@pytest.mark.slow_except("None")
@pytest.mark.parametrize("algorithm", [None, Plain(), Mixing()])
def test_large_models_are_mixed_in_place_with_the_same_result(algorithm, monkeypatch):
    keys = RING | BATCH | {"backbone": network, "backbone.width": 1400, "local.steps": 2}
    keys |= {"algorithm": algorithm, "rounds": 2, "regime.participation": 0.8}
    whole = run("dpsgd", **keys)
    # Another chunk size changes the shapes of the matrix products, and with them the rounding.
    monkeypatch.setattr(scheduling, "MAX_RECEIVERS", 2)
    tabular.assert_close(model(run("dpsgd", **keys)), model(whole))
    monkeypatch.setattr(gossip, "_avoids_copies", lambda worker, step: False)
    monkeypatch.setattr(exchange, "MAX_ROW_SENDERS", 0)
    tabular.assert_close(model(run("dpsgd", **keys)), model(whole))


@pytest.mark.parametrize("keys", [["own"], ["own", "all"]])
def test_nothing_that_a_receiver_does_to_an_update_reaches_another_receiver(keys):
    class Erasing(fs.Algorithm):
        protocol = "gossip"

        def client_update(self, client, message):
            value = torch.ones(2)
            items = {"own": fs.To.fromkeys([client.id, *client.neighbours], value), "all": value}
            return super().client_update(client, message) | {key: items[key] for key in keys}

        def aggregate(self, server, updates):
            super().aggregate(server, updates)
            assert len(updates) == 3
            for value in (update[key] for update in updates for key in keys):
                assert value.tolist() == [1, 1]
                value.zero_()

    assert not run("dpsgd", algorithm=Erasing(), rounds=1, **RING).warnings


def test_nothing_that_a_hook_does_to_its_module_reaches_another_client():
    class Vandal(Plain):
        def client_update(self, client, message):
            update = copy.deepcopy(super().client_update(client, message))
            assert not hasattr(client.model, "mark")
            client.model.mark, client.model[2].p = True, 1.0
            client.model.register_forward_hook(lambda *_: pytest.fail("a hook has lasted"))
            for parameter in client.model.requires_grad_(False).parameters():
                parameter.data.zero_()
            return update

    keys = RING | BATCH | {"backbone": network, "local.steps": 2, "rounds": 1}
    expected = run("dpsgd", algorithm=Plain(), **keys)
    assert same(model(run("dpsgd", algorithm=Vandal(), **keys)), model(expected))


def test_each_batch_takes_its_own_time():
    keys = RING | BATCH | {"data.partition": "iid", "rounds": 1}
    assert column(run("dpsgd", **keys, **SLOW_LINKS), "sim_seconds") == [pytest.approx(12 * MODEL)]
    once = run("dpsgd", **keys | SLOW_CPUS | {"regime.mix_after": "round"})
    batches = run("dpsgd", **keys, **SLOW_CPUS)
    assert column(batches, "sim_seconds") == pytest.approx(column(once, "sim_seconds"))


def test_several_gossip_steps_share_a_round_and_its_graph():
    session = tabular.start(tabular.config(Gossiping, rounds=1, **RING, **SLOW_LINKS))
    first, data, matrix = setup(session)
    layers = [copy.deepcopy(first) for _ in data]
    for layer, (x, y) in zip(layers * 2, data * 2, strict=True):
        descend(layer, torch.optim.SGD(layer.parameters(), 0.1), x, y)
    mix(layers, matrix.matrix_power(3))
    assert_models(finish(session), layers)
    (row,) = session.tables["rounds"]
    assert row["bytes_sent"] == row["bytes_downloaded"] == 3 * 6 * 2 * MODEL
    assert row["sim_seconds"] == pytest.approx(3 * 2 * MODEL) and row["gradient_steps"] == 12
    assert not session.warnings


def test_a_server_selects_clients_that_keep_the_model_between_exchanges():
    keys = {"clients": 6, "regime.participation": 1, "rounds": 2} | SLOW_LINKS
    session = tabular.start(tabular.config(ByLoss, **keys))
    server, data, _ = setup(session)
    for _ in range(2):
        chosen = np.argsort([F.cross_entropy(server(x), y).item() for x, y in data])[-2:]
        layers, sizes = [copy.deepcopy(server) for _ in chosen], [len(data[i][1]) for i in chosen]
        for layer, id in zip(layers * 2, [*chosen] * 2, strict=True):
            descend(layer, torch.optim.SGD(layer.parameters(), 0.1), *data[id])
        server.load_state_dict(fs.average([each.state_dict() for each in layers], sizes))
    assert_models(finish(session), [server] * 6)
    row = session.tables["rounds"][0]
    assert (row["bytes_downloaded"], row["bytes_sent"]) == (6 * MODEL, 6 * 4 + 2 * MODEL)
    assert row["active_clients"] == 2 and row["sim_seconds"] == pytest.approx(2 * MODEL + 4)
    assert not session.warnings and "kept.algorithm.weights" not in session.payload()


@pytest.mark.slow_except("keys0")
@pytest.mark.parametrize("keys", [{"attack.name": "sign_flip"}, {"compression.name": "topk"}])
def test_transforms_act_on_the_exchange_that_has_a_model(keys):
    class Everyone(ByLoss):
        def select(self, server, candidates):
            return candidates

    keys = keys | {"clients": 6, "regime.participation": 1, "merge.name": "median", "rounds": 2}
    assert_equivalent(run("fedavg", algorithm=Everyone(), **keys), run("fedavg", **keys))


def test_a_transform_is_refused_if_no_exchange_has_a_model():
    class Silent(ByLoss):
        def client_update(self, client, message):
            return {"loss": 0.0}

    with pytest.raises(fs.ConfigError, match="clients send no trained parameters"):
        run(Silent, **{"attack.name": "sign_flip"})


def test_a_node_receives_only_from_the_neighbours_that_it_selects():
    keys = {"clients": 6, "graph.name": "complete", "data.partition": "iid", "rounds": 1}
    result = fs.run(tabular.config("dpsgd", algorithm=Picky(), **keys, **SLOW_CPUS))
    assert result.rounds["bytes_sent"][0] == result.rounds["bytes_downloaded"][0] == 6 * MODEL
    assert all(result.client_state(id)["loss"] > 0 for id in range(6))
    plain = fs.run(tabular.config("dpsgd", algorithm=Plain(), **keys, **SLOW_CPUS))
    extra = result.rounds["sim_seconds"][0] - plain.rounds["sim_seconds"][0]
    assert extra == pytest.approx(3 * 2 * tabular.FEATURES * tabular.CLASSES)


def test_each_neighbour_gets_and_pays_for_its_own_entry():
    config = tabular.config("dpsgd", algorithm=Addressed(), rounds=1, **RING, **SLOW_LINKS)
    result, graph = fs.run(config), config.graph.network(config, 1)
    sizes = {(u, v): 4 * v + MODEL * (v == min(graph[u])) for u in graph for v in graph[u]}
    for id in graph:
        expected = {u: (u == id or id == min(graph[u]), [u] * id) for u in (id, *graph[id])}
        assert result.server_state(id)["got"] == expected
    row = result.rounds.iloc[0]
    assert row["bytes_sent"] == row["bytes_downloaded"] == sum(sizes.values())
    busiest = max(sum(n for k, n in sizes.items() if k[i] == id) for id in graph for i in (0, 1))
    assert row["sim_seconds"] == pytest.approx(busiest) and pd.isna(row["rho"])


def test_a_neighbour_without_an_entry_gets_no_update():
    class Hoarding(Plain):
        def client_update(self, client, message):
            state = super().client_update(client, message)["model"]
            return {"model": fs.To.fromkeys(client.neighbours * (client.id == 0), state)}

        def aggregate(self, server, updates):
            server.state["weights"] = {u.client_id: u.weight for u in updates}
            super().aggregate(server, updates)

    keys = {"clients": 4, "graph.name": "complete", "rounds": 1}
    result = fs.run(tabular.config("dpsgd", algorithm=Hoarding(), **keys))
    assert result.server_state(0)["weights"] == {0: 1}
    assert [*result.server_state(2)["weights"].items()] == [(2, 0.5), (0, 0.5)]
    assert result.rounds["bytes_sent"][0] == 3 * MODEL and not result.summary["warnings"]


def test_a_node_that_trains_after_mixing_takes_one_step_per_batch():
    keys = RING | BATCH | {"local.steps": 3, "rounds": 1}
    session = run("dpsgd", algorithm=MixFirst(), **keys)
    assert column(session, "gradient_steps") == [6 * 3] and column(session, "loss")[0] > 0
    assert not session.warnings


@pytest.mark.slow_except("keys0")
@pytest.mark.parametrize("keys", [{}, {"attack.name": "label_flip"}])
def test_a_node_that_trains_in_aggregate_keeps_its_momentum(keys):
    class Alone(MixFirst):
        def aggregate(self, server, updates):
            server.client.train(server.model)

    class Usual(Plain):
        def aggregate(self, server, updates):
            super().aggregate(server, updates[:1])

    keys = keys | RING | BATCH | {"local.steps": 2, "rounds": 2, "regime.participation": 0.7}
    keys["optimizer.momentum"] = 0.9
    actual, expected = (run("dpsgd", algorithm=each(), **keys) for each in (Alone, Usual))
    assert_equivalent(actual, expected, "gradient_steps")


@pytest.mark.slow
@pytest.mark.parametrize("is_restored", [False, True])
def test_momentum_that_restarts_at_every_batch_gets_a_warning(is_restored):
    class OwnMomentum(fs.Algorithm):
        def client_update(self, client, message):
            optimizer = torch.optim.SGD(client.model.parameters(), client.lr, momentum=0.9)
            if is_restored and client.state:
                optimizer.load_state_dict(client.state["optimizer"])
            descend(client.model, optimizer, *next(iter(client.loader())))
            client.state["optimizer"] = optimizer.state_dict()
            return {"model": client.model.state_dict()}

    session = run("dpsgd", algorithm=OwnMomentum(), rounds=1, **RING, **BATCH, **{"local.steps": 2})
    assert ("loses its momentum" in "".join(session.warnings)) != is_restored


@pytest.mark.slow
def test_an_attack_that_misses_the_training_in_aggregate_gets_a_warning():
    class Twice(MixFirst):
        client_update = Plain.client_update

    session = run("dpsgd", algorithm=Twice(), rounds=1, **RING, **{"attack.name": "sign_flip"})
    assert "the attack falsifies only" in "".join(session.warnings)


@pytest.mark.slow_except("dac")
@pytest.mark.parametrize("method", ["dac", "dispfl", "l2c", "decentlam"])
def test_rho_is_empty_if_a_method_replaces_the_mixing_weights(method):
    session = run(method, rounds=1, **RING, **{"local.steps": 1})
    rho = session.tables["rounds"][0]["rho"]
    assert rho == (pytest.approx(2 / 3) if method == "decentlam" else None)


def test_masks_sparse_tensors_and_explicit_counts_have_their_true_size():
    class Counting(Plain):
        def client_update(self, client, message):
            client.count_bytes(sent=100, received=1000)
            matrix = torch.eye(20)
            extras = {"mask": matrix > 0, "sparse": matrix.to_sparse()}
            return super().client_update(client, message) | extras

        def aggregate(self, server, updates):
            assert updates[0]["sparse"].to_dense().equal(updates[0]["mask"].float())
            server.count_bytes(sent=7, received=3)
            super().aggregate(server, updates)

    update = MODEL + 400 // 8 + 103  # 20 values of 32 bits, with indices of 9
    keys = {"algorithm": Counting(), "rounds": 1} | SLOW_LINKS
    row = run("fedavg", **keys, **{"regime.clients_per_round": 2}).tables["rounds"][0]
    assert row["bytes_sent"] == 2 * (update + 100) + 3
    assert row["bytes_downloaded"] == 2 * (MODEL + 1000) + 7
    assert row["sim_seconds"] == pytest.approx(MODEL + update + 1100)
    row = run("dpsgd", **keys, **RING).tables["rounds"][0]
    assert row["bytes_sent"] == 6 * (2 * update + 107)
    assert row["bytes_downloaded"] == 6 * (2 * update + 1003)
    assert row["sim_seconds"] == pytest.approx(2 * update + 1110)


def test_a_sparse_tensor_costs_as_much_as_the_built_in_top_k():
    class TopK(fs.Algorithm):
        def client_update(self, client, message):
            values = torch.nn.utils.parameters_to_vector(client.model.parameters()).detach()
            return {"top": (values * (values >= values.topk(7).values[-1])).to_sparse()}

        def aggregate(self, server, updates):
            pass

    built_in = run("fedavg", rounds=1, **{"compression.name": "topk", "compression.ratio": 1 / 3})
    assert column(run(TopK, rounds=1), "bytes_sent") == column(built_in, "bytes_sent")


@pytest.mark.slow
def test_all_parties_share_a_step_number_and_its_random_numbers():
    draws = {}

    class Drawing(Plain):
        def client_update(self, client, message):
            draws.setdefault((client.round, client.step), set()).add(client.shared_rng.random())
            return super().client_update(client, message)

        def aggregate(self, server, updates):
            assert draws[server.round, server.step] == {server.shared_rng.random()}
            super().aggregate(server, updates)

    keys = RING | {"algorithm": Drawing(), "rounds": 2, "local.steps": 2, "workers": 2}
    run("dpsgd", **keys, **BATCH)
    assert [*draws] == [(1, 1), (1, 2), (2, 3), (2, 4)] and len(set.union(*draws.values())) == 4
    draws.clear()
    run("dpsgd", **keys)
    assert [*draws] == [(1, 1), (2, 2)]


def test_a_misspelled_member_gets_a_suggestion():
    class OnClient(Plain):
        def client_update(self, client, message):
            return {"ids": client.neighbors}

    class OnServer(Plain):
        def aggregate(self, server, updates):
            server.state["ids"] = server.neighbors

    for kind, party in (OnClient, "client"), (OnServer, "server.client"):
        with pytest.raises(ClientFailedError, match=f"did you mean {party}.neighbours"):
            run("dpsgd", algorithm=kind(), **RING)


def test_a_sparse_model_arrives_dense_at_its_stored_size():
    class Sparse(Plain):
        def client_update(self, client, message):
            state = super().client_update(client, message)["model"]
            return {"model": {key: value.to_sparse() for key, value in state.items()}}

    actual, expected = run(Sparse, rounds=1), run("fedavg", rounds=1)
    assert_equivalent(actual, expected, "bytes_downloaded")
    assert column(actual, "bytes_sent") == [3 * MODEL]  # With few zeros, a dense tensor is smaller.


CASES = [
    ("fedavg", ByLoss(), {"regime.clients_per_round": 4, "devices.name": "lognormal"}),
    ("dpsgd", Picky(), {"graph.name": "complete", "devices.name": "lognormal"}),
    ("dpsgd", Addressed(), RING | {"attack.name": "sign_flip"}),
    ("dpsgd", Gossiping(exchanges=2), BATCH | {"optimizer.momentum": 0.5, "local.steps": 2}),
    ("dpsgd", None, BATCH | {"optimizer.momentum": 0.5, "local.steps": 2}),
    ("dpsgd", MixFirst(), BATCH | {"optimizer.momentum": 0.5, "local.steps": 1}),
]


@pytest.mark.slow
@pytest.mark.parametrize("method, algorithm, keys", CASES)
def test_results_depend_neither_on_workers_nor_on_a_restart(method, algorithm, keys, tmp_path):
    keys = {"algorithm": algorithm, "backbone": network, "clients": 6, "rounds": 2} | keys
    keys["eval_every"] = 1
    keys["workers"] = 0 if algorithm else 2  # The rounding of batched training depends on workers.
    expected, config = run(method, **keys), tabular.config(method, **keys | {"workers": 2})
    first = tabular.start(config, tmp_path)
    first.advance()
    resumed = finish(tabular.start(config, tmp_path, resume=True))
    assert same(model(resumed), model(expected))
    rounds = pd.concat([tables(first)[0], tables(resumed)[0]], ignore_index=True)
    for name in {"accuracy_mean", "bytes_sent", "sim_seconds"} & {*rounds}:
        assert rounds[name].dropna().tolist() == column(expected, name)


@pytest.mark.slow
@pytest.mark.parametrize("method, algorithm, keys", CASES)
def test_the_additions_run_on_the_simulated_gpu(method, algorithm, keys):
    keys = {"algorithm": algorithm, "backbone": network} | keys | {"clients": 5, "rounds": 1}
    keys["local.epochs"] = 1
    with simulated_gpu():
        summary = fs.run(tabular.config(method, **keys)).summary
    assert (summary["device"], summary["status"]) == ("simulated", "completed")


class Metered(Plain):
    def client_update(self, client, message):
        client.count_bytes(sent=1)
        return super().client_update(client, message)


class Judging(Delegating):
    def aggregate(self, server, updates):
        server.log("own_samples", server.client.num_samples)
        super().aggregate(server, updates)


PRIVATE = {"privacy.noise": 1, "privacy.mode": "local"}


@pytest.mark.parametrize(
    "method, algorithm, keys, reason",
    [
        *(("dpsgd", each(), PRIVATE, "privacy") for each in (Gossiping, Picky)),
        ("dpsgd", None, PRIVATE | BATCH, "mix_after=batch: privacy"),
        ("ntkdfl", None, BATCH | {"backbone.name": "mlp"}, "does its own training"),
        ("fedbuff", ByLoss(), {}, "exchanges does not work with"),
        ("sgp", Gossiping(), {}, "exchanges does not work with"),
        ("fedavg", ByLoss(), {"devices.deadline": 10}, "remove devices.deadline"),
        ("dpsgd", Picky(), {"compression.name": "topk"}, "remove the compression"),
        ("dpsgd", Gossiping(exchanges=0), {}, "use an integer from 1"),
        ("dpsgd", Explicit(), {"backbone.init": "per_client"}, "broadcast.. needs one initial"),
    ],
)
def test_unsupported_combinations_are_refused_before_starting(method, algorithm, keys, reason):
    with pytest.raises(fs.ConfigError, match=reason):
        tabular.config(method, algorithm=algorithm, **keys)


@pytest.mark.slow_except("dpsgd-algorithm0-*")
@pytest.mark.parametrize(
    "method, algorithm, keys, reason",
    [
        *(("dpsgd", each(), PRIVATE, "privacy") for each in (Addressed, Judging)),
        ("fedavg", Metered(), PRIVATE, "privacy guarantee does not cover count_bytes"),
        ("fedavg", Addressed(), {}, "fs.To does not work with"),
        ("fedavg", Judging(), {}, "server.client does not work with"),
    ],
)
def test_an_unsupported_feature_is_refused_when_it_is_used(method, algorithm, keys, reason):
    with pytest.raises(fs.ConfigError, match=reason):
        fs.run(tabular.config(method, algorithm=algorithm, **keys))


def peek(party):
    return party.client.dataset


@pytest.mark.parametrize(
    "hook, body, keys, reason",
    [
        ("select", lambda self, server, candidates: [99], {}, "99 is not a candidate"),
        ("select", lambda self, server, candidates: candidates * 2, {}, "chosen twice"),
        ("client_update", lambda s, c, m: {"a": fs.To({99: 1})}, {}, "not a neighbour"),
        ("client_update", lambda s, c, m: {"a": [fs.To({})]}, {}, "only be a whole item"),
        (
            "client_update",
            lambda s, c, m: {"model": fs.To({i: c.new_model().state_dict() for i in c.neighbours})},
            {},
            "differs by receiver",
        ),
        ("aggregate", lambda self, server, updates: peek(server), PRIVATE, "privacy guarantee"),
    ],
)
def test_mistakes_end_the_run_with_their_cause(hook, body, keys, reason):
    kind = type("Mistaken", (Delegating,), {hook: body, "__module__": __name__})
    with pytest.raises((fs.ConfigError, ClientFailedError), match=reason):
        run("dpsgd", algorithm=kind(), **RING, **keys)


def test_a_loop_that_ignores_the_current_batch_gets_a_warning():
    class Epochs(fs.Algorithm):
        def client_update(self, client, message):
            client.train(client.model, loader=client.loader(2))
            return {"model": client.model.state_dict()}

    session = run("dpsgd", algorithm=Epochs(), rounds=1, **RING, **BATCH, **{"local.steps": 1})
    assert "trains on other batches" in "".join(session.warnings)


def test_a_server_can_undo_the_default_aggregation():
    class Rejecting(Plain):
        def aggregate(self, server, updates):
            before = copy.deepcopy(server.model.state_dict())
            super().aggregate(server, updates)
            server.model.load_state_dict(before)

    session = tabular.start(tabular.config(Rejecting, rounds=1))
    initial = model(session)
    assert same(model(finish(session)), initial)
