"""Read a model file, and rebuild from its metadata the configuration that inference needs."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
from safetensors import SafetensorError, safe_open

from fedscale.config import ConfigError, RunConfig, build, recorded
from fedscale.data.base import Dirichlet
from fedscale.heads.base import Trained
from fedscale.merge.mean import Mean
from fedscale.regimes.server import Server


def read_model_file(path: Path) -> tuple[dict[str, np.ndarray], dict[str, str]]:
    """Return the tensors and the metadata of a saved model."""
    try:
        with safe_open(path, framework="np") as file:
            metadata = file.metadata() or {}
            # Another safetensors file may be too large to read.
            names = file.keys() if {"config", "samples"} <= metadata.keys() else []
            tensors = {name: file.get_tensor(name) for name in names}
    except (MemoryError, OSError, SafetensorError) as error:
        reason = str(error).partition("\n")[0]
        raise ConfigError(
            f"{path}: the model file cannot be read ({reason}); pass a file written by "
            "--save-model or fedscale.save_model"
        ) from None
    if "clients" not in tensors:
        raise ConfigError(
            f"{path}: this is not a fedscale model file; create one with --save-model"
        )
    return tensors, metadata


def inference_config(settings: dict[str, Any], backbone: Any, input_format: Any) -> RunConfig:
    """Build a minimal run configuration from the model and task settings of a saved file."""
    # `restore_component` rebuilds a component from its saved settings. `backbone` is the user's
    # definition of a custom model, or None.
    values = {"backbone": recorded.restore_component("backbone", settings["backbone"], backbone)}
    for slot in settings.keys() & {"prompts", "lora"}:
        values[slot] = recorded.restore_component(slot, settings[slot])
    # The head's weights come from the file, so it does not matter how the run computed them.
    values["head"] = Trained(normalise=settings["head"]["normalise"])
    task = _built_in_task(settings.get("task", {"name": "classes"}), input_format)
    # A configuration must have data, an aggregation rule and a protocol. Inference uses none of
    # them, so `Dirichlet`, `Mean` and `Server` are placeholders, and so is the data's hash.
    base = {
        "merge": Mean(),
        "regime": Server(),
        "seed": settings["seed"],
        "data": Dirichlet(name="samples", sha256="0" * 64, masks=task["name"] == "segmentation"),
        "task": recorded.restore_component("task", task),
        "precision": settings["precision"],
    }
    return build(base, values)


def _built_in_task(task: dict[str, Any], input_format: Any) -> dict[str, Any]:
    """Return a saved task's settings or, for a custom task, those of a matching built-in one.

    Inference does not need a custom task's loss, so its code does not have to be available.
    """
    is_custom = bool(task.get("code"))  # the hash of a custom task's code
    if not is_custom:
        return task
    if len(input_format.get("targets", ())) == 2:  # Each target is a mask (height, width).
        return {"name": "segmentation", "ignore_index": task.get("ignore_index", 255)}
    if input_format.get("unit") is not None:  # Only regression standardizes its targets.
        return {"name": "numbers"}  # the stored name of regression
    return {"name": "classes"}  # the stored name of classification
