"""Backbone components for custom models, given as a factory function, a class or an instance.

A backbone is the component that describes the model, and its fields are the settings `backbone.*`.
`ModuleBackbone` is the base class. `FactoryBackbone` builds its model by calling a function or a
class, and `InstanceBackbone` copies a given module.

A backbone also creates the learner, which trains many clients' copies of the model. The learner
takes the plain path, one client at a time on an ordinary module, unless a faster path is known to
give the same result.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping, Set
from functools import lru_cache, partial
from types import FunctionType
from typing import TYPE_CHECKING, Any, ClassVar, Literal

import numpy as np

from fedscale.lazy import torch
from fedscale.models.base import Backbone, Weights, _plain_reason
from fedscale.models.factories import (
    CallableComponent,
    component_from_callable,
    make_component_class,
    parameters,
)
from fedscale.models.full.errors import UnsupportedModelError
from fedscale.models.problem import Problem
from fedscale.part import Clients, Count, RunSettings, overrides_hook
from fedscale.payload import Payload

if TYPE_CHECKING:
    from fedscale.models.learner import Learner


class ModuleBackbone(Backbone):
    """Base class for backbones that wrap a torch.nn.Module mapping a batch to class logits.

    The module may define a custom batch loss as a method or attribute `loss(logits, labels)`.
    """

    source: ClassVar[tuple[Any, ...]] = ()
    """The user's function, class or module. The tuple keeps a function from becoming a method."""
    coloured: ClassVar[bool] = False
    """Whether grayscale images are expanded to three channels."""
    pure: ClassVar[bool] = False
    """Whether the model is declared to be stateless and to treat samples separately.

    Its batches may then be split, and the features of its frozen layers cached.
    """
    alone: ClassVar[bool] = False
    """Whether to run one client at a time on the plain path."""

    train: Literal["all", "head", "lora"] = "all"
    """Which parameters to train: all of them, the output layer, or that layer and LoRA adapters."""
    rank: Count = 4
    """Rank of the LoRA adapters; requires train=lora."""

    @property
    def frozen(self) -> bool:
        """Whether the feature extractor is frozen, which is the case with train=head."""
        return self.train == "head"

    @property
    def offers(self) -> Set[str]:
        """The capabilities that other components may require: {"lora"} with LoRA, else none.

        Components that work only with LoRA adapters require this tag.
        """
        return {"lora"} if self.train == "lora" else frozenset()

    @property
    def _has_plain_path(self) -> bool:
        """Whether the learner can run one client at a time on an ordinary module."""
        return True

    def unused_slots(self, run: dict[str, Any]) -> tuple[str, ...]:
        """Return the configuration sections that this model ignores: only `prompts`."""
        return ("prompts",)

    def check(self, run: RunSettings) -> None:
        """Raise a ValueError if `backbone.rank` is changed without `backbone.train=lora`."""
        if self.train != "lora" and self.rank != type(self).model_fields["rank"].default:
            raise ValueError(
                f"backbone.rank={self.rank}: this setting applies only to LoRA; set "
                "backbone.train=lora or remove it"
            )

    def build(self, shape: tuple[int, ...], classes: int, weights: Weights) -> Any:
        """Build the model, initializing new weights from PyTorch's global generator.

        Args:
            shape: the shape of one input sample; (channels, height, width) for images. With several
                inputs, it is a tuple or dictionary of shapes.
            classes: the number of outputs.
            weights: the pretrained weights that the method `arrays` has loaded; empty if only the
                architecture is needed.
        """
        raise NotImplementedError

    def drawn(
        self, x: Any, classes: int, weights: Weights, rng: np.random.Generator
    ) -> torch.nn.Module:
        """Build a newly initialized model for inputs like the batch `x`, with a seed from `rng`."""
        with torch.random.fork_rng(devices=[]):
            torch.default_generator.manual_seed(int(rng.integers(2**63)))
            return self.new_module(x, classes, weights)

    def new_module(self, x: Any, classes: int, weights: Weights) -> torch.nn.Module:
        """Build a model for inputs like the batch `x`, using PyTorch's global generator.

        Raises:
            UnsupportedModelError: the result is not a module, has no trainable parameters, or has
                uninitialized lazy layers.
        """
        from torch.utils._pytree import tree_map

        from fedscale.models.full.unwrapping import initialize_lazy_layers, unwrap_module

        shape = tree_map(lambda batch: tuple(batch.shape[1:]), x)
        module = self.build(shape, classes, weights)
        if not isinstance(module, torch.nn.Module):
            raise UnsupportedModelError(
                f"the model factory returns {_describe(module)}; it must return a torch.nn.Module"
            )
        module = unwrap_module(module).float()  # This removes wrappers such as `DataParallel`.
        module = initialize_lazy_layers(module, x)
        if not any(value.requires_grad for value in module.parameters()):
            raise UnsupportedModelError(
                "the model has no trainable parameters; add or unfreeze a layer"
            )
        return module

    def with_arguments(self, arguments: Mapping[str, Any]) -> ModuleBackbone:
        """Return this backbone with the given arguments of its model replaced.

        Raises:
            ValueError: the model does not have one of the arguments.
        """
        from fedscale.models._modules import check_arguments

        # The model of this base class takes no arguments, so any argument is an error.
        check_arguments(arguments, known=(), model=self.display_name)
        return self

    def prepare(self) -> dict[str, Any]:
        """Return the image `size`, `mean` and `std` that this model requires, as a dictionary.

        The default is empty, which keeps the standard image preprocessing.
        """
        return {}

    def learner_key(self, run: RunSettings) -> tuple[Any, ...]:
        """Return the key under which a worker caches the built model for later runs.

        It includes the model's settings and the seed, which determines the frozen weights.
        """
        # Runs share a learner only if they agree on everything that it was built from.
        settings = tuple(self.model_dump().items())
        algorithm = getattr(run, "algorithm", None)
        # The learner differs between three kinds of run. One without an `Algorithm` (None) may
        # cache the features of frozen layers. An algorithm either keeps the default `client_update`
        # (False) or defines its own (True), whose loss may train otherwise unused layers.
        has_own_update = None if algorithm is None else overrides_hook(algorithm, "client_update")
        return (
            self.origin,  # where a custom model was loaded from
            settings,
            run.seed,
            run.merge.head,  # whether classifier heads are aggregated or personal
            run.head.from_statistics,  # whether the classifier is fitted in closed form
            run.lora,
            has_own_update,
            _plain_reason(run),  # why the run must take the plain path, or ""
        )

    def learner(self, run: RunSettings, problem: Problem, precision: str, device: str) -> Learner:
        """Build the `Stacked` learner, which chooses between the plain path and the fast ones."""
        from fedscale.models.full.stacked import Stacked

        return Stacked(
            part=self,
            run=run,
            dataset=problem.dataset,
            grey=problem.grey,  # whether all images are grayscale
            weights=problem.weights,  # the pretrained weights, if any
            device=device,
            half=precision == "bfloat16",
        )

    def check_data(self, run: RunSettings, problem: Problem) -> Any:
        """Test the model on a few samples before any worker starts, and return its learner."""
        from fedscale.models.full._sizing import explain_out_of_memory

        threads = torch.get_num_threads()
        torch.set_num_threads(1)  # As in workers; more threads would compete with other runs.
        try:
            with explain_out_of_memory(self, problem):
                # A learner tests its model while it is being constructed.
                learner = self.learner(run, problem, run.precision, "cpu")
            # Check that the LoRA settings fit the layers of the learner's model, its `network`.
            if run.lora is not None and hasattr(learner, "network"):
                learner.network._check_lora_targets()
            return learner
        finally:
            torch.set_num_threads(threads)

    def initial(self, clients: Clients) -> Payload:
        """Return the clients' initial weights."""
        # Only some subclasses, such as `FactoryBackbone`, have the setting `init`.
        init: Literal["shared", "per_client"] = getattr(self, "init", "shared")
        learner = clients.model
        return Payload(learner.initial(list(clients.ids), init=init))


