"""DP-SGD's budget is compared with an independent accountant, and what voids it is refused."""

from collections import Counter
from functools import cache

import numpy as np
import pytest
import torch
from opacus.accountants import RDPAccountant
from opacus.accountants.utils import get_noise_multiplier
from scipy.special import logsumexp
from torch import nn

import fedscale as fs
from fedscale.local import poisson
from fedscale.local.clients import Clients
from fedscale.tasks.classification import Classification
from fedscale.updates import accounting
from tests.support import tabular, tiny_run
from tests.updates.support import column, models, train

DP = {"privacy.name": "dp_sgd", "privacy.epsilon": 4, "local.batch_size": 4}
ORDERS = np.array([order for order in accounting.ORDERS if order < 64])


@cache
def divergences(noise, rate):
    """Integrate the Rényi divergences of the subsampled Gaussian mechanism numerically."""
    z = np.linspace(-12 * noise, 64 + 12 * noise, 1000)
    log_density = -(z**2) / (2 * noise**2)
    log_ratio = np.log(1 - rate + rate * np.exp((2 * z - 1) / (2 * noise**2)))
    moments = logsumexp(log_density + ORDERS[:, None] * log_ratio, 1) - logsumexp(log_density)
    return moments / (ORDERS - 1)


def epsilon(noise, rate, steps):
    conversion = np.log1p(-1 / ORDERS) - np.log(1e-5 * ORDERS) / (ORDERS - 1)
    return (steps * divergences(noise, rate) + conversion).min() if steps else 0


@pytest.mark.parametrize(
    "keys",
    [
        {"regime.participation": 0.4},
        {"regime.clients_per_round": 2, "privacy.epsilon": 0, "privacy.noise": 2, "local.steps": 3},
        {"method": "dpsgd", "regime.participation": 0.7, "regime.train_rounds": 3},
        {"method": "sdfl", "rounds": 1},
    ],
)
def test_each_client_is_charged_for_the_steps_that_it_took(keys, monkeypatch):
    fit, taken = Clients.fit, Counter()

    def counted(self, *args, **kwargs):
        result = fit(self, *args, **kwargs)
        for client, steps in zip(self.ids, result.steps.tolist(), strict=True):
            taken[client, self.step.round] += steps
        return result

    def spent(row, round):
        steps = sum(taken[row["client"], earlier] for earlier in range(round + 1))
        return epsilon(row["privacy_noise"], 1 / np.ceil(row["samples"] / 4), steps)

    monkeypatch.setattr(Clients, "fit", counted)
    run = train(clients=8, **DP | keys)
    clients, budgets = run.tables["clients"], column(run, "privacy_epsilon")
    for row in clients:
        assert row["privacy_epsilon"] == pytest.approx(spent(row, row["round"]), 1e-6)
    largest = [max(spent(row, round) for row in clients) for round in column(run, "round")]
    assert budgets == pytest.approx(largest, 1e-6)
    assert budgets == sorted(budgets)
    if "privacy.noise" not in keys:  # Every client that has trained spends the whole budget.
        final = [row["privacy_epsilon"] for row in clients if row["round"] == clients[-1]["round"]]
        assert all(3.995 < value <= 4 for value in final if value)


@pytest.mark.slow_except("1.5-0.04-2250")
@pytest.mark.filterwarnings("ignore:Optimal order")
@pytest.mark.parametrize(
    ("noise", "rate", "steps"), [(1.5, 0.04, 2250), (0.1, 0.5, 99), (300, 0.01, 1), (0.8, 1e-4, 1)]
)
def test_bisection_finds_the_best_order(noise, rate, steps):
    accountant = RDPAccountant()
    accountant.history = [(noise, rate, steps)]
    expected = accountant.get_epsilon(1e-5, accounting.ORDERS)
    assert accounting.spent_epsilon(noise, rate, steps, 1e-5) == expected


@pytest.mark.filterwarnings("ignore:Optimal order")
@pytest.mark.parametrize("budget", [0.05, 8])
def test_calibration_equals_that_of_opacus(budget):
    options = {"epsilon_tolerance": budget / 1000, "alphas": accounting.ORDERS}
    expected = get_noise_multiplier(
        target_epsilon=budget, target_delta=1e-5, sample_rate=1.0, steps=30, **options
    )
    assert accounting.calibrate_noise(budget, 1.0, 30, 1e-5) == expected


LORA = {"backbone.name": "mlp", "backbone.train": "lora", "backbone.rank": 2}


@pytest.mark.parametrize(
    "keys",
    [
        {"method": "fedprox"},
        {"method": "fedadam"},
        {"method": "dpsgd", "compression.name": "topk"},
        {"method": "dpsgd", "merge.name": "products", **LORA},
        {"merge.name": "median", "attack.name": "alie"},
        {"compression.name": "quantize", "devices.name": "lognormal"},
        {"optimizer.name": "adam", "optimizer.carry": True},
    ],
    ids=lambda keys: "-".join(map(str, keys.values())),
)
def test_combinations_spend_the_budget_and_see_data_only_in_batches(keys, monkeypatch):
    (x, y), test = tabular.dataset(120)
    datasets = [((x, y), test), ((-x, y[::-1].copy()), test)]
    keys = DP | {"data.partition": "iid", "rounds": 2} | keys
    run = train(data=datasets[0], **keys)
    assert all(3.996 <= row["privacy_epsilon"] <= 4 for row in run.tables["clients"])

    monkeypatch.setattr(poisson, "_draw_batches", lambda rows, _, n, rng: [rows[:0]] * n)
    first, second = (models(train(data=data, **keys)) for data in datasets)
    assert np.array_equal(first, second) and not np.allclose(first, models(run))


