"""Neither batching nor the hook `client_loss` changes what a method computes."""

import inspect
import warnings

import pytest
import torch
import torch.nn.functional as F

import fedscale as fs
from fedscale.algorithms.fedlc import FedLC
from fedscale.algorithms.fedper import FedPer
from fedscale.algorithms.fedsam import FedSAM
from fedscale.engine.algorithm.batched_loss import NeedsPlainLoopError
from fedscale.engine.errors import ClientFailedError
from tests.algorithms.test_batched import LIVE, assert_same_results, config, trained, with_loss
from tests.support import tabular
from tests.support.corrections import faults
from tests.support.fake_gpu import simulated_gpu

EVERYONE = {"regime.participation": 1}
SKEWED = EVERYONE | {"data.partition": "dirichlet", "data.alpha": 0.1, "local.batch_size": 4}
MOMENTUM = {"optimizer.momentum": 0.9, "optimizer.weight_decay": 0.1}
ADAMW = {"optimizer.name": "adamw", "local.lr": 0.001}


def class_weights(client, outputs, y):
    return F.cross_entropy(outputs, y, weight=1 / client.label_counts)


def skips_small_batches(client, outputs, y):
    return torch.tensor(0.0, requires_grad=True) if len(y) < 4 else client.loss(outputs, y)


def skips_by_label(client, outputs, y):
    return 2 * torch.zeros(1, requires_grad=True) if y[0] == 0 else client.loss(outputs, y)


def skips_a_round(client, outputs, y):
    return torch.zeros((), requires_grad=True) if client.round == 2 else client.loss(outputs, y)


def catches_everything(client, outputs, y):
    try:
        return client.loss(outputs, y) / len(y.unique())
    except:  # noqa: E722
        return client.loss(outputs, y)


LOSSES = class_weights, skips_small_batches, skips_by_label, skips_a_round, catches_everything


def torch_loop(loss):
    class Reference(fs.Algorithm):
        def client_update(self, client, message):
            model = client.model
            optimizer = torch.optim.SGD(model.parameters(), client.lr, 0.9, weight_decay=0.1)
            for _ in range(client.config.local.epochs):
                for x, y in client.loader():
                    optimizer.zero_grad()
                    loss(client, model(x), y).backward()
                    optimizer.step()
            return {"model": model.state_dict()}

    return Reference()


@pytest.mark.slow_except("class_weights-8", "skips_by_label-8")
@pytest.mark.parametrize(
    ("loss", "width"),
    [*((loss, 8) for loss in LOSSES), (class_weights, 200), (skips_by_label, 200)],
)
def test_a_loss_gives_the_weights_of_torch_optim(loss, width):
    keys = SKEWED | MOMENTUM | {"backbone.width": width, "local.epochs": 1}
    actual, expected = (trained(method(loss), **keys) for method in (with_loss, torch_loop))
    assert (actual.client_stats["labels"] == 0).any()
    tabular.assert_close(actual.payload(), expected.payload(), 2e-5)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("loss", "keys"),
    [
        (class_weights, ADAMW),
        (skips_small_batches, LIVE),
        (skips_by_label, ADAMW),
        (skips_a_round, LIVE),
    ],
)
def test_the_fallback_works_in_gossip_and_with_adam(loss, keys, monkeypatch):
    fallbacks = []
    monkeypatch.setattr(NeedsPlainLoopError, "__init__", lambda _, text: fallbacks.append(text))
    # A client's last batch, which may be small, must be reached.
    keys = keys | {"local.steps": 0, "local.epochs": 1}
    plain = trained(with_loss(loss), fast_paths=False, **SKEWED | keys)
    assert not fallbacks
    fast = trained(with_loss(loss), **SKEWED | keys)
    assert fallbacks
    assert_same_results(fast, plain)


def test_a_loss_that_is_not_finite_still_diverges():
    with pytest.raises(fs.DivergedError):
        trained(with_loss(lambda client, outputs, y: client.loss(outputs, y) / 0))


def test_too_few_classes_in_one_hot_still_fail():
    def loss(client, outputs, y):
        return F.mse_loss(outputs[:, :2], F.one_hot(y, 2).float())

    with pytest.raises(ClientFailedError, match="num_classes"):
        trained(with_loss(loss), **EVERYONE, **{"data.partition": "iid"})


def test_an_operator_without_a_batching_rule_causes_no_warning():
    def loss(client, outputs, y):
        return F.kl_div(outputs.log_softmax(1), torch.eye(3)[y], reduction="batchmean")

    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        trained(with_loss(loss), **EVERYONE)
    assert not [each for each in caught if "performance drop" in str(each.message)]


