"""Compute the outputs of a model's first layers only once, if training leaves them unchanged.

This applies only to an `nn.Sequential` whose first layers are known to be deterministic, to treat
each sample separately, and to have no state or hooks. Results change only by rounding.

`client.train` uses this when it trains only the last layers for several epochs, as FedRep does with
its head. `Samples` is a dataset whose `load(rows)` returns a whole batch.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor, nn

from fedscale.algorithms.runtime.loader import Samples
from fedscale.core.introspection.classes import is_builtin_class
from fedscale.core.torch_internals import call_hooks, describe_global_hooks, was_compiled_in_place
from fedscale.local.batch_loading import load_rows
from fedscale.models.fast.layers import has_own_forward

MAX_BYTES = 2**28
"""Outputs that need more memory than this are not cached."""
_MIN_BATCH_SIZE = 64
"""The fixed layers keep no activations, so they can take larger batches than training does."""
_NON_SPATIAL = nn.Linear, nn.ReLU, nn.LeakyReLU, nn.GELU, nn.SiLU, nn.Tanh, nn.Sigmoid, nn.Identity
_SPATIAL = nn.Conv2d, nn.MaxPool2d, nn.AvgPool2d, nn.AdaptiveAvgPool2d


def split_off_fixed_layers(
    model: nn.Module, trained: Sequence[Tensor], samples: Samples, batch_size: int
) -> tuple[nn.Module, Samples] | None:
    """Return the other layers of a model and their inputs, or None if the shortcut does not apply.

    `trained` has the parameters that will change.
    """
    has_global_hooks = bool(describe_global_hooks(of_optimizers=False))
    if type(model) is not nn.Sequential or has_global_hooks or not _is_unmodified(model):
        return None
    layers = list(model)
    trained_ids = {id(parameter) for parameter in trained}
    unfixed_indices = (
        index for index, layer in enumerate(layers) if not _is_fixed(layer, trained_ids)
    )
    fixed_count = next(unfixed_indices, 0)  # If all layers are fixed, none is split off.
    fixed_layers = layers[:fixed_count]
    if not any(list(layer.parameters()) for layer in fixed_layers):
        return None  # Layers without weights are too cheap to be worth the memory.

    outputs = []
    targets = []
    size = max(batch_size, _MIN_BATCH_SIZE)
    for start in range(0, len(samples), size):
        x, y = samples.load(np.arange(start, min(start + size, len(samples))))
        for layer in fixed_layers:
            batched_ndim = 4 if isinstance(layer, _SPATIAL) else 2
            if not isinstance(x, Tensor) or x.ndim < batched_ndim:
                return None  # The layer would not treat the first axis as the batch.
            with torch.no_grad():
                x = layer(x)
        if not isinstance(x, Tensor) or x[0].nbytes * len(samples) > MAX_BYTES:
            return None
        outputs.append(x)
        targets.append(y)
    features = torch.cat(outputs)
    labels = torch.cat(targets)

    def load(rows: np.ndarray) -> tuple[Tensor, Tensor]:
        return load_rows(features, rows), load_rows(labels, rows)

    cached = Samples(len(features), load)
    return nn.Sequential(*layers[fixed_count:]), cached


def _is_unmodified(layer: nn.Module) -> bool:
    """Return whether a call runs only `forward`, apart from a change of the memory format."""
    hooks = call_hooks(layer)
    if hooks is None or has_own_forward(layer) or was_compiled_in_place(layer):
        return False
    # fedscale marks its own hook, which converts the memory format, with `_keeps_values`.
    return all(getattr(hook, "_keeps_values", False) for hook in hooks)


def _is_fixed(layer: nn.Module, trained_ids: set[int]) -> bool:
    """Return whether a layer's output for a sample stays the same throughout training."""
    kind = type(layer)
    if isinstance(layer, nn.Flatten) and (kind is nn.Flatten or is_builtin_class(kind)):
        is_known = layer.start_dim >= 1  # It keeps the batch axis.
    else:
        is_known = kind in (*_NON_SPATIAL, *_SPATIAL)
    if not is_known or not _is_unmodified(layer):
        return False
    return not any(id(parameter) in trained_ids for parameter in layer.parameters())
