"""Base classes of the `backbone` and `prompts` components, and the built-in choices.

A backbone describes the model. On each worker it creates a `Learner`, which computes gradients and
predictions for many clients at once. Two kinds of backbone are defined here: `Frozen` vision
transformers, for which clients tune `Prompts` and a linear head, and a small `CNN` that is trained
from scratch.

Like all components (`Part`), these classes declare their settings as fields.
"""

from __future__ import annotations

import math
import os
import sys
import types
from collections.abc import Callable, Sequence, Set
from dataclasses import replace
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal

import numpy as np
from pydantic import Field, model_validator

from fedscale.core.factories import CallableComponent
from fedscale.core.part import Clients, NotNegative, Part, RunSettings
from fedscale.core.payload import Payload
from fedscale.identity.files import cached_file_sha256
from fedscale.models.errors import WeightsUnavailableError
from fedscale.models.feature_storage import stores_features
from fedscale.models.pretrained import registry, sizes
from fedscale.models.pretrained.specs import BackboneSpec, ModelSpec, VisionModelSpec, Weights
from fedscale.models.problem import ModelFiles, Problem

if TYPE_CHECKING:
    from fedscale.data.catalogue import Dataset
    from fedscale.models.learner import Learner

RESOLVERS: list[Callable[[Any], type[Part] | None]] = []
"""Functions that return the backbone class for a model's name, module or factory, or else None.

`models.resolve` registers them, and `Backbone.class_for` tries them in order.
"""


