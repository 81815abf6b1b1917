"""The stages at which a component can change updates between local training and aggregation.

The engine keeps a run's transforms in an ordered list and knows none of them by name. Clients apply
them in that order. Receivers undo the wrapping, so their stages run in reverse order.

A `Payload` is a dict of tensors with one row per client. Names that start with `sent.` mark state
that is communicated but not trained, such as the feature statistics from which a closed-form
classifier is fitted. A `Step` is the plan of a round. The `neighbourhood` (`Near`) describes an
aggregation, with the senders' tensors in `received`; "merge" means aggregation.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, ClassVar, Protocol

import numpy as np

from fedscale.heads.base import STATS
from fedscale.lazy import torch
from fedscale.part import Clients, ConfigError, Near, Part, RunSettings, Step, overrides_hook
from fedscale.payload import SENT, Payload
from fedscale.updates.checks import refuse, require_updates
from fedscale.updates.vectors import checked_vector, flatten, unflatten

if TYPE_CHECKING:
    from fedscale.data.catalogue import Dataset
    from fedscale.data.partitioning import Partition


class Hooks(Protocol):
    """The engine's context managers that seed custom code and report where it failed."""

    @property
    def seed_hook(self) -> Callable[..., AbstractContextManager[None]]:
        """Seeds the generators while a component's method runs."""

    @property
    def attribute_errors(self) -> Callable[..., AbstractContextManager[None]]:
        """Adds a component's name and method to an exception."""


def parameters(sent: Sequence[str]) -> list[str]:
    """Return the sorted names of the trainable parameters among the tensors that clients send."""
    return sorted(name for name in sent if not name.startswith(SENT))


def statistics(sent: Sequence[str]) -> list[str]:
    """Return the sorted names of the feature statistics, e.g. Gram matrices, that clients send."""
    return sorted(name for name in sent if name.startswith(f"{STATS}."))


def has_server(run: RunSettings, step: Step) -> bool:
    """Return whether clients upload to a server in this round, instead of to their peers."""
    # A protocol that otherwise gossips can have rounds with a server.
    return bool(run.regime.server) or step.phase == "server"


def flat_row(payload: Payload, names: list[str], row: int) -> torch.Tensor:
    """Return one client's tensors `names` as a single vector."""
    return torch.cat([payload[name][row].reshape(-1) for name in names])


@dataclass
class Outgoing:
    """The updates of a group of clients on their way through a run's transforms.

    Attributes:
        before, after: the clients' tensors before training, and with all changes so far.
        sent: the names of the tensors that the clients send.
        sent_in: returns the names that they would send in the round that a `Step` plans.
        cache, warnings: values and messages that last as long as the run.
        altered: which clients' updates `replace` or a compressor has changed.
        changed: the tensors that the transforms have modified.
        parameter_bytes: the size of one client's encoded parameters; None if they are not encoded.
        audience: how many peers get each client's encoded parameters, which can be more than get
            its message in this round; None if only those get them.
    """

    clients: Clients
    before: Payload
    after: Payload
    sent: Sequence[str]
    sent_in: Callable[[Step], list[str]]
    hooks: Hooks
    cache: dict[str, Any]
    warnings: set[str]
    altered: np.ndarray
    changed: Payload = field(default_factory=Payload)
    parameter_bytes: float | None = None
    audience: np.ndarray | None = None

    def store(self, entries: Payload) -> None:
        """Overwrite some of the clients' tensors."""
        self.changed |= entries
        self.after |= entries

    def replace(
        self,
        part: Part,
        names: list[str],
        selected: np.ndarray,
        change: Callable[[torch.Tensor, int], torch.Tensor],
    ) -> None:
        """Replace the update of each client in the mask `selected` by `change(update, client ID)`.

        An update is the flattened change in the tensors `names` during this round; feature
        statistics are passed as they are.
        """
        if not names or not selected.any():
            return
        values = flatten(self.after, names)
        with self.hooks.seed_hook(part, names[0], self.clients):
            for row in np.flatnonzero(selected).tolist():
                # `names` holds either only statistics or only parameters.
                start = 0 if statistics(names) else flat_row(self.before, names, row)
                values[row] = start + change(values[row] - start, int(self.clients.ids[row]))
        self.store(unflatten(values, self.after, names))
        self.altered = self.altered | selected


