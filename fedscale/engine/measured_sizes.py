"""Keep the sizes of a client's state that the memory estimate has measured."""

from __future__ import annotations

from typing import Any

from fedscale.config import RunConfig
from fedscale.engine.footprint import PayloadSizes
from fedscale.engine.problems import learner_key

measured: dict[tuple[Any, ...], PayloadSizes] = {}
"""The sizes that have been measured, by architecture."""


def measured_sizes(run: RunConfig) -> PayloadSizes | None:
    """Return the sizes of a run's architecture, if they have been measured."""
    return measured.get(architecture_key(run)) if measured else None


def architecture_key(run: RunConfig) -> tuple[Any, ...]:
    """Return a cache key; runs with equal keys have client payloads of the same size."""
    # `run.flat()` has all settings; those of components have dotted keys, such as "local.lr". The
    # payload's size depends neither on real-valued hyperparameters, which sweeps vary most, nor on
    # the communication graph. The dataset is covered by `learner_key` below.
    component_settings = [
        (key, value)
        for key, value in run.flat().items()
        if "." in key and not isinstance(value, float) and not key.startswith(("data.", "graph."))
    ]
    # `learner_key` identifies the dataset and the model. The seed and the precision do not affect
    # the size, so they get fixed values.
    model_key = learner_key(run.model_copy(update={"seed": 0}), precision="")
    return (model_key, *component_settings)
