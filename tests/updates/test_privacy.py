"""The privacy mechanism is measured, and its accounting is compared with Opacus."""

import numpy as np
import pytest
import torch
from opacus.accountants import RDPAccountant

import fedscale as fs
from fedscale.store.parquet import packs
from fedscale.updates.training_rounds import count_releases
from tests.support import tabular, tiny_run
from tests.sweep.test_extend_rounds import ready
from tests.updates.support import change, column, local_updates, start, train


class Still(fs.Local):
    def train(self, me):
        return me.trained


class Without(fs.Local):
    cohort_aware = True
    client: int = -1

    def train(self, me):
        return me.trained + (super().train(me) - me.trained) * (np.array(me.ids) != self.client)


def wide():
    return torch.nn.Sequential(torch.nn.Linear(6, 1000), torch.nn.Linear(1000, 3))


def epsilon(noise, rate, steps):
    accountant = RDPAccountant()
    accountant.history = [(noise, rate, steps)]
    return accountant.get_epsilon(1e-5)


def test_the_published_epsilon():
    keys = {"regime.participation": 0.04, "privacy.noise": 1.5, "rounds": 2250}
    run = fs.preset("fedavg", "offline", keys)
    assert run.privacy.spent(run, 2250) == pytest.approx(7.32911, abs=1e-5)


@pytest.mark.slow_except("fedavg-local-1")
@pytest.mark.parametrize(
    ("method", "mode", "rate"),
    [("fedavg", "auto", 0.5), ("fedavg", "local", 1), ("dpsgd", "auto", 1)],
)
def test_only_central_noise_is_amplified_by_sampling(method, mode, rate):
    run = train(method, regime__participation=0.5, privacy__noise=2, privacy__mode=mode)
    assert column(run, "privacy_epsilon")[1::2] == pytest.approx(
        [epsilon(2, rate, n) for n in (2, 4)]
    )


def test_a_target_budget_is_spent_but_not_exceeded():
    assert 1.998 <= train(privacy__epsilon=2).last()["privacy_epsilon"] <= 2


@pytest.mark.slow_except("privacy.noise-1")
@pytest.mark.parametrize(("key", "extended"), [("privacy.noise", 1), ("privacy.epsilon", 0)])
def test_a_longer_run_does_not_reuse_rounds_with_less_noise(key, extended, tmp_path):
    config = tabular.config(**{key: 2, "regime.participation": 1})
    tiny_run.finish(tabular.start(config, tmp_path))
    packs.pack(tmp_path, "tiny")
    assert ready(tmp_path, [config.replace({"rounds": 8})]) == extended


@pytest.mark.parametrize(
    "method",
    ["fedavg", "dpsgd", "sdfl", "pdfl", "afl", "fedopal", "fedopal_restat", "fedopal_gossip"],
)
@pytest.mark.parametrize("rounds", [1, 4, 5])
def test_every_use_of_the_data_is_counted(method, rounds):
    run = fs.preset(method, "offline", {"rounds": rounds, "eval_every": 2, "privacy.noise": 1})
    facts, used = dict.fromkeys(("samples", "cluster"), np.ones(run.data.clients, int)), 0
    for step in run.regime.steps(run, facts, 1):
        used += (step.train and run.trains) + step.describe
        assert count_releases(run, step.round) == used


def test_cohorts_are_poisson_samples():
    run = fs.preset(
        "fedavg", "offline", {"regime.clients_per_round": 2, "privacy.noise": 1, "rounds": 2000}
    )
    masks = np.array([step.active for step in run.regime.steps(run, {"samples": np.ones(20)}, 1)])
    np.testing.assert_allclose(masks.mean(0), 0.1, atol=0.025)
    assert masks.sum(1).var() == pytest.approx(20 * 0.1 * 0.9, rel=0.1)


