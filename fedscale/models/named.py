"""Networks by name, timm:NAME or hf:OWNER/NAME, trained as a whole, by their head or by prompts."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal

from pydantic import Field, model_validator

from fedscale.models import hub, sizes
from fedscale.models.base import Backbone, Frozen
from fedscale.models.full.custom import Own
from fedscale.models.problem import Problem
from fedscale.models.specs import Weights
from fedscale.part import Clients, RunSettings
from fedscale.payload import Payload

if TYPE_CHECKING:
    from fedscale.part import Part


class Published(Frozen, Own):
    """A published network; with train=prompts a frozen transformer like the package's."""

    coloured: ClassVar[bool] = True
    pure: ClassVar[bool] = True

    train: Literal["all", "head", "lora", "prompts"] = "all"  # type: ignore[assignment]
    """What clients train; prompts: they join a transformer, and a linear head is on it."""

    @property
    def _kind(self) -> type[Backbone]:
        return Frozen if self.train == "prompts" else Own

    @property
    def frozen(self) -> bool:
        """With train=prompts or head."""
        return self.train in ("prompts", "head")

    @classmethod
    def inherit(cls, old: Part, found: dict[str, Any], new: Mapping[str, Any]) -> dict[str, Any]:
        """In the place of a frozen transformer it is one too."""
        prompted = isinstance(old, Frozen) and not isinstance(old, Own)
        return {"train": "prompts", **found} if prompted else found

    def unused_slots(self, run: dict[str, Any]) -> tuple[str, ...]:
        """Prompts need train=prompts."""
        return self._kind.unused_slots(self, run)

    def check_data(self, run: RunSettings, problem: Problem) -> None:
        """Try the network on a few samples, or read its layers, before anything starts."""
        Own.check_data(self, run, problem)

    def initial(self, me: Clients) -> Payload:
        """Draw prompts, or the weights of what is trained."""
        return self._kind.initial(self, me)


class Named(Published):
    """A published network for pictures."""

    prompts_begin: ClassVar[Literal["noise", "patches"]] = "patches"

    image_size: Annotated[int, Field(ge=0, le=4096)] = 0
    """Side that pictures are resized to; 0 = as they are, or what the network asks for."""

    @property
    def side(self) -> int:
        """As it was set."""
        return self.image_size

    def check(self, run: RunSettings) -> None:
        """Refuse a size of pictures that a transformer's patches do not fill."""
        super().check(run)
        if self.image_size:
            sizes.check(self.network, self.image_size)

    def learner_key(self, run: RunSettings) -> tuple[Any, ...]:
        """As a frozen transformer, or as a network."""
        return *self._kind.learner_key(self, run), self.image_size

    def learner(self, run: RunSettings, problem: Problem, precision: str, device: str) -> Any:
        """Return the learner of prompts and heads, or of many clients' networks."""
        part = self.sized(problem)
        own = run.model_copy(update={"backbone": part})
        learner = part._kind.learner(part, own, problem, precision, device)
        side, given = part.image_size, _longest_side(problem)
        small = 0 < 2 * side <= given
        if small or part is not self:
            text = (
                f"{self.display_name}: pictures get {side} × {side} pixels "
                f"(backbone.image_size={side})"
            )
            if small:
                text += f"; they have {given}, and a larger size may be far more accurate"
            noted = getattr(learner, "model", learner)
            noted.notes = (*getattr(noted, "notes", ()), text)
        return learner

    def sized(self, problem: Problem) -> Named:
        """Return it with the size that pictures get where none is asked for."""
        side = self.image_size or sizes.usual(self.network, _longest_side(problem))
        return self.model_copy(update={"image_size": side}) if side != self.image_size else self

    def arrays(self) -> Weights:
        """Load the weights, once it is known that prompts can join."""
        if self.train == "prompts":
            assert self.spec
        return super().arrays()

    def build(self, shape: tuple[int, ...], classes: int, weights: Weights) -> Any:
        """Return it for pictures of three channels."""
        from fedscale.models import weights as files

        return files.trained(self.network, classes, weights, self.image_size)

    def prepare(self) -> dict[str, Any]:
        """Pictures as the network was trained on them."""
        network = self.network
        side = self.image_size or (network.learned if network.fixed else 0)
        return {
            "size": (side, side) if side else None,
            "mean": network.mean,
            "std": network.std,
            "learned": 0 if self.weights == "random" else network.learned,
        }


class OfHub(Published):
    """A model of the hub: a run's name covers the content of its published weights."""

    sealed: ClassVar[bool] = True

    @model_validator(mode="before")
    @classmethod
    def _pin(cls, values: Any) -> Any:
        if not isinstance(values, dict) or values.get("sha256"):
            return values
        if values.get("weights", "pretrained") != "pretrained":
            return values
        (known,) = cls.source
        try:
            return {**values, "sha256": hub.content(known.repo, known.file)}
        except hub.Unavailable as error:
            raise ValueError(f"{known.name}: {error}") from None


class OfHubForPictures(OfHub, Named):
    """A model of the hub for pictures."""


def _longest_side(problem: Problem) -> int:
    """Return the longest side of a problem's pictures, pixels."""
    return max(side for array in problem.dataset.train.images for side in array.shape[1:3])
