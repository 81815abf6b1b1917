"""The next token of a text."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, ClassVar, Literal

import numpy as np

from fedscale.lazy import F
from fedscale.part import RunSettings
from fedscale.tasks.base import NO_LABEL, Task

if TYPE_CHECKING:
    from torch import Tensor


class Tokens(Task):
    """The next token at each place of a piece of text: cross-entropy, share of right tokens.

    A piece of T tokens has T − 1 labels, and outputs (…, (T − 1)·V) for a vocabulary of V. What
    lies behind the end of a short piece does not count.
    """

    key: ClassVar[str] = "tokens"

    measures: Literal["right_tokens perplexity"] = "right_tokens perplexity"

    def check(self, run: RunSettings) -> None:
        """Refuse networks that read no texts, and what belongs to a classifier."""
        super().check(run)
        if not run.backbone.texts:
            raise ValueError(
                f"{self.as_setting}: {run.backbone.as_setting} reads no texts; allowed: "
                "backbone.name=lstm, or hf:OWNER/NAME of a causal model"
            )
        if run.head.from_statistics or run.head.normalise:
            raise ValueError(f"{run.head.as_setting}: is for classes; allowed: head.name=trained")
        if run.metric is not None:
            raise ValueError(f"{run.metric.as_setting}: is for classes, not for tokens")

    def outputs(self, data: Any) -> int:
        """Return (T − 1)·V."""
        return (data.train.images[0].shape[1] - 1) * data.vocabulary

    def targets(self, split: Any, data: Any) -> np.ndarray:
        """Return the tokens behind the first, (N, T − 1)."""
        tokens = split.images[0] if split.rows is None else split.images[0][split.rows]
        return np.where(tokens[:, 1:] < 0, NO_LABEL, tokens[:, 1:])

    def losses(self, outputs: Tensor, labels: Tensor) -> Tensor:
        """Return the mean cross-entropy over the tokens of each piece."""
        each = F.cross_entropy(
            outputs.reshape(labels.numel(), -1),
            labels.flatten(),
            reduction="none",
            ignore_index=NO_LABEL,
        )
        return each.view(labels.shape).sum(-1) / _many(labels)

    def padded(self, outputs: Tensor, labels: Tensor) -> Tensor:
        """Return the losses, which leave out by themselves what is no token."""
        return self.losses(outputs, labels)

    def scores(self, outputs: Tensor, labels: Tensor) -> Tensor:
        """Return the share of right tokens of each piece."""
        best = outputs.reshape(*labels.shape, -1).argmax(-1)
        return (best == labels).sum(-1) / _many(labels)

    def extra_measures(
        self, scores: np.ndarray, losses: np.ndarray, data: Any
    ) -> dict[str, np.ndarray]:
        """Return the perplexity."""
        return {"perplexity": np.exp(losses)}


def _many(labels: Tensor) -> Tensor:
    """Return the number of tokens of each piece, at least 1."""
    return (labels != NO_LABEL).sum(-1).clamp(min=1)
