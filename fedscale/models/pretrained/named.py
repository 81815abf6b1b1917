"""Backbone components for pretrained models named `timm:NAME` or `hf:OWNER/NAME`.

A backbone is the component that defines a run's model, and its fields are the settings
`backbone.*`. The classes here build on each other:

- `PretrainedBackbone` lets the setting `train` choose what the clients train.
- `PretrainedVisionBackbone` adds the resizing and normalization of images. It serves `timm:NAME`.
- `HuggingFaceBackbone` adds the checksum of the downloaded weights, for any Hugging Face model.
- `HuggingFaceVisionBackbone` combines the last two, and serves `hf:OWNER/NAME` for vision models.

When a model name is used, it gets its own subclass. That subclass supplies the model's description,
which says how to build the model and where its weights are.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal

from pydantic import Field, model_validator

from fedscale.core.containers.mappings import without
from fedscale.core.factories import make_component_class
from fedscale.core.part import Clients, RunSettings
from fedscale.core.payload import Payload
from fedscale.models.base import Backbone, Frozen
from fedscale.models.errors import UnknownModelError
from fedscale.models.full.custom import ModuleBackbone
from fedscale.models.full.errors import UnsupportedModelError
from fedscale.models.pretrained import class_order, hub, sizes
from fedscale.models.pretrained.architecture import classifier_shapes, head_layers
from fedscale.models.pretrained.head_corrections import head_correction, with_uncorrected_head
from fedscale.models.pretrained.specs import Weights
from fedscale.models.problem import Problem

if TYPE_CHECKING:
    from fedscale.core.part import Part
    from fedscale.models.learner import Learner


class PretrainedBackbone(Frozen, ModuleBackbone):
    """A pretrained model that supports full fine-tuning, linear probing, LoRA and prompt tuning."""

    # Each base class implements one way of training:
    # - `Frozen` keeps the model fixed, and trains prompts and a linear head.
    # - `ModuleBackbone` trains an `nn.Module`: all its weights, only its head, or LoRA adapters.
    # They differ in the methods `unused_slots`, `initial`, `learner_key` and `learner`, for which
    # `_training_class` chooses between them. The settings `weights` and `sha256`, and the loading
    # of the weights, always come from `Frozen`. `check_data` always comes from `ModuleBackbone`,
    # and suits prompt tuning too, because it calls `learner`.

    # This flag tells `ModuleBackbone`'s learner to expand grayscale images to RGB.
    coloured: ClassVar[bool] = True
    # This flag tells it that the model is stateless and processes each sample independently. It may
    # then split batches, and cache the features of frozen layers.
    pure: ClassVar[bool] = True

    train: Literal["all", "head", "lora", "prompts"] = "all"  # type: ignore[assignment]
    """What clients train: all weights, only the head, LoRA adapters, or prompts and a head."""

    @property
    def _training_class(self) -> type[Backbone]:
        """The base class that implements the chosen way of training.

        Its methods are called with this object as their first argument. `super()` cannot be used
        for them, because it would always lead to `Frozen`.
        """
        return Frozen if self.train == "prompts" else ModuleBackbone

    @property
    def frozen(self) -> bool:
        """Whether the pretrained weights stay fixed: True with `train=prompts` or `head`."""
        return self.train in ("prompts", "head")

    @property
    def _has_plain_path(self) -> bool:
        """Whether the setting `fast_paths=false` is supported.

        That setting selects the plain path, which trains one client at a time on an ordinary
        `nn.Module`. Prompt tuning has no such implementation.
        """
        return self.train != "prompts"

    @classmethod
    def inherit(cls, old: Part, found: dict[str, Any], new: Mapping[str, Any]) -> dict[str, Any]:
        """Return the settings to keep when the user switches from backbone `old` to this model.

        `found` holds the old settings that this model also accepts. If `old` was used for prompt
        tuning, `train` defaults to "prompts", so that the run still tunes prompts.
        """
        # A backbone such as `nano` is only a `Frozen`, and has no setting `train` to pass on. If
        # `old` is another `PretrainedBackbone`, `found` already has its value of `train`. The
        # user's explicit settings, `new`, do not affect this choice.
        only_tunes_prompts = isinstance(old, Frozen) and not isinstance(old, ModuleBackbone)
        return {"train": "prompts", **found} if only_tunes_prompts else found

    def unused_slots(self, run: dict[str, Any]) -> tuple[str, ...]:
        """Return the configuration sections to ignore: ("prompts",) unless `train=prompts`."""
        return self._training_class.unused_slots(self, run)

    def initial(self, clients: Clients) -> Payload:
        """Return the initial values of the clients' trainable parameters."""
        return self._training_class.initial(self, clients)