class Backbone(Part):
    """The model that clients train, or keep frozen while they tune prompts.

    Select one with `backbone.name`, or pass a `torch.nn.Module` or a function that builds one as
    `backbone`. A subclass implements `learner`, which trains the model for many clients at once.

    Examples:
        >>> import fedscale as fs
        >>> backbone = fs.preset("dfrost", **{"backbone.name": "nano"}).backbone
        >>> isinstance(backbone, fs.Backbone), backbone.frozen
        (True, True)
    """

    # A component's slot is the section of the configuration that it fills.
    slot: ClassVar[str] = "backbone"
    # Error messages use this text to say what the slot accepts besides a subclass.
    others: ClassVar[str] = "a torch.nn.Module or a function that returns one"
    images_only: ClassVar[bool] = False
    """Whether the model accepts only images. Other data is rejected before the run starts."""
    texts: ClassVar[bool] = False
    """Whether the model accepts only text."""
    prompts_begin: ClassVar[Literal["noise", "patches"]] = "noise"
    """The default value of `prompts.start` for this backbone."""

    @property
    def frozen(self) -> bool:
        """Whether all layers except the output layer stay fixed during training."""
        return False

    @property
    def _has_plain_path(self) -> bool:
        """Whether the learner can train the model as a plain module, for `fast_paths=false`."""
        return False

    @property
    def spec(self) -> BackboneSpec:
        """The model's image size, patch size, embedding width and pixel normalization.

        Only vision transformers implement this property.
        """
        raise NotImplementedError(
            f"{self.display_name} does not support prompts; choose a vision transformer, such as "
            "backbone.name=nano"
        )

    def arrays(self) -> Weights:
        """Load the pretrained weights as a dictionary of NumPy arrays, keyed by parameter name.

        The default is empty, for models that are trained from scratch.

        Raises:
            WeightsUnavailableError: the weights cannot be downloaded or loaded.
        """
        return {}

    @property
    def predicts_tokens(self) -> bool:
        """Whether this is a causal language model, which makes `causal_lm` the default task."""
        return False

    def fetch_model_files(self, run: RunSettings) -> ModelFiles | None:
        """Download and verify the pretrained model's files before training starts.

        Override this if workers load the model from disk. The default does nothing and returns
        None, so workers receive the weights as NumPy arrays.
        """
        return None

    def loaded_weight_bytes(self, run: RunSettings) -> int:
        """Return the bytes of memory that a worker needs for weights that it loads from disk.

        The default is 0, for models whose weights reach the workers through shared memory.
        """
        return 0

    def reading_key(self, run: RunSettings) -> tuple[Any, ...]:
        """Return the settings that affect tokenization or other conversion of the dataset.

        Runs with equal values share one converted dataset. The default is an empty tuple.
        """
        return ()

    def read(self, run: RunSettings, data: Dataset) -> tuple[Dataset, str]:
        """Convert a dataset to the model's input format, for example by tokenizing its texts.

        Return the converted dataset and a message for the user, such as a count of truncated texts.

        Raises:
            ValueError: the model does not support this data.
        """
        # Images that are stored as other arrays, such as floats, are converted to byte images.
        if self.images_only and not data.train.has_images:
            pixels = data._as_pixels()
            note = f"{self.as_setting} takes 8-bit images, to which the floats are converted"
            return pixels._centered() if run.data.scale == "center" else pixels, note
        return data, ""

    def _in_class_order(self, problem: Problem) -> Problem:
        """Return the problem with any pretrained classifier in the order of the data's classes."""
        return problem

    def encoded(self, texts: Sequence[str]) -> np.ndarray:
        """Tokenize texts into a padded array of token IDs with shape (texts, length)."""
        raise NotImplementedError(
            f"{self.display_name} does not accept text input; pass arrays like its training "
            "samples, or train a language model"
        )

    def written(self, network: Any, prompts: Any, text: str, **how: Any) -> str:
        """Return `text` followed by the continuation that a client's model generates.

        Args:
            network: the model with the client's weights.
            prompts: the client's soft prompts (prompts, width), or None.
            text: the text to continue.
            how: generation options, such as `max_new_tokens`.

        Raises:
            BadDataError: the model cannot generate text.
        """
        from fedscale.data.custom.table import BadDataError

        raise BadDataError(f"{self.display_name} cannot generate text; use a causal language model")

    def learner_key(self, run: RunSettings) -> tuple[Any, ...]:
        """Return the key under which a worker caches the model and its preprocessed inputs.

        Runs with equal keys reuse them. By default, all backbone settings must be equal.
        """
        return (self,)

    def learner(self, run: RunSettings, problem: Problem, precision: str, device: str) -> Learner:
        """Create the `Learner`, which computes gradients and predictions for many clients."""
        raise NotImplementedError(
            f"the custom backbone {type(self).__name__} must implement learner(); define "
            "that method to return a Learner, which computes gradients and predictions"
        )

    def check_data(self, run: RunSettings, problem: Problem) -> Any:
        """Raise a one-line ValueError if the model does not support the data.

        If the check calls `learner`, it may return the result, which a run without Ray then reuses.
        """

    def width_arguments(self, ratio: float) -> dict[str, Any]:
        """Return the arguments of `new_model` for a model with `ratio` times this one's width.

        The default scales the setting `width`, and rounds up if that is an integer.

        Raises:
            ValueError: `ratio` is not 1, and the model has no width or has frozen layers.
        """
        if ratio == 1:
            return {}
        width = getattr(self, "width", None)
        if not isinstance(width, int | float):
            raise ValueError(
                f"{self.as_setting}: narrower models need a `width` argument, which this model "
                "lacks; add one with a default to its function, or use backbone.name=cnn or mlp"
            )
        train = getattr(self, "train", "all")
        if train != "all":
            raise ValueError(
                f"backbone.train={train}: narrower models cannot share the frozen weights; set "
                "backbone.train=all"
            )
        return {"width": scaled_width(width, ratio) if isinstance(width, int) else width * ratio}

    @classmethod
    def class_for(cls, found: Any) -> type[Part] | None:
        """Return the `Backbone` subclass for a PyTorch module, model factory or model name.

        `found` is the value that the user supplied. Return None if it is not recognized.
        """
        for resolve in RESOLVERS:
            if backbone_class := resolve(found):
                return backbone_class
        return None


