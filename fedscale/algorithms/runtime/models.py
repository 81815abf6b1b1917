"""Convert between the engine's arrays and the ordinary modules that an `Algorithm` works with.

The engine stores models as a `Block`: a dict of arrays, called entries, with one row per client.
For example, the entry "head.weight" has the shape (clients, classes, features). The hooks of an
`Algorithm`, such as its method `client_update`, instead work with one module and its state dict, in
which the same tensor may have the key "fc.weight".

The class `Models` first turns a block into a module for a hook. Afterwards, it validates what the
hook returns, and copies that back into a block.
"""

from __future__ import annotations

import copy
import difflib
from collections.abc import Iterable, Mapping
from functools import cached_property
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import Tensor, nn

from fedscale.algorithms.runtime.backward import declare_model
from fedscale.algorithms.runtime.copying import copies_directly
from fedscale.algorithms.runtime.values import UnsupportedValueError
from fedscale.core.containers.mappings import without
from fedscale.core.torch_internals import children_of
from fedscale.models.entries import is_model_entry
from fedscale.models.full.dropout import preserve_rng_state
from fedscale.models.modules import ModuleFactory, flatten_recurrent_weights
from fedscale.models.transfers import to_host
from fedscale.store.checkpoints.state import Block

if TYPE_CHECKING:
    from fedscale.models.learner import Learner


def _first_row(rows: Any) -> Tensor:
    """Return row 0 as a tensor, which shares the memory of `rows` unless that is read-only."""
    if isinstance(rows, Tensor):
        return rows[0]
    if not rows.flags.writeable:
        return torch.tensor(rows[0])
    # With the `...`, the row of a one-dimensional array is a view and not a NumPy scalar.
    return torch.from_numpy(rows[0, ...])


def set_mode(model: nn.Module, training: bool) -> None:
    """Have the effect of `model.train()` or `model.eval()`, but in less time if possible.

    PyTorch's methods only set each layer's `training` flag, through the slow `Module.__setattr__`.
    If no layer customizes these methods, the flags are written directly.
    """
    # This loop checks and collects all layers: it appends the children of each one to the list over
    # which it iterates.
    layers = [model]
    for layer in layers:
        layer_class = type(layer)
        attributes = vars(layer)
        has_default_methods = (
            layer_class.train is nn.Module.train
            and layer_class.eval is nn.Module.eval
            and layer_class.__setattr__ is nn.Module.__setattr__
            and "train" not in attributes
            and "eval" not in attributes
        )
        may_have_cycle = len(layers) > 10_000  # A cycle of modules would extend the list forever.
        if not has_default_methods or may_have_cycle:  # Fall back on PyTorch's methods.
            if training:
                model.train()
            else:
                model.eval()
            return
        layers += [child for child in children_of(layer) if child is not None]
    for layer in layers:
        vars(layer)["training"] = training


