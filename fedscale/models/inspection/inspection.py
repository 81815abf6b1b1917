"""Decide from a model's code whether the fast paths compute the same as its plain module.

The plain path runs one client at a time on an ordinary module. The fast paths batch clients and may
split or pad their batches, which is right only for a stateless model that treats its samples
separately. For example, `self.fc(x.view(x.size(0), -1))` is accepted. `x - x.mean(0)` mixes samples
and `if x.sum(1) > 0` reads values, so both raise an `UnknownModelError`.

`inspect_model` first rejects code that runs outside the model's `forward` methods, such as hooks.
A `Tracer` then interprets those methods on stand-ins for tensors, and allows only known operations.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from fedscale.core.introspection.signatures import is_method
from fedscale.core.torch_internals import (
    describe_global_hooks,
    may_have_hooks,
    tensor_hooks,
    tree_leaves,
    tree_map_only,
)
from fedscale.models.calling import arguments_for, select_prediction
from fedscale.models.full.network import Network
from fedscale.models.inspection.stand_ins import TensorStandIn, tensor_stand_ins, with_real_tensors
from fedscale.models.inspection.tracer import CONSTANT_TYPES, Tracer, UnknownModelError
from fedscale.models.inspection.variables import OutsideVariables
from fedscale.models.state import own_buffers, own_parameters

_OVERRIDABLE_METHODS = {"forward", "extra_repr", "__init__", "__repr__"}
"""The methods of a PyTorch layer that a subclass may override."""


@dataclass
class Findings:
    """What the inspection established about a model that the fast paths may run.

    Attributes:
        dropout: whether training applies dropout.
        only_linear: whether all trained parameters are used by their `nn.Linear` layers only.
        modifies_input: whether an in-place operation may change the batch.
        ends_with_head: whether the prediction is the result of the output layer's only call.
        variables: what the model's training code reads outside the model.
    """

    dropout: bool = False
    only_linear: bool = True
    modifies_input: bool = False
    ends_with_head: bool = False
    variables: OutsideVariables = field(default_factory=OutsideVariables)


def inspect_model(network: Network, module: nn.Module, inputs: Any) -> Findings:
    """Inspect `module`, which is the network's model or its output layer, given a batch `inputs`.

    Raises:
        UnknownModelError: the model needs the plain path.
    """
    _check_no_hidden_code(module)
    _check_loss(network.loss)
    batch_size = len(tree_leaves(inputs)[0])
    # The real layers only supply shapes, so they stay in eval mode. The model's code reads
    # `self.training` from the stand-ins.
    network.set_mode(training=False, batch=batch_size)
    # A weight with a LoRA adapter counts as trained.
    trained = {id(weight): path for path, weight in network._tuned_weights.items()}
    head = network._head_module if network._head_path else None

    # Clients evaluate in eval mode. They train in training mode, unless they train only the head.
    evaluation = Tracer(module, trained, training=False)
    prediction = _trace_prediction(evaluation, module, inputs, network.shape)
    training = evaluation
    if network.train != "head":
        training = Tracer(module, trained, training=True)
        prediction = _trace_prediction(training, module, inputs, network.shape)

    _check_all_parameters_used(trained, prediction)
    return Findings(
        dropout=training.applies_dropout,
        only_linear=evaluation.trains_only_linear and training.trains_only_linear,
        modifies_input=evaluation.modifies_input or training.modifies_input,
        ends_with_head=_ends_with_head(training, head, prediction),
        variables=training.variables,
    )


def _check_no_hidden_code(root: nn.Module) -> None:
    """Reject hooks, parametrizations, replaced methods and tensor subclasses on the CPU.

    Each of these can run custom code outside the `forward` methods that the inspection follows.
    """
    if global_hooks := describe_global_hooks():
        raise UnknownModelError(global_hooks)
    for path, module in root.named_modules(prefix="self"):
        if may_have_hooks(module):
            raise UnknownModelError(f"{path} has a hook")
        for name, tensor in (own_parameters(module) | own_buffers(module)).items():
            if any(tensor_hooks(tensor)):
                raise UnknownModelError(f"{path}.{name} has a gradient hook")
            is_subclass = type(tensor) not in (nn.Parameter, Tensor)
            if is_subclass and tensor.is_cpu:
                raise UnknownModelError(f"{path}.{name} is a {type(tensor).__name__}")
        if nn.utils.parametrize.is_parametrized(module):
            raise UnknownModelError(f"{path} has a parametrization")
        if replaced := _replaced_method(module):
            raise UnknownModelError(f"{path} replaces the method {replaced}")


def _replaced_method(module: nn.Module) -> str:
    """Return the name of a PyTorch method that a subclass or the instance replaces, or ""."""
    # For `class MyConv(nn.Conv2d)`, `torch_class` is `nn.Conv2d` and `custom_classes` is (MyConv,).
    bases = type(module).__mro__
    torch_class = next(base for base in bases if base.__module__.startswith("torch.nn."))
    custom_classes = bases[: bases.index(torch_class)]
    class_attributes = {
        name for base in custom_classes for name in vars(base)
    } - _OVERRIDABLE_METHODS
    for name in sorted(class_attributes | vars(module).keys()):
        if is_method(getattr(torch_class, name, None)):
            return name
    return ""


def _check_loss(loss: object) -> None:
    """Reject a custom loss, unless it is one of PyTorch's and so cannot see the model."""
    if loss is None:
        return
    function = loss
    arguments = []
    if type(loss) is partial:
        function = loss.func
        arguments = [*loss.args, *loss.keywords.values()]
    origin = getattr(function, "__module__", "")
    is_from_torch = origin in ("torch.nn.functional", "torch.nn.modules.loss")
    are_constant = all(type(argument) in (*CONSTANT_TYPES, Tensor) for argument in arguments)
    if not (is_from_torch and are_constant):
        raise UnknownModelError("it has a custom loss")


