"""The settings of the built-in CNN. Its layers are in `convnet.py`, which imports PyTorch."""

from __future__ import annotations

from collections.abc import Set
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal

from pydantic import Field

from fedscale.core.part import Clients, RunSettings
from fedscale.core.payload import Payload
from fedscale.models.base import Backbone, plain_path_reason, scaled_width
from fedscale.models.problem import Problem

if TYPE_CHECKING:
    from fedscale.models.learner import Learner

_HE_GAIN = 6**0.5
"""The ratio of He's bound on initial weights (arXiv:1502.01852) to that of PyTorch's layers."""


class CNN(Backbone):
    """A small convolutional network that clients train from scratch."""

    key: ClassVar[str] = "cnn"
    images_only: ClassVar[bool] = True

    channels: Annotated[str, Field(pattern=r"^[1-9][0-9]{0,3}(-[1-9][0-9]{0,3}){0,7}$")] = (
        "32-64-128-128-256"
    )
    """Output channels of the convolutional layers, separated by hyphens."""
    init: Literal["shared", "per_client"] = "shared"
    """Whether all clients start from the same random weights or each samples its own."""
    conv_init: Literal["pytorch", "he"] = "pytorch"
    """The convolutions' initial weights: uniform within ±1/√fan_in, or He's ±√(6/fan_in)."""

    @property
    def offers(self) -> Set[str]:
        """The capabilities that other components may require of the model: here {"cnn"}.

        Components that work only with the built-in CNN, such as distillation, require this tag.
        """
        return {"cnn"}

    @property
    def _has_plain_path(self) -> bool:
        """Always True: with `fast_paths=false`, clients train the CNN as an ordinary module."""
        return True

    def unused_slots(self, run: dict[str, Any]) -> tuple[str, ...]:
        """Return the configuration sections that this model ignores: only `prompts`."""
        return ("prompts",)

    def learner_key(self, run: RunSettings) -> tuple[Any, ...]:
        """Return the key under which workers cache the model: its name and settings."""
        # A learner on the plain path cannot be reused for a run on a fast path, or vice versa.
        return self.key, self.channels, self.conv_init, plain_path_reason(run)

    def width_arguments(self, ratio: float) -> dict[str, Any]:
        """Return the `channels` of a CNN in which every layer is `ratio` times as wide."""
        if ratio == 1:
            return {}
        widths = [scaled_width(int(width), ratio) for width in self.channels.split("-")]
        return {"channels": "-".join(map(str, widths))}

    def learner(self, run: RunSettings, problem: Problem, precision: str, device: str) -> Learner:
        """Create the `Learner` that computes gradients and predictions of the clients' CNNs."""
        from fedscale.models.builtin.convnet import ConvNetSource

        source = ConvNetSource(
            widths=tuple(int(word) for word in self.channels.split("-")),
            conv_gain=_HE_GAIN if self.conv_init == "he" else 1.0,
        )
        return source.learner(run, problem, precision, device)

    def initial(self, clients: Clients) -> Payload:
        """Return the clients' randomly initialized weights."""
        from fedscale.models.builtin.convnet import initial_weights

        return initial_weights(clients.model, list(clients.ids), clients.run.seed, self.init)
