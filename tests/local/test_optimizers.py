import numpy as np
import pytest
import torch
import torch.nn.functional as F

from fedscale.config import ConfigError, preset
from fedscale.core.payload import Payload
from fedscale.local import optimizers
from fedscale.local.base import Train
from fedscale.local.cohort import CohortData, train
from fedscale.local.optimizers import SGD, Adam

RULES = {
    "adam": (Adam(), lambda p, lr: torch.optim.Adam(p, lr=lr)),
    "adam, other betas": (
        Adam(beta1=0.5, beta2=0.9),
        lambda p, lr: torch.optim.Adam(p, lr=lr, betas=(0.5, 0.9)),
    ),
    "sgd": (SGD(), lambda p, lr: torch.optim.SGD(p, lr=lr)),
    "momentum": (SGD(momentum=0.99), lambda p, lr: torch.optim.SGD(p, lr=lr, momentum=0.99)),
}


def stacked(clients, seed=0, dtype=torch.float64):
    rng = torch.Generator().manual_seed(seed)
    shapes = {"prompts": (3, 4), "head.weight": (5, 4), "head.bias": (5,)}
    return {k: torch.randn(clients, *s, generator=rng, dtype=dtype) for k, s in shapes.items()}


@pytest.mark.parametrize("name", RULES)
def test_each_client_matches_torch_optim(name):
    rule, reference = RULES[name]
    params, rates = stacked(3), {"prompts": 0.1, "head.weight": 0.01, "head.bias": 0.01}
    alone = [{k: v[c].clone().requires_grad_() for k, v in params.items()} for c in range(3)]
    others = [[reference([p], rates[k]) for k, p in client.items()] for client in alone]
    moments = rule.init(params)
    for step in range(6):
        grads = stacked(3, seed=step + 1)
        rule.update(params, grads, moments, rates, step + 1)
        for c, client in enumerate(alone):
            for k, p in client.items():
                p.grad = grads[k][c].clone()
            for optimizer in others[c]:
                optimizer.step()
    for k, value in params.items():
        expected = torch.stack([client[k].detach() for client in alone])
        torch.testing.assert_close(value, expected, rtol=1e-12, atol=1e-14)


@pytest.mark.parametrize("momentum", [0.0, 0.9])
def test_reach_is_the_distance_under_a_constant_gradient(momentum):
    rule, steps = SGD(momentum=momentum), torch.tensor([1, 2, 9])
    params = {"w": torch.zeros(3, 4, dtype=torch.float64)}
    moments, grads = rule.init(params), {"w": torch.full((3, 4), 2.0, dtype=torch.float64)}
    for step in range(9):
        live = int((steps > step).sum())
        rows = slice(3 - live, 3)
        weights = {k: v[rows] for k, v in params.items()}
        rule.update(weights, {"w": grads["w"][rows]}, moments.at(rows), {"w": 0.1}, step + 1)
    expected = -0.1 * 2.0 * rule.effective_steps(steps)[:, None].expand(3, 4)
    torch.testing.assert_close(params["w"], expected.to(torch.float64), rtol=1e-5, atol=0)


@pytest.mark.parametrize("name", RULES)
def test_updating_a_prefix_matches_updating_all_clients(name):
    rule, _ = RULES[name]
    whole, part = stacked(4, dtype=torch.float32), stacked(4, dtype=torch.float32)
    rates = dict.fromkeys(whole, 0.1)
    moments, kept = rule.init(whole), rule.init(part)
    for step, live in enumerate((4, 3, 1), start=1):
        grads = stacked(4, seed=step, dtype=torch.float32)
        rule.update(whole, grads, moments, rates, step)
        rule.update(
            {k: v[:live] for k, v in part.items()},
            {k: v[:live] for k, v in grads.items()},
            kept.at(slice(live)),
            rates,
            step,
        )
    for k in whole:
        assert torch.equal(whole[k][:1], part[k][:1])
        assert not torch.equal(whole[k][3:], part[k][3:])


class OneLayer:
    """A linear model with one weight matrix per client."""

    random, num_classes, device = False, 2, torch.device("cpu")

    def gradients(self, payload, inputs, labels, counts, **_):
        w = payload["w"].clone().requires_grad_()
        parts = zip(w, inputs.split(counts), labels.split(counts), strict=True)
        losses = torch.stack([F.cross_entropy(x @ weights, y) for weights, x, y in parts])
        return Payload(w=torch.autograd.grad(losses.sum(), w)[0]), losses.detach()


