"""Single-client modules for prompt tuning. Their inputs are the learner's cached embeddings.

A learner computes with the stacked parameters of many clients. `PromptedModel` presents one client
as an ordinary `nn.Module` and delegates the computation to it. The learner is a `PromptLearner`
(visual prompts and a linear head) or a `TextLearner` (text prompts and no head). `entries` maps the
names of one client's parameters, such as "prompts" and "head.weight", to their values.
"""

from __future__ import annotations

from collections.abc import Mapping
from operator import attrgetter
from typing import Any, cast

import torch
from torch import Tensor, nn

from fedscale.models._modules import OUTPUT_LAYER, ModuleFactory, check_arguments
from fedscale.payload import Payload


class PromptedModel(nn.Module):
    """Trainable `prompts` and a linear `head`, or text prompts, on a shared frozen backbone."""

    def __init__(self, learner: Any, entries: Mapping[str, Tensor]) -> None:
        super().__init__()
        # `deepcopy` does not copy functions, so copies of this model share the frozen backbone.
        self.learner = lambda: learner
        for name, value in entries.items():
            # "head.weight" becomes the parameter `weight` of the submodule `head`.
            path, _, leaf = name.rpartition(".")
            if path and not hasattr(self, path):
                self.add_module(path, _new_submodule(path, value))
            setattr(self.get_submodule(path), leaf, nn.Parameter(value.to(learner.device)))
        if not hasattr(self, "head"):
            setattr(self, OUTPUT_LAYER, False)  # This marks a model without an output layer.
        self.register_load_state_dict_pre_hook(resize_prompts)

    def forward(self, x: Tensor) -> Tensor:
        """Return the logits (batch, classes) of embedded samples."""
        learner = self.learner()
        model = cast(Any, self)  # mypy does not know the attributes that `__init__` sets by name
        logits: Tensor
        # The learner expects a leading client dimension, which `[None]` adds.
        if not hasattr(self, "head"):
            # Text prompts are encoded into one embedding per class, which replaces the head.
            prompts = {name: attrgetter(name)(self)[None] for name in learner.names}
            class_embeddings = learner.vectors(Payload(prompts))[0]
            logits = learner.scores(class_embeddings, x)
            return logits

        pool = model.prompts[None]
        batch_sizes = [len(x)]  # one per client
        # In some methods, each image selects a few prompts from the pool. `allowed` then masks the
        # prompts that it may select, and `similarity` measures how well the selected ones match it.
        # `allowed` is None if all are allowed, and `similarity` is None without selection.
        allowed = learner._selectable(x, {"prompts": pool}, batch_sizes, self.training)
        features, similarity = learner._features(
            x, pool, batch_sizes, prompt_counts=None, allowed=allowed
        )
        if similarity is not None and self.training:
            # Reward this similarity with the weight `pull`, whichever loss the caller uses.
            features = _AuxiliaryLoss.apply(features, -learner.pull * similarity.mean())
        logits = model.head(features)
        return logits


def _new_submodule(path: str, weight: Tensor) -> nn.Module:
    """Return a linear layer of the shape of `weight` for the head, or else an empty container."""
    if path != "head":
        return nn.Module()
    classes, width = weight.shape
    return nn.Linear(width, classes)


def resize_prompts(module: Any, state: Mapping[str, Tensor], prefix: str, *_: Any) -> None:
    """Let `load_state_dict` change the number of prompts, as D-FROST's aggregation does."""
    loaded = state.get(f"{prefix}prompts")
    if loaded is not None and len(loaded) != len(module.prompts):
        module.prompts = nn.Parameter(
            module.prompts.new_empty(len(loaded), module.prompts.shape[1])
        )


class _AuxiliaryLoss(torch.autograd.Function):
    """Returns its first input, and adds the second to whichever loss is backpropagated."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, loss: Tensor) -> Tensor:
        return x.clone()

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor, Tensor]:
        return grads[0], grads[0].new_ones(())


class PromptModules(ModuleFactory):
    """Builds models with as many prompts and classes as the given payload entries have."""

    def __init__(self, learner: Any, entries: Mapping[str, Tensor]) -> None:
        self.count = len(entries["prompts"])
        self.classes = len(entries.get("head.bias", ()))
        # Only a `TextLearner` lists the `names` of its parameters.
        names = getattr(learner, "names", ("prompts", "head.weight", "head.bias"))
        # The mapping gives each parameter the same name in the module as in the payload.
        super().__init__(learner, {name: name for name in names})

    def build(self, **factory_arguments: Any) -> nn.Module:
        """Build a model with random prompts and an all-zero head."""
        check_arguments(factory_arguments, (), "a model with prompts")
        backbone = getattr(self.learner, "model", self.learner)  # A `TextLearner` has no `model`.
        spec = backbone.spec  # It describes a vision transformer, and is None for a text encoder.
        initial = self.learner.initial(
            [0],  # the client IDs
            count=self.count,
            patch=spec.patch if spec else 1,
            num_classes=self.classes,
            init="shared",
            seed=int(torch.randint(2**31, ())),
        )
        return PromptedModel(self.learner, initial.at(0))  # without the client dimension
