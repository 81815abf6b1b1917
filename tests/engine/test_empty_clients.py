"""Clients without samples, and rounds whose whole cohort has none."""

from itertools import pairwise

import numpy as np
import pytest

import fedscale as fs
from fedscale.regimes.base import sample_clients
from tests.engine.test_methods import config, run
from tests.support.tiny_run import finish

pytestmark = pytest.mark.usefixtures("small_transformers")


class Greedy(fs.Data):
    """Give all samples to the first client."""

    def split(self, labels, clients, rng):
        return [np.arange(len(labels))] + [np.arange(0)] * (clients - 1)


ONE_HOLDS_ALL = Greedy(name="fashion", clients=4, train_size=40, test_size=10)
SAMPLED = ["pfpt", "fedprompt", "fedotp", "fedavg", "fedprox", "scaffold", "feddyn", "ditto"]


@pytest.mark.slow_except("pfpt")
@pytest.mark.parametrize("method", SAMPLED)
def test_a_round_without_samples_is_idle(method):
    c = config(method, data=ONE_HOLDS_ALL, rounds=6, **{"regime.participation": 0.25})
    session, states = run(c), []
    while not session.done:
        row = session.advance()
        assert not any(value != value for value in row.values())
        states.append({name: value.copy() for name, value in session.payload().items()})
    idle = [not sample_clients(c, 0.25, number)[0] for number in range(2, 7)]
    same = [
        all(np.array_equal(old[name], new[name]) for name in old) for old, new in pairwise(states)
    ]
    assert same == idle and 0 < sum(idle) < 5


EVERY_KIND = ["dfrost_pp", "tthf", "afl", "fedcgs", "fedavg_oneshot", "dense", "coboosting"]
EVERY_KIND += ["scaffold", "feddyn", "ditto", "dfedavgm", "tracking", "d2", "ntkdfl"]


@pytest.mark.slow_except("afl", "feddyn")
@pytest.mark.parametrize("method", EVERY_KIND)
def test_clients_without_samples_spread_no_nan(method):
    result = finish(run(config(method, data=ONE_HOLDS_ALL, rounds=1)))
    assert (result.client_stats["samples"] == 0).sum() >= 3
    assert all(np.isfinite(value).all() for value in result.payload().values())
    assert not any(value != value for row in result.tables["rounds"] for value in row.values())
