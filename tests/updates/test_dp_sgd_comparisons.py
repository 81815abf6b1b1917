"""Sampled clients can spend their budget, and a pooled baseline trains on all samples."""

import re
from collections import Counter

import numpy as np
import pytest

from fedscale.local import private_gradients
from fedscale.sweep.execution.continuation import why_restart
from tests.support import tabular, tiny_run
from tests.updates.support import models, train
from tests.updates.test_dp_sgd_budget import epsilon

DP = {"privacy.name": "dp_sgd", "privacy.epsilon": 4, "local.batch_size": 4}
SAMPLED = DP | {"regime.participation": 0.4}
UNSEEN = {"data.unseen_clients": 1, "data.local_test": 0.2}


@pytest.mark.slow_except("equal")
@pytest.mark.parametrize(
    ("method", "keys"),
    [
        ("fedavg", {}),
        ("fedavg", {"data.partition": "iid", "privacy.randomness": "key"}),
        ("fedavg", {"workers": 3, "devices.name": "lognormal"}),
        ("dpsgd", {"regime.train_rounds": 3}),
    ],
    ids=["unequal", "equal", "workers", "gossip"],
)
def test_the_steps_that_ran_spend_the_budget_across_a_crash(method, keys, tmp_path, monkeypatch):
    prepare, steps, stds = private_gradients.PrivateGradients.__init__, Counter(), {}

    def recorded(self, clients, schedule, *more):
        prepare(self, clients, schedule, *more)
        for place, std in zip(schedule.order, self.noise_stds, strict=False):
            steps[clients.ids[place]] += schedule.steps[place]
            assert stds.setdefault(clients.ids[place], std) == std

    monkeypatch.setattr(private_gradients.PrivateGradients, "__init__", recorded)
    config = tabular.config(method, clients=8, rounds=6, **SAMPLED | keys)
    first = tabular.start(config, tmp_path)
    first.advance()
    run = tiny_run.finish(tabular.start(config, tmp_path, resume=True))

    for row in run.tables["clients"][-8:]:
        client, rate = row["client"], 1 / np.ceil(row["samples"] / 4)
        spent = epsilon(stds[client], rate, steps[client]) if steps[client] else 0
        assert row["privacy_epsilon"] == pytest.approx(spent, 1e-6)
        assert not steps[client] or 3.99 <= spent <= 4
    for finished in first, run:
        largest = {row["round"]: row["privacy_epsilon"] for row in finished.tables["rounds"]}
        for round in {row["round"] for row in finished.tables["clients"]}:
            rows = [row for row in finished.tables["clients"] if row["round"] == round]
            assert largest[round] == max(row["privacy_epsilon"] for row in rows)


def test_a_longer_run_is_calibrated_again_from_its_start():
    assert "privacy" in why_restart(tabular.config(rounds=8, **SAMPLED), 4)


def test_only_a_stated_calibration_leaves_a_budget_unspent():
    stated = {"privacy.calibration": "all_rounds"}
    keys = DP | {"regime.participation": 0.25, "rounds": 8}
    assert train(**keys).last()["privacy_epsilon"] == pytest.approx(4, abs=0.005)
    assert train(**keys | stated).last()["privacy_epsilon"] < 3.5
    default, calibrated = train(**DP), train(**DP, privacy__calibration="sampled_rounds")
    assert np.array_equal(models(default), models(calibrated))


@pytest.mark.parametrize(
    ("keys", "is_changed"),
    [
        ({}, True),
        ({"regime.participation": 1}, False),
        ({"privacy.epsilon": 0, "privacy.noise": 1}, False),
    ],
)
def test_the_default_calibration_changes_an_id_only_with_the_noise(keys, is_changed):
    default = tabular.config(**SAMPLED).replace(keys)
    stated = default.replace({"privacy.calibration": "all_rounds"})
    assert (default.run_id != stated.run_id) == is_changed


@pytest.mark.parametrize(
    ("keys", "rows", "warning"),
    [
        ({"data.partition": "iid", "data.clients": 1}, 40, ""),
        ({"data.clients": 1}, 10, "draws 1 of the data's 4 clients.*data.partition=iid"),
        ({"data.clients": 2, **UNSEEN}, 16, "draws 2 of the data's 3 clients"),
        ({"data.clients": 0, **UNSEEN}, 24, ""),
        ({"data.partition": "iid", "data.clients": 2}, 40, ""),
    ],
)
def test_a_run_says_when_it_leaves_out_natural_clients(keys, rows, warning):
    (x, y), test = tabular.dataset(40)
    data = {"data": ((x, y, np.arange(40) % 4), test), "data.partition": "natural"}
    run = tabular.start(tabular.config(**DP | data | keys))
    assert run.client_stats["samples"].sum() == rows
    texts = [text for text in run.warnings if "clients" in text]
    assert len(texts) == bool(warning)
    assert not warning or re.search(warning, texts[0])
