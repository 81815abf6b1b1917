"""Check the result of a hook, a method that the engine calls on one of the run's components.

A hook receives a group of clients, and must return a dict of tensors with one row per client. The
items of such a dict are called entries.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
import torch

from fedscale.core.part import Part
from fedscale.core.payload import KEPT, ROWS, SENT, Payload
from fedscale.engine.errors import ComponentError
from fedscale.local.clients import Clients
from fedscale.updates.transform import is_faulty


def describe_hook(part: Part, method: str) -> str:
    """Return a hook's name for error messages, such as "merge.name=ot, merge"."""
    return f"{part.as_setting}, {method}"


def validate_result(part: Part, method: str, clients: Clients, entries: Any, adds: str) -> Payload:
    """Check what a hook has returned, and give existing entries their former dtype and device.

    `adds` is "nothing", "beside" or "any", and says which new entries the hook may return. With
    "beside", it may return only state that is stored beside the model's parameters.
    """
    hook_name = describe_hook(part, method)
    before = clients.payload
    if not isinstance(entries, Mapping):
        raise ComponentError(
            f"{hook_name}: the method returned {type(entries).__name__}, not a dict; return a dict "
            "that maps parameter or state names to tensors"
        )
    # Only custom code is checked for non-finite values. Those that result from training are
    # reported separately, as divergence.
    must_be_finite = part.origin is not None and method != "train"
    for key, value in entries.items():
        if not isinstance(value, torch.Tensor):
            raise ComponentError(
                f"{hook_name}: the returned value for {key} is {type(value).__name__}, not a "
                "tensor; convert the value to a torch.Tensor with one row per client"
            )
        is_new = key not in before
        if is_new and adds == "nothing":
            known = ", ".join(before) or "none"
            raise ComponentError(
                f"{hook_name}: the method returned the unknown tensor {key}; return only existing "
                f"tensors ({known}), or create the new one in the component's initial() method"
            )

        # A new entry only needs one row per client; an existing one also keeps its other axes.
        template = value if is_new else before[key]
        shape = (len(clients.ids), *template.shape[1:])
        # An entry whose length differs between clients is padded with zeros and may change its
        # size. Only such an entry has a second entry, `sent.rows.KEY`, with the true lengths.
        may_change_size = ROWS + key in before
        if value.shape != shape and not may_change_size:
            raise ComponentError(
                f"{hook_name}: the returned tensor {key} has the shape {tuple(value.shape)}, not "
                f"{shape}; return one row per client and keep the other dimensions unchanged"
            )

        if must_be_finite and value.is_floating_point():
            _check_finite(hook_name, clients, key, value)
        if not is_new and value.is_floating_point() and not before[key].is_floating_point():
            raise ComponentError(
                f"{hook_name}: {key} was initialized as {before[key].dtype} but is now a float; "
                "make it a floating-point tensor in the component's initial() method (1.0, not 1)"
            )
        if adds == "beside" and not key.startswith((SENT, KEPT)):
            raise ComponentError(
                f"{hook_name}: {key} must be named kept.* or sent.* because it is not a model "
                f"parameter; use 'kept.{key}' for state that stays on the client, or 'sent.{key}' "
                "for state that is aggregated"
            )
    converted = Payload()
    for key, value in entries.items():
        converted[key] = value.to(before[key]) if key in before else value
    return converted


def _check_finite(hook_name: str, clients: Clients, key: str, value: torch.Tensor) -> None:
    """Raise a ComponentError for the first honest client whose row of `value` is not finite."""
    is_finite = value.isfinite().reshape(len(value), -1).all(dim=1).cpu()
    # A Byzantine (faulty) client may send anything.
    is_honest = torch.from_numpy(~is_faulty(clients.run, np.asarray(clients.ids)))
    is_broken = ~is_finite & is_honest
    if is_broken.any():
        client = clients.ids[int(is_broken.nonzero()[0])]
        raise ComponentError(
            f"client {client}, {hook_name}: {key} is not finite; check this method for "
            "division by zero or overflow"
        )
