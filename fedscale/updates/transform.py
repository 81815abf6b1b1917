"""The stages at which a component can change updates between local training and aggregation.

A transform is a component such as differential privacy, an attack or a compressor. Each one derives
from `UpdateTransform`, whose methods are the stages. The engine calls a stage on all of a run's
transforms: in the order of `transforms(run)` on the senders, and in reverse order on the receivers.
`Outgoing` carries the clients' updates from one transform to the next. `Transform` is the simple
subclass that users extend.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, ClassVar, Protocol

import numpy as np

from fedscale.core.feature_checks import refuse, require_updates
from fedscale.core.lazy import torch
from fedscale.core.part import Clients, ConfigError, Near, Part, RunSettings, Step, overrides_hook
from fedscale.core.payload import SENT, Payload
from fedscale.core.vectors import checked_vector, flatten, unflatten
from fedscale.heads.base import STATS

if TYPE_CHECKING:
    from fedscale.data.catalogue import Dataset
    from fedscale.data.partition.partitioning import Partition


class UpdateTransform(Part):
    """The base of components that act on updates, such as privacy, attacks and compression.

    Every stage does nothing by default. Subclasses offer their users simpler hooks on one vector.
    """

    _per_receiver: ClassVar[bool] = False
    """Whether the transform can give different aggregates to receivers that have equal mixing
    weights, so that the engine cannot compute one aggregate for all of them."""

    # What the transform requires of a run, and which rounds it affects

    def _needs_average(self, run: RunSettings) -> str:
        """Return the reason why the transform needs the default aggregation, or "" if it does not.

        An algorithm with its own `aggregate` method is refused with this reason.
        """
        return ""

    def _check_message(self, run: RunSettings, sent: Sequence[str]) -> None:
        """Raise a ConfigError if the transform cannot act on the tensors that clients send."""
        sends_statistics = run.head.from_statistics  # The classifier is fitted in closed form.
        if not parameters(sent) and not sends_statistics:
            raise ConfigError(
                f"{self.as_setting}: this setting acts on model updates, but clients send no "
                "trained parameters; share at least one layer, or remove the setting"
            )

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
        """Return the tensors that neighbours aggregate in place of those named in `sent`.

        The result maps a name in `sent` to the name of its replacement. In compressed gossip, for
        example, neighbours know only an estimate of each parameter, and aggregate that instead.
        """
        return {}

    # Stages that act on the receivers. "Merge" means aggregation. The argument `neighbourhood`
    # describes one aggregation, and has the senders' tensors in `received`.

    def _on_arrival(self, outgoing: Outgoing) -> None:
        """Change each update on the server, before it is added to the others."""

    def _reads_all_updates(self) -> bool:
        """Return whether `_before_merge` must see one receiver at a time, with all its updates."""
        return False

    def _before_merge(self, neighbourhood: Near, hooks: Hooks) -> Payload:
        """Replace `neighbourhood.received` before aggregation; return new receiver state."""
        return Payload()

    def _before_custom_merge(self, neighbourhood: Near) -> None:
        """Replace the models that one receiver passes to a custom `Algorithm.aggregate`."""

    def _after_merge(self, neighbourhood: Near, merged: Payload, hooks: Hooks) -> Payload:
        """Return the tensors that overwrite those of the aggregate `merged`, and any new state."""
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


@dataclass
class Outgoing:
    """The updates of a group of clients on their way through a run's transforms.

    Attributes:
        clients: the group, with the clients' `ids`, the mask `active` and the round's `step`.
        before, after: the clients' tensors before training, and with all changes so far. Each is a
            `Payload`, which is a dict of tensors with one row per client.
        sent: the names of the tensors that the clients send.
        sent_in: a function that returns these names for another round.
        hooks: the context managers in which a transform calls custom code.
        cache: values that a transform keeps for the whole run.
        warnings: the run's warnings for the user, to which a transform may add.
        altered: a mask of the clients whose updates `replace` or a compressor has changed.
        changed: the tensors that the transforms have modified.
        parameter_bytes: the size of one client's compressed parameters; None without compression.
        audience: the number of copies of each client's compressed parameters that count as traffic;
            None means one per message of this round. Compressed gossip needs more, because the
            peers that may mix with a client in a later round must get every change too.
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

        `names` has either only parameters or only feature statistics. For parameters, the update is
        their flattened change during this round. For statistics, it is their flattened value.
        `part` is the transform that makes the change.
        """
        if not names or not selected.any():
            return
        values = flatten(self.after, names)  # (clients, values per client)
        are_statistics = bool(statistics(names))
        # Seeding by the first name gives parameters and statistics different random numbers.
        with self.hooks.seed_hook(part, names[0], self.clients):
            for row in np.flatnonzero(selected).tolist():
                start = 0 if are_statistics else flat_row(self.before, names, row)
                values[row] = start + change(values[row] - start, int(self.clients.ids[row]))
        self.store(unflatten(values, self.after, names))
        self.altered = self.altered | selected


class Hooks(Protocol):
    """The engine's context managers for calling a method of a component (`Part`)."""

    @property
    def seed_hook(self) -> Callable[..., AbstractContextManager[None]]:
        """`seed_hook(part, name, clients)` seeds the random generators inside its block.

        The seed depends on `name`, so that different uses get different random numbers.
        """

    @property
    def attribute_errors(self) -> Callable[..., AbstractContextManager[None]]:
        """`attribute_errors(part, method)` adds a custom component's name to an exception."""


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
        has_apply = overrides_hook(self, "apply")
        # `refuse` raises a ValueError with the message if the condition beside it is true.
        refuse(self, {"the class is incomplete; implement apply()": not has_apply})
        require_updates(self, run)

    def _on_send(self, outgoing: Outgoing) -> None:
        clients = outgoing.clients
        change = self._per_client(outgoing, "apply")
        # `step.train` is a single bool, which is False in a round that only aggregates.
        has_trained = clients.active & clients.step.train
        outgoing.replace(self, parameters(outgoing.sent), has_trained, change)


