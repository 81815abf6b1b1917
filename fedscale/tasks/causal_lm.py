"""Causal language modelling: `task.name=causal_lm`.

A sample is a sequence of token IDs, and its labels are the same tokens shifted by one position.
For a batch of B sequences of T tokens and a vocabulary of size V, the `labels` have the shape
(B, T − 1), and the model's `outputs` are flat logits of shape (B, (T − 1)·V).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, ClassVar, Literal

import numpy as np

from fedscale.core.lazy import F
from fedscale.core.part import RunSettings
from fedscale.tasks.base import NO_LABEL, Task

if TYPE_CHECKING:
    from torch import Tensor

TOKEN_FLAG = 1 << 32
"""An offset, larger than any token ID, that is added to a stored token to mark it.

In this task, the marked tokens belong to a prompt, which the model reads but is not trained to
predict. Text classification uses the same mark for the second text of a sentence pair.
"""


class Tokens(Task):
    """Next-token prediction with cross-entropy loss, evaluated by token accuracy and perplexity.

    A sequence of T tokens has T − 1 labels and (T − 1)·V outputs for a vocabulary of size V.
    Padding and flagged prompt tokens are ignored. Both metrics are means over tokens.
    """

    # Users select this task as `causal_lm`, but stored configurations call it "tokens".
    key: ClassVar[str] = "tokens"

    # This fixed setting lists the task's metrics, separated by a space. The first, "right_tokens",
    # is the token accuracy from `scores`. The second comes from `extra_measures`.
    measures: Literal["right_tokens perplexity"] = "right_tokens perplexity"

    def check(self, run: RunSettings) -> None:
        """Reject models that do not take text, and classification-only heads and metrics."""
        super().check(run)
        if not run.backbone.texts:
            raise ValueError(
                f"{self.as_setting}: {run.backbone.as_setting} does not take text as input; use "
                "backbone.name=lstm or a causal language model (hf:OWNER/NAME), and a dataset of "
                "texts"
            )
        # The head is the output layer. `from_statistics` means that it is fitted in closed form,
        # and `normalise` that its input features are normalized.
        if run.head.from_statistics or run.head.normalise:
            raise ValueError(
                f"{run.head.as_setting}: this head supports classification only; for next-token "
                "prediction use head.name=trained without head.normalise"
            )
        if run.metric is not None:
            raise ValueError(
                f"{run.metric.as_setting}: next-token prediction does not support additional "
                "metrics; remove metric.name"
            )

    def _accepts_labels(self, kind: str) -> bool:
        # The dataset's own labels, such as a text's topic, only serve to partition it.
        return kind in ("classes", "numbers")

    def outputs(self, data: Any) -> int:
        """Return the number of logits per sequence: (sequence length − 1) × vocabulary size."""
        # Despite its name, `images[0]` holds the token IDs, with one sequence per row.
        sequence_length = data.train.images[0].shape[1]
        return (sequence_length - 1) * data.vocabulary

    def targets(self, split: Any, data: Any) -> np.ndarray:
        """Return each sequence's next-token targets, with `NO_LABEL` for prompts and padding."""
        # Splits can share one array, in which `rows` then selects each split's samples.
        tokens = split.images[0] if split.rows is None else split.images[0][split.rows]
        targets = tokens[:, 1:]
        is_padding = targets < 0
        is_prompt = targets >= TOKEN_FLAG
        return np.where(is_padding | is_prompt, NO_LABEL, targets)

    def targets_per_sample(self, labels: Tensor) -> Tensor:
        """Return the number of predicted tokens of each sequence."""
        return (labels != NO_LABEL).sum(-1)

    def losses(self, outputs: Tensor, labels: Tensor) -> Tensor:
        """Return the mean cross-entropy over the tokens of each sequence."""
        per_token = F.cross_entropy(
            outputs.reshape(labels.numel(), -1),
            labels.flatten(),
            reduction="none",
            ignore_index=NO_LABEL,
        )
        return per_token.view(labels.shape).sum(-1) / _token_counts(labels)

    def padded(self, outputs: Tensor, labels: Tensor) -> Tensor:
        """Return the per-sequence losses, which already ignore padding."""
        # Training calls this method for batches that are filled up with dummy samples, whose loss
        # must be 0. All labels of such a sample are `NO_LABEL`, so `losses` already returns 0.
        return self.losses(outputs, labels)

    def scores(self, outputs: Tensor, labels: Tensor) -> Tensor:
        """Return the token accuracy of each sequence."""
        predicted = outputs.reshape(*labels.shape, -1).argmax(-1)
        return (predicted == labels).sum(-1) / _token_counts(labels)

    def extra_measures(
        self, scores: np.ndarray, losses: np.ndarray, data: Any
    ) -> dict[str, np.ndarray]:
        """Return the perplexity."""
        # `losses` has each client's mean cross-entropy per test token.
        return {"perplexity": np.exp(losses)}


def _token_counts(labels: Tensor) -> Tensor:
    """Count the non-padding tokens of each sequence, with a minimum of 1."""
    return (labels != NO_LABEL).sum(-1).clamp(min=1)