class FactoryBackbone(CallableComponent, ModuleBackbone):
    """A model built by calling a factory function or a torch.nn.Module subclass."""

    # For a user's model, `source[0]` is the factory. Built-in models such as `MLP` also derive from
    # this class, but they have an empty `source` and override `build` instead.

    _centers_images: ClassVar[bool] = True  # It supports `data.scale=center`.

    init: Literal["shared", "per_client"] = "shared"
    """Whether all clients start from the same random weights or each from its own."""

    def check(self, run: RunSettings) -> None:
        """Reject per-client initialization when part of the model is frozen."""
        super().check(run)
        if self.init == "per_client" and self.train != "all":
            raise ValueError(
                f"backbone.init=per_client: with backbone.train={self.train} all clients share "
                "the frozen weights; use backbone.init=shared"
            )

    def check_data(self, run: RunSettings, problem: Problem) -> Any:
        """Refuse a built-in model that cannot fit into memory, then test it on a few samples."""
        from fedscale.models.full._sizing import check_weights

        # A user's model is a factory (`source`) or a backbone class from their code (`origin`).
        is_built_in = not (self.source or self.origin)
        # `check_weights` builds the model on the meta device, which a user's code may not support.
        if is_built_in:
            check_weights(self, self.build, run, problem)
        return super().check_data(run, problem)

    def with_arguments(self, arguments: Mapping[str, Any]) -> ModuleBackbone:
        """Return this backbone with other arguments for its factory, or with other settings."""
        from fedscale.models._modules import check_arguments

        if not self.source:  # A built-in model's arguments are the settings that its class adds.
            inherited = FactoryBackbone.model_fields
            known = [name for name in type(self).model_fields if name not in inherited]
            check_arguments(arguments, known, f"the model {self.display_name}")
            return self.model_copy(update=arguments)
        declared = parameters(self.source[0])  # the factory's `inspect.Parameter`s, by name
        takes_kwargs = any(each.kind is each.VAR_KEYWORD for each in declared.values())
        if not takes_kwargs:
            check_arguments(arguments, declared, self.display_name)
        backbone = self.model_copy()
        # `build` passes `_arguments` to the factory. The attribute is not a setting, so it is
        # written to `vars` directly, which bypasses pydantic.
        vars(backbone)["_arguments"] = arguments
        return backbone

    def build(self, shape: tuple[int, ...], classes: int, weights: Weights) -> Any:
        """Build the model by calling the user's function or class with the configured arguments.

        The input `shape` and `num_classes` are also passed if it accepts them.

        Raises:
            UnsupportedModelError: the factory has another required argument.
        """
        factory = self.source[0]
        # The factory's optional parameters are settings. `options` is a new dict of their values.
        arguments = self.options
        supplied = {"shape": shape, "num_classes": classes}
        for name, parameter in parameters(factory).items():
            is_var_keyword = parameter.kind is parameter.VAR_KEYWORD  # **kwargs
            is_var_positional = parameter.kind is parameter.VAR_POSITIONAL  # *args
            if name in supplied:
                arguments[name] = supplied[name]
            elif is_var_keyword:  # torchvision's functions take `num_classes` in this way.
                arguments["num_classes"] = classes
            elif parameter.default is parameter.empty and not is_var_positional:
                raise UnsupportedModelError(
                    f"the model requires the argument {name}, but fedscale supplies only "
                    "num_classes and shape; give it a default value"
                )
        overrides = vars(self).get("_arguments", {})  # Set by `with_arguments`
        return factory(**(arguments | overrides))


