"""Backbone components for custom models, given as a factory function, a class or an instance.

A backbone is the component that describes the model, and its fields are the settings `backbone.*`.
`ModuleBackbone` is the base class. `FactoryBackbone` builds its model by calling a function or a
class, and `InstanceBackbone` copies a given module.

A backbone also creates the learner, which trains many clients' copies of the model. The learner's
plain path runs an ordinary module for one client at a time, and works for every model. Its fast
paths, such as running several clients under `torch.func.vmap`, give the same results, and are used
if the model has only known layers and operations.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping, Set
from functools import lru_cache, partial
from types import FunctionType
from typing import TYPE_CHECKING, Any, ClassVar, Literal

import numpy as np

from fedscale.core.factories import (
    CallableComponent,
    component_from_callable,
    make_component_class,
    parameters,
)
from fedscale.core.lazy import torch
from fedscale.core.part import Clients, Count, RunSettings, overrides_hook
from fedscale.core.payload import Payload
from fedscale.models.base import Backbone, Weights, plain_path_reason
from fedscale.models.full.errors import UnsupportedModelError
from fedscale.models.problem import Problem
from fedscale.models.tf32 import preserved_precisions

if TYPE_CHECKING:
    from fedscale.data.catalogue import Dataset
    from fedscale.models.full.preprocessing import InputTransform
    from fedscale.models.learner import Learner


class ModuleBackbone(Backbone):
    """Base class for backbones that wrap a torch.nn.Module mapping a batch to class logits.

    The module may define a custom batch loss as a method or attribute `loss(logits, labels)`.
    """

    # The tuple keeps Python from binding a function as a method when `self.source` is read.
    source: ClassVar[tuple[Any, ...]] = ()
    """A one-element tuple with the user's function, class or module; empty for a built-in model.

    `backbone_class_for`, at the end of this file, creates a subclass that sets it.
    """
    coloured: ClassVar[bool] = False
    """Whether grayscale images are expanded to three channels."""
    pure: ClassVar[bool] = False
    """Whether the model is declared to be stateless and to treat samples separately.

    Its batches may then be split, and the features of its frozen layers cached.
    """
    alone: ClassVar[bool] = False
    """Whether the learner must take the plain path, even if a fast path could run the model."""
    _body_prefix: ClassVar[str] = "body."
    """The prefix under which clients store the parameters outside the output layer."""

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

    def ignored_settings(self, run: RunSettings) -> dict[str, str]:
        """Return `rank` if it is changed without `backbone.train=lora`."""
        if self.train == "lora" or self.rank == type(self).model_fields["rank"].default:
            return {}
        return {"rank": "it applies only to LoRA, with backbone.train=lora"}

    def build(self, shape: tuple[int, ...], classes: int, weights: Weights) -> Any:
        """Build the model, initializing new weights from PyTorch's global generator.

        Args:
            shape: the shape of one input sample; (channels, height, width) for images. With several
                inputs, it is a tuple or dictionary of shapes.
            classes: the number of outputs.
            weights: the pretrained weights that the method `arrays` has loaded; empty if only the
                architecture is needed.
        """
        # Every backbone has the method `arrays`, which loads pretrained weights as a dict of NumPy
        # arrays. The engine calls it, and passes the result to this method as `weights`.
        raise NotImplementedError

    def drawn(
        self, x: Any, classes: int, weights: Weights, rng: np.random.Generator
    ) -> torch.nn.Module:
        """Build a newly initialized model for inputs like the batch `x`, with a seed from `rng`."""
        # The initial weights are drawn from the CPU's global generator, which `fork_rng` restores.
        with torch.random.fork_rng(devices=[]):
            torch.default_generator.manual_seed(int(rng.integers(2**63)))
            return self.new_module(x, classes, weights)

    def new_module(self, x: Any, classes: int, weights: Weights) -> torch.nn.Module:
        """Build a model for inputs like the batch `x`, using PyTorch's global generator.

        Raises:
            UnsupportedModelError: the result is not a module, has no trainable parameters, or has
                uninitialized lazy layers.
        """
        from fedscale.core.torch_internals import tree_map
        from fedscale.models.full.unwrapping import initialize_lazy_layers, unwrap_module

        # `x` is a tensor, or a tuple or dict of tensors. `shape` has the same structure.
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

    def _for_new_model(self, weights: Weights) -> tuple[ModuleBackbone, Weights]:
        """Return the backbone and the weights from which `new_model()` builds further models."""
        return self, weights

    def with_arguments(self, arguments: Mapping[str, Any]) -> ModuleBackbone:
        """Return this backbone with the given arguments of its model replaced.

        Raises:
            ValueError: the model does not have one of the arguments.
        """
        from fedscale.models.modules import check_arguments

        # The model of this base class takes no arguments, so any argument is an error.
        check_arguments(arguments, known=(), model=self.display_name)
        return self

    def _input_transform(self, dataset: Dataset, grey: bool) -> InputTransform:
        """Return the preprocessing of a dataset, before `prepare` adapts it to the model."""
        from fedscale.models.full.preprocessing import InputTransform

        return InputTransform.of(dataset, grey=grey and not self.coloured)

    def prepare(self) -> dict[str, Any]:
        """Return the image `size`, `mean` and `std` that this model requires, as a dictionary.

        The default is empty, which keeps the standard image preprocessing.
        """
        # The learner overrides the fields of its input transform with these values.
        return {}

    def learner_key(self, run: RunSettings) -> tuple[Any, ...]:
        """Return the key under which a worker caches the built model for later runs.

        It includes the model's settings and the seed, which determines the frozen weights.
        """
        # Runs share a learner only if they agree on everything that it was built from.
        settings = tuple(self.model_dump().items())
        training_mode = _training_mode(run)  # whether and how an `Algorithm` trains the model
        return (
            self.origin,  # where a custom class was loaded from, or None for a built-in one
            settings,
            run.seed,
            run.merge.head,  # whether classifier heads are aggregated or personal
            run.head.from_statistics,  # whether the classifier is fitted in closed form
            run.lora,
            training_mode,
            plain_path_reason(
                run
            ),  # why the plain path is forced, such as "fast_paths=false", or ""
        )

    def learner(self, run: RunSettings, problem: Problem, precision: str, device: str) -> Learner:
        """Build the `Stacked` learner, which chooses between the plain path and the fast ones."""
        from fedscale.models.full.stacked import Stacked

        # `Stacked` keeps the clients' parameters stacked along a leading client axis.
        return Stacked(
            part=self,
            run=run,
            dataset=problem.dataset,
            grey=problem.grey,  # whether all images are grayscale
            weights=problem.weights,  # the pretrained weights, if any
            device=device,
            half=precision == "bfloat16",
            _inherited=problem._inherited,
        )

    def check_data(self, run: RunSettings, problem: Problem) -> Any:
        """Test the model on a few samples before any worker starts, and return its learner."""
        from fedscale.models.full.sizing import explain_out_of_memory

        threads = torch.get_num_threads()
        torch.set_num_threads(1)  # As in workers; more threads would compete with other runs.
        try:
            with explain_out_of_memory(self, problem):
                # A learner tests its model while it is being constructed.
                learner = self.learner(run, problem, run.precision, "cpu")
            # A `Stacked` learner describes its model in `network`, which a subclass's own learner
            # may lack. The check raises an error if a layer that `lora.target_modules` names is
            # neither adapted nor trained.
            if run.lora is not None and hasattr(learner, "network"):
                learner.network._check_lora_targets()
            # The learner does not check this itself, because saved models must always load.
            if run.head.from_statistics and hasattr(learner, "_check_closed_form"):
                learner._check_closed_form()
            return learner
        finally:
            torch.set_num_threads(threads)

    def initial(self, clients: Clients) -> Payload:
        """Return the clients' initial weights."""
        # `FactoryBackbone` adds the setting `init`. Without it, all clients start from one model.
        init: Literal["shared", "per_client"] = getattr(self, "init", "shared")
        learner = clients.model
        return Payload(learner.initial(list(clients.ids), init=init))


