"""The balanced barycenter, against SciPy's assignment solver and a plain Sinkhorn loop."""

import numpy as np
import pytest
from scipy.optimize import linear_sum_assignment
from scipy.spatial.distance import cdist
from scipy.special import logsumexp

import fedscale as fs
from fedscale.merge.barycenter import SINKHORN_STEPS, _misplaces_mass, barycenter
from tests.support import tabular

SETS, WEIGHTS = np.random.default_rng(0).normal(size=(3, 5, 4)), np.array([0.2, 0.5, 0.3])


def project(center, points, epsilon):
    cost = cdist(center, points, "sqeuclidean") / 2
    if not epsilon:
        return points[linear_sum_assignment(cost)[1]]
    plan = np.exp(-cost / epsilon)
    for _ in range(500):
        plan /= plan.sum(0)
        plan /= plan.sum(1, keepdims=True)
    return plan @ points


@pytest.mark.parametrize("epsilon", [0, 1.0])
def test_iterations_match_an_independent_solver(epsilon):
    center = SETS[0]
    for _ in range(4):
        center = np.tensordot(WEIGHTS, [project(center, each, epsilon) for each in SETS], 1)
    np.testing.assert_allclose(barycenter(SETS, WEIGHTS, epsilon, 4), center, atol=1e-5)


@pytest.mark.parametrize("epsilon", [0, 1e-6])
def test_the_order_of_a_senders_prompts_does_not_matter(epsilon):
    sets = np.stack([SETS[0], SETS[0][::-1] + 0.1, np.roll(SETS[0], 2, 0)])
    np.testing.assert_allclose(barycenter(sets, WEIGHTS, epsilon, 20), SETS[0] + 0.05, atol=1e-6)


@pytest.mark.slow_except("dfrost")
@pytest.mark.parametrize("method", ["dfrost", "fedopal_restat"])
def test_prompts_that_stay_aligned_are_averaged(method):
    images = np.random.default_rng(0).integers(256, size=(30, 8, 8, 3), dtype=np.uint8)
    keys = {"data": (images, np.arange(30) % 2), "data.partition": "iid", "rounds": 1, "workers": 2}
    spreads = []
    for rule in ("mean", "barycenter"):
        run = fs.preset(method, "offline", keys | {"merge.name": rule, "local.prompt_lr": 0.003})
        orchestrator = tabular.start(run)
        while not orchestrator.done:
            row = orchestrator.advance()
        spreads.append([row["prompt_spread"], row["consensus_error"]])
    assert spreads[1] == pytest.approx(spreads[0], rel=1e-4)


@pytest.mark.parametrize("epsilon", [0.001, 0.01, 0.3, 1.0])
def test_misplaced_mass_is_found_exactly_if_the_plans_are_unbalanced(epsilon):
    def imbalance(points):
        log_plan = -cdist(SETS[0], points, "sqeuclidean") / (2 * epsilon)
        for _ in range(SINKHORN_STEPS):
            log_plan -= logsumexp(log_plan, 0)
            log_plan -= logsumexp(log_plan, 1, keepdims=True)
        return np.abs(np.exp(log_plan).sum(0) - 1).max()

    prompts = barycenter(SETS, WEIGHTS, epsilon, 1)
    assert _misplaces_mass(prompts, SETS, WEIGHTS) == (max(map(imbalance, SETS)) > 0.01)


@pytest.mark.slow_except("1e-06-1")
@pytest.mark.parametrize(("epsilon", "count"), [(1e-6, 1), (0.1, 0), (0, 0)])
def test_an_unconverged_solver_warns_once_per_run(epsilon, count):
    images = np.random.default_rng(0).integers(256, size=(15, 8, 8, 3), dtype=np.uint8)
    keys = {"data": (images, np.arange(15) % 2), "data.partition": "iid", "data.clients": 3}
    keys |= {"merge.name": "barycenter", "merge.epsilon": epsilon, "merge.steps": 1}
    keys |= {"graph.name": "complete", "prompts.init": "per_client", "local.steps": 1}
    keys |= {"backbone.name": "skills"}
    run = fs.run(fs.preset("dfrost", "offline", keys | {"rounds": 2, "cpus_per_worker": 1}))
    assert run.summary["warnings"].count("did not converge") == count