class InstanceBackbone(ModuleBackbone):
    """A model given as a torch.nn.Module instance; all clients start from its weights."""

    _centers_images: ClassVar[bool] = True  # It supports `data.scale=center`.

    def build(self, shape: tuple[int, ...], classes: int, weights: Weights) -> Any:
        """Return a copy of the user's module."""
        from fedscale.models.full.unwrapping import copy_module

        return copy_module(self.source[0])


def backbone_class_for(found: object) -> type[ModuleBackbone] | None:
    """Return the backbone class that wraps a module or model factory; None for other objects."""
    if isinstance(found, FunctionType | type | partial):
        return _factory_component(found)
    # No module can exist before PyTorch is imported, and `torch.nn` would import it.
    if "torch" in sys.modules and isinstance(found, torch.nn.Module):
        from fedscale.models.full._copies import make_portable
        from fedscale.models.full.unwrapping import copy_module, unwrap_module

        # The module is copied so that later changes by the user do not affect this run.
        # `make_portable` lets the hooks of its parameters survive pickling.
        module = make_portable(unwrap_module(copy_module(found)))
        # The result is a new subclass of `InstanceBackbone` whose `source[0]` is the module.
        return make_component_class(
            InstanceBackbone, module, type(module).__qualname__, type(module).__module__
        )
    return None


@lru_cache(maxsize=256)
def _factory_component(factory: Any) -> type[ModuleBackbone] | None:
    """Return the backbone class for a function or a module class, which may be in a `partial`."""
    inner: Any = factory.func if isinstance(factory, partial) else factory
    is_module_class = (
        "torch" in sys.modules and isinstance(inner, type) and issubclass(inner, torch.nn.Module)
    )
    if isinstance(inner, FunctionType) or is_module_class:
        # The result is a new subclass of `FactoryBackbone`. The factory's optional parameters
        # become its settings, except for these two, which `build` supplies.
        return component_from_callable(FactoryBackbone, factory, ("num_classes", "shape"))
    return None


def _describe(value: object) -> str:
    return "None" if value is None else f"an object of type {type(value).__name__}"
