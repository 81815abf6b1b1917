"""Drive `--search optuna` as Ray Tune does, but without training."""

import math

from fedscale.sweep import Axis, Request, Sweep
from fedscale.sweep.execution.dispatcher import Dispatcher
from fedscale.sweep.planning.plan import Plan
from fedscale.sweep.proposers.trials import SearchTrials

COMPLETED = {"score": 0.5, "done": True, "conclusive": True}
"""The last result of a completed run."""


def make_plan(folder, samples=4, grid=None, **options):
    """Plan a search for FedAvg with one seed, by default over the learning rate."""
    sweep = Sweep("fedavg", grid=grid or {"local.lr": Axis(low=0.01, high=1)}, **options)
    search = {"search": "optuna", "num_samples": samples, "seeds": (0,)}
    return Plan.make(sweep, Request(results=str(folder), address="local", **search))


def dispatcher_of(plan, width=lambda: math.inf):
    return Dispatcher([SearchTrials(plan, width)], prepare=lambda run: None)
