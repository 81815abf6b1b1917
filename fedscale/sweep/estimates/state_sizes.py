"""Find the size of one client's state, also before any data or weights have been downloaded.

The size is known exactly once the memory estimate has built the run's model. Otherwise, the
parameters of the papers' models are counted.
"""

from __future__ import annotations

import math

from fedscale.config import RunConfig
from fedscale.data.catalogue import CATALOGUE
from fedscale.data.component import source_domains
from fedscale.engine.footprint import PayloadSizes
from fedscale.engine.measured_sizes import measured_sizes
from fedscale.models.base import CNN
from fedscale.models.builtin.cnn_sizes import parameter_shapes
from fedscale.models.builtin.mlp import MLP
from fedscale.sweep.estimates import operations

_FLOAT_BYTES = 4
_FEATURES = {
    **{name: width for name, (width, _) in operations.TRANSFORMERS.items()},
    "nano": 192,
    "skills": 192,
    "timm:resnet18": 512,
    "timm:resnet50": 2048,
}
"""The number of features that each pretrained model passes to its head."""


def of(run: RunConfig) -> PayloadSizes | None:
    """Return the measured sizes of a client's state, or else the counted ones, or else None."""
    return measured_sizes(run) or counted(run)


def counted(run: RunConfig) -> PayloadSizes | None:
    """Count a client's parameters and optimizer state, if the dataset and the model are known.

    The count omits what a method adds to them, such as control variates.
    """
    if run.data.name not in CATALOGUE or not (model := _count_model(run)):
        return None
    num_body_weights, num_features = model
    head_bytes = _FLOAT_BYTES * (num_features + 1) * num_classes(run)
    model_bytes = _FLOAT_BYTES * num_body_weights + head_bytes
    optimizer_bytes = 2 * model_bytes if run._keeps_optimizer_state else 0
    total_bytes = model_bytes + optimizer_bytes
    private_bytes = optimizer_bytes
    if run.head.from_statistics:  # Clients keep their heads, and send float64 statistics instead.
        total_bytes += 4 * num_features**2
        private_bytes += head_bytes
    sent_bytes = total_bytes - private_bytes
    return PayloadSizes({}, total_bytes, sent_bytes, private_bytes, optimizer_bytes)


def num_classes(run: RunConfig) -> int:
    """Return the number of classes in a run's dataset."""
    return sum(domain.classes for domain in source_domains(run.data))


def _count_model(run: RunConfig) -> tuple[int, int] | None:
    """Return the number of trained weights below the head, and the head's number of features."""
    model = run.backbone
    trained_layers = getattr(model, "train", "")
    if model.display_name in _FEATURES:
        width = _FEATURES[model.display_name]
        if run.prompts:
            return run.prompts.held * width, width
        return (0, width) if trained_layers == "head" else None
    side, channels = operations.image_shape(run)
    if isinstance(model, CNN):
        widths = [int(width) for width in model.channels.split("-")]
        *body, (_, num_features), _ = parameter_shapes(side, channels, widths, 1).values()
        return sum(map(math.prod, body)), num_features
    num_pixels = channels * side**2
    if isinstance(model, MLP) and trained_layers == "all":
        return (num_pixels + 1) * model.width, model.width
    return (0, num_pixels) if model.display_name == "linear" else None
