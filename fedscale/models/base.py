"""What clients train: the base of networks, and the prompts before a frozen one."""

from __future__ import annotations

import os
import types
from collections.abc import Callable, Sequence, Set
from dataclasses import replace
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal

import numpy as np
from pydantic import Field, model_validator

from fedscale.models import registry, sizes
from fedscale.models.checksums import digest
from fedscale.models.errors import WeightsUnavailable
from fedscale.models.problem import Problem
from fedscale.models.specs import BackboneSpec, Model, Network, Weights
from fedscale.part import Clients, NotNegative, Part, RunSettings
from fedscale.payload import Payload

if TYPE_CHECKING:
    from fedscale.data.catalogue import Dataset

RESOLVERS: list[Callable[[Any], type[Part] | None]] = []
"""Functions that `Backbone.class_for` tries in order; `models.resolve` registers them."""


class Backbone(Part):
    """A network; `learner` makes what trains it for many clients at once."""

    slot: ClassVar[str] = "backbone"
    others: ClassVar[str] = "no torch.nn.Module and no function"
    pictures: ClassVar[bool] = False
    """Whether it takes nothing but pictures; others are refused before a run starts."""
    texts: ClassVar[bool] = False
    """Whether it takes texts, and nothing else."""
    prompts_begin: ClassVar[Literal["noise", "patches"]] = "noise"
    """`prompts.start`, where nobody chose it."""

    @property
    def frozen(self) -> bool:
        """Whether clients train none of its layers but the one that makes the output."""
        return False

    @property
    def spec(self) -> BackboneSpec:
        """Of a frozen transformer: the pictures and tokens that it was made for."""
        raise NotImplementedError(f"{self.display_name} takes no prompts")

    def arrays(self) -> Weights:
        """Return the frozen weights by name, loaded once for all runs that share them.

        Raises:
            WeightsUnavailable: says how to get them.
        """
        return {}

    def reading_key(self, run: RunSettings) -> tuple[Any, ...]:
        """Return what two runs must have in common to share what `read` returns."""
        return ()

    def read(self, run: RunSettings, data: Dataset) -> tuple[Dataset, str]:
        """Return data as the network reads them, and what people should know of that.

        Raises:
            ValueError: it cannot read them.
        """
        return data, ""

    def encoded(self, texts: Sequence[str]) -> np.ndarray:
        """Return texts as a network that reads these is given them, (N, T)."""
        raise NotImplementedError(f"{self.display_name} reads no texts")

    def written(self, network: Any, prompts: Any, text: str, **how: Any) -> str:
        """Return a text and how a client's network goes on with it.

        Args:
            network: with the client's weights.
            prompts: the client's, (n, d); None = it has none.
            text: the beginning.
            how: the network's own options.

        Raises:
            BadData: it writes no texts.
        """
        from fedscale.data.custom.table import BadData

        raise BadData(f"{self.display_name} writes no texts; a causal model does")

    def learner_key(self, run: RunSettings) -> tuple[Any, ...]:
        """Return what two runs must have in common to share a learner's prepared images."""
        return (self,)

    def learner(self, run: RunSettings, problem: Problem, precision: str, device: str) -> Any:
        """Return the `local.cohort.Learner`."""
        raise NotImplementedError(f"{type(self).__name__} has no learner")

    def check_data(self, run: RunSettings, problem: Problem) -> None:
        """Raise a one-line ValueError if the network cannot work with the data."""

    @classmethod
    def class_for(cls, found: Any) -> type[Part] | None:
        """Return the class of parts for a torch.nn.Module, what makes one, or timm:NAME."""
        return next(filter(None, (resolve(found) for resolve in RESOLVERS)), None)


class Prompts(Part):
    """Tokens that clients train before a frozen network; every image is given all of them."""

    slot: ClassVar[str] = "prompts"
    key: ClassVar[str] = "all"

    count: Annotated[int, Field(ge=0, le=10_000)] = 10
    """Prompts per client; 0 = none, the features are the network's own."""
    init: Literal["shared", "per_client"] = "shared"
    """One draw for all clients, or one each."""
    start: Literal["noise", "patches"] = "noise"
    """Before pictures: drawn values, or patches of drawn pictures, which disturb a network less.
    Unset, models of timm and the hub get `patches`."""

    @property
    def offers(self) -> Set[str]:
        """Prompts, if there are any."""
        return {"prompts"} if self.count else frozenset()

    @property
    def held(self) -> int:
        """Prompts that a client holds."""
        return self.count

    def suited(self, backbone: Backbone) -> Prompts:
        """Return them with the start that suits a network, if none was chosen."""
        if "start" in self.model_fields_set:
            return self
        found = self.model_copy()
        found.__dict__["start"] = backbone.prompts_begin
        return found

    @property
    def selects(self) -> tuple[int, float]:
        """How many prompts an image selects, 0 = it is given all; the weight of the pull term."""
        return 0, 0.0

    def learner_key(self, run: RunSettings) -> tuple[Any, ...]:
        """Return what else two runs must have in common to share a learner."""
        return *self.selects, run.code("prompts")

    def learner(
        self, run: RunSettings, problem: Problem, module: Any, precision: str, device: str
    ) -> Any:
        """Return the `local.cohort.Learner` of these prompts and a head; module: what is frozen."""
        from fedscale.models.prompted.dispatch import with_prompts
        from fedscale.models.prompted.learner import PromptLearner

        model = with_prompts(module, run.backbone.spec, precision, device)
        if run.backbone.origin and not self.held:
            from fedscale.models.prompted.promptless import Promptless

            model = Promptless(model)
        return PromptLearner(model, *self.selects, run.head.normalise, run.task)


