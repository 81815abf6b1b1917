"""An `fs.Algorithm` computes what the built-in methods do, with any workers and after a restart."""

import numpy as np
import pandas as pd
import pytest
import torch
from torch import nn

import fedscale as fs
from fedscale.store.checkpoints import state
from tests.algorithms import examples
from tests.algorithms.examples import Delegating, Explicit, Narrow, Noisy, OwnLoop, Plain, network
from tests.support import tabular
from tests.support.fake_gpu import simulated_gpu
from tests.support.resuming import whole_and_resumed
from tests.support.tiny_run import finish, same, untimed

SAMPLED = {"regime.clients_per_round": 5}
SHORT = {"clients": 6, "rounds": 2}


def run(method, **keys):
    return finish(tabular.start(tabular.config(method, **keys)))


def model(session):
    return {k: v for k, v in session.payload().items() if not k.startswith(("sent.", "kept."))}


def column(session, name):
    return [row[name] for row in session.tables["rounds"] if row[name] is not None]


def assert_equivalent(actual, expected, *columns):
    tabular.assert_close(model(actual), model(expected), 2e-5)
    for name in ("accuracy_mean", "accuracy_own_mean", *columns):
        assert column(actual, name) == pytest.approx(column(expected, name), rel=1e-5), name


@pytest.mark.slow_except("fedavg")
@pytest.mark.parametrize("method", ["fedavg", "dpsgd"])
def test_fedavg_and_dpsgd_equal_the_built_in_methods(method):
    keys = {"local.batch_size": 4, "local.decay": 0.9} | SHORT
    keys |= {"regime.clients_per_round": 3} if method == "fedavg" else {}
    expected = run(method, **keys)
    for algorithm in (OwnLoop, Plain, Explicit, Delegating):
        actual = run(method, algorithm=algorithm(), **keys)
        assert_equivalent(actual, expected, "bytes_sent", "bytes_downloaded", "gradient_steps")


def test_fedprox_equals_the_built_in_method():
    expected = run("fedprox", **{"local.mu": 0.5})
    assert_equivalent(run("fedavg", algorithm=examples.Prox()), expected, "bytes_sent")


@pytest.mark.slow
def test_scaffold_equals_the_built_in_method():
    actual = run(
        "fedavg", algorithm=examples.Scaffold(), **SAMPLED, **{"regime.average": "uniform"}
    )
    assert_equivalent(actual, run("scaffold", **SAMPLED), "bytes_sent", "bytes_downloaded")


EMPTY_CLIENTS = {"data.partition": "iid", "data.allow_empty": True, "data": tabular.dataset(9)}
ANY_AGGREGATE = [
    ("fedadam", {}),
    ("fedbuff", {"rounds": 2}),
    ("fedavg", {"merge.name": "median", "attack.name": "alie"}),
    ("fedavg", {"attack.name": "sign_flip", "compression.name": "topk"}),
    ("fedavg", {"attack.name": "label_flip", "regime.participation": 1} | SHORT),
    ("fedavg", {"privacy.noise": 0.1, "privacy.mode": "local"}),
    ("fedavg", {"devices.name": "lognormal", "devices.over_selection": 2}),
    ("fedavg", EMPTY_CLIENTS),
    ("fedavg", {"optimizer.name": "adamw", "optimizer.carry": True, "local.steps": 1}),
    ("fedavg", {"optimizer.momentum": 0.5, "optimizer.max_grad_norm": 0.1}),
    ("fedavg", {"optimizer.name": "sam", "optimizer.weight_decay": 0.1}),
    ("dpsgd", {"merge.name": "median", "attack.name": "ipm"} | SHORT),
    ("dpsgd", {"compression.name": "topk", "compression.ratio": 0.5} | SHORT),
    ("dpsgd", {"backbone.init": "per_client"} | SHORT),
    ("sgp", {"graph.name": "directed_ring"} | SHORT),
    ("dpsgd", {"regime.participation": 0.5, "devices.name": "uniform"} | SHORT),
]
DEFAULT_AGGREGATE = [
    ("fedavg", {"privacy.noise": 0.1, "regime.clients_per_round": 1}),
    ("fedavg", {"merge.head": "local", "backbone.name": "mlp"}),
    ("fedavg", {"devices.name": "uniform", "devices.sample_flops": 1e9}),
    ("fedasync", {"rounds": 2}),
    ("adpsgd", SHORT),
    ("sgp", SHORT),
    ("dpsgd", EMPTY_CLIENTS | {"rounds": 2}),
    ("dpsgd", {"regime.train_rounds": 1} | SHORT),
    ("sdfl", {"regime.tau_a": 2} | SHORT),
    ("tthf", {"regime.tau_a": 2} | SHORT),
]


@pytest.mark.slow_except("algorithms18-*")
@pytest.mark.parametrize(
    "algorithms, method, keys",
    [((Plain, Delegating), *case) for case in ANY_AGGREGATE]
    + [((Plain,), *case) for case in DEFAULT_AGGREGATE],
)
def test_protocols_and_components_act_as_on_the_built_in_update(algorithms, method, keys):
    expected = run(method, **keys)
    for algorithm in algorithms:
        assert_acts_as_the_built_in_update(algorithm, method, keys, expected)


