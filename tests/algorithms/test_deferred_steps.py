"""Methods that send their model first, and take their step in `aggregate`."""

import copy

import pytest
import torch
import torch.nn.functional as F
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import fedscale as fs
from tests.algorithms.test_exchanges import BATCH, RING, MixFirst, assert_models, setup
from tests.algorithms.test_results import column, model, run
from tests.support import tabular
from tests.support.tiny_run import finish, same

KEYS = RING | {"local.epochs": 1, "rounds": 4}
SIGN_FLIP = {"attack.name": "sign_flip", "attack.fraction": 0.34}
TOP_K = {"compression.name": "topk", "compression.ratio": 1 / 3}


def gradient(client):
    x, y = next(iter(client.loader()))
    loss = client.loss(client.model(x), y)
    return parameters_to_vector(torch.autograd.grad(loss, [*client.model.parameters()]))


def descend(server, direction):
    weights = parameters_to_vector(server.model.parameters())
    vector_to_parameters(weights - server.lr * direction, server.model.parameters())


class MixThenStep(fs.Algorithm):
    """D-PSGD as Lian et al. 2017 print it."""

    def client_update(self, client, message):
        client.state["gradient"] = gradient(client)
        return {"model": client.model.state_dict()}

    def aggregate(self, server, updates):
        super().aggregate(server, updates)
        descend(server, server.client.state["gradient"])


class SendsGradient(fs.Algorithm):
    def client_update(self, client, message):
        return {"model": message["model"], "gradient": gradient(client)}

    def aggregate(self, server, updates):
        descend(server, sum(update.weight * update["gradient"] for update in updates))


class Delayed(fs.Algorithm):
    """Applies each gradient one round later, so only its first update is zero."""

    def client_update(self, client, message):
        earlier, client.state["gradient"] = client.state.get("gradient", 0), gradient(client)
        descend(client, earlier)
        return {"model": client.model.state_dict()}

    def aggregate(self, server, updates):
        super().aggregate(server, updates)


class Halve(fs.Transform):
    def apply(self, update, rng):
        return update / 2


@pytest.mark.slow_except("exact")
@pytest.mark.parametrize("keys", [{}, TOP_K | {"compression.gamma": 0.5}], ids=["exact", "top-k"])
def test_mixing_before_the_step_equals_a_plain_loop_and_gets_no_warning(keys):
    session = tabular.start(tabular.config("dpsgd", algorithm=MixThenStep(), **KEYS | keys))
    layer, data, matrix = setup(session)
    layers = [copy.deepcopy(layer) for _ in data]
    weights = parameters_to_vector(layer.parameters()).detach().repeat(6, 1)
    estimates = weights.clone()
    for _ in range(4):
        losses = [F.cross_entropy(own(x), y) for own, (x, y) in zip(layers, data, strict=True)]
        gradients = [
            parameters_to_vector(torch.autograd.grad(loss, [*own.parameters()]))
            for loss, own in zip(losses, layers, strict=True)
        ]
        if keys:  # CHOCO-SGD
            errors = weights - estimates
            estimates += errors * (errors.abs() >= errors.abs().topk(7).values[:, -1:])
            weights = weights + 0.5 * (matrix @ estimates - estimates)
        else:
            weights = matrix @ weights
        weights = weights - 0.1 * torch.stack(gradients)
        for row, own in zip(weights, layers, strict=True):
            vector_to_parameters(row, own.parameters())
    assert_models(finish(session), layers)
    assert column(session, "gradient_steps") == [6] * 4 and not session.warnings


@pytest.mark.slow_except("dpsgd-algorithm0-keys0")
@pytest.mark.parametrize(
    "method, algorithm, keys",
    [
        ("dpsgd", MixThenStep(), KEYS | SIGN_FLIP),
        ("dpsgd", MixThenStep(), KEYS | SIGN_FLIP | {"rounds": 1}),
        ("dpsgd", MixThenStep(), KEYS | SIGN_FLIP | BATCH),
        ("dpsgd", MixThenStep(), KEYS | SIGN_FLIP | TOP_K),
        (
            "dpsgd",
            MixThenStep(),
            KEYS | SIGN_FLIP | {"backbone.name": "mlp", "backbone.batch_norm": True},
        ),
        ("dpsgd", MixThenStep(), KEYS | {"transform": Halve()}),
        ("dpsgd", MixFirst(), KEYS | SIGN_FLIP),
        ("fedavg", SendsGradient(), SIGN_FLIP | {"regime.participation": 1}),
        ("fedavg", SendsGradient(), TOP_K),
    ],
)
def test_a_transform_that_would_have_no_effect_is_refused(method, algorithm, keys):
    with pytest.raises(fs.ConfigError, match=r"has no effect on .*take the step in client_update"):
        run(method, algorithm=algorithm, **keys)


@pytest.mark.parametrize("algorithm", [MixThenStep(), SendsGradient()])
def test_privacy_refuses_a_gradient_that_would_bypass_its_noise(algorithm):
    privacy = {"privacy.name": "gaussian", "privacy.mode": "local", "privacy.noise": 1}
    with pytest.raises(fs.ConfigError, match=r"does not cover server\.client|unprotected"):
        run("dpsgd", algorithm=algorithm, **KEYS, **privacy)


@pytest.mark.slow
@pytest.mark.parametrize(
    "algorithm, attack",
    [
        *((MixThenStep(), name) for name in ("gaussian", "alie", "ipm", "label_flip")),
        (Delayed(), "sign_flip"),
    ],
)
def test_the_other_attacks_reach_the_honest_nodes(algorithm, attack):
    keys = KEYS | {"algorithm": algorithm}
    attacked = model(run("dpsgd", **keys, **{"attack.name": attack, "attack.placement": "last"}))
    clean = model(run("dpsgd", **keys))
    assert not same(attacked, clean)
    assert max(abs(attacked[name][0] - clean[name][0]).max() for name in clean) > 1e-3
