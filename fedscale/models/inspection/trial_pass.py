"""Find out from a trial pass what a model predicts, and which layer computes the prediction.

`record_layer_calls` observes the pass, and `analyze_pass` checks and summarizes what it has seen.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

from torch import Tensor, nn

from fedscale.models.calling import output_layer_name, select_prediction
from fedscale.models.full.errors import UnsupportedModelError
from fedscale.models.modules import is_layer


class LayerCalls(NamedTuple):
    """The calls of a model's layers in one forward pass."""

    outputs: list[tuple[str, Any]]
    """The path and the output of each call, in order."""
    input_sizes: dict[str | None, int]
    """The size per sample of each layer's input, by the layer's path."""


class TrialPass(NamedTuple):
    """What a forward pass has shown about a model. All shapes and sizes are per sample."""

    shape: tuple[int, ...]
    """The shape of the prediction."""
    head: str | None
    """The path of the layer that computed the prediction; None unless exactly one layer fits."""
    class_layers: list[str]
    """The paths of the layers whose output has an axis as long as the classes, by last call."""
    input_sizes: dict[str | None, int]
    """The size of each layer's input, by the layer's path."""
    activations: int
    """The total size of all layers' outputs."""
    largest_layer: int
    """The size of the largest of these outputs."""
    output_shapes: list[tuple[str, tuple[int, ...]]]
    """The path of each called layer, and the shape of its output for the whole trial batch."""


@contextmanager
def record_layer_calls(module: nn.Module, batch_size: int) -> Iterator[LayerCalls]:
    """Record the calls of all submodules that have parameters but no children with parameters."""
    calls = LayerCalls(outputs=[], input_sizes={})

    def record(path: str, _: nn.Module, inputs: tuple[object, ...], output: object) -> None:
        # With a padding mask, `nn.TransformerEncoder` evaluates nested tensors, which lack a shape.
        if isinstance(output, Tensor) and output.is_nested:
            output = output.to_padded_tensor(0.0)
        calls.outputs.append((path, output))
        if inputs and isinstance(inputs[0], Tensor):
            calls.input_sizes[path] = inputs[0].numel() // batch_size

    hooks = [
        layer.register_forward_hook(partial(record, path))
        for path, layer in module.named_modules()
        if path and is_layer(layer)
    ]
    try:
        yield calls
    finally:
        for hook in hooks:
            hook.remove()


def analyze_pass(
    returned: Any, calls: LayerCalls, batch_size: int, expected_shape: tuple[int, ...]
) -> TrialPass:
    """Summarize a pass in which the model has made `calls` and has `returned` its outputs.

    Raises:
        UnsupportedModelError: the prediction has the wrong shape, or is not finite.
    """
    prediction, shape = _find_prediction(returned, batch_size, expected_shape)
    check_logits(prediction, (batch_size, *shape))
    if not prediction.isfinite().all():
        raise UnsupportedModelError(
            "the model's output is not finite; check its initialization and the data"
        )
    tensor_outputs = [call for call in calls.outputs if isinstance(call[1], Tensor)]
    sizes = [output.numel() for _, output in tensor_outputs]
    last_calls_first = dict.fromkeys(
        path
        for path, output in reversed(calls.outputs)
        if isinstance(output, Tensor) and shape[0] in output.shape[1:]
    )
    return TrialPass(
        shape=shape,
        head=output_layer_name(calls.outputs, returned, prediction),
        class_layers=list(reversed(last_calls_first)),
        input_sizes=calls.input_sizes,
        activations=max(1, sum(sizes) // batch_size),
        largest_layer=max(1, max(sizes, default=0) // batch_size),
        output_shapes=list(_output_shapes(calls)),
    )


def _output_shapes(calls: LayerCalls) -> Iterator[tuple[str, tuple[int, ...]]]:
    for path, output in calls.outputs:
        # A recurrent layer returns its outputs and its last state.
        first = output[0] if isinstance(output, tuple) and output else output
        if isinstance(first, Tensor):
            yield path, tuple(first.shape)


def _find_prediction(
    returned: Any, batch_size: int, expected_shape: tuple[int, ...]
) -> tuple[Any, tuple[int, ...]]:
    """Return the prediction among a model's outputs, and the shape that it must have per sample.

    That is `expected_shape`, with one exception: instead of (2, H, W) for a binary mask, a model
    may predict only the foreground's logit, with the shape (1, H, W).
    """
    # `select_prediction` picks the tensor with the given shape per sample from a tuple or dict of
    # outputs, and raises an error if there is none. It returns a single tensor unchanged.
    classes, *mask_shape = expected_shape
    is_binary_mask = classes == 2 and bool(mask_shape)
    if not is_binary_mask:
        return select_prediction(returned, expected_shape), expected_shape
    one_channel = (1, *mask_shape)
    try:
        prediction = select_prediction(returned, expected_shape)
    except UnsupportedModelError:
        prediction = select_prediction(returned, one_channel)
    if isinstance(prediction, Tensor) and prediction.shape == (batch_size, *one_channel):
        return prediction, one_channel
    return prediction, expected_shape


def check_logits(logits: object, shape: tuple[int, ...], in_mode: str = "") -> None:
    """Raise an UnsupportedModelError unless a model's prediction has the expected `shape`.

    `in_mode` is a phrase for the message, such as " in training mode".
    """
    if isinstance(logits, Tensor) and logits.shape == shape:
        return
    returned = tuple(logits.shape) if isinstance(logits, Tensor) else type(logits).__name__
    samples, classes, *mask_shape = shape
    if mask_shape:
        raise UnsupportedModelError(
            f"the model returns {returned}{in_mode}; segmentation needs logits of shape "
            f"{shape}, with one channel per class (or one for binary masks) at the masks' size"
        )
    if classes == 1:
        if returned == (samples,):  # A single output may be squeezed.
            return
        raise UnsupportedModelError(
            f"the model returns {returned}{in_mode}; it must return a number for each sample, "
            f"so make forward() return a tensor of shape {shape}"
        )
    hint = ""
    if classes == 2 and returned in ((samples,), (samples, 1)):
        hint = ", one for each of two classes"
    elif isinstance(logits, Tensor) and logits.ndim == 2 and logits.shape[1] > classes:
        hint = (
            ", because the labels that occur in the data are renumbered from 0, so build the model "
            "in a function that takes num_classes"
        )
    raise UnsupportedModelError(
        f"the model returns {returned}{in_mode} for {samples} samples of {classes} classes; "
        f"it must return logits of shape {shape}{hint}"
    )