@pytest.mark.parametrize("kind", ["SGD", "Adam"])
def test_weight_decay_matches_torch_optim(kind):
    rule = {"SGD": SGD(momentum=0.9, weight_decay=0.1), "Adam": Adam(weight_decay=0.1)}[kind]
    rng = torch.Generator().manual_seed(0)
    inputs, labels = torch.randn(8, 3, generator=rng), torch.arange(8) % 2
    start = torch.randn(1, 3, 2, generator=rng)
    data = CohortData(inputs, labels, [np.arange(8)])
    local, on = Train(lr=0.1, epochs=5, batch_size=8), np.array([True])
    options = {"seed": 0, "round": 1, "clients": [0], "active": on}
    actual = train(OneLayer(), Payload(w=start), data, local, rule, **options).params["w"][0]
    w = start[0].clone().requires_grad_()
    more = {"momentum": 0.9} if kind == "SGD" else {}
    reference = getattr(torch.optim, kind)([w], lr=0.1, weight_decay=0.1, **more)
    for _ in range(5):
        reference.zero_grad()
        F.cross_entropy(inputs @ w, labels).backward()
        reference.step()
    torch.testing.assert_close(actual, w.detach(), rtol=1e-5, atol=1e-6)


class Decoupled(SGD):
    """Redefines `weight_decay`, and so is responsible for applying it."""

    weight_decay: float = 0.5


def test_redefined_weight_decay_is_not_applied_twice():
    params, grads = Payload(w=torch.ones(2, 3)), Payload(w=torch.zeros(2, 3))
    assert float(SGD(weight_decay=0.5).decayed(params, grads)["w"].sum()) == 3
    assert Decoupled().decayed(params, grads) is grads


class Assigned(SGD):
    """Momentum SGD that reassigns tensors instead of updating them in place."""

    def update(self, params, grads, moments, rates, step):
        for name in params:
            moments[f"b.{name}"] = 0.9 * moments[f"b.{name}"] + grads[name]
            params[name] = params[name] - rates[name] * moments[f"b.{name}"]


class KeepsPrevious(Assigned):
    """Stores a view of the previous parameters, which the update then overwrites."""

    def init(self, params, me=None):
        return super().init(params) | {f"last.{name}": value + 0 for name, value in params.items()}

    def update(self, params, grads, moments, rates, step):
        for name in params:
            moments[f"last.{name}"] = params[name]
        super().update(params, grads, moments, rates, step)


class AddsState(SGD):
    def update(self, params, grads, moments, rates, step):
        moments.setdefault("extra", grads["head.bias"])


def test_reassigned_tensors_count_as_in_place_updates():
    class QuadraticLearner:
        device = torch.device("cpu")

        def gradients(self, payload, inputs, labels, counts, **options):
            return payload.trained * 0.1, torch.zeros(len(counts))

    def trained(rule):
        rows = [np.arange(4), np.arange(4, 6)]
        data = CohortData(torch.zeros(6, 1), torch.zeros(6, dtype=torch.int64), rows)
        options = {"seed": 0, "round": 1, "clients": [0, 1], "active": np.ones(2, bool)}
        local = Train(batch_size=1, lr=0.1, epochs=2)
        return train(QuadraticLearner(), Payload(stacked(2)), data, local, rule, **options)

    new, old = trained(Assigned(momentum=0.9)), trained(SGD(momentum=0.9))
    for name, value in old.params.items():
        torch.testing.assert_close(new.params[name], value)
        torch.testing.assert_close(new.moments[f"b.{name}"], old.moments[f"b.{name}"])
    moved = trained(KeepsPrevious(momentum=0.9))
    for name in old.params:
        assert (moved.moments[f"last.{name}"] != moved.params[name]).all()
    with pytest.raises(ValueError, match="added the optimizer state extra; create it in init"):
        trained(AddsState(momentum=0.9))


def test_gradients_are_not_modified():
    for rule, _ in RULES.values():
        params, grads = stacked(2), stacked(2, seed=1)
        before = {k: v.clone() for k, v in grads.items()}
        moments = rule.init(params)
        for step in (1, 2):
            rule.update(params, grads, moments, dict.fromkeys(params, 0.1), step)
        assert all(torch.equal(grads[k], before[k]) for k in grads)


@pytest.mark.parametrize(
    "words",
    [
        {"name": "adagrad"},
        {"momentum": 1.0},
        {"momentum": -0.1},
        {"momentum": float("nan")},
        {"name": "adam", "momentum": 0.9},
        {"name": "sam", "rho": 0.0},
    ],
    ids=str,
)
def test_errors_name_the_invalid_setting(words):
    key, value = list(words.items())[-1]
    with pytest.raises(ConfigError) as error:
        typed = {f"optimizer.{name}": each for name, each in words.items()}
        preset("dpsgd_pt", "offline", typed)
    assert str(error.value).startswith(f"optimizer.{key}={value}: ")
    assert "\n" not in str(error.value)


def test_the_mixed_optimizer_takes_the_same_steps_client_by_client(monkeypatch):
    start, *grads = torch.randn(4, 3, 5)
    results = []
    for threshold in (1, 100):
        monkeypatch.setattr(optimizers, "_MIN_WEIGHTS_ALONE", threshold)
        params = Payload(w=start.clone())
        moments = Payload({"b.w": torch.zeros(3, 5), "start.w": start})
        moments |= {"mu": torch.tensor([0, 0.5, 0]), "rho": torch.tensor([0, 0, 0.9])}
        for step, grad in enumerate(grads, 1):
            optimizers.Mixed().update(params, {"w": grad}, moments, {"w": 0.1}, step)
        results.append(params | moments)
    torch.testing.assert_close(*results)