def _trace_prediction(
    tracer: Tracer, module: nn.Module, inputs: Any, shape: tuple[int, ...]
) -> TensorStandIn:
    """Interpret one forward pass, and return the stand-in for its prediction.

    `shape` is the shape of the prediction for one sample.
    """
    stand_ins = tree_map_only(
        Tensor, lambda x: TensorStandIn(tracer, x.clone(), batched=True), inputs
    )
    # Several inputs become positional or keyword arguments, depending on what `forward` takes.
    args, kwargs = arguments_for(module, stand_ins)
    try:
        with torch.no_grad():
            returned = tracer.call_layer(module, *args, **kwargs)
        # The model may return several tensors. `select_prediction` picks one by its name or its
        # shape, for which it needs the real tensors. The stand-in of that tensor is the result.
        prediction = select_prediction(with_real_tensors(returned), shape)
        batched = (value for value in tensor_stand_ins(returned) if value._batched)
        stand_in = next(value for value in batched if value._tensor is prediction)
        tracer.check_not_overwritten(stand_in)
        return stand_in
    except UnknownModelError:
        raise
    except Exception:  # The model's code may do anything with a stand-in.
        raise tracer.unknown("an operation") from None


def _check_all_parameters_used(trained: dict[int, str], prediction: TensorStandIn) -> None:
    """Reject a model in which a trained parameter gets no gradient from the prediction."""
    used_ids = prediction._trained_sources
    unused = [path for weight_id, path in trained.items() if weight_id not in used_ids]
    if unused:
        raise UnknownModelError(f"the prediction does not use {min(unused)}")


def _ends_with_head(tracer: Tracer, head: nn.Module | None, prediction: TensorStandIn) -> bool:
    """Return whether the prediction is the unchanged result of the output layer's only call."""
    # `tracer.calls` lists each layer that the model has called, with the stand-in of its result.
    head_outputs = [output for layer, output in tracer.calls if layer is head]
    if len(head_outputs) != 1 or head_outputs[0] is not prediction:
        return False
    # A stand-in is marked as modified if an in-place operation has overwritten its tensor.
    return not prediction._modified
