"""The evaluated and saved model as an average over rounds, against `swa_utils.AveragedModel`."""

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.optim import swa_utils

import fedscale as fs
from fedscale.engine import devices, scheduling
from fedscale.store.checkpoints.weight_averages import AVERAGE
from fedscale.store.parquet import packs, reading
from fedscale.sweep.planning.ledger import Ledger
from tests.support import gpu_rounds, plain_federation, tabular
from tests.support.fake_gpu import simulated_gpu

EMA = {"weight_averaging.decay": 0.6}
SWA = {"weight_averaging.name": "swa", "weight_averaging.first_round": 2}
RING = {"graph.name": "ring"}
PRODUCTS = {"backbone.name": "mlp", "backbone.train": "lora", "merge.name": "products"}
SAMPLED = {"regime.participation": 0.5}


def averaged(models, keys):
    """Return PyTorch's average of the models of rounds 1, 2, … under the settings `keys`."""
    settings = {key.removeprefix("weight_averaging."): value for key, value in keys.items()}
    decay = settings.get("decay")
    average = swa_utils.AveragedModel(
        models[0],
        multi_avg_fn=None if decay is None else swa_utils.get_ema_multi_avg_fn(decay),
        use_buffers=settings.get("use_buffers", True),
    )
    for model in models[settings.get("first_round", 1) - 1 :: settings.get("every", 1)]:
        average.update_parameters(model)
    return average.module.eval()


def normalized_network():
    layers = nn.Linear(tabular.FEATURES, 5), nn.BatchNorm1d(5), nn.Tanh()
    return nn.Sequential(*layers, nn.Linear(5, tabular.CLASSES))


def config(method="fedavg", keys=None, **more):
    common = {"backbone": normalized_network, "eval_every": 1}
    return tabular.config(method, 4, 20, **common | (keys or {}) | more)


def network_of(source, client=0):
    return fs.load_model(source, client=client).network


def assert_same_weights(actual, expected, tolerance=1e-6):
    """Compare all tensors but BatchNorm's counter, which has no effect with a momentum."""
    actual, expected = (
        {name: value for name, value in model.state_dict().items() if value.is_floating_point()}
        for model in (actual, expected)
    )
    torch.testing.assert_close(actual, expected, rtol=0, atol=tolerance)


def assert_identical(actual, expected):
    assert set(actual) == set(expected)
    for name in expected:
        np.testing.assert_array_equal(actual[name], expected[name], err_msg=name)


@pytest.mark.parametrize(
    "keys",
    [
        EMA,
        SWA,
        EMA | {"weight_averaging.use_buffers": False},
        SWA | {"weight_averaging.every": 2},
    ],
)
def test_one_client_equals_a_plain_loop_in_every_round(keys):
    def network():
        torch.manual_seed(0)
        return normalized_network()

    settings = {"backbone": network, "rounds": 5, "eval_every": 1, "data.partition": "iid"}
    settings |= {"optimizer.momentum": 0, "optimizer.weight_decay": 0}
    result = fs.run(tabular.config("fedavg", 1, 40, **settings | keys))

    (x, y), (test_x, test_y) = (map(torch.tensor, split) for split in tabular.dataset(40))
    model = network()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    history, losses = [], []
    for round in range(1, 6):
        for _ in range(2):
            optimizer.zero_grad()
            F.cross_entropy(model(x), y).backward()
            optimizer.step()
        history.append(network().eval())
        history[-1].load_state_dict(model.state_dict())
        has_begun = round >= keys.get("weight_averaging.first_round", 1)
        evaluated = averaged(history, keys) if has_begun else history[-1]
        losses.append(F.cross_entropy(evaluated(test_x), test_y).item())
    assert_same_weights(network_of(result), evaluated, 1e-5)
    np.testing.assert_allclose(result.clients["loss"], losses, atol=1e-5)


@pytest.mark.slow_except("fedavg-*")
@pytest.mark.parametrize(
    ("method", "keys"), [("fedavg", EMA), ("fedprox", SWA), ("scaffold", EMA), ("dpsgd", SWA)]
)
def test_several_clients_equal_a_plain_loop(method, keys):
    run = plain_federation.config(method, {"optimizer": torch.optim.SGD}, rounds=3)
    history = [[] for _ in range(plain_federation.CLIENTS)]
    for rounds in range(1, run.rounds + 1):
        shorter = run.replace({"rounds": rounds})
        weights, _ = plain_federation.expected_weights(shorter, torch.optim.SGD)
        for models, row in zip(history, weights, strict=True):
            models.append(plain_federation.network())
            nn.utils.vector_to_parameters(row, models[-1].parameters())
    _, actual = plain_federation.trained_weights(run.replace(keys))
    expected = torch.stack([plain_federation.flat(averaged(each, keys)) for each in history])
    assert (expected - weights).abs().max() > 1e-3
    torch.testing.assert_close(actual, expected, rtol=0, atol=1e-5)


