"""Backbone components for pretrained models named `timm:NAME` or `hf:OWNER/NAME`.

A backbone is the component that defines a run's model. `PretrainedBackbone` has two base classes:
`Frozen` tunes prompts on fixed weights, and `ModuleBackbone` trains the module itself, its head or
LoRA adapters. The setting `train` decides which of the two it delegates to.

The other classes add what vision models and Hugging Face models need. Each model name gets its own
subclass of one of them, which is created when the name is used.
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
        """The base class whose methods implement the chosen value of `train`.

        `self._kind.method(self)` acts like `super().method()`, but with this base class.
        """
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
        # If `old` is a `PretrainedBackbone`, it has both base classes, and `found` already has its
        # value of `train`.
        only_tunes_prompts = isinstance(old, Frozen) and not isinstance(old, ModuleBackbone)
        return {"train": "prompts", **found} if only_tunes_prompts else found

    def unused_slots(self, run: dict[str, Any]) -> tuple[str, ...]:
        """Return the configuration sections to ignore: ("prompts",) unless `train=prompts`."""
        return self._kind.unused_slots(self, run)

    def check_data(self, run: RunSettings, problem: Problem) -> Any:
        """Build the model once before training starts, to detect unsupported models or data."""
        # `problem` holds the loaded dataset and pretrained weights.
        return ModuleBackbone.check_data(self, run, problem)

    def initial(self, clients: Clients) -> Payload:
        """Return the initial values of the clients' trainable parameters."""
        return self._kind.initial(self, clients)


class PretrainedVisionBackbone(PretrainedBackbone):
    """A pretrained vision model."""

    # The inherited property `network` is the model's description, a `VisionModelSpec`: its
    # constructor, its pretraining image size, its normalization and the location of its weights.

    # This is the default of `prompts.start`: prompts are initialized from image patches.
    prompts_begin: ClassVar[Literal["noise", "patches"]] = "patches"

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
        # `correction` is "" except in `HuggingFaceVisionBackbone` below, where it tells apart two
        # normalizations of the same model's images.
        return *self._kind.learner_key(self, run), self.image_size, self.correction

    def learner(self, run: RunSettings, problem: Problem, precision: str, device: str) -> Learner:
        """Create the `Learner`, which trains and evaluates this model for many clients at once.

        If the image size was chosen automatically or is very small, the run shows a warning.
        """
        backbone = self.sized(problem)
        sized_run = run.model_copy(update={"backbone": backbone})
        learner = backbone._kind.learner(backbone, sized_run, problem, precision, device)
        is_automatic = backbone is not self  # `sized` returns a copy only if it chooses a size.
        if warning := backbone._resizing_warning(problem, is_automatic):
            # The run shows the learner's `notes` as warnings. A learner that tunes prompts reads
            # them from its frozen `model`, so they are added there.
            owner: Any = getattr(learner, "model", learner)
            owner.notes = (*getattr(owner, "notes", ()), warning)
        return learner

    def _resizing_warning(self, problem: Problem, is_automatic: bool) -> str:
        """Return a warning if `image_size` was chosen automatically or is very small, else ""."""
        side = self.image_size
        original_size = _longest_side(problem)
        text = (
            f"{self.display_name}: images are resized to {side} × {side} pixels "
            f"(backbone.image_size={side})"
        )
        if 0 < side <= original_size / 2:
            return f"{text} from {original_size}; a larger size may be much more accurate"
        return text if is_automatic else ""

    def sized(self, problem: Problem) -> PretrainedVisionBackbone:
        """Return this backbone with `image_size` chosen automatically if it is not set."""
        # `default_image_size` is 0, which keeps the model's default, except for a vision
        # transformer whose pretraining size would be too slow.
        side = self.image_size or sizes.default_image_size(self.network, _longest_side(problem))
        return self.model_copy(update={"image_size": side}) if side != self.image_size else self

    def arrays(self) -> Weights:
        """Load the weights, first checking that the model supports prompts if they are used."""
        if self.train == "prompts":
            # Reading the property `spec` is the check. It returns a vision transformer's
            # dimensions, and raises an error for any other model.
            assert self.spec
        return super().arrays()

    def build(self, shape: tuple[int, ...], classes: int, weights: Weights) -> Any:
        """Build the model for RGB images, with the given weights and a new classifier."""
        from fedscale.models import weights as weight_files

        return weight_files.build_trainable(self.network, classes, weights, self.image_size)

    def prepare(self) -> dict[str, Any]:
        """Return the image size and normalization that the model expects."""
        network = self.network
        pretraining_size = network.learned
        side = self.image_size
        # `fixed` means that any other size would require resizing the position embeddings.
        if not side and network.fixed:
            side = pretraining_size
        return {
            "size": (side, side) if side else None,  # None keeps the size of the dataset's images.
            "mean": network.mean,
            "std": network.std,
            # The run warns if its images are at most half this wide. 0 disables that warning.
            "learned": 0 if self.weights == "random" else pretraining_size,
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
        # The subclass for a model name has that model's description in the one-element tuple
        # `source`. It names the Hub repository and the weights file.
        (spec,) = cls.source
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
        # `legacy_normalization` is the wrong (mean, std) that those releases used, or None.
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
        # A model's description belongs to its class, so the changed description needs a new
        # subclass. Its instance then gets the settings that were given to this backbone.
        legacy_class = make_component_class(
            HuggingFaceVisionBackbone, legacy, spec.name, __name__, origin=self.origin
        )
        return legacy_class(**self.model_dump(exclude_unset=True))


def _longest_side(problem: Problem) -> int:
    """Return the largest height or width among the training images, in pixels."""
    # `images` is a sequence of arrays, each of shape (images, height, width, …).
    return max(side for array in problem.dataset.train.images for side in array.shape[1:3])
