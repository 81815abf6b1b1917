"""Loads a safetensors file into a model and checks that every parameter matches."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from safetensors import SafetensorError, safe_open
from torch import Tensor, nn

from fedscale.core.containers.mappings import select_prefix
from fedscale.models.prompted.transformers import from_transformers

State = dict[str, Tensor]
STATISTICS = ("running_mean", "running_var")
"""Buffers that must be in the file. All other buffers are determined by the architecture."""

RESIZED = re.compile("patch_embed|pos_embed|relative_position")
"""Matches the tensors whose shape depends on the image or patch size."""
_MAX_PREFIX_DEPTH = 4
"""The most wrappers that may enclose the model in a file; `module.encoder.` counts as two."""


class WeightsMismatchError(ValueError):
    """The file's tensors do not match the model. The message lists the differences."""


def load_into(module: nn.Module, file: Path, spare: bool = False) -> State:
    """Load a weights file, as float32, into a model that has no classifier.

    Args:
        module: a timm or bundled model.
        file: a safetensors file. Tensor names may be the model's (optionally with a prefix such as
            `module.`), those of `transformers`, or any that timm can convert.
        spare: whether to ignore unexpected tensors. A classifier is always ignored.

    Returns:
        All tensors of the file under the model's names, including those of its head.

    Raises:
        WeightsMismatchError: a tensor is missing, unexpected or has the wrong shape.
    """
    try:
        # `from_transformers` renames the tensors of a `transformers` checkpoint.
        state = _strip_prefix(from_transformers(_read(file)), module)
    except (SafetensorError, RuntimeError) as error:
        raise WeightsMismatchError(" ".join(str(error).split())[:200]) from None
    if not _required_names(module) <= state.keys():
        state = _convert_names(state, module)
    expected = module.state_dict()
    body = {
        name: value
        for name, value in state.items()
        if name in expected or not _is_classifier(name, module)
    }
    _check_names_and_shapes(body, module, spare)
    module.load_state_dict(body, strict=False)  # constant buffers may be missing
    return state


def _read(file: Path) -> State:
    with safe_open(file, framework="pt") as opened:
        names = list(opened.keys())
        # Only the files of `--save-model` have both this tensor and this metadata key.
        if "clients" in names and "samples" in (opened.metadata() or {}):
            raise WeightsMismatchError(
                "the file was written by --save-model and holds a run's client models, not "
                "pretrained weights; open it with fedscale.load_model"
            )
        state = {name: opened.get_tensor(name) for name in names}
    return {
        name: value.float() if value.is_floating_point() else value for name, value in state.items()
    }


def _required_names(module: nn.Module) -> set[str]:
    """Return the names of the model's parameters and running statistics."""
    buffers = {name for name, _ in module.named_buffers() if name.endswith(STATISTICS)}
    return buffers | {name for name, _ in module.named_parameters()}


def _strip_prefix(state: State, module: nn.Module) -> State:
    """Remove a wrapper's prefix, such as `module.`, from the keys of a loaded state dict.

    The prefix that matches the most tensors of the model is chosen. Tensors without that prefix,
    such as a separate head or optimizer state, are dropped.
    """
    required = _required_names(module)
    candidates = {""}
    for name in state:
        parents = name.split(".")[:-1][:_MAX_PREFIX_DEPTH]
        for depth in range(1, len(parents) + 1):
            candidates.add(".".join(parents[:depth]) + ".")

    def matching_tensors(prefix: str) -> int:
        return sum(prefix + name in state for name in required)

    prefix = max(sorted(candidates, key=len), key=matching_tensors)  # the shortest wins a tie
    return select_prefix(state, prefix)


def _convert_names(state: State, module: nn.Module) -> State:
    """Convert tensor names with timm's checkpoint filter for this architecture, if it has one."""
    convert: Callable[[State, Any], State] | None
    convert = getattr(sys.modules[type(module).__module__], "checkpoint_filter_fn", None)
    if convert is None:
        return state
    original_storages = {value.untyped_storage().data_ptr() for value in state.values()}
    try:
        state = convert(dict(state), module)
    except RuntimeError, LookupError, ValueError, AttributeError, TypeError:
        return state  # The format is unknown, and the caller reports the mismatch.
    for name, value in state.items():
        # timm would silently resize the patch and position embeddings of a different model.
        is_new_tensor = value.untyped_storage().data_ptr() not in original_storages
        if RESIZED.search(name) and is_new_tensor:
            raise WeightsMismatchError(
                f"{name} was trained for a different image or patch size; use weights saved from"
                " a model with the same image and patch size"
            )
    return state


def _check_names_and_shapes(state: State, module: nn.Module, allow_unexpected: bool) -> None:
    """Check that the loaded state dict `state` has the tensor names and shapes of `module`.

    Raise a WeightsMismatchError otherwise.
    """
    expected = module.state_dict()
    required_names = _required_names(module)
    wrong_shapes = [
        f"{name} is {tuple(state[name].shape)} instead of {tuple(value.shape)}"
        for name, value in expected.items()
        if name in state and state[name].shape != value.shape
    ]
    missing = [name for name in expected if name in required_names and name not in state]
    unexpected = [] if allow_unexpected else [name for name in state if name not in expected]
    mismatches = []
    if missing:
        mismatches.append(
            f"lacks {len(missing)} of the {len(required_names)} tensors{_examples(missing)}"
        )
    if wrong_shapes:
        mismatches.append(f"has {len(wrong_shapes)} with the wrong shape{_examples(wrong_shapes)}")
    if unexpected:
        mismatches.append(f"has {len(unexpected)} unexpected{_examples(unexpected)}")
    if mismatches:
        raise WeightsMismatchError(
            f"the file {', '.join(mismatches)}; use weights saved from the same architecture"
        )


def _examples(names: Sequence[str]) -> str:
    shown = [*names[:2], "…"] if len(names) > 2 else names
    return f" ({', '.join(shown)})"


def _is_classifier(name: str, module: Any) -> bool:
    """Return whether the named tensor belongs to a timm model's classifier."""
    names = getattr(module, "pretrained_cfg", {}).get("classifier") or ()
    layers = (names,) if isinstance(names, str) else names
    return name.partition(".")[0] in {layer.partition(".")[0] for layer in layers}