class Halved(fs.Algorithm):
    """A method with its own messages, state and aggregation."""

    evaluates_global = True

    def broadcast(self, server, client_id):
        return {"model": server.model.state_dict(), "round": server.round}

    def client_update(self, client, message):
        client.state["round"] = message["round"]
        client.train(client.model)
        return {"model": client.model.state_dict()}

    def aggregate(self, server, updates):
        server.model.load_state_dict(fs.average([updates[0]["model"], server.model.state_dict()]))


METHODS = {
    "private layers of sampled clients": ("fedbn", SAMPLED),
    "sampled nodes": ("dpsgd", RING | SAMPLED),
    "custom algorithm": ("fedavg", {"algorithm": Halved()}),
    "asynchronous server": ("fedbuff", {"regime.concurrency": 3, "regime.buffer": 2}),
    "asynchronous gossip": ("adpsgd", RING),
    "live nodes": ("qg_dsgdm", RING | {"regime.mix_after": "batch", "local.steps": 2}),
    "own initial models": ("dpsgd", RING | {"backbone.init": "per_client"}),
}


@pytest.mark.slow_except("private*", "sampled*", "custom*")
@pytest.mark.parametrize("case", METHODS)
def test_each_model_is_averaged_in_every_round_and_training_is_unchanged(case):
    last_round = 3 if "sampled" in case else 2
    run = config(*METHODS[case], rounds=last_round)
    plain = [fs.run(run.replace({"rounds": rounds})) for rounds in range(1, last_round + 1)]
    result = fs.run(run.replace(EMA))
    for client in 0, 3:
        expected = averaged([network_of(each, client) for each in plain], EMA)
        assert_same_weights(network_of(result, client), expected)

    trained = {name: rows for name, rows in result.payload.items() if not name.startswith(AVERAGE)}
    assert_identical(trained, plain[-1].payload)
    costs = result.rounds.filter(regex="^(loss$|bytes_|gradient_|sim_)")
    assert costs.equals(plain[-1].rounds[costs.columns])
    assert not result.clients["loss"].equals(plain[-1].clients["loss"])


def test_a_node_keeps_its_average_after_adopting_a_shared_model():
    class Alternating(fs.Regime):
        def steps(self, run, client_stats, start):
            for round in range(start, run.rounds + 1):
                yield fs.Step(round, np.eye(4) if round == 2 else np.full(4, 0.25))

    run = config("dpsgd", RING | {"regime": Alternating()})
    plain = [fs.run(run.replace({"rounds": rounds})) for rounds in (1, 2, 3, 4)]
    result = fs.run(run.replace(EMA))
    for client in 0, 3:
        expected = averaged([network_of(each, client) for each in plain], EMA)
        assert_same_weights(network_of(result, client), expected)


def test_a_client_adapts_the_averaged_global_model():
    keys = EMA | {"data.local_test": 0.25}
    average = network_of(fs.run(config("fedavg", keys)))
    result = fs.run(config("fedavg_prior", keys))
    counts = torch.as_tensor(result.client_stats["labels"][1])
    average[-1].bias.data += (counts + 0.5).log()
    assert_same_weights(network_of(result, 1), average)


def finish(orchestrator):
    while not orchestrator.done:
        orchestrator.advance()
    return orchestrator.payload()


@pytest.mark.parametrize(
    ("case", "workers"), [("private layers of sampled clients", 2), ("sampled nodes", 1)]
)
def test_a_run_resumes_exactly(case, workers, tmp_path, monkeypatch):
    monkeypatch.setattr(scheduling, "chunk_size", lambda *_: 1)
    keys = SWA if workers == 1 else EMA
    run = config(*METHODS[case], workers=workers, rounds=4).replace(keys)
    whole = tabular.start(run)
    expected = finish(whole)
    for round in range(4):  # Each round starts from the previous one's checkpoint.
        resumed = tabular.start(run, tmp_path, resume=round > 0)
        assert resumed.committed == round
        resumed.advance()
    assert_identical(resumed.payload(), expected)
    assert resumed.tables["clients"] == whole.tables["clients"][-4:]
    if workers == 2:
        alone = fs.run(run, workers=0).payload
        tabular.assert_close(expected, alone, 1e-5)


def test_a_longer_run_continues_the_average(tmp_path):
    run = config("dpsgd", RING | SWA | {"weight_averaging.every": 2}, rounds=4)
    finish(tabular.start(run.replace({"rounds": 3}), tmp_path))
    packs.pack(tmp_path, "tiny")
    completed = reading.completed_run_ids(tmp_path, "tiny")
    assert Ledger(str(tmp_path), "tiny", False).ready([run], completed) == 1
    extended = tabular.start(run, tmp_path, resume=True)
    assert extended.committed == 3
    assert_identical(finish(extended), finish(tabular.start(run)))


@pytest.mark.parametrize("method", ["fedavg", "dpsgd"])
def test_files_folders_and_warm_starts_have_the_average(method, tmp_path):
    keys = RING if method == "dpsgd" else {}
    result = fs.run(config(method, keys | EMA), results=str(tmp_path))
    expected = network_of(result, 2)
    fs.save_model(result, tmp_path / "model.safetensors")
    for path in tmp_path / "model.safetensors", tmp_path / "runs":
        loaded = fs.load_model(path, client=2, backbone=normalized_network)
        assert_same_weights(loaded.network, expected, 0)
        warm = {"warm_start.path": str(path), "weight_averaging.name": "swa"}
        start = tabular.start(config(method, keys | warm)).payload()
        assert not any(name.startswith(AVERAGE) for name in start)
        assert_identical(start, {name: result.payload[AVERAGE + name] for name in start})