class Prompts(Part):
    """Prompt tuning: trainable tokens added to every input sequence of a frozen transformer.

    Examples:
        >>> import fedscale as fs
        >>> fs.preset("dfrost", prompts=fs.Prompts(count=4)).prompts.count
        4
    """

    slot: ClassVar[str] = "prompts"
    # `prompts.name=all` selects this class, in which every input uses all prompts.
    key: ClassVar[str] = "all"

    count: Annotated[int, Field(ge=0, le=10_000)] = 10
    """Number of prompt tokens per input. With 0, the backbone's features are used unchanged."""
    init: Literal["shared", "per_client"] = "shared"
    """Whether all clients start from the same random prompts or each samples its own."""
    start: Literal["noise", "patches"] = "noise"
    """Prompt initialization for vision models: random noise or embedded image patches.

    Patches perturb the features less and are the default for `timm:` and `hf:` vision models, and
    for `clip_b16` under a ridge head.
    """
    head_init: Literal["zeros", "uniform"] = "zeros"
    """The linear head that all clients start from: zero, or random as in `torch.nn.Linear`."""

    @property
    def offers(self) -> Set[str]:
        """The capabilities that other components may require: {"prompts"} if `count` > 0.

        Components that work only with prompt tuning require this tag.
        """
        return {"prompts"} if self.count else frozenset()

    @property
    def held(self) -> int:
        """The number of prompts that each client stores."""
        return self.count

    def suited(self, backbone: Backbone) -> Prompts:
        """Return a copy whose prompt initialization (`start`) is the backbone's default.

        If the user has set `start`, return these settings unchanged.
        """
        if "start" in self.model_fields_set:
            return self
        prompts = self.model_copy()
        # `model_copy(update=...)` would record `start` as set by the user.
        prompts.__dict__["start"] = backbone.prompts_begin
        return prompts

    @property
    def selects(self) -> tuple[int, float]:
        """The prompt pool settings: (prompts selected per image, similarity loss weight).

        Without a pool, the value is (0, 0.0), which means that every image uses all prompts.
        """
        return 0, 0.0

    def learner_key(self, run: RunSettings) -> tuple[Any, ...]:
        """Return the prompt settings that must match for two runs to reuse a cached model.

        A model that was built for a run without prompts caches features, and would ignore prompts.
        """
        # `run.code(slot)` is the hash of a custom component's code, or "" for a built-in one.
        return *self.selects, bool(self.held), run.code("prompts")

    def learner(
        self, run: RunSettings, problem: Problem, module: Any, precision: str, device: str
    ) -> Any:
        """Create the `Learner` that trains prompts and a linear head on the frozen `module`."""
        from fedscale.models.prompted.dispatch import with_prompts
        from fedscale.models.prompted.learner import PromptLearner

        # `with_prompts` wraps the transformer so that its forward pass also takes prompts.
        model = with_prompts(module, run.backbone.spec, precision, device)
        # `origin` says where a custom class or a named model, such as timm:NAME, was loaded from.
        # It is None for the built-in backbones of this file.
        if (run.backbone.origin or stores_features()) and not self.held:
            # Without prompts, a sample's features never change, so `Promptless` computes them once.
            from fedscale.models.prompted.promptless import Promptless

            # Runs share the cached features if the backbone's name, settings and code hash match.
            identity = run.backbone.display_name, run.backbone.model_dump(), run.code("backbone")
            model = Promptless(model, key=repr((*identity, precision, device)))
        selected, pull = self.selects
        return PromptLearner(
            model, selected=selected, pull=pull, normalise=run.head.normalise, task=run.task
        )


class Pool(Prompts):
    """A prompt pool: each image uses the `count` prompts most similar to its features."""

    key: ClassVar[str] = "pool"

    pool: Annotated[int, Field(ge=1, le=10_000)] = 20
    """Number of prompts in the pool."""
    pull: NotNegative = 0.01
    """Weight of the loss term that pulls selected prompts towards the image's features."""

    @property
    def held(self) -> int:
        """The number of prompts that each client stores: the whole pool."""
        return self.pool

    @property
    def selects(self) -> tuple[int, float]:
        """The prompt pool settings: (prompts selected per image, similarity loss weight).

        The similarity loss pulls the selected prompts towards the image's features.
        """
        return self.count, self.pull

    def check(self, run: RunSettings) -> None:
        """Check that each image selects at least one prompt and no more than the pool holds."""
        if not 0 < self.count <= self.pool:
            raise ValueError(
                f"prompts.pool={self.pool}: each image cannot select prompts.count={self.count} "
                "prompts from a pool of this size; set prompts.count between 1 and prompts.pool"
            )