@pytest.mark.slow_except("dfrost")
@pytest.mark.parametrize("method", ["dfrost", "dfrost_pp", "promptfl"])
def test_prompt_tuning_spends_the_budget(method, small_transformers):
    config = tiny_run.config(method, rounds=2, **DP | tiny_run.ONE_DOMAIN)
    assert 3.996 <= fs.run(config).summary["privacy_epsilon"] <= 4


class FirstHoldsAll(fs.Data):
    def split(self, labels, clients, rng):
        return [np.arange(len(labels))] + [np.arange(0)] * (clients - 1)


def test_a_client_without_samples_spends_nothing():
    data = FirstHoldsAll(name="fashion", clients=4, train_size=40, test_size=10)
    config = fs.preset("fedavg", data=data, rounds=6, **DP, **{"backbone.name": "linear"})
    first, *others = tiny_run.finish(tabular.start(config)).tables["clients"][-4:]
    assert first["privacy_epsilon"] > 0 and {row["privacy_epsilon"] for row in others} == {0}


def test_a_large_delta_gets_a_warning():
    run = train(rounds=1, privacy__name="dp_sgd", privacy__noise=1, privacy__delta=0.1)
    assert any("weak guarantee" in text for text in run.warnings)


def test_the_client_level_formula_is_not_offered():
    config = tabular.config(**DP)
    with pytest.raises(ValueError, match="clients table"):
        config.privacy.spent(config, 1)


class Balanced(Classification):
    def losses(self, outputs, labels):
        return super().losses(outputs, labels) / labels.bincount()[labels]


class Twice(fs.Local):
    def train(self, clients):
        return clients.fit(clients.fit().params).params


class Remembering(fs.Merge):
    def initial(self, clients):
        return fs.Payload({"kept.loss": clients.losses()})


class Centering(nn.Module):
    def __init__(self):
        super().__init__()
        self.head = nn.Linear(6, 3)

    def forward(self, x):
        return self.head(x - x.mean(0))


class Tracking(Centering):
    def __init__(self):
        super().__init__()
        self.register_buffer("total", torch.zeros(6))

    def forward(self, x):
        if self.training:
            self.total += x.sum(0)
        return self.head(x)


class Weighted(Centering):
    def loss(self, logits, labels):
        return nn.functional.cross_entropy(logits, labels, torch.arange(1.0, 4))


@pytest.mark.parametrize(
    ("keys", "cause"),
    [
        ({"backbone.name": "mlp", "backbone.batch_norm": True}, "BatchNorm mixes"),
        ({"method": "fedbn", "backbone.name": "mlp", "backbone.batch_norm": True}, "BatchNorm"),
        ({"backbone": Centering}, "rest of its batch"),
        ({"backbone": Tracking}, "total without noise"),
        ({"backbone": Weighted}, "own loss"),
        ({"task": Balanced()}, "custom losses"),
        ({"method": "fedlc"}, "label counts"),
        ({"local": Twice()}, "besides the noisy steps"),
        ({"method": "scaffold"}, "besides the noisy steps"),
        ({"method": "ditto"}, "besides the noisy steps"),
        ({"optimizer.name": "sam"}, "outside the noisy gradient"),
        ({"merge": Remembering()}, "custom initial"),
        ({"method": "ssdfl"}, "collects gradients"),
        ({"method": "fedbuff"}, "does not support"),
        ({"method": "dpsgd", "regime.mix_after": "batch"}, "local.steps=1"),
        ({"devices.deadline": 1}, "late clients"),
        ({"early_stopping.patience": 2}, "would not cover"),
        ({"privacy.mode": "local"}, "changes nothing"),
        ({"privacy.noise": 1}, "only one of the two"),
    ],
)
def test_what_would_void_the_guarantee_is_refused(keys, cause):
    with pytest.raises(fs.ConfigError, match=cause) as refusal:
        fs.run(tabular.config(**DP | keys))
    assert "\n" not in str(refusal.value) and "; " in str(refusal.value)


@pytest.mark.parametrize(
    ("method", "keys", "cause"),
    [
        ("fedopal", {}, "feature statistics"),
        ("ntkdfl", {}, "Jacobians"),
        ("dense", {}, "final training"),
        ("dfrost", {"prompts.name": "batch_pool"}, "vote"),
    ],
)
def test_messages_from_outside_the_noisy_step_are_refused(method, keys, cause):
    with pytest.raises(fs.ConfigError, match=cause):
        fs.preset(method, **{"privacy.name": "dp_sgd"} | keys)
