"""How a worker asks a part: client by client where the part wants it, and with what it may return.

Whatever a part returns is checked here, so that a fault in it is told at the step where it happens,
with the part, the entry and the client.
"""

from __future__ import annotations

import random
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, Literal

import numpy as np
import torch

from fedscale import seeds
from fedscale.engine.errors import PartFailed, reason
from fedscale.local.clients import Clients
from fedscale.local.cohort import Fit
from fedscale.models.full.dropout import own_draws
from fedscale.part import Part
from fedscale.payload import KEPT, ROWS, SENT, Payload


@contextmanager
def turn(part: Part, method: str, me: Clients) -> Iterator[None]:
    """Give a part its turn: `me.rng` is its own, and so are torch's, NumPy's and Python's draws.

    These begin anew for every turn and are left as they were, so a part that calls `torch.randn`
    is repeated bit for bit, too, with the same workers.
    """
    me.part = part
    me.noticed.look(part)
    name = f"{type(part).__name__}.{method}"
    drawn = seeds.own_stream(me.run.seed, name, me.step.round, me.ids[0])
    key, before = int(drawn.integers(2**32)), (random.getstate(), np.random.get_state())
    with own_draws(me.model.device):
        torch.default_generator.manual_seed(key)  # torch.manual_seed looks for GPUs each time
        if me.model.device.type == "cuda":
            torch.cuda.manual_seed(key)
        random.seed(key)
        np.random.seed(key)
        try:
            yield
        finally:
            random.setstate(before[0])
            np.random.set_state(before[1])


Adds = Literal["nothing", "beside", "any"]
"""Which new entries a method may return: those beside what is trained are `sent.*` or `kept.*`."""


def ask(
    part: Part, method: str, me: Clients, *arguments: Payload, adds: Adds = "nothing"
) -> Payload:
    """Call a method of a part that returns entries of the clients.

    Args:
        part: whose method.
        method: its name.
        me: the clients.
        arguments: further ones, payloads of the same clients.
        adds: which entries it may return that the clients do not hold yet.

    Raises:
        PartFailed: it raised, or returned an unknown entry, another shape or numbers that are not
            finite.
    """
    with blamed(part, method, me):
        if part.batched:
            with turn(part, method, me):
                entries = getattr(part, method)(me, *arguments)
        else:
            entries = _each(part, method, me, arguments)
    return _checked(part, method, me, entries, adds)


@contextmanager
def blamed(part: Part, method: str, me: Clients | None = None) -> Iterator[None]:
    """Say of an error inside that a part from outside of the package made it.

    Raises:
        PartFailed: names the part, the method, and the client if one was busy.
    """
    try:
        yield
    except Exception as error:
        if part.origin is None:
            raise
        client = f"client {me.busy}, " if me and me.busy >= 0 else ""
        raise PartFailed(f"{client}{_name(part, method)}: {reason(error)}") from error


def _name(part: Part, method: str) -> str:
    return f"{part.as_setting}, {method}"


def _each(part: Part, method: str, me: Clients, arguments: tuple[Payload, ...]) -> Payload:
    rows: list[Any] = []
    clients = [me.one(place) for place in range(len(me.ids))]
    for place, client in enumerate(clients):
        me.busy = me.ids[place]
        mine = slice(place, place + 1)
        with turn(part, method, client):
            entries = getattr(part, method)(client, *(argument.at(mine) for argument in arguments))
        if not isinstance(entries, Mapping):
            raise TypeError(f"returned {type(entries).__name__}, not a payload")
        rows.append(entries)
    me.busy = -1
    me.fits += [
        _joined(list(fits)) for fits in zip(*(client.fits for client in clients), strict=True)
    ]
    for column in clients[0].notes:
        me.notes[column] = torch.cat(
            [torch.as_tensor(client.notes[column]) for client in clients]
        ).numpy()
    return Payload({name: torch.cat([row[name] for row in rows]) for name in rows[0]})


def _joined(fits: list[Fit]) -> Fit:
    def cat(name: str) -> Payload:
        payloads = [getattr(fit, name) for fit in fits]
        return Payload(
            {key: torch.cat([payload[key] for payload in payloads]) for key in payloads[0]}
        )

    return replace(
        fits[0],
        params=cat("params"),
        start=cat("start"),
        moments=cat("moments"),
        buffers=cat("buffers"),
        loss=torch.cat([fit.loss for fit in fits]),
        steps=torch.cat([fit.steps for fit in fits]),
    )


def _checked(part: Part, method: str, me: Clients, entries: Any, adds: Adds) -> Payload:
    name, payload = _name(part, method), me.payload
    if not isinstance(entries, Mapping):
        raise PartFailed(f"{name}: returned {type(entries).__name__}, not a payload")
    for key, value in entries.items():
        if not isinstance(value, torch.Tensor):
            raise PartFailed(f"{name}: {key} is {type(value).__name__}, not a tensor")
        if key not in payload and adds == "nothing":
            near = ", ".join(payload) or "none"
            raise PartFailed(f"{name}: returned the unknown entry {key}; there are {near}")
        shape = (len(me.ids), *payload[key].shape[1:]) if key in payload else (len(me.ids),)
        same = value.shape == shape if key in payload else value.shape[:1] == shape
        if not same and ROWS + key not in payload:
            raise PartFailed(
                f"{name}: {key} has the shape {tuple(value.shape)}, not {tuple(shape)}"
                + ("" if key in payload else " and what follows")
            )
        # A client whose training diverges is another matter: the worker tells it.
        if part.origin is not None and method != "train" and value.is_floating_point():
            broken = ~value.isfinite().reshape(len(value), -1).all(dim=1)
            if broken.any():
                client = me.ids[int(broken.nonzero()[0])]
                raise PartFailed(f"client {client}, {name}: {key} is not finite")
        if key in payload and value.is_floating_point() and not payload[key].is_floating_point():
            raise PartFailed(f"{name}: {key} began as {payload[key].dtype}; begin with 1.0, not 1")
        if adds == "beside" and not key.startswith((SENT, KEPT)):
            raise PartFailed(f"{name}: {key} must be named kept.* or sent.*: it is not trained")
    # Numbers of another type or device than they had would fail later.
    return Payload({k: v.to(payload[k]) if k in payload else v for k, v in entries.items()})
