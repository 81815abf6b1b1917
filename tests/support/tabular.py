"""Millisecond runs of a linear model on tabular data, with any number of in-process workers."""

import numpy as np

import fedscale as fs
from fedscale.engine.client_actors import InlinePool
from fedscale.engine.orchestrator import RoundOrchestrator, Sink
from fedscale.engine.problems import load_problem
from fedscale.engine.worker import ClientWorker

FEATURES, CLASSES = 6, 3


def dataset(samples):
    x = np.random.default_rng(0).standard_normal((samples + 60, FEATURES), np.float32)
    y = x[:, :CLASSES].argmax(1)
    return (x[60:], y[60:]), (x[:60], y[:60])


def config(method="fedavg", clients=12, per_client=10, **overrides):
    """Return a run with full-batch local steps, so that a reference needs no batch order."""
    keys = {
        "data": dataset(clients * per_client),
        "data.clients": clients,
        "data.partition": "lognormal" if per_client >= 10 else "iid",
        "local.batch_size": 1000,
        "local.epochs": 2,
        "local.lr": 0.1,
        "rounds": 4,
        "eval_every": 2,
        "cpus_per_worker": 1,
    }
    if "backbone" not in overrides:
        keys["backbone.name"] = "linear"
    run = fs.preset(method, "offline", keys | overrides)
    if run.privacy and "privacy.randomness" not in overrides:
        return run.replace({"privacy.randomness": "seed"})  # Runs with equal noise can be compared.
    return run


def start(run, root="", resume=False, device="cpu"):
    problem, pool = load_problem(run), InlinePool(1, "cpu")
    pool.workers = [ClientWorker(1, device) for _ in run.blocks()]
    return RoundOrchestrator(run, problem, problem.dataset, pool, Sink(str(root), "tiny"), resume)


def assert_close(actual, expected, tolerance=2e-6):
    assert set(actual) == set(expected)
    for name in expected:
        np.testing.assert_allclose(actual[name], expected[name], atol=tolerance, err_msg=name)
