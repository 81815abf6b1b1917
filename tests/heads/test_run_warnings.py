"""A solver's warning is one of the run's warnings."""

from functools import partial

import pytest
from sklearn import mixture

import fedscale as fs


def test_an_ill_conditioned_gram_matrix_is_reported_once_and_stored(caplog):
    small = {"data.train_size": 40, "data.test_size": 10, "data.clients": 4, "head.lam": 1e-30}
    run = fs.run(fs.preset("afl", **small))
    assert caplog.text.count("ill-conditioned") == 1
    assert run.summary["warnings"].count("ill-conditioned") == 1


@pytest.mark.slow
def test_unconverged_mixtures_are_reported_once_and_stored(monkeypatch):
    small = {"data.train_size": 240, "data.test_size": 10, "data.clients": 2}
    config = fs.preset("fedpft", "offline", small | {"data.partition": "iid"})
    one_iteration = partial(mixture.GaussianMixture, max_iter=1)
    monkeypatch.setattr(mixture, "GaussianMixture", one_iteration)
    assert fs.run(config).summary["warnings"].count("did not converge") == 1