class PretrainedVisionBackbone(PretrainedBackbone):
    """A pretrained vision model."""

    # Unless the user sets `prompts.start`, this model's prompts are initialized from image patches.
    prompts_begin: ClassVar[Literal["noise", "patches"]] = "patches"

    image_size: Annotated[int, Field(ge=0, le=4096)] = 0
    """Size in pixels to which images are resized; 0 chooses it from the model and the data."""
    keep_classifier: bool = False
    """Start from the pretrained classifier, which must have the data's classes."""

    _order_correction: str = ""
    """A label, which `RunConfig` sets, if a kept classifier has another order than the data."""

    @property
    def side(self) -> int:
        """The input height and width in pixels (`image_size`); 0 means the default size."""
        return self.image_size  # `Frozen` reads the image size under the name `side`.

    @property
    def correction(self) -> str:
        """A tag hashed into the run ID, so that results of a misread model are not reused.

        It is "" for most models.
        """
        return ", ".join(filter(None, (self._model_correction, self._order_correction)))

    @property
    def _model_correction(self) -> str:
        """The part of `correction` that depends only on the model and its settings."""
        try:
            description = self.network
        except UnknownModelError:  # Loading the weights reports this.
            return ""
        # `legacy_normalization` is the wrong (mean, std) of stored runs without the tag, or None.
        if description.legacy_normalization:
            return "image processor's normalization"
        return head_correction(description, self.train, self.weights)

    def without_correction(self) -> PretrainedVisionBackbone:
        """Return this backbone as a stored model without a `correction` needs it."""
        if not self._model_correction:
            return self
        description = self.network
        if description.legacy_normalization:
            mean, std = description.legacy_normalization
            legacy_description = replace(description, mean=mean, std=std, legacy_normalization=None)
        else:
            legacy_description = with_uncorrected_head(description, self.train)
        # A description belongs to a class, so changing it takes a new class. `make_component_class`
        # creates a subclass of its first argument with the attribute `source = (description,)`.
        legacy_class = make_component_class(
            type(self).__bases__[0],
            source=legacy_description,
            name=description.name,
            module=__name__,
            origin=self.origin,  # where the model was loaded from
        )
        explicit_settings = self.model_dump(exclude_unset=True)
        return legacy_class(**explicit_settings)

    def check(self, run: RunSettings) -> None:
        """Reject an image size to which the model cannot be adapted, and an unused classifier."""
        super().check(run)  # The base classes check the settings `weights` and `sha256`.
        has_own_head = self.train == "prompts" or run.head.from_statistics
        if self.keep_classifier and (has_own_head or self.weights == "random"):
            raise ValueError(
                "backbone.keep_classifier=True: prompt tuning, closed-form heads and random "
                "weights use no pretrained classifier; remove this setting"
            )
        if self.image_size:
            sizes.check_image_size(self.network, self.image_size)

    def check_data(self, run: RunSettings, problem: Problem) -> Any:
        """Reject a kept classifier that has other classes than the data, then test the model."""
        stated = self._stated_classes
        classes = problem.dataset.class_names
        row_counts = {len(tensor) for tensor in self._classifier(problem.weights).values()}
        is_misfit = len(stated) != len(classes) or class_order.is_contradicted(stated, classes)
        if row_counts == {len(stated)} and is_misfit:
            raise ValueError(
                f"{class_order.both_orders(stated, classes)}; give the data's classes the "
                "model's names, or remove backbone.keep_classifier"
            )
        return super().check_data(run, problem)

    @property
    def _stated_classes(self) -> tuple[str, ...]:
        """The names of the kept classifier's rows; () if it is not kept or they are unknown."""
        if not self.keep_classifier:
            return ()
        return class_order.stated_classes(self.network, self.weights)

    def _classifier(self, weights: Weights) -> Weights:
        """Return the tensors of the kept classifiers among `weights`."""
        if not self.keep_classifier:
            return {}
        return {name: weights[name] for name in classifier_shapes(self.network) if name in weights}

    def _in_class_order(self, problem: Problem) -> Problem:
        """Return the problem with the kept classifiers' rows in the order of the data's classes."""
        rows = class_order.classifier_rows(self._stated_classes, problem.dataset.class_names)
        classifier = self._classifier(problem.weights)
        # `build` refuses a classifier with another number of rows.
        reordered = {
            name: tensor[rows] for name, tensor in classifier.items() if len(tensor) == len(rows)
        }
        return replace(problem, weights=problem.weights | reordered) if reordered else problem

    def _for_new_model(self, weights: Weights) -> tuple[ModuleBackbone, Weights]:
        """Leave out a kept classifier, because all new models would otherwise be equal."""
        backbone = self.model_copy(update={"keep_classifier": False})
        return backbone, without(weights, *self._classifier(weights))

    def reading_key(self, run: RunSettings) -> tuple[Any, ...]:
        """Return a key that separates the loaded weights by their classifier and its order."""
        return ("classifier", self._stated_classes) if self.keep_classifier else ()

    def learner_key(self, run: RunSettings) -> tuple[Any, ...]:
        """Return the key under which workers cache the model and its preprocessed images."""
        base_key = self._training_class.learner_key(self, run)
        # Models from before and after a `correction` must not share a cache entry.
        return *base_key, self.image_size, self.correction

    def learner(self, run: RunSettings, problem: Problem, precision: str, device: str) -> Learner:
        """Create the `Learner`, which trains and evaluates this model for many clients at once.

        If the image size was chosen automatically or is very small, the run shows a warning.
        """
        # The learner gets a backbone and run settings that include any automatically chosen size.
        backbone = self.sized(problem)
        sized_run = run.model_copy(update={"backbone": backbone})
        build_learner = backbone._training_class.learner
        try:
            learner = build_learner(backbone, sized_run, problem, precision, device)
        except ValueError as error:
            if error.__cause__:  # The model itself has failed, perhaps because of the image size.
                side = backbone._input_side or _longest_side(problem)
                sizes.check_forward_pass(self.network, side)
            raise
        is_automatic = backbone is not self  # `sized` returns a copy only if it chooses a size.
        if warning := backbone._resizing_warning(problem, is_automatic):
            _add_warning(learner, warning)
        if warning := self._random_layer_warning(problem.weights):
            _add_warning(learner, warning)
        if warning := self._class_name_warning(problem):
            _add_warning(learner, warning)
        return learner

    def _class_name_warning(self, problem: Problem) -> str:
        """Return a warning if a kept classifier's classes have other names than the data's."""
        stated = self._stated_classes
        classes = problem.dataset.class_names
        if len(stated) != len(classes) or not class_order.has_other_names(stated, classes):
            return ""
        return (
            f"{class_order.both_orders(stated, classes)}, so they are matched by position; to "
            "match them by name, give the data's classes the model's names"
        )

    def _random_layer_warning(self, weights: Weights) -> str:
        """Return a warning if a frozen layer of the head has no pretrained weights, else ""."""
        if not weights or self.train not in ("head", "lora"):
            return ""
        hidden_tensors = head_layers(self.network).hidden_tensors
        loaded = self._usable(weights)
        missing = [
            name for name in hidden_tensors if name.endswith("weight") and name not in loaded
        ]
        if not missing:
            return ""
        return (
            f"{self.display_name}: the weights lack {', '.join(missing)}, which stays untrained; "
            "use weights that include the model's head"
        )

    def _usable(self, weights: Weights) -> Weights:
        """Return `weights`, without those that a stored run with `legacy_head` lacks."""
        if not self.network.legacy_head:
            return weights
        lost = head_layers(self.network).hidden_tensors
        return without(weights, *lost)

    def _resizing_warning(self, problem: Problem, is_automatic: bool) -> str:
        """Return a warning if `image_size` was chosen automatically or is very small, else ""."""
        size = self.image_size
        original_size = _longest_side(problem)
        text = (
            f"{self.display_name}: images are resized to {size} × {size} pixels "
            f"(backbone.image_size={size})"
        )
        if 0 < size <= original_size / 2:
            return f"{text} from {original_size}; a larger size may be much more accurate"
        return text if is_automatic else ""

    def sized(self, problem: Problem) -> PretrainedVisionBackbone:
        """Return this backbone with `image_size` chosen automatically if it is not set."""
        # `default_image_size` is 0, which keeps the model's default, except for a vision
        # transformer whose pretraining size would be too slow.
        size = self.image_size or sizes.default_image_size(self.network, _longest_side(problem))
        if size == self.image_size:
            return self
        return self.model_copy(update={"image_size": size})

    def arrays(self) -> Weights:
        """Load the weights, first checking that the model supports prompts if they are used."""
        if self.train == "prompts":
            # Only vision transformers support prompts. The inherited property `spec` returns a
            # transformer's patch size and width, and raises an error for any other model. The
            # assertion serves only to read that property.
            assert self.spec
        if self.keep_classifier:
            from fedscale.models.pretrained import weights as weight_files

            self.unchanged()
            return weight_files.load(self.network, self.weights, self.sha256, keep_classifier=True)
        return super().arrays()  # `Frozen` returns the weights as NumPy arrays, by parameter name.

    def build(self, shape: tuple[int, ...], classes: int, weights: Weights) -> Any:
        """Build the model for RGB images, with the given weights."""
        from fedscale.models.pretrained import weights as weight_files

        if self.keep_classifier and weights:
            for name, needed in classifier_shapes(self.network, classes).items():
                if name not in weights or weights[name].shape != needed:
                    raise UnsupportedModelError(
                        f"the weights have no classifier {name} in timm's format for the data's "
                        f"{classes} classes; remove backbone.keep_classifier"
                    )
        usable = self._usable(weights)
        return weight_files.build_trainable(self.network, classes, usable, self.image_size)

    @property
    def _input_side(self) -> int:
        """The size in pixels to which images are resized; 0 if they keep their own."""
        # The flag `fixed` marks models, such as ViTs, that must be adapted to any size other than
        # the pretraining size.
        description = self.network
        return self.image_size or (description.learned if description.fixed else 0)

    def prepare(self) -> dict[str, Any]:
        """Return the image size and normalization that the model expects."""
        # `ModuleBackbone`'s learner overrides its default image preprocessing with this dictionary.
        description = self.network
        size = self._input_side
        return {
            "size": (size, size) if size else None,  # None keeps the size of the dataset's images.
            "mean": description.mean,
            "std": description.std,
            # The run warns if its images are at most half the pretraining size, given as "learned".
            # Random weights have no pretraining size, and 0 disables the warning.
            "learned": 0 if self.weights == "random" else description.learned,
        }


