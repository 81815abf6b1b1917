"""Builds one client's model as an ordinary `torch.nn.Module`, for methods in plain PyTorch.

A `Learner` trains many clients at once, and keeps their tensors in a dictionary called the payload.
Its `ModuleFactory` builds modules that compute the same outputs and gradients for a single client.
The factory also translates between the names of payload entries, such as `body.fc.weight`, and the
keys of a module's state dict, such as `fc.weight`.

The rest of this file has helpers for such modules. Those from `FrozenParameter` to
`keep_in_eval_mode` serve the factories that build a module. `features`, `output_layer` and
`body_and_head` let a method find the output layer of any module.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from contextlib import AbstractContextManager, ExitStack
from typing import Any

import torch
from torch import Tensor, nn

from fedscale.core.containers.mappings import without
from fedscale.core.payload import BUFFERS, PROMPT_COUNTS
from fedscale.core.torch_internals import tree_map_only
from fedscale.models.calling import call_model
from fedscale.models.full.dropout import preserve_rng_state
from fedscale.models.state import own_buffers, own_parameters

OUTPUT_LAYER = "_is_output_layer"
"""The name of an attribute with which a factory marks the modules that it builds.

The factory sets it to True on the output layer. If there is no output layer, it sets it to False on
the whole model. A model that no factory has built lacks the attribute.
"""
_SAMPLED_VALUES = 8
"""How many values of each frozen tensor `check_frozen` compares. All would take too long."""


class ModuleFactory:
    """Builds single-client modules, and converts between their state dicts and payload entries.

    Each kind of learner has a subclass, which implements `build`.

    Attributes:
        keys: maps the name of each payload entry (parameters and buffers) to its state dict key. A
            tied weight has several keys in the state dict, of which this mapping holds only one.
        frozen: the state dict keys of the tensors that are not in the payload. All modules share
            these tensors, and they are never sent.
    """

    def __init__(self, learner: Any, keys: Mapping[str, str]) -> None:
        """Build one module to find its tied weights and frozen tensors."""
        self.learner = learner
        self.keys = dict(keys)
        with preserve_rng_state(learner.device):
            state = self.build().state_dict(keep_vars=True)
        state = {key: value for key, value in state.items() if isinstance(value, Tensor)}

        # Tensors are matched by identity, so that every key of a tied weight maps to the same
        # payload name.
        name_by_id = {id(state[key]): name for name, key in self.keys.items()}
        self._name_by_key = {
            key: name_by_id[id(value)] for key, value in state.items() if id(value) in name_by_id
        }
        self._dtypes = {key: state[key].dtype for key in self._name_by_key}

        # The tensors without a payload name are frozen.
        self._frozen_tensors = {
            key: value.detach() for key, value in state.items() if key not in self._name_by_key
        }
        self.frozen = frozenset(self._frozen_tensors)
        self._initial_frozen_sample = self._sample_frozen()

    def build(self, **factory_arguments: Any) -> nn.Module:
        """Return a model in training mode, newly initialized from PyTorch's global generator.

        Raises:
            ValueError: the model does not have one of the arguments.
        """
        raise NotImplementedError

    def template(self) -> nn.Module:
        """Return a model into which a client's weights will be loaded.

        A subclass may override this to give it the random constants of the run's own model, which
        `build` would draw again.
        """
        return self.build()

    @property
    def copyable(self) -> bool:
        """Whether further models may be deep copies of `template()` instead of being rebuilt."""
        return True

    def to_state(self, entries: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Convert some or all of one client's payload entries to state dict entries."""
        state = {
            key: entries[name].to(self._dtypes[key])
            for key, name in self._name_by_key.items()
            if name in entries
        }

        # In prompt tuning, clients may have different numbers of prompts. The payload then pads
        # them to a common length, and its entry `PROMPT_COUNTS` holds the client's true number.
        if PROMPT_COUNTS in entries and "prompts" in state:
            state["prompts"] = state["prompts"][: int(entries[PROMPT_COUNTS])]

        # With `merge.name=products`, aggregation gives each LoRA layer a residual, which is a
        # full-size update of its weight. Residuals are not in `self.keys`, so the loop derives a
        # residual's key from that of the layer's matrix B. The example is a layer `fc`.
        for name, value in entries.items():
            # The residual is named "sent.buffers.lora.fc.weight", or
            # "sent.buffers.alike.lora.fc.weight" if it is equal for all clients.
            adapter_name = name.removeprefix(f"{BUFFERS}.").removeprefix("alike.")
            # B is named "lora.fc.weight.b", and has the key "fc.lora_B". For an entry that is not a
            # residual, the lookup finds nothing.
            key_of_b = self.keys.get(f"{adapter_name}.b")
            if key_of_b:
                residual_key = key_of_b.removesuffix("B") + "residual"  # "fc.lora_residual"
                state[residual_key] = value
        return state

    def to_entries(self, state: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Convert state dict entries to payload entries, leaving out the frozen tensors."""
        return {
            name: state[key].detach().float()
            for key, name in self._name_by_key.items()
            if key in state
        }

    def inputs(self, stored: Tensor) -> Any:
        """Convert a batch of samples, as the learner stores them, to the model's input."""
        return stored.to(self.learner.device)

    def call(self, model: nn.Module, x: Any) -> Any:
        """Return `model(x)`; a tuple or dictionary of inputs is unpacked."""
        return call_model(model, x)

    def logits(self, outputs: Any) -> Tensor:
        """Convert what the model returned to float32 logits with one row per sample."""
        logits: Tensor = outputs.flatten(1).float()
        return logits

    def loss(self, outputs: Any, y: Tensor) -> Tensor:
        """Return the mean training loss of a batch, given what the model returned."""
        # The task, such as classification, defines the loss. `total` sums it over the batch.
        loss: Tensor = self.learner.task.total(self.logits(outputs), y) / len(y)
        return loss

    def check_frozen(self) -> None:
        """Raise a ValueError if the first values of a frozen tensor have been overwritten."""
        if self._frozen_tensors and not torch.equal(
            self._sample_frozen(), self._initial_frozen_sample
        ):
            raise ValueError(
                "the model's frozen weights were modified, but all clients share them; change "
                "only the parameters with requires_grad=True, or set backbone.train=all"
            )

    def _sample_frozen(self) -> Tensor:
        """Return the first few values of every frozen tensor as one vector."""
        first_values = []
        for value in self._frozen_tensors.values():
            if value.numel():
                # The index (0, …, 0) selects the first element of every axis except the last.
                first_row = value[(0,) * (value.ndim - 1)].reshape(-1)
                first_values.append(first_row[:_SAMPLED_VALUES].float().nan_to_num())
        return torch.cat(first_values) if first_values else torch.empty(0)


class FrozenParameter(nn.Parameter):
    """A weight that all clients share. Deep copies share it too, and it cannot be unfrozen.

    Methods that freeze layers and later unfreeze every parameter therefore leave it unchanged.
    """

    # The getter always returns False, and the setter ignores the assigned value.
    requires_grad = property(fget=lambda _self: False, fset=lambda _self, _value: None)

    def requires_grad_(self, mode: bool = True) -> FrozenParameter:
        """Return this parameter, which stays frozen."""
        return self

    def __deepcopy__(self, memo: dict[int, Any]) -> FrozenParameter:
        return FrozenParameter(self.data, requires_grad=False)


def share_tensors(
    module: nn.Module, source: nn.Module, trainable: Collection[str] = (), copy: bool = False
) -> None:
    """Make `module` use the memory of `source` for each tensor of the same name and shape.

    Args:
        module: the module to change. Each parameter that it shares becomes a `FrozenParameter`.
        source: the module that owns the memory.
        trainable: the names of the parameters and buffers that `module` keeps for itself.
        copy: whether `module` gets copies of the tensors that are plain attributes, which a model
            may change. Parameters and buffers are shared in either case.
    """
    source_layers = dict(source.named_modules())
    own_tensors = dict(module.named_parameters()) | dict(module.named_buffers())
    trainable_ids = {id(own_tensors[name]) for name in trainable if name in own_tensors}
    for path, layer in module.named_modules():
        plain_attributes = vars(layer)  # PyTorch stores parameters and buffers separately.
        members = plain_attributes | own_buffers(layer) | own_parameters(layer)
        for name, value in members.items():
            if not isinstance(value, Tensor) or id(value) in trainable_ids:
                continue
            # This is the attribute of the same name in the same layer of `source`, or None.
            counterpart = getattr(source_layers.get(path), name, None)
            if not isinstance(counterpart, Tensor) or counterpart.shape != value.shape:
                continue
            replacement = counterpart.detach()
            if copy and name in plain_attributes:
                replacement = replacement.clone()
            if isinstance(value, nn.Parameter):
                replacement = FrozenParameter(replacement, requires_grad=False)
            setattr(layer, name, replacement)


def check_arguments(arguments: Collection[str], known: Collection[str], model: str) -> None:
    """Raise a ValueError if one of the `arguments` is not among the `known` ones.

    The arguments are those that a method has passed to `new_model()` to get a new module, and
    `model` is the name of the model in the message.
    """
    if unknown_names := sorted({*arguments} - {*known}):
        remedy = f"use {', '.join(known)}" if known else "call new_model() without arguments"
        raise ValueError(
            f"new_model({unknown_names[0]}=...): {model} has no such argument; {remedy}"
        )


class ForwardContext:
    """Forward hooks that run a module inside a context manager, without changing its class."""

    def __init__(self, module: nn.Module, context: Callable[..., AbstractContextManager[Any]]):
        """Register the hooks. `context` receives the module and its positional inputs."""
        self.context = context
        self.active: list[ExitStack] = []  # one per call in progress, since calls may be nested
        module.register_forward_pre_hook(self._enter)
        module.register_forward_hook(self._exit, always_call=True)

    def _enter(self, module: nn.Module, args: tuple[Any, ...]) -> None:
        self.active.append(ExitStack())
        self.active[-1].enter_context(self.context(module, args))

    def _exit(self, *_: Any) -> None:
        if self.active:
            self.active.pop().close()


def use_autocast(module: nn.Module, device: torch.device) -> None:
    """Make a module compute under bfloat16 autocast and return float32 tensors."""

    def to_float32(value: Tensor) -> Tensor:
        return value.float() if value.dtype == torch.bfloat16 else value

    # The constructor registers hooks on the module, which keep the new object alive.
    ForwardContext(module, lambda *_: torch.autocast(device.type, torch.bfloat16))
    module.register_forward_hook(lambda _m, _i, out: tree_map_only(Tensor, to_float32, out))


def keep_in_eval_mode(module: nn.Module) -> None:
    """Make a frozen module run in eval mode even after `train()` was called on it."""

    def switch(module: nn.Module, _: Any) -> None:
        if module.training:
            module.eval()

    module.register_forward_pre_hook(switch)


def features(model: nn.Module, x: Any) -> tuple[Tensor, Any]:
    """Run a model once; return the input of its output layer and the model's outputs.

    Both are differentiable. For a model that fedscale did not build, the output layer is the last
    layer with parameters that the forward pass calls.

    Args:
        model: any `torch.nn.Module`.
        x: a batch; a tuple or dictionary of several inputs is unpacked.

    Examples:
        >>> import fedscale as fs
        >>> import torch
        >>> model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Linear(8, 3))
        >>> [tuple(tensor.shape) for tensor in fs.features(model, torch.ones(5, 4))]
        [(5, 8), (5, 3)]
    """
    last_input: Any = None

    def record(_: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        nonlocal last_input
        inputs = [*args, *kwargs.values()]
        last_input = inputs[0] if inputs else None

    # If no output layer is marked, every layer gets the hook. Each call overwrites `last_input`,
    # so the input of the layer that runs last remains.
    layers = _declared_output_layers(model) or _layers(model)
    with ExitStack() as hooks:
        for layer in layers:
            hooks.enter_context(layer.register_forward_pre_hook(record, with_kwargs=True))
        outputs = call_model(model, x)
    if not isinstance(last_input, Tensor):
        raise _no_output_layer(model)
    if last_input.dtype == torch.bfloat16:
        return last_input.float(), outputs
    return last_input, outputs


def output_layer(model: nn.Module) -> nn.Module:
    """Return the layer that computes a model's outputs, such as its linear classifier.

    For a model that fedscale did not build, this is the last layer with parameters in its submodule
    `head`, `classifier` or `lm_head` or, without such a submodule, in the whole model.

    Raises:
        ValueError: the model has no such layer.

    Examples:
        >>> import fedscale as fs
        >>> import torch
        >>> fs.output_layer(torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Linear(8, 3)))
        Linear(in_features=8, out_features=3, bias=True)
    """
    head_names = ("head", "classifier", "lm_head")
    heads = [child for name, child in model.named_children() if name in head_names]
    layers = _declared_output_layers(model) or _layers(nn.ModuleList(heads)) or _layers(model)
    if not layers:
        raise _no_output_layer(model)
    return layers[-1]


def body_and_head(model: nn.Module) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
    """Split a model's state dict into the entries outside and inside its `output_layer`.

    The values are the model's own tensors, so `head.values()` can be passed to an optimizer.

    Args:
        model: any `torch.nn.Module`.

    Raises:
        ValueError: one of the two parts has no trainable parameters.

    Examples:
        >>> import fedscale as fs
        >>> import torch
        >>> model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Linear(8, 3))
        >>> [list(part) for part in fs.body_and_head(model)]
        [['0.weight', '0.bias'], ['1.weight', '1.bias']]
    """
    head_ids = {id(value) for value in output_layer(model).state_dict(keep_vars=True).values()}
    state = model.state_dict(keep_vars=True)
    body = {key: value for key, value in state.items() if id(value) not in head_ids}
    head = without(state, *body)
    for part, place in ((body, "before"), (head, "in")):
        if not any(value.requires_grad for value in part.values()):
            raise ValueError(
                f"the model has no trainable parameters {place} its output layer; use a model with "
                "a hidden layer, such as backbone.name=mlp with backbone.train=all"
            )
    return body, head


def flatten_recurrent_weights(module: nn.Module) -> None:
    """Move each trained recurrent layer's weights into one buffer, after they have been copied.

    cuDNN would otherwise warn, and copy them in every call. On a CPU, nothing changes.
    """
    for layer in module.modules():
        if not isinstance(layer, nn.RNNBase):
            continue
        if all(weight.requires_grad for weight in layer.parameters()):
            layer.flatten_parameters()


def is_layer(module: nn.Module) -> bool:
    """Return whether a module has parameters and none of its children do."""
    if any(_has_parameters(child) for child in module.children()):
        return False
    return _has_parameters(module)


def _has_parameters(module: nn.Module) -> bool:
    return next(module.parameters(), None) is not None


def _layers(model: nn.Module) -> list[nn.Module]:
    return [module for module in model.modules() if is_layer(module)]


def _declared_output_layers(model: nn.Module) -> list[nn.Module]:
    """Return the layers that a `ModuleFactory` has marked as output layers.

    A model that no factory has built gives []. Raise a ValueError if the factory has marked the
    model as having no output layer.
    """
    if vars(model).get(OUTPUT_LAYER) is False:
        raise _no_output_layer(model)
    return [module for module in model.modules() if vars(module).get(OUTPUT_LAYER)]


def _no_output_layer(model: nn.Module) -> ValueError:
    return ValueError(
        f"{type(model).__name__} has no identifiable output layer; end the model with nn.Linear"
    )
