"""Convert between the engine's arrays and the ordinary modules that an `Algorithm` works with.

The engine stores models as a `Block`: a dict of arrays, called entries, with one row per client.
The entries' names can differ from the keys of a module's state dict, and `ModuleFactory` translates
between the two. The `Learner` is the engine's implementation of the run's model. Frozen weights are
shared by all copies of the module and have no entries.

`Models.state_dict` and `Models.copy` lead from a block to a state dict and a module. In the other
direction, `checked` and `state_of` validate what a hook returns, and `write`, `rows` and `complete`
copy it into a block. Their argument `name` is what an error message calls the value, such as
"server.model".
"""

from __future__ import annotations

import copy
import difflib
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import Tensor, nn

from fedscale.algorithms._runtime.copying import ModuleCopier
from fedscale.algorithms._runtime.values import UnsupportedValueError
from fedscale.models._entries import is_model_entry
from fedscale.models._modules import ModuleFactory, flatten_recurrent_weights
from fedscale.models._transfers import to_host
from fedscale.models.full.dropout import preserve_rng_state
from fedscale.records.state import Block

if TYPE_CHECKING:
    from fedscale.models.learner import Learner


def _first_row(rows: Any) -> Tensor:
    """Return row 0 as a tensor, which shares the memory of `rows` unless that is read-only."""
    if isinstance(rows, Tensor):
        return rows[0]
    return torch.from_numpy(rows[0, ...]) if rows.flags.writeable else torch.tensor(rows[0])


def set_mode(model: nn.Module, training: bool) -> None:
    """Call `model.train()` or `model.eval()`, in less time if no layer defines its own version."""
    layers = [model]
    for layer in layers:  # The list grows by each layer's children.
        kind = type(layer)
        attributes = vars(layer)
        has_default_methods = (
            kind.train is nn.Module.train
            and kind.eval is nn.Module.eval
            and kind.__setattr__ is nn.Module.__setattr__
            and "train" not in attributes
            and "eval" not in attributes
        )
        may_have_cycle = len(layers) > 10_000
        if not has_default_methods or may_have_cycle:  # Fall back on PyTorch's methods.
            if training:
                model.train()
            else:
                model.eval()
            return
        layers += [child for child in attributes["_modules"].values() if child is not None]
    for layer in layers:
        vars(layer)["training"] = training