def assert_acts_as_the_built_in_update(algorithm, method, keys, expected):
    actual = run(method, algorithm=algorithm(), **keys)
    timed = ["sim_seconds"] * (expected.config.devices is not None)
    counted = ["bytes_sent", "bytes_downloaded"]
    if "data.allow_empty" in keys and algorithm is Delegating:  # Empty clients send it nothing.
        counted = ["bytes_downloaded"]
        assert column(actual, "bytes_sent") < column(expected, "bytes_sent")
    assert_equivalent(actual, expected, *counted, *timed)
    if method == "fedbuff" and algorithm is Delegating:
        assert column(actual, "mean_staleness") == pytest.approx(column(expected, "staleness"))
        assert max(column(actual, "mean_staleness")) > 0


def tables(session):
    return [untimed(pd.DataFrame(session.tables[name])) for name in ("rounds", "clients")]


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", [Noisy, examples.PrivateHead, Narrow])
@pytest.mark.parametrize("method, keys", [("fedavg", SAMPLED), ("dpsgd", {})])
def test_results_depend_neither_on_workers_nor_on_a_restart(method, keys, algorithm, tmp_path):
    keys = keys | {"algorithm": algorithm(), "backbone": network, "local.batch_size": 4}
    keys |= {"clients": 6, "rounds": 3, "local.epochs": 1}
    expected = run(method, **keys)
    split, resumed = whole_and_resumed(expected.config.replace({"workers": 3}), tmp_path)
    assert same(model(split), model(expected)) and same(resumed.payload(), split.payload())
    pd.testing.assert_frame_equal(tables(split)[1], tables(expected)[1], check_exact=True)
    assert column(resumed, "accuracy_mean") == column(expected, "accuracy_mean")[1:]


def test_client_state_that_grows_moves_to_disk(monkeypatch):
    class Growing(Plain):
        def client_update(self, client, message):
            client.state[client.round] = torch.full((300 * client.id,), client.round)
            return super().client_update(client, message)

    monkeypatch.setattr(state, "MEMORY_BUDGET", 20_000)
    session = run("fedavg", algorithm=Growing(), **{"regime.participation": 1})
    table = session.pool.workers[0].state.private["kept.algorithm.client"]
    assert isinstance(table, state.DiskTable)
    result = fs.run(session.config)
    for client in range(12):
        sums = {key: int(value.sum()) for key, value in result.client_state(client).items()}
        assert sums == {round: 300 * client * round for round in (1, 2, 3, 4)}


def test_state_and_logs_last_but_evaluation_leaves_no_trace():
    result = fs.run(tabular.config(algorithm=Noisy(), backbone=network, **SAMPLED))
    sent = result.server_state()["sent"]
    assert sum(sent.values()) == 4 * 5
    last = result.clients.query("round == 4").set_index("client")["visits"].dropna()
    assert last.to_dict() == sent
    assert all(len(result.client_state(id)["history"]) == sent[id] for id in sent)
    assert result.rounds["visits"].iloc[0] == 1 < result.rounds["visits"].iloc[-1]


@pytest.mark.slow
def test_a_gossip_client_gets_its_own_update_first_and_the_mixing_weights():
    keys = {"graph.name": "ring"} | SHORT
    config = tabular.config("dpsgd", algorithm=Narrow(), backbone=network, **keys)
    result = fs.run(config)
    for client in range(6):
        ids, senders, weights = zip(*result.server_state(client)["senders"], strict=True)
        assert ids == senders and ids[0] == client and weights == pytest.approx([1 / 3] * 3)
    assert result.rounds["bytes_sent"].tolist() == [6 * 2 * 4] * 2
    assert result.summary["accuracy_averaged"] is None


@pytest.mark.slow_except("fedavg")
@pytest.mark.parametrize("method", ["fedavg", "fedadam", "dpsgd"])
def test_layers_that_nobody_sends_are_neither_changed_nor_counted(method):
    keys = {"algorithm": examples.PrivateHead(), "backbone": network, "regime.participation": 1}
    initial, trained = (tabular.start(tabular.config(method, **keys, **SHORT)) for _ in range(2))
    before, after = model(initial), model(finish(trained))
    changed = {name for name in before if not np.array_equal(before[name], after[name])}
    assert changed == {"body.0.weight", "body.0.bias"}
    messages = 6 * (4 if method == "dpsgd" else 1)
    assert column(trained, "bytes_sent")[0] == messages * 4 * (6 * 8 + 8)


@pytest.mark.slow
def test_simulated_compute_time_follows_the_model_that_was_trained():
    keys = {"devices.speed": 1e-6, "devices.latency": 0, "devices.bandwidth": 1e12}
    keys |= {"data.partition": "iid", "regime.clients_per_round": 1, "rounds": 6}
    result = fs.run(tabular.config(algorithm=Narrow(), backbone=network, **keys))
    # Two epochs of ten samples; only the second layer needs the gradient of its input.
    expected = {round(20 * 2 * (2 * 6 * w + 3 * w * 3) / 1e3, 4) for w in (2, 8)}
    assert {*np.diff([0, *result.rounds["sim_seconds"]]).round(4)} == expected


