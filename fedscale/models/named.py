"""Backbone components for pretrained models named `timm:NAME` or `hf:OWNER/NAME`.

A backbone is the run's model. These classes combine two base classes and delegate to one of them:
`Frozen` tunes prompts on fixed weights, and `ModuleBackbone` trains the module itself, its head or
LoRA adapters. A `Problem` holds the loaded dataset and pretrained weights.

Each model name gets its own subclass, whose one-element tuple `source` identifies the model. For a
vision model, the inherited property `network` returns its description, a `VisionModelSpec`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal

from pydantic import Field, model_validator

from fedscale.models import hub, sizes
from fedscale.models.base import Backbone, Frozen
from fedscale.models.factories import make_component_class
from fedscale.models.full.custom import ModuleBackbone
from fedscale.models.problem import Problem
from fedscale.models.specs import Weights
from fedscale.part import Clients, RunSettings
from fedscale.payload import Payload

if TYPE_CHECKING:
    from fedscale.models.learner import Learner
    from fedscale.part import Part


class PretrainedBackbone(Frozen, ModuleBackbone):
    """A pretrained model that supports full fine-tuning, linear probing, LoRA and prompt tuning."""

    coloured: ClassVar[bool] = True  # Grayscale images are expanded to three channels.
    pure: ClassVar[bool] = True  # The model is stateless and treats samples separately.

    train: Literal["all", "head", "lora", "prompts"] = "all"  # type: ignore[assignment]
    """What clients train: all weights, only the head, LoRA adapters, or prompts and a head."""

    @property
    def _kind(self) -> type[Backbone]:
        """The base class whose methods implement the chosen value of `train`."""
        return Frozen if self.train == "prompts" else ModuleBackbone

    @property
    def frozen(self) -> bool:
        """Whether the pretrained weights stay fixed: True with `train=prompts` or `head`."""
        return self.train in ("prompts", "head")

    @property
    def _has_plain_path(self) -> bool:
        """Whether the model can be trained as an ordinary module, for `fast_paths=false`."""
        return self.train != "prompts"

    @classmethod
    def inherit(cls, old: Part, found: dict[str, Any], new: Mapping[str, Any]) -> dict[str, Any]:
        """Return the settings to keep when the user switches from backbone `old` to this model.

        `found` holds the old settings that this model also accepts. If `old` was used for prompt
        tuning, `train` defaults to "prompts", so that the run still tunes prompts.
        """
        # A `PretrainedBackbone` is both, and passes on its own `train` in `found`.
        only_tunes_prompts = isinstance(old, Frozen) and not isinstance(old, ModuleBackbone)
        return {"train": "prompts", **found} if only_tunes_prompts else found

    def unused_slots(self, run: dict[str, Any]) -> tuple[str, ...]:
        """Return the configuration sections to ignore: ("prompts",) unless `train=prompts`."""
        return self._kind.unused_slots(self, run)

    def check_data(self, run: RunSettings, problem: Problem) -> Any:
        """Build the model once before training starts, to detect unsupported models or data."""
        return ModuleBackbone.check_data(self, run, problem)

    def initial(self, clients: Clients) -> Payload:
        """Return the initial values of the clients' trainable parameters."""
        return self._kind.initial(self, clients)


