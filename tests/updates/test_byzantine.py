"""Simulated attacks, compared with ByzFL on the updates of a real round."""

import byzfl
import numpy as np
import pytest
import torch

import fedscale as fs
from tests.support import tabular
from tests.updates.support import change, local_updates, start, train

LAST_THREE = {"attack__fraction": 0.25, "attack__placement": "last"}


@pytest.fixture(scope="module")
def updates():
    return local_updates()


@pytest.mark.parametrize(
    ("attack", "reference", "seen"),
    [
        ({"name": "alie"}, byzfl.ALittleIsEnough(), slice(9)),
        ({"name": "ipm"}, byzfl.InnerProductManipulation(), slice(9)),
        ({"name": "ipm", "scale": 1}, byzfl.SignFlipping(), slice(9)),
        ({"name": "mimic", "target": 2}, byzfl.Mimic(2), slice(9)),
        ({"name": "sign_flip"}, byzfl.SignFlipping(), slice(9, 12)),
    ],
)
def test_attacks_agree_with_byzfl(attack, reference, seen, updates):
    moved = change(attack=attack, regime__average="uniform", workers=2, **LAST_THREE)[0]
    np.testing.assert_allclose(
        moved, (updates[:9].sum(0) + 3 * reference(updates[seen])) / 12, atol=1e-6
    )


def test_gossip_applies_attack_and_rule_to_each_neighbourhood(updates):
    keys = {"attack__name": "ipm", "merge__name": "median", **LAST_THREE}
    weights, moved = next(start("dpsgd", **keys).steps).weights, change("dpsgd", **keys)
    for client in range(9):
        heard = np.flatnonzero(weights[client])
        seen = updates[heard]
        seen[heard >= 9] = byzfl.InnerProductManipulation()(seen[heard < 9])
        np.testing.assert_allclose(moved[client], byzfl.Median()(seen), atol=1e-6)


def test_gaussian_updates_have_the_requested_scale():
    attack = tabular.config(attack={"name": "gaussian", "scale": 3}).attack
    noise = attack.corrupt(torch.ones(10_000), np.random.default_rng(0))
    assert [float(noise.mean()), float(noise.std())] == pytest.approx([0, 3], abs=0.1)


def test_only_faulty_clients_train_on_flipped_labels():
    context = start(attack__name="label_flip", workers=2, **LAST_THREE).pool.workers[1].context
    for ids in [7, 10], [2, 11]:  # The second pair includes another worker's client.
        me = context.view(np.array(ids), fs.Payload(), uses_data=True)
        honest, faulty = (me.dataset.train.labels[rows] for rows in me.rows)
        assert me.data.labels[me.data.rows[0]].tolist() == honest.tolist()
        assert me.data.labels[me.data.rows[1]].tolist() == (2 - faulty).tolist()


def test_mimic_keeps_its_target():
    runs = (train(attack__name="mimic", rounds=rounds, **LAST_THREE) for rounds in (1, 2, 5))
    (target,) = {run.payload()["kept.attack.target"][0] for run in runs}
    assert 0 <= target < 9
