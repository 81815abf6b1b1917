"""Sampled clients that add their own noise spend the budget, and never more."""

from collections import Counter

import pytest
from opacus.accountants import RDPAccountant

import fedscale as fs
from fedscale.updates.mechanism import Mechanism
from tests.support import tabular

BUDGET = {"privacy.epsilon": 4, "regime.participation": 0.25, "rounds": 12}
LOCAL = BUDGET | {"privacy.mode": "local"}


def epsilon(noise, releases):
    accountant = RDPAccountant()
    accountant.history = [(noise, 1.0, releases)]
    return accountant.get_epsilon(1e-5)


@pytest.mark.parametrize(
    ("method", "keys"),
    [
        ("fedavg", LOCAL),
        ("fedavg", LOCAL | {"privacy.randomness": "key", "seed": 1}),
        ("dpsgd", BUDGET | {"regime.train_rounds": 9}),
    ],
)
def test_the_most_sampled_client_spends_the_budget(method, keys, monkeypatch):
    protect = Mechanism.protect
    releases = []

    def recorded(self, update, client):
        releases.append((self.outgoing.clients.step.round, client, self.noise_std / self.bound))
        return protect(self, update, client)

    monkeypatch.setattr(Mechanism, "protect", recorded)
    rounds = fs.run(tabular.config(method, **keys)).rounds
    (noise,) = {noise for _, _, noise in releases}
    for round, reported in zip(rounds["round"], rounds["privacy_epsilon"], strict=True):
        counts = Counter(client for number, client, _ in releases if number <= round)
        assert reported == pytest.approx(epsilon(noise, max(counts.values())), rel=1e-5)
    assert max(counts.values()) < 9 and 3.99 < reported <= 4


def test_all_rounds_can_be_stated_and_is_the_default_where_it_changes_nothing():
    stated = tabular.config(**LOCAL | {"privacy.calibration": "all_rounds"})
    assert epsilon(stated.privacy.multiplier(stated), 12) == pytest.approx(4, abs=0.005)
    assert "privacy.calibration" not in stated.content()
    for keys in (BUDGET, LOCAL | {"regime.participation": 1}):
        assert "privacy.calibration" not in tabular.config(**keys).content()


def test_a_custom_protocol_is_charged_for_every_round():
    class Own(type(tabular.config().regime)):
        pass

    run = tabular.config(**LOCAL, regime=Own())
    assert epsilon(run.privacy.multiplier(run), 12) == pytest.approx(4, abs=0.005)
