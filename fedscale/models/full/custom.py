"""Networks that a user brings: a function or a class that makes one, an object.

Clients train them whole, by their head, or by LoRA; `stacked` does it for many at once.
"""

from __future__ import annotations

import sys
from collections.abc import Set
from functools import lru_cache, partial
from types import FunctionType
from typing import TYPE_CHECKING, Any, ClassVar, Literal

import numpy as np

from fedscale.lazy import torch
from fedscale.models.base import Backbone, Weights
from fedscale.models.factories import Called, class_calling, class_for, parameters
from fedscale.models.problem import Problem
from fedscale.part import Clients, Count, RunSettings
from fedscale.payload import Payload

if TYPE_CHECKING:
    from torch import Tensor


class Unfit(ValueError):
    """A network that cannot be trained so; says why."""


class Own(Backbone):
    """A torch.nn.Module that returns logits (B, K) for a batch (B, …).

    An own loss is an optional method or attribute `loss(logits, labels)` of it, for one batch.
    """

    source: ClassVar[tuple[Any, ...]] = ()
    """What the user brought, alone in a tuple."""
    coloured: ClassVar[bool] = False
    """Whether grey pictures too have three channels."""
    pure: ClassVar[bool] = False
    """Whether several threads may call the network: it keeps nothing of a call."""
    alone: ClassVar[bool] = False
    """Whether clients are better computed one by one."""

    train: Literal["all", "head", "lora"] = "all"
    """What clients train: everything; the last layer; or it, and low-rank changes of the others."""
    rank: Count = 4
    """Of LoRA's matrices, with train=lora."""

    @property
    def frozen(self) -> bool:
        """With train=head."""
        return self.train == "head"

    @property
    def offers(self) -> Set[str]:
        """Matrices of LoRA, with train=lora."""
        return {"lora"} if self.train == "lora" else frozenset()

    def unused_slots(self, run: dict[str, Any]) -> tuple[str, ...]:
        """Prompts need a frozen transformer."""
        return ("prompts",)

    def check(self, run: RunSettings) -> None:
        """Refuse a rank without LoRA."""
        if self.train != "lora" and self.rank != type(self).model_fields["rank"].default:
            raise ValueError(f"backbone.rank={self.rank}: belongs to backbone.train=lora")

    def build(self, shape: tuple[int, ...], classes: int, weights: Weights) -> Any:
        """Return the network, its weights drawn from torch's random numbers where they are new.

        Args:
            shape: of one sample as the network is given it: (c, H, W) of a picture.
            classes: K.
            weights: of `arrays`; empty where only the shapes matter.
        """
        raise NotImplementedError

    def drawn(self, x: Tensor, classes: int, weights: Weights, rng: np.random.Generator) -> Any:
        """Return the network that `build` makes for samples x (B, …) and random numbers of rng.

        Raises:
            Unfit: it is no network, or has no parameters or such without a size.
        """
        from fedscale.models.full.plain import sized, unwrapped

        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(int(rng.integers(2**63)))
            found = self.build(tuple(x.shape[1:]), classes, weights)
            if not isinstance(found, torch.nn.Module):
                raise Unfit(f"returns {_kind(found)}; it must return a torch.nn.Module")
            found = sized(unwrapped(found).float(), x.cpu())
        if not any(value.requires_grad for value in found.parameters()):
            raise Unfit("has no parameters that can be trained")
        return found

    def prepare(self) -> dict[str, Any]:
        """Return how pictures are given to it: `size`, `mean` and `std`, if not as they are."""
        return {}

    def learner_key(self, run: RunSettings) -> tuple[Any, ...]:
        """The frozen part is drawn with the run's seed."""
        needs = run.merge.head, run.head.from_statistics
        return self.origin, tuple(self.model_dump().items()), run.seed, *needs

    def learner(self, run: RunSettings, problem: Problem, precision: str, device: str) -> Any:
        """Return the learner of many clients' networks."""
        from fedscale.models.full.stacked import Stacked

        half = precision == "bfloat16"
        return Stacked(self, run, problem.dataset, problem.grey, problem.weights, device, half)

    def check_data(self, run: RunSettings, problem: Problem) -> None:
        """Try the network on a few samples, before anything starts."""
        threads = torch.get_num_threads()
        torch.set_num_threads(1)  # as workers do: more only wait for each other beside other runs
        try:
            self.learner(run, problem, run.precision, "cpu")
        finally:
            torch.set_num_threads(threads)

    def initial(self, me: Clients) -> Payload:
        """Draw the weights."""
        return Payload(me.model.initial(list(me.ids), init=getattr(self, "init", "shared")))


class Made(Called, Own):
    """What a function returns, or a class makes."""

    init: Literal["shared", "per_client"] = "shared"
    """One draw of the weights for all clients, or one each."""

    def check(self, run: RunSettings) -> None:
        """Refuse frozen weights that differ by client."""
        super().check(run)
        if self.init == "per_client" and self.train != "all":
            raise ValueError(
                f"backbone.init=per_client: with backbone.train={self.train} all clients share "
                "what is not trained; allowed: shared"
            )

    def build(self, shape: tuple[int, ...], classes: int, weights: Weights) -> Any:
        """Call it with its settings, and with `shape`, `num_classes`, both or none.

        Raises:
            Unfit: it asks for something else.
        """
        make, given = self.source[0], self.options
        known = {"shape": shape, "num_classes": classes}
        for name, asked in parameters(make).items():
            if name in known:
                given[name] = known[name]
            elif asked.kind is asked.VAR_KEYWORD:
                given["num_classes"] = classes  # torchvision's functions pass it on
            elif asked.default is asked.empty and asked.kind is not asked.VAR_POSITIONAL:
                raise Unfit(
                    f"asks for {name}; allowed are the parameters num_classes and shape, and "
                    "others with a default"
                )
        return make(**given)


class Given(Own):
    """An object; all clients start from the weights that it has."""

    def build(self, shape: tuple[int, ...], classes: int, weights: Weights) -> Any:
        """Return a copy."""
        from fedscale.models.full.plain import copied

        return copied(self.source[0])


def part_of(found: Any) -> type[Own] | None:
    """Return the class of parts for a network or for what makes one.

    None: it is none of these.
    """
    if isinstance(found, FunctionType | type | partial):
        return _made_of(found)
    if "torch" in sys.modules and isinstance(found, torch.nn.Module):
        # A copy: whoever goes on training theirs does not change this run.
        from fedscale.models.full.plain import copied, unwrapped

        own = unwrapped(copied(found))
        return class_for(Given, own, type(own).__qualname__, type(own).__module__)
    return None


@lru_cache(maxsize=256)
def _made_of(found: Any) -> type[Own] | None:
    inner: Any = found.func if isinstance(found, partial) else found
    network = "torch" in sys.modules and isinstance(inner, type)
    if isinstance(inner, FunctionType) or (network and issubclass(inner, torch.nn.Module)):
        return class_calling(Made, found, ("num_classes", "shape"))
    return None


def _kind(found: Any) -> str:
    return "nothing" if found is None else f"an object of {type(found).__name__}"