class HuggingFaceBackbone(PretrainedBackbone):
    """A Hugging Face model. The checksum of its pretrained weights is part of the run ID."""

    # The inherited `check` normally accepts the setting `sha256` only for a local weights file.
    # With this flag, it also accepts one for downloaded weights, which the validator below fills
    # in. Like the other settings, the checksum is then hashed into the run ID.
    sealed: ClassVar[bool] = True

    @model_validator(mode="before")
    @classmethod
    def _add_hub_checksum(cls, values: Any) -> Any:
        """Add the Hub's checksum of the weights to the settings `values`, unless they have one."""
        if not isinstance(values, dict) or values.get("sha256"):
            return values
        if values.get("weights", "pretrained") != "pretrained":  # "random", or a local file
            return values
        # Each model name has its own subclass, whose attribute `source` is a tuple with one item:
        # the model's description. That description names the Hub repository and the weights file.
        (description,) = cls.source
        try:
            return {**values, "sha256": hub.weights_sha256(description.repo, description.file)}
        except hub.HubError as error:
            raise ValueError(
                f"{description.name}: cannot locate the pretrained weights: {error}"
            ) from None


class HuggingFaceVisionBackbone(HuggingFaceBackbone, PretrainedVisionBackbone):
    """A Hugging Face vision model."""


def _add_warning(learner: Learner, warning: str) -> None:
    """Append a warning to the learner's `notes`, which the run shows to the user."""
    # A learner that tunes prompts takes its notes from its frozen transformer, `learner.model`.
    owner: Any = getattr(learner, "model", learner)
    owner.notes = (*getattr(owner, "notes", ()), warning)


def _longest_side(problem: Problem) -> int:
    """Return the largest height or width among the training images, in pixels."""
    # `images` is a sequence of arrays, each of shape (images, height, width, …).
    return max(side for array in problem.dataset.train.images for side in array.shape[1:3])