@pytest.mark.slow
def test_a_loss_needs_about_as_many_gpu_calls_as_the_default():
    keys = EVERYONE | {"data.partition": "iid", "backbone.name": "mlp", "local.epochs": 5}
    counts = []
    for algorithm in (fs.Algorithm._import("fedavg")(), with_loss(skips_small_batches)):
        with simulated_gpu() as gpu:
            fs.run(tabular.config("fedavg", 20, algorithm=algorithm, rounds=1, **keys))
        counts.append((gpu.operators.total(), gpu.wait_sites.total()))
    (operators, waits), (loss_operators, loss_waits) = counts
    assert loss_operators < 1.2 * operators and loss_waits < waits + 10


class UnbatchedFedLC(fs.Algorithm):
    """FedLC without the hook `client_loss`."""

    tau: float = 1.0

    def client_update(self, client, message):
        offsets = self.tau * client.label_counts.float().clamp(min=1e-8) ** -0.25
        client.train(client.model, lambda model, x, y: client.loss(model(x) - offsets, y))
        return {"model": client.model.state_dict()}


class UnbatchedFedSAM(FedSAM):
    """Its hook is always called, and never replaced by the batched form."""

    def client_update(self, client, message):
        return FedSAM.client_update(self, client, message)


def programs(base, setting):
    """Return the ways in which a user's method can build on the method `base`."""

    class Inherits(base):
        pass

    class Delegates(fs.Algorithm):
        def client_update(self, client, message):
            return base(**{setting: 0.3}).client_update(client, message)

    class Borrows(fs.Algorithm):
        tau: float = 2.0
        rho: float = 0.2
        client_update = base.client_update

    class WarmsUp(base):
        def client_update(self, client, message):
            owner = fs.Algorithm if client.round == 1 else base
            return owner.client_update(self, client, message)

    class Resets(base):
        client_update = fs.Algorithm.client_update

    class Combines(base, FedPer):
        def eval_model(self, client, message):
            return client.model

    class EditsMessage(base):
        def client_update(self, client, message):
            halved = {key: value / 2 for key, value in message["model"].items()}
            return super().client_update(client, {"model": halved})

    classes = Inherits, Delegates, Borrows, WarmsUp, Resets, Combines, EditsMessage
    return {cls.__name__: cls for cls in classes}


@pytest.mark.slow_except("fedlc-Inherits", "fedlc-Resets")
@pytest.mark.parametrize("name", programs(FedLC, "tau"))
@pytest.mark.parametrize(
    ("bases", "setting"),
    [
        ((FedLC, UnbatchedFedLC), "tau"),
        pytest.param((FedSAM, UnbatchedFedSAM), "rho", marks=pytest.mark.slow),
    ],
    ids=["fedlc", "fedsam"],
)
def test_a_method_that_builds_on_a_built_in_one_trains_as_without_batching(bases, setting, name):
    keys = {"local.epochs": 1, "regime.participation": 0.5}
    actual, expected = (
        trained(programs(base, setting)[name](), **keys).payload() for base in bases
    )
    tabular.assert_close(actual, expected, 2e-5)


class Doubled(FedLC):
    def client_loss(self, client, outputs, y):
        return 2 * super().client_loss(client, outputs, y)


class DelegatesToLoss(fs.Algorithm):
    def client_update(self, client, message):
        return Doubled().client_update(client, message)


@pytest.mark.slow
@pytest.mark.parametrize("method", [Doubled, DelegatesToLoss])
def test_a_subclass_of_fedlc_can_replace_its_loss(method):
    run = trained(method())
    tabular.assert_close(run.payload(), trained(FedLC(), **{"local.lr": 0.2}).payload(), 2e-5)
    assert "client_loss" not in str(run.warnings)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "is_reported"),
    [
        *((programs(FedLC, "tau")[name](), True) for name in ("Delegates", "WarmsUp", "Combines")),
        (with_loss(skips_a_round), True),
        (FedLC(), False),
        (UnbatchedFedLC(), False),
    ],
)
def test_only_the_affected_runs_of_one_release_are_reported(algorithm, is_reported):
    run = config(algorithm)
    source = inspect.getsource(type(algorithm)).replace(type(algorithm).__doc__ or "\0", "")
    source += str(type(algorithm).__bases__)
    source += inspect.getsource(skips_a_round) if "client_loss" in vars(type(algorithm)) else ""
    for release in ("0.7.0", "0.8.0", "0.9.0"):
        found = faults(run, release, source=source)
        has_cause = "builds on" in found or "skips batches" in found
        assert has_cause == (is_reported and release == "0.8.0")