class Models:
    """Creates copies of a run's model, and reads the state dicts that hooks return.

    Attributes:
        names: the engine's names of the model's parameters and buffers, in a fixed order.
        frozen: the weights that all copies share, by state dict key.
    """

    def __init__(self, learner: Learner, initial: Block) -> None:
        """Build the template from which every copy starts, with the run's `initial` weights."""
        self.device: torch.device = learner.device
        self.initial = initial
        self.factory: ModuleFactory = learner.modules(self._tensors(copy.deepcopy(initial)))
        self.names = list(self.factory.keys)  # `keys` maps entry names to state dict keys.
        with preserve_rng_state(self.device):
            self._template = self.factory.template()
        self._template.load_state_dict(self.state_dict(initial), strict=False)
        # `initial` is a block, whereas `_initial` is a state dict, with the frozen weights too.
        self._initial = self._template.state_dict()
        # If the template cannot be deep-copied, `_new_module` builds every module from scratch.
        self._copy_template = ModuleCopier(self._template) if self.factory.copyable else None
        self.frozen = {key: self._initial[key] for key in self.factory.frozen}
        layers = self._template.modules()
        self._is_recurrent = any(isinstance(layer, nn.RNNBase) for layer in layers)

    @property
    def copies_directly(self) -> bool:
        """Whether the module is copied, loaded and put into evaluation mode in the default ways."""
        copier = self._copy_template
        if not copier or not copier.has_usual_modes:
            return False
        # `copier.tensors` has the state dict keys that the copier can set directly.
        return copier.tensors.keys() >= set(self.factory.keys.values())

    def _tensors(self, block: Mapping[str, Any]) -> dict[str, Tensor]:
        """Return the parameters and buffers in the first row of `block`, on the device."""
        rows = {name: _first_row(block[name]) for name in block if is_model_entry(name)}
        # A copy to a GPU need not wait for it.
        return {name: row.to(self.device, non_blocking=row.is_cpu) for name, row in rows.items()}

    def state_dict(self, block: Mapping[str, Any]) -> dict[str, Tensor]:
        """Return the model in the first row of `block` as a state dict that must not be changed."""
        return self.factory.to_state(self._tensors(block))

    def with_frozen(
        self, state: Mapping[str, Tensor], keys: Iterable[str] | None = None
    ) -> dict[str, Tensor]:
        """Add all frozen weights, or those in `keys`, to a state dict, in the module's order."""
        merged = {key: self.frozen[key] for key in (self.frozen if keys is None else keys)}
        merged |= state
        ordered = {key: merged[key] for key in self._initial if key in merged}
        return ordered | merged  # Keys that the module lacks come last.

    def copy(
        self, state: Mapping[str, Tensor], training: bool = True, fixed: Iterable[str] = ()
    ) -> nn.Module:
        """Return a new module with the initial weights, overwritten by those in `state`.

        The parameters named in `fixed` are frozen.
        """
        model = self._new_module(state, training)
        if self._is_recurrent:
            flatten_recurrent_weights(model)
        for name in fixed:
            model.get_parameter(name).requires_grad = False
        return model

    def _new_module(self, state: Mapping[str, Tensor], training: bool) -> nn.Module:
        """Copy the template, or build a module if it cannot be copied, and load `state`."""
        if self.frozen:  # The frozen weights are shared, so they are never loaded.
            state = {key: value for key, value in state.items() if key not in self.frozen}
        if self._copy_template:
            return self._copy_template(state, training)
        with preserve_rng_state(self.device):
            model = self.factory.template()
        model.load_state_dict(self.state_dict(self.initial) | dict(state), strict=False)
        return model if training else model.eval()

    def checked(self, state: Any, name: str, like: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return a possibly partial state dict after comparing it with the model's.

        `like` has the current shapes of tensors that change in size, such as a set of prompts.

        Raises:
            UnsupportedValueError: names the unknown or misshapen entry of `name`.
        """
        if not isinstance(state, Mapping):
            raise UnsupportedValueError(
                f"{name} is a {type(state).__name__}, not a dict; use model.state_dict()"
            )
        result = {}
        for key, value in state.items():
            expected = like[key] if key in like else self._initial.get(key)
            if expected is None:
                close = difflib.get_close_matches(str(key), self._initial, n=3, cutoff=0)
                raise UnsupportedValueError(
                    f"{name} has the unknown entry {key!r}; use the keys of the model's "
                    f'state_dict(), such as {", ".join(close)}, and put other values beside "model"'
                )
            if not isinstance(value, (Tensor, np.ndarray)):
                raise UnsupportedValueError(
                    f"{name}[{key!r}] is a {type(value).__name__}; use the tensors of state_dict()"
                )
            if value.shape != expected.shape:
                raise UnsupportedValueError(
                    f"{name}[{key!r}] has the shape {tuple(value.shape)}, not "
                    f'{tuple(expected.shape)}; send tensors of other shapes beside "model"'
                )
            tensor = value if isinstance(value, Tensor) else torch.as_tensor(value)
            result[key] = tensor if tensor.layout == torch.strided else tensor.to_dense()
        return result

    def state_of(self, model: nn.Module, name: str) -> dict[str, Tensor]:
        """Return the state dict of a module that must have the architecture of the run's model."""
        state = model.state_dict()
        if type(model) is not type(self._template) or state.keys() != self._initial.keys():
            raise UnsupportedValueError(f"{name} is not the run's model; use its architecture")
        return self.checked(state, name, {})

    def complete(self, model: nn.Module, name: str) -> Block:
        """Return a copy of the result of `state_of`, as arrays under the engine's names."""
        rows = self.rows(self.state_of(model, name), self.initial)
        return {entry: row.numpy() for entry, row in to_host(rows).items()}

    def rows(self, state: Mapping[str, Tensor], like: Mapping[str, Any]) -> dict[str, Tensor]:
        """Copy a checked state dict to one-row tensors on the device, padded as those in `like`."""
        block: dict[str, Tensor] = {}
        self.write(state, like, block, place=0, count=1)
        return block

    def write(
        self,
        state: Mapping[str, Tensor],
        like: Mapping[str, Any],
        block: dict[str, Tensor],
        place: int,
        count: int,
    ) -> dict[str, Tensor]:
        """Copy a checked state dict to the row `place` of `block`, and return the written rows.

        Missing tensors of `block` are created with `count` rows, which are shaped as in `like`.
        """
        rows = {}
        for name, value in self.factory.to_entries(state).items():
            if name not in block:
                block[name] = torch.empty((count, *like[name].shape[1:]), device=self.device)
            row = block[name][place]
            rows[name] = row
            if value.shape != row.shape:  # A smaller tensor is padded with zeros.
                corner = tuple(slice(length) for length in value.shape)
                row = row.zero_()[corner]
            row.copy_(value)
        return rows
