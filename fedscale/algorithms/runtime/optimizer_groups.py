"""Find the parameter groups for a hook's optimizer, and cache them for a reused module.

A gossip node may create an optimizer for every mini-batch, so sorting its parameters into groups
each time would be slow. Such a node keeps one `ReusedModule` for all its calls, which has the
cache. Any other model is new in each call, and its groups are not cached.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from types import GeneratorType
from typing import Any

from torch import nn

from fedscale.algorithms.runtime.backward import trainable_parameters
from fedscale.algorithms.runtime.optimizers import parameter_groups, parameters_in
from fedscale.algorithms.runtime.reuse import ReusedModule

RatesOf = Callable[[Sequence[str]], Mapping[str, float]]
"""A function that returns the run's learning rate for each of the given parameter names."""

Groups = tuple[list[dict[str, Any]], dict[int, str], str]
"""An optimizer's parameter groups, each tensor's name by its `id`, and a description.

The description lists the tensors' names and shapes, as in "['fc.bias'] [(10,)]". It identifies the
same parameters in a later exchange, where they may be other tensor objects.
"""


def optimizer_groups(
    parameters: Iterable[Any] | None,
    model: nn.Module | None,
    internal: bool,
    rates_of: RatesOf,
    reused: ReusedModule | None,
) -> Groups:
    """Sort the tensors to train into parameter groups with learning rates.

    The result is cached if `model` is the reused module, and `parameters` is None or lists
    trainable parameters of that module, as `model.fc.parameters()` does.

    Args:
        parameters: the tensors or groups to train; None stands for all parameters of `model`.
        model: the module that gives the tensors their names, if there is one.
        internal: whether the groups are for the optimizer of `client.train`. It leaves out frozen
            parameters, whereas a hook's own optimizer keeps them in case they are unfrozen.
        rates_of: is called for the groups that have no "lr" of their own.
        reused: the node's reused module, if it has one.
    """
    if reused is None or model is None or model is not reused.module:
        return _new_groups(parameters, model, internal, rates_of)
    trainable = trainable_parameters(model)  # This dict maps each tensor's `id` to the tensor.
    if isinstance(parameters, GeneratorType):
        parameters = list(parameters)
    if parameters is None:
        selected_ids = None  # All parameters are selected.
    elif isinstance(parameters, list) and all(id(item) in trainable for item in parameters):
        selected_ids = tuple(id(item) for item in parameters)
    else:  # Parameter groups and other tensors may change from call to call.
        return _new_groups(parameters, model, internal, rates_of)

    trainable_ids = tuple(trainable)  # A hook may freeze some parameters between two calls.
    key = (internal, trainable_ids, selected_ids)
    cache = reused.parameter_groups
    if key not in cache:
        # Storing `trainable` keeps its tensors alive, so that no other tensor gets their IDs.
        cache[key] = trainable, _new_groups(parameters, model, internal, rates_of)
    _, (groups, names, description) = cache[key]
    # An optimizer changes its groups in place, so it gets copies.
    copies = [{**group, "params": list(group["params"])} for group in groups]
    return copies, names, description


def _new_groups(
    parameters: Iterable[Any] | None, model: nn.Module | None, internal: bool, rates_of: RatesOf
) -> Groups:
    """Compute the result of `optimizer_groups` without the cache."""
    model_names = {}
    if model is not None:
        model_names = {id(parameter): name for name, parameter in model.named_parameters()}
    if parameters is None:
        parameters = () if model is None else model.parameters()
    groups, names = parameter_groups(parameters, model_names, rates_of, keep_frozen=not internal)
    shapes = [tuple(tensor.shape) for tensor in parameters_in(groups)]
    return groups, names, f"{[*names.values()]} {shapes}"