class PretrainedVisionBackbone(PretrainedBackbone):
    """A pretrained vision model."""

    prompts_begin: ClassVar[Literal["noise", "patches"]] = "patches"  # default `prompts.start`

    image_size: Annotated[int, Field(ge=0, le=4096)] = 0
    """Size in pixels to which images are resized; 0 chooses it from the model and the data."""

    @property
    def side(self) -> int:
        """The input height and width in pixels (`image_size`); 0 means the default size."""
        return self.image_size

    def check(self, run: RunSettings) -> None:
        """Reject an image size that is not a multiple of the transformer's patch size."""
        super().check(run)
        if self.image_size:
            sizes.check_image_size(self.network, self.image_size)

    def learner_key(self, run: RunSettings) -> tuple[Any, ...]:
        """Return the key under which workers cache the model and its preprocessed images."""
        # `correction` is "" unless a subclass labels a bug fix that has changed the preprocessing.
        return *self._kind.learner_key(self, run), self.image_size, self.correction

    def learner(self, run: RunSettings, problem: Problem, precision: str, device: str) -> Learner:
        """Create the `Learner`, which trains and evaluates this model for many clients at once.

        If the image size was chosen automatically or is very small, the run shows a warning.
        """
        backbone = self.sized(problem)
        sized_run = run.model_copy(update={"backbone": backbone})
        learner = backbone._kind.learner(backbone, sized_run, problem, precision, device)
        side = backbone.image_size
        original_size = _longest_side(problem)
        is_much_smaller = 0 < side <= original_size / 2
        is_automatic = backbone is not self  # `sized` returns a copy only if it chooses a size.
        if is_much_smaller or is_automatic:
            text = (
                f"{self.display_name}: images are resized to {side} × {side} pixels "
                f"(backbone.image_size={side})"
            )
            if is_much_smaller:
                text += f" from {original_size}; a larger size may be much more accurate"
            # `notes` holds the run's warnings. Prompt learners keep them on their frozen `model`.
            model: Any = getattr(learner, "model", learner)
            model.notes = (*getattr(model, "notes", ()), text)
        return learner

    def sized(self, problem: Problem) -> PretrainedVisionBackbone:
        """Return this backbone with `image_size` chosen automatically if it is not set."""
        side = self.image_size or sizes.default_image_size(self.network, _longest_side(problem))
        return self.model_copy(update={"image_size": side}) if side != self.image_size else self

    def arrays(self) -> Weights:
        """Load the weights, first checking that the model supports prompts if they are used."""
        if self.train == "prompts":
            # `spec` has a vision transformer's dimensions, and raises an error for other models.
            assert self.spec
        return super().arrays()

    def build(self, shape: tuple[int, ...], classes: int, weights: Weights) -> Any:
        """Build the model for RGB images, with the given weights and a new classifier."""
        from fedscale.models import weights as weight_files

        return weight_files.build_trainable(self.network, classes, weights, self.image_size)

    def prepare(self) -> dict[str, Any]:
        """Return the image size and normalization that the model expects."""
        network = self.network
        side = self.image_size
        # `learned` is the image size used in pretraining. `fixed` means that any other size would
        # require resizing the position embeddings.
        if not side and network.fixed:
            side = network.learned
        return {
            "size": (side, side) if side else None,
            "mean": network.mean,
            "std": network.std,
            # A warning is shown for images much smaller than this; 0 means "not pretrained".
            "learned": 0 if self.weights == "random" else network.learned,
        }


class HuggingFaceBackbone(PretrainedBackbone):
    """A Hugging Face model. The checksum of its pretrained weights is part of the run ID."""

    sealed: ClassVar[bool] = True  # This flag adds the checksum to the run ID.

    @model_validator(mode="before")
    @classmethod
    def _add_hub_checksum(cls, values: Any) -> Any:
        """Add the Hub's checksum of the weights to the settings `values`, unless they have one."""
        if not isinstance(values, dict) or values.get("sha256"):
            return values
        if values.get("weights", "pretrained") != "pretrained":  # "random", or a local file
            return values
        (spec,) = cls.source  # the description of the model that this class was created for
        try:
            return {**values, "sha256": hub.weights_sha256(spec.repo, spec.file)}
        except hub.HubError as error:
            raise ValueError(
                f"{spec.name}: cannot locate the pretrained weights: {error}"
            ) from None


class HuggingFaceVisionBackbone(HuggingFaceBackbone, PretrainedVisionBackbone):
    """A Hugging Face vision model."""

    @property
    def correction(self) -> str:
        """A tag hashed into the run ID so that wrongly normalized results are not reused.

        It is "" for models that earlier releases already normalized correctly.
        """
        return "image processor's normalization" if self.network.legacy_normalization else ""

    def without_correction(self) -> HuggingFaceVisionBackbone:
        """Return this backbone with the wrong image mean and std that earlier releases used.

        Models saved by those releases need the normalization that they were trained with.
        """
        spec = self.network
        if spec.legacy_normalization is None:
            return self
        mean, std = spec.legacy_normalization
        legacy = replace(spec, mean=mean, std=std, legacy_normalization=None)
        component = make_component_class(
            HuggingFaceVisionBackbone, legacy, spec.name, __name__, origin=self.origin
        )
        return component(**self.model_dump(exclude_unset=True))


def _longest_side(problem: Problem) -> int:
    """Return the largest height or width among the training images, in pixels."""
    return max(side for array in problem.dataset.train.images for side in array.shape[1:3])
