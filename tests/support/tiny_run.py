"""A run small enough for tests, on real images and the real code path."""

from dataclasses import replace
from functools import lru_cache

import numpy as np
import pandas as pd

from fedscale.config import RunConfig, preset
from fedscale.engine.client_actors import InlinePool
from fedscale.engine.orchestrator import RoundOrchestrator, Sink
from fedscale.engine.problems import Problem, load_problem

KEYS = {
    "rounds": 3,
    "eval_every": 2,
    "precision": "float32",
    "backbone.weights": "random",
    "data.clients": 8,
    "data.train_size": 40,
    "data.test_size": 10,
    "graph.degree": 3,
    "merge.steps": 5,
    "prompts.count": 3,
    "local.epochs": 1,
}
ONE_DOMAIN = {"data.name": "fashion", "data.partition": "iid"}
"""A quarter of the images, for other processes, which cannot use `small_transformers`."""
TIMES = ["train_seconds", "merge_seconds", "measure_seconds", "start", "seconds"]


def config(method: str = "dfrost", keys=KEYS, **overrides) -> RunConfig:
    """Return a method's configuration with `overrides` and the applicable `keys`.

    Inapplicable overrides raise an error, as on the command line.
    """
    run = preset(method, "offline", {**keys, **overrides}, spare := [])
    strict = preset
    return run if not overrides.keys() & spare else strict(method, "offline", overrides)


def words(**overrides) -> list[str]:
    """Return the same settings as key=value command-line arguments."""
    return [f"{key}={value}" for key, value in {**KEYS, **overrides}.items()]


@lru_cache(maxsize=2)
def _problem(key) -> Problem:
    return load_problem(config())


def problem() -> Problem:
    return _problem(0)


def orchestrator(c: RunConfig, root: str = "", resume: bool = False) -> RoundOrchestrator:
    pool = InlinePool(1, "cpu")
    sink = Sink(root, "tiny" if root else "")
    loaded = problem() if c.prompts else replace(problem(), weights={})  # No frozen backbone.
    return RoundOrchestrator(c, loaded, loaded.dataset, pool, sink, resume)


def finish(run: RoundOrchestrator) -> RoundOrchestrator:
    while not run.done:
        run.advance()
    return run


def execute(run: RoundOrchestrator, step) -> dict:
    """Execute one step without evaluation or checkpoint, and return its row of `rounds`."""
    return run.executor.collect(run.executor.submit(step))


def untimed(frame: pd.DataFrame) -> pd.DataFrame:
    return frame.drop(columns=[name for name in TIMES if name in frame.columns])


def same(a: dict[str, np.ndarray], b: dict[str, np.ndarray]) -> bool:
    return a.keys() == b.keys() and all(np.array_equal(a[key], b[key]) for key in a)


def assert_order_is_irrelevant(*configs: RunConfig) -> None:
    """Check that each run gives the same model on a worker that has run the others before."""

    def model(c, pool):
        loaded = load_problem(c)
        return finish(RoundOrchestrator(c, loaded, loaded.dataset, pool, Sink("", ""))).payload()

    shared = InlinePool(1, "cpu")
    expected = [model(c, InlinePool(1, "cpu")) for c in configs]
    for index in (*range(len(configs)), 0):
        assert same(model(configs[index], shared), expected[index]), configs[index].run_id
