"""benchmarks/peers.py: what the peers are given is this package's work."""

import sys
from pathlib import Path

import numpy as np
import pytest

import fedscale as fs

FOLDER = Path(__file__).parents[2] / "benchmarks"


@pytest.fixture
def peers(monkeypatch):
    monkeypatch.syspath_prepend(str(FOLDER))
    import peers

    return peers


def test_a_plain_loop_ends_with_this_packages_model(peers, tmp_path):
    """Two rounds of three mini-batches: rounding alone, before it flips a ReLU."""
    small = {"data.name": "fashion", "data.train_size": 200, "data.test_size": 10, "workers": 0}
    run = peers.configuration(4, 2).replace(small)
    peers.hand_over(run, tmp_path / "work.npz")
    loop = peers.measure(peers.SYSTEMS["loop"], Path(sys.executable), tmp_path / "work.npz")
    found = fs.run(run)
    assert len(loop.seconds) == 1 and loop.state.keys() == found.payload.keys()
    with np.load(tmp_path / "work.npz") as first:
        for name, value in found.payload.items():
            np.testing.assert_allclose(loop.state[name], value[0], atol=1e-5)
            assert np.abs(value[0] - first[f"first.{name}"]).max() > 1e-3