def _training_mode(run: RunSettings) -> bool | None:
    """Return which of three ways of training a run uses, because each needs its own learner.

    - None: the run has no `Algorithm`, so the learner may cache the features of frozen layers.
    - False: the run's algorithm keeps the default `client_update`.
    - True: the algorithm has its own `client_update`, whose loss may train otherwise unused layers.
    """
    algorithm = getattr(run, "algorithm", None)
    if algorithm is None:
        return None
    return overrides_hook(algorithm, "client_update")


class FactoryBackbone(CallableComponent, ModuleBackbone):
    """A model built by calling a factory function or a torch.nn.Module subclass."""

    # This class has two uses:
    #
    # - For a user's factory, a subclass is created at run time, and `source[0]` is the factory. For
    #   `def make(num_classes, width=16)`, that subclass gets the setting `backbone.width`. The base
    #   class `CallableComponent` keeps track of which settings are arguments of the factory.
    # - Built-in models such as `MLP` are ordinary subclasses. They have an empty `source`, declare
    #   their own settings, and override `build`.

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
        from fedscale.models.full.sizing import check_weights

        # A user supplies either a factory, which is in `source`, or a whole subclass, whose
        # `origin` records where it was loaded from. A built-in model has neither.
        is_built_in = not (self.source or self.origin)
        # `check_weights` builds the model on the meta device, which a user's code may not support.
        if is_built_in:
            check_weights(self, self.build, run, problem)
        return super().check_data(run, problem)

    def with_arguments(self, arguments: Mapping[str, Any]) -> ModuleBackbone:
        """Return this backbone with other arguments for its factory, or with other settings."""
        from fedscale.models.modules import check_arguments

        # An `Algorithm` reaches this method through a call such as `new_model(width=8)`.
        if not self.source:
            # There is no factory, so the arguments must be settings that the model's class adds.
            inherited = FactoryBackbone.model_fields
            known = [name for name in type(self).model_fields if name not in inherited]
            check_arguments(arguments, known, f"the model {self.display_name}")
            return self.model_copy(update=arguments)

        # The arguments must be parameters of the factory, unless it accepts any through `**kwargs`.
        declared = parameters(self.source[0])  # the factory's `inspect.Parameter`s, by name
        takes_kwargs = any(each.kind is each.VAR_KEYWORD for each in declared.values())
        if not takes_kwargs:
            check_arguments(arguments, declared, self.display_name)
        backbone = self.model_copy()
        # Not every parameter of a factory is a setting, so the copy stores the arguments in a
        # separate attribute, which `build` reads. Writing to `vars` bypasses pydantic's validation.
        vars(backbone)["_arguments"] = arguments
        return backbone

    def build(self, shape: tuple[int, ...], classes: int, weights: Weights) -> Any:
        """Build the model by calling the user's function or class with the configured arguments.

        The input `shape` and `num_classes` are also passed if it accepts them.

        Raises:
            UnsupportedModelError: the factory has another required argument.
        """
        factory = self.source[0]
        # `options` is a new dict with the settings that are parameters of the factory, such as
        # {"width": 16}.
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
        with preserved_precisions():  # The run's `precision` decides, even if this enables TF32.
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
        from fedscale.models.full.copies import make_portable
        from fedscale.models.full.unwrapping import copy_module, unwrap_module

        # The module is copied so that later changes by the user do not affect this run.
        # `make_portable` lets the hooks of its parameters survive pickling.
        module = make_portable(unwrap_module(copy_module(found)))
        # The result is a new subclass of `InstanceBackbone` whose `source[0]` is the module. It has
        # the name and the Python module of the user's class.
        cls = type(module)
        return make_component_class(InstanceBackbone, module, cls.__qualname__, cls.__module__)
    return None


@lru_cache(maxsize=256)
def _factory_component(factory: Any) -> type[ModuleBackbone] | None:
    """Return the backbone class for a function or a module class, which may be in a `partial`."""
    inner: Any = factory.func if isinstance(factory, partial) else factory
    is_module_class = (
        "torch" in sys.modules and isinstance(inner, type) and issubclass(inner, torch.nn.Module)
    )
    if isinstance(inner, FunctionType) or is_module_class:
        # The result is a new subclass of `FactoryBackbone` whose `source[0]` is the factory. The
        # factory's optional parameters become its settings, except for those that `build` fills in.
        return component_from_callable(FactoryBackbone, factory, filled=("num_classes", "shape"))
    return None


def _describe(value: object) -> str:
    return "None" if value is None else f"an object of type {type(value).__name__}"