class Pool(Prompts):
    """Every image is given the `count` prompts of a pool that suit it best."""

    key: ClassVar[str] = "pool"

    pool: Annotated[int, Field(ge=1, le=10_000)] = 20
    """Prompts in the pool."""
    pull: NotNegative = 0.01
    """Weight of the term that draws selected prompts to their images' queries."""

    @property
    def held(self) -> int:
        """Prompts that a client holds."""
        return self.pool

    @property
    def selects(self) -> tuple[int, float]:
        """As many as `count`."""
        return self.count, self.pull

    def check(self, run: RunSettings) -> None:
        """Refuse a pool that is smaller than what is taken from it."""
        if not 0 < self.count <= self.pool:
            raise ValueError(
                f"prompts.pool={self.pool}: must be at least prompts.count={self.count}, and that 1"
            )


class Stored(Backbone):
    """A network with weights from elsewhere."""

    derived: ClassVar[tuple[str, ...]] = ("sha256",)
    sealed: ClassVar[bool] = False
    """Whether published weights, too, are known by their content."""

    weights: Annotated[str, Field(min_length=1)] = "pretrained"
    """`pretrained`, `random` (untrained), or the path of a .safetensors file."""
    sha256: Annotated[str, Field(pattern=r"^([0-9a-f]{64})?$")] = ""
    """Of the file `weights`, taken when the configuration is made; a file that was changed since
    is refused."""

    @model_validator(mode="before")
    @classmethod
    def _seal(cls, values: Any) -> Any:
        if not isinstance(values, dict) or values.get("sha256"):
            return values
        weights = values.get("weights")
        if not isinstance(weights, str) or weights in ("pretrained", "random"):
            return values
        path = os.path.abspath(os.path.expanduser(weights)) if weights else weights
        return {**values, "weights": path, "sha256": digest(path)}

    def check(self, run: RunSettings) -> None:
        """Refuse hashes of no file, and paths that cannot be read to their end."""
        super().check(run)
        builtin = self.weights in ("pretrained", "random")
        if builtin and self.sha256 and not (self.sealed and self.weights == "pretrained"):
            raise ValueError(
                f"backbone.sha256={self.sha256}: of a file of weights; must be empty when "
                f"backbone.weights={self.weights}"
            )
        if not builtin and _is_device(self.weights):
            raise ValueError(f"backbone.weights={self.weights}: neither a file nor a folder")

    def unchanged(self) -> None:
        """Refuse a file that was changed since the configuration was made."""
        if self.sha256 and digest(self.weights) not in ("", self.sha256):
            raise WeightsUnavailable(
                f"backbone.weights={self.weights}: not the file of backbone.sha256={self.sha256}"
            )


class Frozen(Stored):
    """A frozen vision transformer; clients train prompts before it and a linear head on it."""

    pictures: ClassVar[bool] = True
    source: ClassVar[tuple[Any, ...]] = ()
    """Alone in a tuple, its name in `models.networks`, or what is known there."""

    @property
    def frozen(self) -> bool:
        """It is."""
        return True

    @property
    def side(self) -> int:
        """Of the pictures that it is given, pixels; 0 = as it was made."""
        return 0

    @property
    def model(self) -> Model:
        """What is known of it before its weights are here."""
        (source,) = self.source
        return registry.find(source) if isinstance(source, str) else source

    @property
    def network(self) -> Network:
        """The same of a network for pictures."""
        known = self.model
        assert isinstance(known, Network), "a language model has no such"
        return replace(known, name=self.display_name)

    @property
    def spec(self) -> BackboneSpec:
        """Its sizes, and those of its pictures."""
        return sizes.spec(self.network, self.side)

    @property
    def patch(self) -> int:
        """Side of the square behind one token, pixels; prompts are drawn to suit it."""
        return self.spec.patch

    def module(self, weights: Weights | None = None) -> Any:
        """Return it without a classifier; weights: what `arrays` returned, whose memory it uses."""
        from fedscale.models import weights as files

        held = self.arrays() if weights is None else weights
        return files.frozen(self.network, held, self.side)

    def arrays(self) -> Weights:
        """Load the weights."""
        from fedscale.models import weights

        self.unchanged()
        return weights.load(self.network, self.weights, self.sha256)

    def learner_key(self, run: RunSettings) -> tuple[Any, ...]:
        """What is kept of an image depends on the prompts: pools keep a query beside its tokens."""
        return (
            self.display_name,
            self.sha256 or self.weights,
            run.prompts.learner_key(run),
            run.head.normalise,
        )

    def learner(self, run: RunSettings, problem: Problem, precision: str, device: str) -> Any:
        """Return the learner of prompts and heads."""
        module = self.module(problem.weights)
        return run.prompts.learner(run, problem, module, precision, device)

    def initial(self, me: Clients) -> Payload:
        """Draw the prompts; heads start at zero."""
        prompts = me.run.prompts
        found = me.model.initial(
            list(me.ids),
            count=prompts.held,
            patch=self.patch,
            num_classes=me.run.task.outputs(me.dataset),
            init=prompts.init,
            seed=me.run.seed,
        )
        if prompts.start == "patches" and prompts.held:
            from fedscale.models.prompted import patches

            found = {**found, "prompts": patches.first(me)}
        return Payload(found)


