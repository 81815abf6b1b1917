"""In gossip, the radius of centered clipping follows the neighbours' distances."""

import numpy as np
import pytest
import torch

import fedscale as fs
from fedscale.merge.robust import CenteredClip

RING = {"backbone.name": "linear", "graph.name": "ring", "eval_every": 1000, "cpus_per_worker": 1}
CLIPS = {"merge.name": "centered_clip"}


def accuracy(settings):
    return fs.run(fs.preset("dpsgd", overrides=RING | settings)).summary["accuracy_mean"]


@pytest.mark.parametrize("neighbours", [1, 2, 3, 4, 7])
def test_the_radius_is_the_lower_median_of_the_neighbours_distances(neighbours):
    others = torch.randn(neighbours, 5, generator=torch.Generator().manual_seed(0))
    updates = torch.cat([torch.zeros(1, 5), others])
    radius = float(np.quantile(others.norm(dim=1), 0.5, method="lower"))
    expected = CenteredClip(tau=radius).aggregate(updates, len(updates))
    torch.testing.assert_close(CenteredClip(tau=0).aggregate(updates, len(updates)), expected)


def test_an_attacker_among_two_neighbours_cannot_enlarge_the_radius():
    updates = torch.tensor([[0.0, 0.0], [1.0, 0.0], [0.0, 1e9]])
    assert CenteredClip(tau=0).aggregate(updates, 3).norm() < 2


def test_equal_models_stay_where_they_are():
    assert not CenteredClip(tau=0).aggregate(torch.zeros(3, 2), 3).any()


def test_honest_clients_mix_about_as_well_as_with_the_mean():
    averaged = accuracy({})
    assert accuracy(CLIPS | {"merge.tau": 0.1}) < averaged - 0.1
    assert accuracy(CLIPS) == pytest.approx(averaged, abs=0.03)
