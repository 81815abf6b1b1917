"""Learner: what is trained, whatever it is: prompts on a frozen network, or whole networks."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, ClassVar

import torch
from torch import Tensor

from fedscale.models.passes import MANY, TOGETHER, score
from fedscale.payload import Outputs, Payload
from fedscale.tasks.base import Task


class Learner:
    """Gradients and scores of many clients at once; the payload has a leading axis of C clients.

    Attributes:
        task: what is learnt.
        device: where payloads and gradients live.
        random: whether random numbers are drawn in training.
        sharing: clients that are scored in one pass.
        ahead: as of `passes.side_by_side`, for scoring.
        dtype: of mean losses.
    """

    task: Task
    random: bool = False
    sharing: ClassVar[int] = TOGETHER
    ahead: ClassVar[int] = MANY
    dtype: torch.dtype = torch.float32

    if TYPE_CHECKING:  # some have their own, others that of a network which they hold

        @property
        def device(self) -> torch.device: ...  # noqa: D102

    def gradients(
        self,
        payload: Payload,
        inputs: Tensor,
        labels: Tensor,
        counts: Sequence[int],
        *,
        pad: int | None = None,
        chunk: int | None = None,
    ) -> tuple[Payload, Tensor]:
        """Return the gradients of every client's mean loss on its own batch, and losses (C,).

        Args:
            payload: what they train.
            inputs: (B, …), the clients' batches one after the other.
            labels: (B,) int64.
            counts: images per client, C positive numbers that sum to B.
            pad: largest count there can be; a constant keeps the rounding of a client's gradients
                independent of the others' counts.
            chunk: images per pass; None: as many as suit the device.
        """
        raise NotImplementedError

    def outputs(self, payload: Payload, inputs: Tensor, training: bool = False) -> Outputs:
        """Return what every client's model makes of samples of its own, differentiable.

        Args:
            payload: what they train.
            inputs: (C, B, …).
            training: as while it is trained, with dropout and with what batch norms count.
        """
        raise NotImplementedError

    def logits(self, payload: Payload, inputs: Tensor) -> Tensor:
        """Return every client's logits (C, B, K) of the same samples (B, …)."""
        raise NotImplementedError

    def one(self, payload: Payload) -> torch.nn.Module | None:
        """Return the plain network of one client (C = 1); None: it is none of the user's."""
        return None

    def normalization_entries(self) -> tuple[str, ...]:
        """Return the payload names of the parameters and buffers of all BatchNorm layers."""
        return ()

    def fixed(self) -> dict[str, Tensor]:
        """Return what all clients share and a saved model has to hold."""
        return {}

    def fix(self, fixed: Mapping[str, Tensor], payload: Payload) -> None:
        """Take what `fixed` returned in another process.

        Raises:
            ValueError: it is another network's, or what clients hold is.
        """

    def scored_at_once(self, payload: Payload, inputs: Tensor) -> int:
        """Return the samples of a pass that suit the device."""
        raise NotImplementedError

    def total(self, logits: Tensor, labels: Tensor) -> Tensor:
        """Return the sum of each client's losses, (C,), of logits (C, B, K) and labels (C, B)."""
        pairs = zip(logits, labels, strict=True)
        return torch.stack([self.task.total(own, y) for own, y in pairs])

    def evaluate(
        self,
        payload: Payload,
        inputs: Tensor,
        labels: Tensor,
        *,
        chunk: int | None = None,
        keep: Tensor | None = None,
    ) -> tuple[Tensor, Tensor]:
        """Score every client on the same samples; keep: (C, B, K), takes the logits.

        Returns:
            The task's score of each sample, (C, B), and mean losses (C,); both on the CPU.
        """
        size = chunk or self.scored_at_once(payload, inputs)
        scores, loss = score(
            self, self.total, payload, inputs, labels, size, self.ahead, keep, self.sharing
        )
        return scores, loss.to(self.dtype)