class BackboneWithWeights(Backbone):
    """A backbone whose initial weights can be loaded from a file."""

    # `derived` lists the settings that are computed from other settings.
    derived: ClassVar[tuple[str, ...]] = ("sha256",)
    # Only Hugging Face backbones set this flag. With `weights="pretrained"`, they put the Hub's
    # checksum into the setting `sha256`.
    sealed: ClassVar[bool] = False
    """Whether the checksum of downloaded pretrained weights is also part of the run ID."""

    weights: Annotated[str, Field(min_length=1)] = "pretrained"
    """`pretrained`, `random` (untrained), or the path of a .safetensors file."""
    sha256: Annotated[str, Field(pattern=r"^([0-9a-f]{64})?$")] = ""
    """Checksum of the weights file, set automatically. A file that changes later is rejected."""

    @model_validator(mode="before")
    @classmethod
    def _add_checksum(cls, values: Any) -> Any:
        """If a weights file is given without a checksum, make its path absolute and hash it."""
        if not isinstance(values, dict) or values.get("sha256"):
            return values
        weights = values.get("weights")
        if not isinstance(weights, str) or weights in ("pretrained", "random"):
            return values
        # An empty path stays empty, so that the field's validation rejects it.
        path = os.path.abspath(os.path.expanduser(weights)) if weights else weights
        return {**values, "weights": path, "sha256": cached_file_sha256(path)}

    def check(self, run: RunSettings) -> None:
        """Validate the `backbone.weights` and `backbone.sha256` settings.

        A checksum requires a weights file, and the path must not be a special file such as a pipe.
        """
        super().check(run)
        has_weights_file = self.weights not in ("pretrained", "random")
        may_have_checksum = has_weights_file or (self.sealed and self.weights == "pretrained")
        if self.sha256 and not may_have_checksum:
            raise ValueError(
                f"backbone.sha256={self.sha256}: a checksum applies only to a weights file; "
                f"it must be empty when backbone.weights={self.weights}"
            )
        if has_weights_file and _is_special_file(self.weights):
            raise ValueError(
                f"backbone.weights={self.weights}: the path is neither a file nor a folder; "
                "give a safetensors file"
            )

    def unchanged(self) -> None:
        """Raise an error if the weights file has changed since the configuration was created."""
        # The hash is "" if `weights` is not a readable file, which is not a change.
        if self.sha256 and cached_file_sha256(self.weights) not in ("", self.sha256):
            raise WeightsUnavailableError(
                f"backbone.weights={self.weights}: the file no longer matches "
                f"backbone.sha256={self.sha256}; restore it or start a new run"
            )


def _is_special_file(path: str) -> bool:
    """Return whether a path is a special file, such as a device or a pipe."""
    return os.path.exists(path) and not (os.path.isfile(path) or os.path.isdir(path))


class Frozen(BackboneWithWeights):
    """A frozen vision transformer for which clients train prompts and a linear head."""

    images_only: ClassVar[bool] = True
    # Each concrete subclass sets `source`, for example to ("fedscale:nano",).
    source: ClassVar[tuple[Any, ...]] = ()
    """A one-element tuple with the model's name in `registry`, or its description."""

    @property
    def frozen(self) -> bool:
        """Always True: the backbone's weights are not trained."""
        return True

    @property
    def side(self) -> int:
        """The input image size in pixels; 0 means the size used in pretraining."""
        return 0

    # The next three properties describe the model, and each is derived from the one before it:
    # - `model` says how to build the model and where its weights are.
    # - `network` is the same description, but has this backbone's name and a more specific type.
    # - `spec` has the dimensions of that network at the image size `side`.
    @property
    def model(self) -> ModelSpec:
        """The `ModelSpec`, which says how to build the model and where its weights are."""
        (source,) = self.source
        return registry.find(source) if isinstance(source, str) else source

    @property
    def network(self) -> VisionModelSpec:
        """The vision model's constructor, input normalization and weights location."""
        spec = self.model
        assert isinstance(spec, VisionModelSpec), "only vision models have this description"
        return replace(spec, name=self.display_name)

    @property
    def spec(self) -> BackboneSpec:
        """The transformer's dimensions and input normalization."""
        return sizes.backbone_spec(self.network, self.side)

    @property
    def patch(self) -> int:
        """The patch size in pixels, which sets the scale of the random initial prompts."""
        return self.spec.patch

    def module(self, weights: Weights | None = None) -> Any:
        """Build the frozen vision transformer as a PyTorch module without a classifier.

        Its parameters share memory with the arrays in `weights`, which are loaded if omitted.
        """
        from fedscale.models.pretrained import weights as weight_loading

        arrays = self.arrays() if weights is None else weights
        return weight_loading.build_frozen(self.network, arrays, self.side)

    def arrays(self) -> Weights:
        """Verify and load the weights as NumPy arrays."""
        from fedscale.models.pretrained import weights

        self.unchanged()  # This raises an error if the weights file has changed.
        return weights.load(self.network, self.weights, self.sha256)

    def learner_key(self, run: RunSettings) -> tuple[Any, ...]:
        """Return the key under which a worker caches this model for reuse in later runs.

        The key covers the model's name, weights, prompt settings and feature normalization.
        """
        return (
            self.display_name,
            self.sha256 or self.weights,
            run.prompts.learner_key(run),
            run.head.normalise,
        )

    def learner(self, run: RunSettings, problem: Problem, precision: str, device: str) -> Learner:
        """Create the `Learner` that trains each client's prompts and linear classifier."""
        module = self.module(problem.weights)
        return run.prompts.learner(run, problem, module, precision, device)

    def initial(self, clients: Clients) -> Payload:
        """Return the initial prompts and classifier heads of a group of clients.

        `clients` identifies the clients to initialize and holds the run's configuration.
        """
        prompts = clients.run.prompts
        # `clients.model` is the learner. It returns a `Payload`, a dictionary of tensors with one
        # row per client, in which the prompts are random noise and the heads are zero.
        params = clients.model.initial(
            list(clients.ids),
            count=prompts.held,
            patch=self.patch,
            num_classes=clients.run.task.outputs(clients.dataset),
            init=prompts.init,
            seed=clients.run.seed,
        )
        if prompts.head_init == "uniform":
            from fedscale.models.prompted.head_init import uniform_head

            params = params | uniform_head(params, clients.run.seed)
        if prompts.start == "patches" and prompts.held:
            from fedscale.models.prompted import patches

            return Payload({**params, "prompts": patches.initial_prompts(clients)})
        return Payload(params)


