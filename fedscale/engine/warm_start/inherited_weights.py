"""Turn a saved run into the model on which another choice of trained layers builds.

Checkpoints hold only trained tensors. A run that freezes saved tensors therefore names its saved
run in its input format, and reads that run again to rebuild its model.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from fedscale.config import ConfigError, RunConfig
from fedscale.config.warm_start import WarmStart
from fedscale.core.payload import BUFFERS
from fedscale.models.inherited import PREFIXES, InheritedWeights
from fedscale.models.lora import LoRA
from fedscale.models.problem import Problem
from fedscale.models.saved_weights import FROZEN_SOURCE, SavedWeights, digest, locate_source
from fedscale.store.checkpoints.state import Block
from fedscale.updates.faulty import faulty_mask

_RESIDUALS = (f"{BUFFERS}.lora.", f"{BUFFERS}.alike.lora.")
LORA_PREFIXES = ("lora.", *_RESIDUALS)


def for_seed(candidates: Sequence[SavedWeights], seed: int) -> SavedWeights:
    """Return the saved run with this seed. Seeds without a match are spread over the saved runs."""
    with_same_seed = (saved for saved in candidates if saved.seed == seed)
    return next(with_same_seed, candidates[seed % len(candidates)])


def average_model(saved: SavedWeights) -> Block:
    """Return the mean of the honest clients' saved models, with one row per tensor."""
    block = dict(saved.models)
    if saved.count == 1:
        return block
    fraction = saved.settings.get("attack.fraction", 0)
    placement = saved.settings.get("attack.placement", "last")
    is_honest = ~faulty_mask(saved.seed, saved.count, fraction, placement)
    for name, rows in saved.models.items():
        if len(rows) > 1:
            mean = rows[is_honest].mean(axis=0, dtype=np.float64, keepdims=True)
            block[name] = mean.astype(rows.dtype)
    return block


def with_inherited_weights(run: RunConfig, problem: Problem) -> Problem:
    """Return the problem from which the run's model is built."""
    if not problem.saved_weights:
        return problem
    saved = for_seed(problem.saved_weights, run.seed)
    return replace(problem, _inherited=_inherited(saved, getattr(run.backbone, "train", "")))


def _inherited(saved: SavedWeights, train: str) -> InheritedWeights:
    """Return the saved model for a run with `backbone.train=train`. Only LoRA keeps adapters."""
    weights = InheritedWeights(dict(saved.frozen))
    if saved.source:
        weights = _inherited(saved.source, saved.settings["backbone.train"])
    model = {name: rows[0, ...] for name, rows in average_model(saved).items()}
    for name, value in model.items():
        if name.startswith("head."):
            weights.head[name] = value
        for prefix in PREFIXES:
            if name.startswith(prefix) and not name.startswith(_RESIDUALS):
                weights.tensors[name.removeprefix(prefix)] = value
                weights.updates.pop(name.removeprefix(prefix), None)
    if train != "lora":
        for path in adapted_paths(model):
            weights.updates[path] = weights.updates.get(path, 0) + _lora_update(saved, model, path)
    return weights


def adapted_paths(model: Block) -> list[str]:
    """Return the paths of the weights for which `model` has both LoRA factors."""
    factors = [name for name in model if name.startswith("lora.") and name.endswith("weight.a")]
    return [name.removeprefix("lora.").removesuffix(".a") for name in factors]


def _lora_update(saved: SavedWeights, model: Block, path: str) -> np.ndarray:
    a = model[f"lora.{path}.a"]
    product = np.tensordot(model[f"lora.{path}.b"], a, axes=1)
    residual = sum(model.get(prefix + path, 0) for prefix in _RESIDUALS)
    scale = LoRA(alpha=saved.settings.get("lora.alpha", 0)).scale(rank=len(a))
    return np.asarray(scale * (product + residual))


def describe_source(run: RunConfig, problem: Problem, learner: Any) -> dict[str, Any]:
    """Return the entry of the input format that says where the frozen weights come from, if any."""
    if not (problem.saved_weights and getattr(learner, "_frozen_entries", ())):
        return {}
    saved = for_seed(problem.saved_weights, run.seed)
    return {FROZEN_SOURCE: {"run": saved.run_id, "sha256": digest([saved])}}


def load_source(path: str, input_format: Mapping[str, Any]) -> tuple[SavedWeights, ...]:
    """Return the saved run at `path` whose weights a finished run has frozen, or ()."""
    if FROZEN_SOURCE not in input_format:
        return ()
    try:
        saved = WarmStart(path=path, **input_format[FROZEN_SOURCE])._load(test_client="")
    except ConfigError:
        raise ConfigError(
            f"warm_start.path={path}: the model's frozen weights come from a run that is no longer "
            "there; restore that run, or use a file from --save-model"
        ) from None
    return with_sources(saved)


def with_sources(candidates: Sequence[SavedWeights]) -> tuple[SavedWeights, ...]:
    """Add to each saved run the run whose weights it has frozen. A model file contains these."""
    result = []
    for saved in candidates:
        path = saved.settings.get("warm_start.path", "")
        if saved.folder:
            path = locate_source(path, saved.input_format, saved.folder)
        sources = () if saved.frozen else load_source(path, saved.input_format)
        result.append(replace(saved, source=sources[0]) if sources else saved)
    return tuple(result)
