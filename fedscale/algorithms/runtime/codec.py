"""Check the values that an `Algorithm`'s hooks produce, and convert them for the engine.

A hook is a method of the algorithm, such as `client_update`. It produces two kinds of values.

Messages, updates and states are nested values, such as {"control": tensor, "steps": 5}. The engine
transfers and stores each of them as one row of bytes, which is an array of shape (1, n):

    nested value  --pack-->  Packed  --encode_packed-->  row of bytes  --decode-->  nested value

A `Packed` is a checked and measured value whose tensors have not been copied. `encode` performs the
first two conversions together.

Models are state dicts, which the engine stores as a `Block`: a dict with one NumPy array for each
tensor, whose leading axis indexes the clients.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import compress
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fedscale.algorithms.runtime import values
from fedscale.algorithms.runtime.hook_errors import converting_errors, hook_error, not_finite_error
from fedscale.algorithms.runtime.models import Models
from fedscale.algorithms.runtime.parties import Client, Party, Server
from fedscale.core.part import Part
from fedscale.models.transfers import to_host
from fedscale.store.checkpoints.state import Block


class Codec:
    """Checks and converts the values of one algorithm.

    The arguments `hook` and `label` only appear in error messages. They name the hook that has
    produced a value, and the value itself, such as "message". With the argument `hold`, a value may
    stay on the GPU, and its row then only refers to it.
    """

    def __init__(self, algorithm: Part, models: Models) -> None:
        self._algorithm = algorithm
        self._models = models

    # Nested values

    def pack(self, hook: str, value: Any, label: str, is_state: bool = False) -> values.Packed:
        """Check that a value can be sent or stored, and separate its tensors from the rest.

        With `is_state`, the value's tensors keep `requires_grad`.
        """
        try:
            return values.pack(value, label, self._models.frozen, is_state)
        except Exception:
            with converting_errors(self._algorithm, hook):
                raise

    def encode_packed(
        self, hook: str, packed: values.Packed, hold: values.Hold | None = None
    ) -> np.ndarray:
        """Return a packed value as a row of bytes."""
        if hold and (reference := hold(packed)) is not None:
            return reference
        with converting_errors(self._algorithm, hook):
            return values.encode_packed([packed])[0]

    def encode(
        self, hook: str, value: Any, label: str, hold: values.Hold | None = None
    ) -> tuple[np.ndarray, int]:
        """Return a value as a row of bytes, and the bytes that sending it costs."""
        packed = self.pack(hook, value, label)
        return self.encode_packed(hook, packed, hold), packed.size_bytes

    def decode(self, row: np.ndarray) -> Any:
        """Return a new copy of the value in a row of bytes."""
        return values.decode(row, self._models.frozen, self._models.device)

    # The nested value `state` of a party, which is a client or a server

    def pack_state(self, hook: str, party: Party) -> values.Packed:
        """Check and pack a party's state after a hook."""
        label = "client.state" if isinstance(party, Client) else "server.state"
        if not isinstance(party.state, Mapping):
            text = f"{label} is a {type(party.state).__name__}; keep it a dict"
            raise hook_error(self._algorithm, hook, text)
        return self.pack(hook, party.state, label, is_state=True)

    def encode_changed_state(
        self, hook: str, party: Party, entry_name: str, hold: values.Hold | None = None
    ) -> Block:
        """Return {entry_name: the party's state as a row of bytes}, or {} if it is unchanged."""
        # `party.state` is a cached property, so it appears in `vars` once the hook has used it.
        if "state" not in vars(party):
            return {}
        packed = self.pack_state(hook, party)
        # A state that is on the GPU already counts as changed, because comparing it would wait.
        if party.state and values.referenced_value(party._encoded_state):
            return {entry_name: self.encode_packed(hook, packed, hold)}
        row = self.encode_packed(hook, packed) if party.state else values.EMPTY
        # The engine pads the rows of all clients with zeros to the same width, so a row of 128
        # bytes may be stored in one of 192. Only its first 128 bytes are then compared. A longer
        # state cannot begin with the same bytes, because every row starts with its length.
        row_before = party._encoded_state.reshape(-1)
        if np.array_equal(row[0], row_before[: row.size]):
            return {}
        reference = hold(packed) if hold else None
        return {entry_name: row if reference is None else reference}

    # Models

    def checked_state_dict(
        self, hook: str, state_dict: Any, like: Mapping[str, Tensor]
    ) -> dict[str, Tensor]:
        """Check the keys and shapes of the "model" of a message or update, and return it dense.

        Each tensor must have the shape that it has in `like` or, if `like` lacks its key, in the
        run's initial model. For example, if a server has grown its 10 prompts to 12, then `like`
        has these 12 prompts, and a client's update must have 12 too.
        """
        label = 'message["model"]' if hook == "broadcast" else 'update["model"]'
        try:
            return self._models.checked(state_dict, label, like)
        except Exception:
            with converting_errors(self._algorithm, hook):
                raise

    def server_state_dict(self, hook: str, server: Server) -> dict[str, Tensor]:
        """Return the checked state dict of `server.model`."""
        if not isinstance(server.model, nn.Module):
            text = "server.model is not a module; use server.model.load_state_dict()"
            raise hook_error(self._algorithm, hook, text)
        with converting_errors(self._algorithm, hook):
            return self._models.state_of(server.model, "server.model")

    def changed_server_tensors(self, hook: str, server: Server, before: Mapping[str, Any]) -> Block:
        """Return copies of the tensors of `server.model` that differ from the block `before`.

        Raises:
            FloatingPointError: the model is no longer finite.
        """
        # `server.model` is a cached property, and a hook that never read it cannot have changed it.
        if "model" not in vars(server):
            return {}
        state_dict = self.server_state_dict(hook, server)
        after = self._models.rows(state_dict, like=self._models.initial)
        old = self._models.tensors(before)
        differs = torch.stack([_differs(rows[0], old[name]) for name, rows in after.items()])
        differing = dict(compress(after.items(), differs.tolist()))
        changed = {name: tensor.numpy() for name, tensor in to_host(differing).items()}
        if not all(np.isfinite(array).all() for array in changed.values()):
            raise not_finite_error(self._algorithm, hook, server.round)
        return changed


def _differs(new: Tensor, old: Tensor) -> Tensor:
    """Return the result of `not new.equal(old)` as a tensor, without waiting for a GPU."""
    return (new != old).any() if new.shape == old.shape else new.new_ones((), dtype=torch.bool)