FROZEN_BACKBONES: dict[str, type[Frozen]] = {}
"""The built-in frozen backbones by name."""


def register_frozen(name: str, source: str, text: str) -> type[Frozen]:
    """Create a frozen backbone class and register it as a choice for `backbone.name`.

    Args:
        name: the value of `backbone.name`. `a_b1` creates the class `AB1`, which must be assigned
            to that name in this module.
        source: the model as LIBRARY:NAME; see `models.pretrained.registry`.
        text: the class docstring.
    """
    # The result is that of a statement such as `class VitB32(Frozen)` with these attributes. Its
    # `key` is the value of `backbone.name` that selects it.
    namespace = {"key": name, "source": (source,), "__doc__": text, "__module__": __name__}
    class_name = "".join(word.capitalize() for word in name.split("_"))
    FROZEN_BACKBONES[name] = types.new_class(
        class_name, (Frozen,), exec_body=lambda body: body.update(namespace)
    )
    return FROZEN_BACKBONES[name]


Nano = register_frozen(
    "nano",
    "fedscale:nano",
    "A bundled ViT (4 blocks, width 192, 32×32 images) pretrained on synthetic images.",
)
Skills = register_frozen(
    "skills",
    "fedscale:skills",
    "A bundled variant of `nano`, further trained to classify the object its prompts select.",
)
VitB32 = register_frozen(
    "vit_b32", "timm:vit_base_patch32_224.augreg_in21k_ft_in1k", "ViT-B/32 from timm."
)
DeitB16 = register_frozen("deit_b16", "timm:deit_base_patch16_224.fb_in1k", "DeiT-B/16 from timm.")
ConvitBase = register_frozen("convit_base", "timm:convit_base.fb_in1k", "ConViT-Base from timm.")
ClipB16 = register_frozen(
    "clip_b16", "timm:vit_base_patch16_clip_quickgelu_224.openai", "CLIP's ViT-B/16 image encoder."
)


def scaled_width(width: int, ratio: float) -> int:
    """Return `width` × `ratio`, rounded up."""
    # In floating point, 100 × 0.07 is 7.000000000000001, which without `round` would become 8.
    return max(1, math.ceil(round(width * ratio, 6)))


def plain_path_reason(run: RunSettings) -> str:
    """Return why every model of a run must take the plain path, or "" if it need not.

    The plain path runs one client at a time on an ordinary module. Fast paths are optimized
    equivalents, which would not call PyTorch's global module hooks in the same way.
    """
    if not getattr(run, "fast_paths", True):
        return "fast_paths=false"
    optimizer = getattr(run, "optimizer", None)
    if isinstance(optimizer, CallableComponent):  # It builds a `torch.optim.Optimizer`.
        return optimizer.as_setting
    if "torch" not in sys.modules:  # then no hook can have been registered
        return ""
    from fedscale.core.torch_internals import describe_global_hooks

    return describe_global_hooks()