KNOWN: dict[str, type[Frozen]] = {}
"""Those of the package, by name."""


def register_frozen(name: str, source: str, text: str) -> type[Frozen]:
    """Return the class of parts for a frozen transformer, a choice of `backbone.name` from now on.

    Args:
        name: the choice; `a_b1` makes the class AB1, as which it must be in this module.
        source: LIBRARY:NAME, see `models.networks`.
        text: what docs say of it.
    """
    space = {"key": name, "source": (source,), "__doc__": text, "__module__": __name__}
    title = "".join(word.capitalize() for word in name.split("_"))
    KNOWN[name] = types.new_class(title, (Frozen,), exec_body=lambda own: own.update(space))
    return KNOWN[name]


Nano = register_frozen(
    *("nano", "fedscale:nano"),
    "4 blocks of width 192 on 32×32 pixels, pre-trained by this package and shipped with it.",
)
Skills = register_frozen(
    *("skills", "fedscale:skills"),
    "`nano`, taught to tell what its prompts select; shipped, see `models.recipes.skills`.",
)
VitB32 = register_frozen(
    "vit_b32", "timm:vit_base_patch32_224.augreg_in21k_ft_in1k", "ViT-B/32 of timm."
)
DeitB16 = register_frozen("deit_b16", "timm:deit_base_patch16_224.fb_in1k", "DeiT-B/16 of timm.")
ConvitBase = register_frozen("convit_base", "timm:convit_base.fb_in1k", "ConViT-Base of timm.")
ClipB16 = register_frozen(
    "clip_b16", "timm:vit_base_patch16_clip_quickgelu_224.openai", "CLIP's ViT-B/16."
)


class CNN(Backbone):
    """A small convolutional network that clients train as a whole; see `models.whole.cnn`."""

    key: ClassVar[str] = "cnn"
    pictures: ClassVar[bool] = True

    channels: Annotated[str, Field(pattern=r"^[1-9][0-9]{0,3}(-[1-9][0-9]{0,3}){0,7}$")] = (
        "32-64-128-128-256"
    )
    """Channels of the convolutions."""
    init: Literal["shared", "per_client"] = "shared"
    """One draw of the weights for all clients, or one each."""

    @property
    def offers(self) -> Set[str]:
        """What distils many of them."""
        return {"cnn"}

    def unused_slots(self, run: dict[str, Any]) -> tuple[str, ...]:
        """Prompts need a frozen transformer."""
        return ("prompts",)

    def learner_key(self, run: RunSettings) -> tuple[Any, ...]:
        """The images as they are."""
        return self.key, self.channels

    def learner(self, run: RunSettings, problem: Problem, precision: str, device: str) -> Any:
        """Return the learner of whole networks."""
        import torch

        from fedscale.models.full.cnn import Cnn

        sides = {images.shape[1:3] for images in problem.dataset.train.images}
        side = sides.pop() if len(sides) == 1 else (32, 32)
        return Cnn(
            num_classes=run.task.outputs(problem.dataset),
            image_size=side[0] if side[0] == side[1] else 32,
            channels=1 if problem.grey else 3,
            widths=tuple(int(word) for word in self.channels.split("-")),
            device=torch.device(device),
            half=precision == "bfloat16",
            task=run.task,
        )

    def initial(self, me: Clients) -> Payload:
        """Draw the weights."""
        return Payload(me.model.initial(list(me.ids), seed=me.run.seed, init=self.init))


def _is_device(path: str) -> bool:
    """Whether a path leads to something that cannot be read to its end: a device, a pipe."""
    try:
        return os.path.exists(path) and not (os.path.isfile(path) or os.path.isdir(path))
    except ValueError:  # no path at all
        return False
