"""The matched mean: its properties, POT's barycenter from the same start, and whole rounds."""

import numpy as np
import ot
import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from scipy.spatial.distance import cdist

from fedscale.merge.matched import MatchedMean, matched_mean
from fedscale.papers import PAPERS
from fedscale.papers.report.experiments import Experiments
from fedscale.papers.report.trials import tuned_cell
from tests.support.tiny_run import config, finish, orchestrator
from tools.manual.published import resolve_command

SIZES = {"seed": st.integers(0, 999), "senders": st.integers(1, 7), "count": st.integers(1, 10)}


def draw(seed, senders, count, drift, equal):
    rng = np.random.default_rng(seed)
    sets = rng.normal(size=(count, 192)) + drift * rng.normal(size=(senders, count, 192))
    weights = ot.unif(senders) if equal else rng.dirichlet(np.ones(senders))
    return sets, np.stack([rng.permutation(one) for one in sets]), weights


def cost(prompts, sets, weights):
    return weights @ [ot.emd2([], [], cdist(prompts, one, "sqeuclidean")) for one in sets]


def pot_from_the_mean(sets, weights):
    masses = [ot.unif(sets.shape[1])] * len(sets)
    mean = np.tensordot(weights, sets, 1)
    return ot.lp.free_support_barycenter(list(sets), masses, mean, weights=weights)


@given(**SIZES, drift=st.sampled_from([0, 0.01, 0.1]), equal=st.booleans())
def test_shuffles_of_separated_prompts_are_undone(seed, senders, count, drift, equal):
    sets, shuffled, weights = draw(seed, senders, count, drift, equal)
    distances = cdist(np.tensordot(weights, sets, 1), matched_mean(shuffled, weights))
    assert distances.min(1).max() < 1e-9


@pytest.mark.parametrize("drift", [0, 0.2])
def test_a_swap_by_half_of_the_senders_does_not_blend_two_prompts(drift):
    sets, _, weights = draw(0, 2, 5, drift, equal=True)
    swapped = np.stack([sets[0], sets[1, [1, 0, 2, 3, 4]]])
    assert cdist(sets.mean(0), matched_mean(swapped, weights)).min(1).max() < 1e-9


@given(**SIZES, drift=st.floats(0, 10), equal=st.booleans())
@example(seed=0, senders=6, count=10, drift=2.5, equal=True)
def test_the_cost_never_exceeds_that_of_the_mean(seed, senders, count, drift, equal):
    *both, weights = draw(seed, senders, count, drift, equal)
    for sets in both:
        limit = cost(np.tensordot(weights, sets, 1), sets, weights)
        assert cost(matched_mean(sets, weights), sets, weights) <= limit + 1e-9


@pytest.mark.parametrize("seed", range(3))
def test_pot_finds_the_same_prompts_from_the_mean(seed):
    sets, _, weights = draw(seed, 6, 10, drift=5, equal=False)
    sets = sets[..., :8]  # In few dimensions, the matching changes several times.
    np.testing.assert_allclose(matched_mean(sets, weights), pot_from_the_mean(sets, weights))


def test_diverged_prompts_stay_non_finite():
    assert np.isnan(matched_mean(np.full((2, 3, 4), np.nan), ot.unif(2))).all()


def test_rounds_on_an_irregular_graph_use_the_mixing_weights(small_transformers):
    degrees = set()

    class Checked(MatchedMean):
        def merge(self, neighbourhood):
            merged = super().merge(neighbourhood)
            for weights, actual in zip(neighbourhood.weights, merged["prompts"], strict=True):
                sets = neighbourhood.received["prompts"][weights != 0].double().numpy()
                degrees.add(len(sets) - 1)
                expected = pot_from_the_mean(sets, weights[weights != 0].double().numpy())
                np.testing.assert_allclose(actual, expected, atol=1e-6)
            return merged

    keys = {"prompts.init": "per_client", "graph.link_drop": 0.6, "local.steps": 1}
    finish(orchestrator(config(merge=Checked(), rounds=1, **keys)))
    assert {0, 1, 2} <= degrees


@pytest.mark.slow
def test_the_tuned_sweep_has_the_design_of_the_cpu_scale():
    plan = resolve_command("fedscale sweep dfrost_matched_tuned --scale pretrained --seeds 0")
    declared = tuned_cell(Experiments(PAPERS["dfrost"], "cpu"), "D-FROST").config
    assert declared.replace({"eval_every": 40}).run_id in plan.run_ids
