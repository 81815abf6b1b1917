"""Robust aggregation rules, compared with ByzFL and run on non-finite updates."""

import byzfl
import numpy as np
import pytest
import torch

import fedscale as fs
from fedscale.engine.errors import DivergedError
from fedscale.merge.robust import _merge_untrained, bucket_means
from tests.support.tiny_run import finish
from tests.updates.support import change, local_updates, models, start, train
from tests.updates.test_compression import Pull

RULES = {
    "median": byzfl.Median,
    "trimmed_mean": lambda: byzfl.TrMean(f=3),
    "krum": lambda: byzfl.Krum(f=3),
    "multi_krum": lambda: byzfl.MultiKrum(f=3),
    "geometric_median": lambda: byzfl.GeometricMedian(nu=1e-6, T=8),
    "centered_clip": lambda: byzfl.CenteredClipping(L=3, tau=0.1),
}
LAST_THREE = {"attack__fraction": 0.25, "attack__placement": "last"}


@pytest.fixture(scope="module")
def updates():
    return local_updates()


@pytest.mark.parametrize("rule", RULES)
def test_rules_agree_with_byzfl(rule, updates):
    np.testing.assert_allclose(change(merge__name=rule)[0], RULES[rule]()(updates), atol=1e-6)


def test_centered_clipping_remembers_its_center():
    run, rule = start(local=Pull(), merge__name="centered_clip"), RULES["centered_clip"]()
    x = models(run)
    for _ in range(4):
        x = x + rule(x * (0.04 * np.arange(12)[:, None] - 0.5))
    np.testing.assert_allclose(models(finish(run)), x, atol=1e-6)


def test_bucketing_agrees_with_byzfl(updates):
    ours = bucket_means(torch.from_numpy(updates), 5, np.random.RandomState(0))
    np.random.seed(0)
    np.testing.assert_allclose(ours, byzfl.Bucketing(5)(updates), atol=1e-12)
    one_bucket = change(merge__name="median", merge__bucket_size=12)
    np.testing.assert_allclose(one_bucket[0], updates.mean(0), atol=1e-6)


def test_gossip_clients_with_the_same_senders_draw_the_same_buckets():
    keys = {"graph__name": "complete", "merge__name": "median", "merge__bucket_size": 3}
    # All weights are exactly 1/8, so the rows of the mixing matrix are equal.
    trained = models(train("dpsgd", clients=8, rounds=1, **keys))
    assert np.ptp(trained, axis=0).max() < 1e-6


def test_buffers_get_the_median_and_other_state_the_weighted_mean():
    values = torch.tensor([[1.0], [2.0], [9.0]])
    entries = fs.Payload({"sent.buffers.variance": values, "sent.control": values})
    # A discarded sender had the remaining weight.
    merged = _merge_untrained(entries, torch.tensor([0.5, 0.2, 0.1], dtype=torch.float64))
    assert merged["sent.buffers.variance"].item() == 2
    assert merged["sent.control"].item() == pytest.approx((0.5 + 0.4 + 0.9) / 0.8)


class Broken(fs.Attack):
    value: str = "nan"

    def corrupt(self, update, rng):
        return torch.full_like(update, float(self.value))


@pytest.mark.slow_except("fedavg-nan-median")
@pytest.mark.parametrize(
    ("method", "value", "rule"),
    [
        *(("fedavg", "nan", rule) for rule in ("median", "krum", "centered_clip")),
        *(("dpsgd", "3e38", rule) for rule in RULES),  # Each rule can overflow in its own way.
        *(("sdfl", "inf", rule) for rule in ("trimmed_mean", "geometric_median")),
    ],
)
def test_robust_runs_survive_non_finite_updates_and_score_honest_clients(rule, method, value):
    run = train(
        method, attack=Broken(value=value), merge__name=rule, workers=4, rounds=2, **LAST_THREE
    )
    assert np.isfinite(models(run)[:9]).all()
    assert np.isfinite([run.last()["disagreement"], run.tables["rounds"][1]["loss"]]).all()
    assert {row["client"] for row in run.tables["clients"]} == {*range(9)}


@pytest.mark.slow_except("fedavg-topk")
@pytest.mark.parametrize("compression", ["topk", "quantize"])
@pytest.mark.parametrize("method", ["fedavg", "dpsgd"])
def test_non_finite_updates_are_also_discarded_after_compression(method, compression):
    keys = {"compression__name": compression, "merge__name": "median", "rounds": 2, **LAST_THREE}
    moved = change(method, attack=Broken(), **keys)[:9]
    assert np.isfinite(moved).all() and moved.any(axis=1).all()


def test_the_mean_diverges_on_a_non_finite_update():
    with pytest.raises(DivergedError, match="round 1, client 9"):
        train(attack=Broken(), **LAST_THREE)