def test_early_stopping_validates_and_returns_the_average():
    keys = {"early_stopping.patience": 0, "early_stopping.monitor": "loss"}
    # With these settings, the validation loss falls in every round, and its average lags behind.
    keys |= {"backbone": plain_federation.network, "regime.participation": 1}
    # Only the first round improves by `min_delta`, so the average has begun at no best round.
    late = fs.run(config("fedavg", keys | SWA | {"early_stopping.min_delta": 9}))
    assert "the run's result is from an earlier round" in late.summary["warnings"]

    plain = fs.run(config("fedavg", keys))
    result = fs.run(config("fedavg", keys | EMA))
    validated, unaveraged = (each.rounds["validation_value"] for each in (result, plain))
    assert validated[0] == unaveraged[0] and (validated[1:] > unaveraged[1:]).all()

    gain = float(validated[0] - validated[2])
    stopped = fs.run(config("fedavg", keys | EMA | {"early_stopping.min_delta": 0.99 * gain}))
    assert stopped.summary["round"] == 3
    assert_same_weights(
        network_of(stopped), network_of(fs.run(config("fedavg", keys | EMA, rounds=3))), 0
    )


@pytest.mark.parametrize("case", ["fedavg", "dpsgd"])
def test_a_round_copies_no_more_to_or_from_the_gpu(case, monkeypatch):
    method, settings = gpu_rounds.CASES[case]
    small = settings | {"data": (gpu_rounds.images(16), gpu_rounds.images(10)), "data.clients": 4}
    monkeypatch.setitem(gpu_rounds.CASES, "plain", (method, small))
    monkeypatch.setitem(gpu_rounds.CASES, "averaged", (method, small | EMA))
    assert gpu_rounds.second_round("averaged") == gpu_rounds.second_round("plain")


@pytest.mark.parametrize("case", ["private layers of sampled clients", "sampled nodes"])
def test_the_gpu_gives_the_same_average_under_any_budget(case, monkeypatch):
    run = config(*METHODS[case], rounds=3, eval_every=3).replace(SWA | {"local.epochs": 1})
    with simulated_gpu() as gpu:
        on_gpu = fs.run(run).payload
        assert gpu.bytes_to_gpu
        monkeypatch.setattr(devices, "state_budget", lambda _: 200)
        assert_identical(fs.run(run).payload, on_gpu)
    tabular.assert_close(on_gpu, fs.run(run).payload, 1e-5)


def test_tensors_that_can_change_in_size_are_refused():
    class Resizing(fs.Merge):
        def initial(self, clients):
            return fs.Payload({"sent.rows.head.bias": torch.full((len(clients.ids),), 3)})

    with pytest.raises(fs.ConfigError, match="tensors can change in size"):
        fs.run(config("fedavg", EMA, merge=Resizing()))


class Undeclared(Halved):
    evaluates_global = False


@pytest.mark.parametrize(
    ("method", "keys", "message"),
    [
        ("ditto", {}, "local.name=ditto evaluates models from its own state"),
        ("fedper", {}, "algorithm.name=fedper evaluates models from its own state"),
        ("local_only", {}, "algorithm.name=local_only evaluates models from its own state"),
        ("fedavg", {"algorithm": Undeclared()}, "declare evaluates_global = True"),
        ("dfrost", {}, "merge.name=ot can reorder the prompts"),
        ("pfpt", {}, "merge.name=pfpt can reorder the prompts"),
        ("fedopal", {}, "head.name=ridge is computed from the features of the latest weights"),
        ("ccvr", {}, "would dilute the final phase"),
        ("dense", {}, "would dilute the final phase"),
        ("fedavg", {"rounds": 3, "weight_averaging.first_round": 4}, "the run ends with round 3"),
        ("ssdfl", {"rounds": 0}, "the run ends with round 0"),
        ("fedavg", PRODUCTS | {"weight_averaging.use_buffers": False}, "use_buffers=true"),
        ("fedavg", {"weight_averaging.decay": 1}, "weight_averaging.decay=1"),
    ],
)
def test_a_run_without_a_meaningful_average_is_refused(method, keys, message):
    with pytest.raises(fs.ConfigError, match=message) as error:
        fs.preset(method, "offline", EMA | keys)
    assert "\n" not in str(error.value)


def test_an_average_that_is_mostly_one_model_warns():
    def warnings(keys):
        return " ".join(tabular.start(config("fedavg", keys)).warnings)

    assert "weight_averaging" not in warnings(EMA)
    assert "is still 97% the model of round 1" in warnings({"weight_averaging.decay": 0.99})
    assert "only the model of round 2" in warnings(SWA | {"weight_averaging.every": 3})