def transforms(run: Any) -> list[UpdateTransform]:
    """Return a run's transforms in the order in which clients apply them."""
    return [part for part in run.parts if isinstance(part, UpdateTransform)]


def active_transforms(run: Any, round: int) -> list[UpdateTransform]:
    """Return the transforms that act in `round`."""
    return [transform for transform in transforms(run) if transform._is_active(round)]


def is_faulty(run: Any, ids: np.ndarray) -> np.ndarray:
    """Return a boolean mask of the Byzantine clients among `ids`; all False without an attack."""
    if run.attack is None:
        return np.zeros(len(ids), bool)
    return np.asarray(run.attack.faulty(run)[ids], bool)


def count_honest(run: Any, clients: range) -> int:
    """Return how many of the client IDs in `clients` belong to honest (non-Byzantine) clients."""
    if run.attack is None:
        return len(clients)
    return len(clients) - int(is_faulty(run, np.arange(clients.start, clients.stop)).sum())


def parameters(sent: Sequence[str]) -> list[str]:
    """Return the sorted names of the trainable parameters among the tensors that clients send."""
    # The prefix `SENT` ("sent.") marks state that is communicated but not trained, such as buffers.
    return sorted(name for name in sent if not name.startswith(SENT))


def statistics(sent: Sequence[str]) -> list[str]:
    """Return the sorted names of the feature statistics, e.g. Gram matrices, that clients send."""
    # Some methods fit a classifier in closed form from these statistics, instead of training it.
    return sorted(name for name in sent if name.startswith(f"{STATS}."))


def has_server(run: RunSettings, step: Step) -> bool:
    """Return whether clients upload to a server in this round, instead of to their peers."""
    # `run.regime` is the communication protocol, and `step` is its plan for one round. A protocol
    # that otherwise gossips can have rounds with a server.
    return bool(run.regime.server) or step.phase == "server"


def flat_row(payload: Payload, names: list[str], row: int) -> torch.Tensor:
    """Return one client's tensors `names` as a single vector."""
    return torch.cat([payload[name][row].reshape(-1) for name in names])