class Models:
    """Creates copies of a run's model, and reads the state dicts that hooks return.

    Attributes:
        initial: the run's initial model, as a block.
        names: the entry names of the model's parameters and buffers, in a fixed order.
        frozen: the frozen weights by state dict key. All copies share them, so they have no
            entries.
    """

    def __init__(self, learner: Learner, initial: Block) -> None:
        """Build the template module from which every copy starts, with the `initial` weights.

        `learner` is the engine's implementation of the run's model.
        """
        self.device: torch.device = learner.device
        self.initial = initial
        # The factory builds modules, and translates between entries and state dicts. Its `keys`
        # maps each entry name to its state dict key.
        self.factory: ModuleFactory = learner.modules(self.tensors(copy.deepcopy(initial)))
        self.names = list(self.factory.keys)
        with preserve_rng_state(self.device):  # Building a module draws random initial weights.
            self._template = declare_model(self.factory.template())
        # The load is not strict, because a block lacks the frozen weights.
        self._template.load_state_dict(self.state_dict(initial), strict=False)
        # Unlike the block, this has the frozen weights too, and so defines the valid keys.
        self._initial_state_dict = self._template.state_dict()
        self.frozen = {key: self._initial_state_dict[key] for key in self.factory.frozen}
        layers = self._template.modules()
        self._is_recurrent = any(isinstance(layer, nn.RNNBase) for layer in layers)

    @cached_property
    def copies_directly(self) -> bool:
        """Whether weights can be copied directly into the tensors of an existing module.

        One module can then serve many calls of a hook, instead of being built for each. This needs
        a model in which no layer customizes how it is copied, loaded or put into evaluation mode.
        """
        keys = self.factory.keys.values()
        return self.factory.copyable and copies_directly(self._template, keys)

    # The next methods lead from a block to a state dict, and from there to a module for a hook.

    def tensors(self, block: Mapping[str, Any]) -> dict[str, Tensor]:
        """Return the parameters and buffers in the first row of `block`, on the device."""
        rows = {name: _first_row(block[name]) for name in block if is_model_entry(name)}
        # A copy from the CPU can be asynchronous, because the GPU executes its work in order.
        return {name: row.to(self.device, non_blocking=row.is_cpu) for name, row in rows.items()}

    def state_dict(self, block: Mapping[str, Any]) -> dict[str, Tensor]:
        """Return the model in the first row of `block` as a state dict that must not be changed."""
        return self.factory.to_state(self.tensors(block))

    @cached_property
    def initial_weights(self) -> dict[str, Tensor]:
        """The `state_dict` of the initial model, which is copied to a GPU only once."""
        return self.state_dict(self.initial)

    def with_frozen(
        self, state: Mapping[str, Tensor], keys: Iterable[str] | None = None
    ) -> dict[str, Tensor]:
        """Add all frozen weights, or those in `keys`, to a state dict, in the module's order."""
        frozen_keys = self.frozen if keys is None else keys
        merged = {key: self.frozen[key] for key in frozen_keys}
        merged |= state
        ordered = {key: merged[key] for key in self._initial_state_dict if key in merged}
        # A union keeps the order of its left side, so this only appends the keys of `state` that
        # the module does not have.
        return ordered | merged

    def copy(
        self, state: Mapping[str, Tensor], training: bool = True, fixed: Iterable[str] = ()
    ) -> nn.Module:
        """Return a new module with the initial weights, overwritten by those in `state`.

        `fixed` names the parameters that the algorithm's `initialize` hook has excluded from
        training. They get `requires_grad=False`, but each copy still has its own tensors for them.
        """
        model = self._new_module(state, training)
        if self._is_recurrent:  # cuDNN needs the weights of an RNN in one contiguous buffer.
            flatten_recurrent_weights(model)
        for name in fixed:
            model.get_parameter(name).requires_grad = False
        return model

    def _new_module(self, state: Mapping[str, Tensor], training: bool) -> nn.Module:
        """Copy the template, or build a module if it cannot be copied, and load `state`."""
        if self.frozen:  # The frozen weights are shared, so they are never loaded.
            state = without(state, *self.frozen)
        if self.factory.copyable:
            model = copy.deepcopy(self._template)
        else:
            with preserve_rng_state(self.device):
                model = declare_model(self.factory.template())
            state = self.initial_weights | dict(state)
        model.load_state_dict(state, strict=False)
        return model if training else model.eval()

    # The next two methods validate a state dict or a module that comes back from a hook.

    def checked(self, state: Any, label: str, like: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return a possibly partial state dict after comparing it with the model's.

        Args:
            state: the value that a hook has returned as a state dict.
            label: what error messages call that value, such as 'update["model"]'.
            like: tensors whose shapes are expected in place of the initial model's, by key. This
                allows for tensors that change in size during the run, such as a set of prompts.

        Raises:
            UnsupportedValueError: a key is unknown, or a value has the wrong type or shape.
        """
        if not isinstance(state, Mapping):
            raise UnsupportedValueError(
                f"{label} is a {type(state).__name__}, not a dict; use model.state_dict()"
            )
        result = {}
        for key, value in state.items():
            expected = like[key] if key in like else self._initial_state_dict.get(key)
            if expected is None:
                close = difflib.get_close_matches(str(key), self._initial_state_dict, n=3, cutoff=0)
                raise UnsupportedValueError(
                    f"{label} has the unknown entry {key!r}; use the keys of the model's "
                    f'state_dict(), such as {", ".join(close)}, and put other values beside "model"'
                )
            if not isinstance(value, (Tensor, np.ndarray)):
                raise UnsupportedValueError(
                    f"{label}[{key!r}] is a {type(value).__name__}; use the tensors of state_dict()"
                )
            if value.shape != expected.shape:
                raise UnsupportedValueError(
                    f"{label}[{key!r}] has the shape {tuple(value.shape)}, not "
                    f'{tuple(expected.shape)}; send tensors of other shapes beside "model"'
                )
            tensor = value if isinstance(value, Tensor) else torch.as_tensor(value)
            is_dense = tensor.layout == torch.strided
            result[key] = tensor if is_dense else tensor.to_dense()
        return result

    def state_of(self, model: nn.Module, label: str) -> dict[str, Tensor]:
        """Return the state dict of a module that must have the architecture of the run's model.

        Error messages call the module `label`, such as "server.model".
        """
        state = model.state_dict()
        has_same_class = type(model) is type(self._template)
        if not has_same_class or state.keys() != self._initial_state_dict.keys():
            raise UnsupportedValueError(f"{label} is not the run's model; use its architecture")
        return self.checked(state, label, like={})

    # The last three methods copy a model back into a block.

    def complete(self, model: nn.Module, name: str) -> Block:
        """Validate a whole module, and return it as a new block of one-row NumPy arrays.

        Error messages call the module `name`.
        """
        rows = self.rows(self.state_of(model, name), like=self.initial)
        return {entry: row.numpy() for entry, row in to_host(rows).items()}

    def rows(self, state: Mapping[str, Tensor], like: Mapping[str, Any]) -> dict[str, Tensor]:
        """Copy a checked state dict to a new block of one-row tensors on the device.

        `like` is an existing block, from which only the shape of each entry's rows is taken.
        """
        block: dict[str, Tensor] = {}
        self.write(state, like, block, row_index=0, num_rows=1)
        return block

    def write(
        self,
        state: Mapping[str, Tensor],
        like: Mapping[str, Any],
        block: dict[str, Tensor],
        row_index: int,
        num_rows: int,
    ) -> dict[str, Tensor]:
        """Copy a checked state dict to the row `row_index` of `block`, and return the written rows.

        An entry that `block` lacks is created with `num_rows` rows. `like` is another block, from
        which the shape of those rows is taken. For example, if a weight has the shape (1, 10, 64)
        in `like` and `num_rows` is 5, the new entry has the shape (5, 10, 64).
        """
        written_rows = {}
        for entry, value in self.factory.to_entries(state).items():
            if entry not in block:
                block[entry] = torch.empty((num_rows, *like[entry].shape[1:]), device=self.device)
            row = block[entry][row_index]
            written_rows[entry] = row
            if value.shape == row.shape:
                row.copy_(value)
            else:
                # A smaller tensor is padded with zeros. For example, 3 prompts of width d go to
                # row[:3, :d].
                corner = tuple(slice(length) for length in value.shape)
                row.zero_()[corner].copy_(value)
        return written_rows
