"""The result of a group of clients' local training, and the check that it has not diverged.

The run's `local` component or its `Algorithm` produces a `LocalResult`. The transforms (privacy,
compression and attacks) may change it, and the protocol then takes the clients' messages from it.
"""

from __future__ import annotations

import cmath
from collections.abc import Callable
from dataclasses import dataclass, field

import numpy as np
import torch

from fedscale.algorithms.runtime.effort import Effort
from fedscale.config import RunConfig
from fedscale.core.payload import Payload
from fedscale.core.steps.step import Step
from fedscale.engine import blocks
from fedscale.engine.blocks import Entries
from fedscale.engine.errors import DivergedError
from fedscale.engine.rounds.traffic import Links
from fedscale.store.checkpoints.state import Block
from fedscale.updates.transform import Outgoing, is_faulty


@dataclass
class LocalResult:
    """The result of local training for a group of C clients.

    Training fills in the new tensors and the loss. Most other fields serve to count the cost.

    For example, a client trains "body.weight" and "head.weight", but keeps its head private. `sent`
    has both names, because the aggregation is handed the whole model. A real client would not
    upload the head, so "head.weight" is also in `withheld`, and its bytes are not counted.
    """

    changed: Entries
    """What training has changed or added, as a dict of NumPy arrays or tensors of shape (C, …)."""
    loss: np.ndarray
    """Each client's mean training loss, or NaN if it took no step."""
    notes: dict[str, np.ndarray] = field(default_factory=dict)
    """The custom metrics that components have logged, by the name of their result column."""
    sent: list[str] = field(default_factory=list)
    """The names of the tensors that go to the aggregation."""
    fits: float | np.ndarray = 0
    """The number of local training loops, such as 2 for Ditto's two models."""
    has_loss: bool = False
    """Whether an algorithm has measured a loss. If it has not, a NaN does not mean divergence."""
    withheld: set[str] = field(default_factory=set)
    """The names in `sent` that do not count as traffic.

    These tensors are unchanged, so a real client would not send them.
    """
    start: Entries = field(default_factory=dict)
    """The tensors from which training started. A missing one is taken from the stored state."""
    extra_bytes: float | np.ndarray = 0
    """The size of the items besides the model in an algorithm's update, such as a gradient."""
    download: np.ndarray | None = None
    """The bytes that each client has received, or None if it has received the global model."""
    not_downloaded: set[str] = field(default_factory=set)
    """The tensors of the global model that a client does not need, such as FedPer's head."""
    steps: int = 0
    """The number of optimizer steps of all clients together."""
    effort: Effort = field(default_factory=Effort)
    """The numbers of samples and weights that `local` has trained. An algorithm leaves it empty."""

    # Only an algorithm sets the remaining fields, and only in the result of a single client.
    links: Links | None = None
    """The client's receivers and what each of them gets, if they get different messages."""
    counted: tuple[float, float] | None = None
    """The bytes (sent, received) that an algorithm has declared by calling `count_bytes`.

    They stand for communication outside the client's message, which the engine cannot measure.
    """
    on_transformed: Callable[[Outgoing], None] | None = None
    """A function to call with the client's update after the run's transforms."""

    def take_message(self, block: Block) -> Entries:
        """Return the tensors named in `sent`, and remove them from `changed`.

        A tensor that training has not changed is taken from `block`, the state before training.
        """
        return {
            name: self.changed.pop(name) if name in self.changed else block[name]
            for name in self.sent
        }


def check_finite(
    run: RunConfig,
    step: Step,
    ids: np.ndarray,
    loss: np.ndarray,
    idle: np.ndarray,
    changed: Entries,
    total: complex | None = None,
) -> None:
    """Raise a DivergedError for the first client whose loss or tensors are not finite.

    The mask `idle` marks the clients whose loss is skipped, for example because they took no step.
    `changed` may hold both PyTorch tensors and NumPy arrays, with one row per client.
    `total` is their `tensor_total`, if the caller has already read it.
    """
    finite = idle | np.isfinite(loss)
    if total is None:
        total = complex(tensor_total(changed))
    if cmath.isfinite(total):  # Only the NumPy arrays remain to be checked.
        changed = {name: value for name, value in changed.items() if not torch.is_tensor(value)}
    for array in blocks.arrays(changed).values():
        # Only floating-point ("f") and complex ("c") arrays can hold such values.
        if array.dtype.kind in "fc" and not np.isfinite(array).all():
            finite &= np.isfinite(array).reshape(len(array), -1).all(axis=1)
    # `run.merge` is the aggregation rule, and `offers` is the set of capabilities that it declares.
    # A robust rule discards the non-finite messages of Byzantine clients, so these are no error.
    if "robust aggregation" in run.merge.offers:
        finite |= is_faulty(run, ids)
    if not finite.all():
        first = int(np.argmin(finite))
        raise DivergedError(
            f"round {step.round}, client {ids[first]}: loss {loss[first]:.4g}; local training "
            "diverged (the loss or the parameters are not finite), so try a lower learning rate"
        )


def tensor_total(entries: Entries) -> torch.Tensor:
    """Return the sum of all tensors, to which a single NaN or infinity would spread."""
    sums = (value.sum() for value in entries.values() if torch.is_tensor(value))
    return sum(sums, torch.zeros(()))


def fetch_with_total(loss: torch.Tensor, entries: Entries) -> tuple[np.ndarray, complex]:
    """Return the clients' losses and the `tensor_total` of `entries`, with one wait for a GPU."""
    total = tensor_total(entries).abs().to(loss, non_blocking=loss.is_cuda)
    numbers = torch.cat([loss, total[None]]).cpu().numpy()
    return numbers[:-1], numbers[-1]


def detached(payload: Payload) -> Entries:
    """Return the tensors of a hook's result without their autograd graphs."""
    return {name: value.detach() for name, value in payload.items()}