class UpdateTransform(Part):
    """The base of components that act on updates, such as privacy, attacks and compression.

    Every stage does nothing by default. Subclasses offer their users simpler hooks on one vector.
    """

    _covers_message: ClassVar[bool] = False
    """Whether the transform must act on everything that clients send, and even in a round without
    active clients. Differential privacy does."""
    _per_receiver: ClassVar[bool] = False
    """Whether peers with equal mixing weights can still get different aggregates."""

    # What the transform requires of a run, and which clients and rounds it affects

    def _needs_average(self, run: RunSettings) -> str:
        """Return why the transform cannot work with a custom aggregation of raw updates, or ""."""
        return ""

    def _check_message(self, run: RunSettings, sent: Sequence[str]) -> None:
        """Raise a ConfigError if the transform cannot act on the tensors that clients send."""
        if not parameters(sent) and not run.head.from_statistics:
            raise ConfigError(
                f"{self.as_setting}: this setting acts on model updates, but clients send no "
                "trained parameters; share at least one layer, or remove the setting"
            )

    def _faulty(self, run: RunSettings) -> np.ndarray | None:
        """Return a mask of the clients that losses and scores leave out, or None for none."""
        return None

    def _is_active(self, round: int) -> bool:
        """Return whether the transform changes samples, labels or updates in `round`."""
        return True

    # Stages that act on the training data

    def _check_samples(self, run: RunSettings, dataset: Dataset, partition: Partition) -> None:
        """Raise a ValueError if the transform cannot act on the clients' data."""

    def _change_samples(self, run: RunSettings, dataset: Dataset, partition: Partition) -> Dataset:
        """Return the dataset with the training samples that the clients in `partition` use."""
        return dataset

    def _change_labels(
        self, run: RunSettings, labels: torch.Tensor, owners: np.ndarray, classes: int, hooks: Hooks
    ) -> None:
        """Change training labels in place; `owners` has the client ID of each one."""

    # Stages that act on the senders

    def _on_send(self, outgoing: Outgoing) -> None:
        """Change the updates on the clients, after local training."""

    def _stand_ins(self, run: RunSettings, step: Step, sent: Sequence[str]) -> dict[str, str]:
        """Map names in `sent` to those of the tensors that neighbours aggregate in their place.

        Compressed gossip, for example, maps each parameter to the neighbours' estimate of it.
        """
        return {}

    # Stages that act on the receivers

    def _on_arrival(self, outgoing: Outgoing) -> None:
        """Change each update on the server, before it is added to the others."""

    def _reads_all_updates(self) -> bool:
        """Return whether `_before_merge` needs the separate updates of one receiver at a time."""
        return False

    def _before_merge(self, neighbourhood: Near, hooks: Hooks) -> Payload:
        """Replace `neighbourhood.received` before aggregation; return new receiver state."""
        return Payload()

    def _before_custom_merge(self, neighbourhood: Near) -> None:
        """Replace the models that one receiver passes to a custom `Algorithm.aggregate`."""

    def _after_merge(self, neighbourhood: Near, merged: Payload, hooks: Hooks) -> Payload:
        """Return replacements for the aggregation rule's result `merged`, and new state."""
        return Payload()

    def _round_columns(self, run: RunSettings, step: Step, hooks: Hooks) -> dict[str, float]:
        """Return values for the round's row of the results."""
        return {}

    # Helpers with which subclasses call their users' hooks

    def _call(self, hooks: Hooks, method: str, vector: torch.Tensor, argument: Any) -> torch.Tensor:
        """Return `self.<method>(vector, argument)`, checked to have the shape of `vector`.

        Custom components receive a copy, so that they cannot modify the original.
        """
        with hooks.attribute_errors(self, method):
            # Only custom components have an `origin`.
            result = getattr(self, method)(vector.clone() if self.origin else vector, argument)
            return checked_vector(result, vector)

    def _per_client(
        self, outgoing: Outgoing, method: str
    ) -> Callable[[torch.Tensor, int], torch.Tensor]:
        """Return a function of (update, client ID) that calls `method` with the client's RNG."""
        return lambda update, id: self._call(
            outgoing.hooks, method, update, outgoing.clients.rng(id)
        )


class Transform(UpdateTransform):
    """Change each client's model update after training, before privacy, attacks and compression.

    Subclasses implement `apply`.

    Examples:
        >>> import fedscale as fs
        >>> class Normalize(fs.Transform):
        ...     norm: float = 0.1
        ...
        ...     def apply(self, update, rng):
        ...         return update * self.norm / update.norm().clamp(min=1e-12)
        >>> fs.preset("fedavg", transform=Normalize()).transform.norm
        0.1
    """

    slot: ClassVar[str] = "transform"

    def apply(self, update: torch.Tensor, rng: np.random.Generator) -> torch.Tensor:
        """Return what a client sends in place of `update`, the flattened change of its model.

        `rng` is seeded by the run's seed, the round and the client.
        """
        raise NotImplementedError

    def check(self, run: RunSettings) -> None:
        """Raise a ValueError if `apply` is missing, or if clients send no model updates."""
        refuse(
            self, {"the class is incomplete; implement apply()": not overrides_hook(self, "apply")}
        )
        require_updates(self, run)

    def _on_send(self, outgoing: Outgoing) -> None:
        clients = outgoing.clients
        change = self._per_client(outgoing, "apply")
        outgoing.replace(
            self, parameters(outgoing.sent), clients.active & clients.step.train, change
        )


def transforms(run: Any) -> list[UpdateTransform]:
    """Return a run's transforms in the order in which clients apply them."""
    return [part for part in run.parts if isinstance(part, UpdateTransform)]


def active_transforms(run: Any, round: int) -> list[UpdateTransform]:
    """Return the transforms that act in `round`."""
    return [transform for transform in transforms(run) if transform._is_active(round)]


def is_faulty(run: Any, ids: np.ndarray) -> np.ndarray:
    """Return a boolean mask of the Byzantine clients among `ids`; all False without an attack."""
    masks = (transform._faulty(run) for transform in transforms(run))
    selected = [mask[ids] for mask in masks if mask is not None]
    return np.logical_or.reduce([np.zeros(len(ids), bool), *selected])


def count_honest(run: Any, clients: range) -> int:
    """Return how many of the client IDs in `clients` belong to honest (non-Byzantine) clients."""
    if all(transform._faulty(run) is None for transform in transforms(run)):
        return len(clients)
    return len(clients) - int(is_faulty(run, np.arange(clients.start, clients.stop)).sum())
