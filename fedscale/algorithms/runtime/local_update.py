"""Apply a method's local update, such as SCAFFOLD's, to the training of an `Algorithm`.

Such a `Local` component has a `train` method that passes a gradient correction to `clients.fit`,
and computes its new state from the result. An algorithm takes the steps itself, in between its own
code. `train` is therefore called twice: before training to get the correction, and afterwards with
the result to get the new state.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from fedscale.core.payload import SENT, Payload
from fedscale.local.base import Local
from fedscale.local.clients import Clients
from fedscale.local.cohort import Fit, GradientCorrection

Correction = tuple[GradientCorrection, dict[str, Payload | Tensor]]
"""A gradient correction, and its keyword arguments with one row per client."""


class _NotYetTrainedError(Exception):
    """Ends `Local.train` at its call of `fit`, and carries the `Correction` as its arguments."""


@dataclass
class _ClientsWithResult(Clients):
    """A group of clients whose training takes place outside of `fit`."""

    result: Fit | None = None

    def fit(self, start: Any = None, correct: Any = None, *_: Any, **aligned: Any) -> Fit:
        if self.result is None:
            raise _NotYetTrainedError(correct, aligned)
        return self.result


class LocalUpdate:
    """The run's `Local` component, for clients that an algorithm trains.

    Its methods take the `clients`, the parameters with which they `start` training, and their
    `state`, which has the entries `state_names`. Parameters outside `start` keep their state.

    Attributes:
        state_names: the entries of the component's state, such as the control variates.
        sent_names: those of them that are sent and averaged with the model.
        state_bytes, sent_bytes: the sizes of these entries for one client.
    """

    def __init__(self, local: Local, client: Clients) -> None:
        """Find the state that `local` keeps, given one `client` with its initial model."""
        self.local = local
        state = local.initial(client)
        self.state_names = list(state)
        self.sent_names = [name for name in state if name.startswith(SENT)]
        self.state_bytes = sum(value.nbytes for value in state.values())
        self.sent_bytes = sum(state[name].nbytes for name in self.sent_names)

    def state_in(self, entries: Mapping[str, Any]) -> dict[str, Any]:
        """Select the component's state from the clients' entries."""
        return {name: entries[name] for name in self.state_names}

    def correction(self, clients: Clients, start: Payload, state: Payload) -> Correction:
        """Return the correction of the gradients of the parameters in `start`."""
        try:
            self._train(clients, start, state, result=None)
        except _NotYetTrainedError as request:
            correct, aligned = request.args
            return correct, aligned
        raise AssertionError(f"{self.local.as_setting} has not called fit()")

    def new_state(self, clients: Clients, state: Payload, result: Fit) -> Payload:
        """Return the state after the training that `result` describes."""
        returned = self._train(clients, result.start, state, result)
        return Payload({name: returned[name] for name in state if name in returned})

    def _train(
        self, clients: Clients, start: Payload, state: Payload, result: Fit | None
    ) -> Payload:
        payload = start | _state_of(start, state)
        members: dict[str, Any] = {**vars(clients), "part": self.local, "payload": payload}
        return self.local.train(_ClientsWithResult(**members, result=result))


def _state_of(parameters: Collection[str], state: Payload) -> dict[str, Tensor]:
    """Select the state of some parameters, such as "kept.own.head.bias" for "head.bias"."""
    return {name: value for name, value in state.items() if name.split(".", 2)[2] in parameters}