@pytest.mark.slow
def test_frozen_weights_are_neither_sent_nor_stored():
    class Keeping(Explicit):
        def client_update(self, client, message):
            update = super().client_update(client, message)
            client.state["model"] = update["model"]
            return update | {"again": update["model"]}

    keys = {"backbone": network, "backbone.train": "lora", "backbone.width": 500}
    result = fs.run(tabular.config(algorithm=Keeping(), **keys))
    batched = fs.run(tabular.config(**keys)).rounds.iloc[0]
    assert result.rounds["bytes_sent"][0] == 2 * batched["bytes_sent"]
    assert result.rounds["bytes_downloaded"][0] == batched["bytes_downloaded"]
    assert result.payload["kept.algorithm.client"][0].nbytes < 1.2 * batched["bytes_sent"] / 3


@pytest.mark.slow
def test_batch_norm_statistics_are_averaged():
    def normalized(shape, num_classes):
        return nn.Sequential(nn.Linear(6, 4), nn.BatchNorm1d(4), nn.Linear(4, num_classes))

    keys = {"backbone": normalized, "data.partition": "iid", "rounds": 2}
    expected = run("fedavg", **keys)
    for algorithm in (Plain(), Explicit()):
        assert_equivalent(run("fedavg", algorithm=algorithm, **keys), expected)


def test_hooks_cannot_change_another_party_s_values():
    class Vandal(Explicit):
        def client_update(self, client, message):
            for value in message["model"].values():
                value.zero_()
            for x, y in client.loader(shuffle=False):
                x.zero_(), y.zero_()
            return super().client_update(client, message)

    assert_equivalent(run("fedavg", algorithm=Vandal()), run("fedavg"))


def test_each_hook_runs_once(capsys):
    class Talking(Explicit):
        def initialize(self, server):
            print("initialize")

        def client_update(self, client, message):
            print(client.round, client.id)
            return super().client_update(client, message)

    fs.run(tabular.config(algorithm=Talking(), rounds=2, **{"regime.participation": 1}))
    expected = [f"{round} {client}" for round in (1, 2) for client in range(12)]
    assert capsys.readouterr().out.splitlines() == ["initialize", *expected]


def test_held_out_and_unseen_clients_use_the_evaluated_module():
    class Constant(Plain):
        def eval_model(self, client, message):
            layer = fs.output_layer(client.model)
            layer.load_state_dict({"weight": 0 * layer.weight, "bias": client.label_counts})
            assert len(client.dataset) == client.num_samples == client.label_counts.sum()
            return client.model

    keys = {"data.partition": "labels_per_client", "data.labels_per_client": 1, "per_client": 30}
    keys |= {"data.local_test": 0.25, "data.unseen_clients": 3, "rounds": 1}
    summary = fs.run(tabular.config(algorithm=Constant(), **keys)).summary
    assert summary["accuracy_mean"] == summary["accuracy_unseen"] == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    "algorithm, method",
    [
        (Noisy, "fedavg"),
        (examples.Scaffold, "dpsgd"),
        (examples.PrivateHead, "dpsgd"),
        (Narrow, "dpsgd"),
    ],
)
def test_algorithms_run_on_the_simulated_gpu(algorithm, method):
    keys = {"algorithm": algorithm(), "backbone": network, "rounds": 2, "local.epochs": 1}
    keys |= {"graph.name": "ring"} if method == "dpsgd" else {"regime.clients_per_round": 2}
    config = tabular.config(method, 3, **keys)
    with simulated_gpu():
        summary = fs.run(config).summary
    assert (summary["device"], summary["status"]) == ("simulated", "completed")


@pytest.mark.slow
def test_a_transform_changes_every_update():
    class Halve(fs.Transform):
        def apply(self, update, rng):
            return update / 2

    expected = run("fedavg", **{"server.lr": 0.5})
    assert_equivalent(run("fedavg", transform=Halve()), expected)
    assert_equivalent(run("fedavg", transform=Halve(), algorithm=Explicit()), expected)


def test_the_saved_model_is_the_evaluated_one(tmp_path):
    result = fs.run(tabular.config(algorithm=examples.PrivateHead(), backbone=network))
    fs.save_model(result, file := tmp_path / "model.safetensors")
    x, y = tabular.dataset(120)[1]
    for row in result.clients.query("round == 4").itertuples():
        for source in (result, file) if row.client < 3 else ():
            outputs = fs.load_model(source, row.client, backbone=network)(x)
            loss = nn.functional.cross_entropy(outputs, torch.tensor(y))
            assert float(loss) == pytest.approx(row.loss, rel=1e-5)
    with pytest.raises(fs.ConfigError, match="eval_model"):
        fs.load_model(fs.run(tabular.config(algorithm=Narrow(), backbone=network)), 1)