@pytest.mark.slow_except("fedavg-keys0-*")
@pytest.mark.parametrize(
    ("method", "keys", "factor"),
    [
        ("fedavg", {"regime__participation": 0.5, "workers": 3}, 1 / 6),
        ("fedavg", {"rounds": 4}, 2 / 12),
        ("fedavg", {"regime__participation": 1e-4, "workers": 2}, 1 / 12e-4),  # An empty cohort.
        ("fedavg", {"privacy__mode": "local"}, 12**-0.5),
        ("dpsgd", {"graph__name": "ring"}, 3**-0.5),
    ],
)
def test_the_noise_that_is_added(method, keys, factor):
    moved = change(
        method, backbone=wide, local=Still(), privacy__noise=2, privacy__clip=0.1, **keys
    )
    assert moved[0].std() == pytest.approx(0.2 * factor, rel=0.03)


class WideStatistics(fs.Privacy):
    @property
    def default_statistics_clip(self):
        return 5.0


@pytest.mark.parametrize("clip", [{"privacy.statistics_clip": 5}, {"privacy.name": WideStatistics}])
def test_the_noise_on_feature_statistics(clip):
    def total(noise):
        keys = clip | {"privacy.noise": noise, "prompts.count": 0}
        config = tiny_run.config("afl", rounds=1, **keys)
        return 8 * tiny_run.finish(tiny_run.orchestrator(config)).payload()["sent.stats.gram"][0]

    clipped = total(0)
    assert 5 < np.linalg.norm(clipped) <= 8 * 5
    assert (total(2) - clipped).std() == pytest.approx(2 * 5, rel=0.05)


def test_clipped_updates_are_divided_by_the_expected_cohort():
    updates = local_updates()
    norms = np.linalg.norm(updates, axis=1, keepdims=True)
    keys = {"privacy__clip": (clip := float(np.median(norms))), "regime__participation": 0.7}
    keys["privacy__noise"] = 0
    cohort = next(start(**keys).steps).cohort.ids
    expected = (updates * np.minimum(1, clip / norms))[cohort].sum(0) / 8.4
    np.testing.assert_allclose(change(**keys)[0], expected, atol=1e-6)


@pytest.mark.parametrize(
    "keys",
    [
        {},
        {"compression": {"name": "randk", "ratio": 0.5, "error_feedback": False}},
        {"attack": {"name": "sign_flip", "scale": 100, "placement": "last"}},
    ],
)
def test_one_client_moves_the_sum_by_at_most_the_clip_norm(keys):
    full, *others = (
        12 * change(local=Without(client=client), privacy__clip=0.01, privacy__noise=1, **keys)[0]
        for client in (-1, 0, 5, 11)
    )
    assert np.linalg.norm(others - full, axis=1).max() == pytest.approx(0.01, rel=1e-3)


def test_clipping_alone_claims_no_guarantee():
    run = train(privacy__noise=0)
    assert run.last()["privacy_epsilon"] is None


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"privacy__epsilon": 2}, "only one of the two"),
        ({"merge__name": "median"}, "covers a sum.*privacy.mode=local"),
        ({"devices__over_selection": 1.5, "regime__participation": 0.5}, "over_selection"),
        ({"attack__name": "alie"}, "reads honest updates"),
        ({"regime__average": "samples"}, "weight all clients equally"),
        ({"backbone__name": "mlp", "backbone__batch_norm": True}, "sent.buffers.*unprotected"),
    ],
)
def test_an_invalid_guarantee_is_refused(keys, message):
    with pytest.raises(fs.ConfigError, match=message):
        start(privacy__noise=1, **keys)


class ByLoss(fs.Merge):
    def merge(self, near):
        return near.mean(by=near.loss)


class LateSender(fs.Merge):
    def not_sent(self, step):
        return ("head.bias",) if step.round < 2 else ()


@pytest.mark.parametrize(
    ("merge", "message"), [(ByLoss, "training losses"), (LateSender, "not_sent")]
)
def test_custom_rules_cannot_release_unprotected_values(merge, message):
    config = tabular.config("dpsgd", merge=merge(), **{"privacy.noise": 1})
    with pytest.raises((RuntimeError, fs.ConfigError), match=message):
        tiny_run.finish(tabular.start(config))
