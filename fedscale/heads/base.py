"""Base class of classifier heads, and the default head trained by gradient descent.

A head is the linear classifier on top of the backbone, which computes the features. Clients either
train it, or send feature statistics from which it is computed in closed form. `head.name` selects
the class, and its fields are the other `head.*` settings.
"""

from __future__ import annotations

from typing import Any, ClassVar

from fedscale.core.keys import TRAINING_SLOTS
from fedscale.core.part import Clients, Part, RunSettings, Step, overrides_hook
from fedscale.core.payload import Payload

STATS = "sent.stats"
"""The prefix of the feature statistics that clients send."""


class Head(Part):
    """Base class for linear classifiers on the backbone's features.

    To compute the classifier from feature statistics instead of training it, implement
    `feature_statistics` and `eval_parameters`.

    Examples:
        >>> import fedscale as fs
        >>> head = fs.preset("afl").head
        >>> isinstance(head, fs.Head), head.from_statistics
        (True, True)
    """

    slot: ClassVar[str] = "head"

    normalise: bool = False
    """Scale features to unit norm."""

    @property
    def from_statistics(self) -> bool:
        """Whether the classifier is computed from feature statistics instead of trained locally."""
        return overrides_hook(self, "feature_statistics")

    def unused_slots(self, run: dict[str, Any]) -> tuple[str, ...]:
        """Return the groups of settings that have no effect with this classifier head.

        A closed-form head on a frozen backbone without prompts needs no training, so the settings
        of local training are unused.
        """
        # The configuration is still being built, so `run` is a dict of its components by slot.
        backbone = run["backbone"]
        prompts = run["prompts"]
        # Prompts are trainable input tokens, which only some backbones use.
        trains_prompts = prompts.count and "prompts" not in backbone.unused_slots(run)
        trains_nothing = self.from_statistics and backbone.frozen and not trains_prompts
        return TRAINING_SLOTS if trains_nothing else ()

    def check(self, run: RunSettings) -> None:
        """Reject backbones that do not provide frozen features when the head needs them."""
        if self.from_statistics and not run.backbone.frozen:
            can_freeze = hasattr(run.backbone, "train")
            remedy = "backbone.train=head" if can_freeze else "backbone.name=nano"
            raise ValueError(
                f"{self.as_setting}: this closed-form classifier needs a frozen backbone, not "
                f"{run.backbone.display_name}; use {remedy}"
            )
        # `run.prompts` is None unless the backbone is a frozen transformer.
        if self.normalise and run.prompts is None:
            raise ValueError(
                "head.normalise=True: feature normalization needs a frozen transformer, not "
                f"{run.backbone.display_name}; use head.normalise=False"
            )

    def not_sent(self, step: Step) -> tuple[str, ...]:
        """Return the name prefixes of the tensors that clients do not send.

        A closed-form classifier head is not sent, because it is computed from feature statistics.
        """
        return ("head.",) if self.from_statistics else ()

    def _downloads(self, step: Step, name: str) -> bool | None:
        """Return whether a server sends clients the tensor `name`, for counting the traffic.

        None leaves it to the default rule, by which clients download the tensors that they upload.
        """
        if name.startswith(STATS):
            return False  # The server uses the feature statistics, but does not send them back.
        # `step` is the plan of a round, and `describe` says that clients send statistics in it.
        if step.describe and name.startswith("head."):
            return True  # The server sends the classifier that it has computed from them.
        return None

    def feature_statistics(self, clients: Clients) -> Payload:
        """Return the feature statistics, e.g. Gram matrices, from which the head is computed.

        The tensors are named `sent.*` and have one row per client. The default returns none.
        """
        return Payload()  # A `Payload` is a dict of tensors with one row per client.

    def measure(self, deployed: Payload, average: Payload) -> dict[str, float]:
        """Return metrics of the classifier heads for the per-round results table; none by default.

        `deployed` holds the head of each client, and `average` the head of the averaged model.
        """
        return {}


class Trained(Head):
    """A linear classifier that clients train by gradient descent with the rest of the model."""

    key: ClassVar[str] = "trained"
