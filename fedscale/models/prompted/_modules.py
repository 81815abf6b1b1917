"""Single-client modules for prompt tuning. Their inputs are the learner's cached embeddings.

A learner holds the frozen backbone and computes with the stacked parameters of many clients.
`PromptedModel` presents one client as an ordinary `nn.Module` and delegates the computation to the
learner. `PromptModules` creates such models. There are two kinds of learner:

- A `PromptLearner` adds the prompts to the input tokens, and classifies with a linear head.
- A `TextLearner` has no head. As in CLIP, it encodes text prompts into one embedding per class, and
  compares those with the image's features.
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
        """Create a parameter for each of one client's named tensors in `entries`."""
        super().__init__()
        # The learner is wrapped in a function, which `deepcopy` does not copy. Copies of this model
        # therefore share the frozen backbone.
        self.learner = lambda: learner
        for name, value in entries.items():
            # "head.weight" becomes the parameter `weight` of the submodule `head`. For "prompts",
            # `path` is empty, so the parameter belongs to this module itself.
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
        # The learner expects a leading client dimension, which `[None]` adds and `[0]` removes.
        has_text_prompts = not hasattr(self, "head")
        if has_text_prompts:
            # `learner.names` has the parameter name of each set of prompts; FedOTP has two sets.
            prompt_sets = {name: attrgetter(name)(self)[None] for name in learner.names}
            class_embeddings = learner.vectors(Payload(prompt_sets))[0]  # (sets, classes, width)
            logits = learner.scores(class_embeddings, x)  # These are based on cosine similarities.
            return logits

        prompts = model.prompts[None]  # (1, number of prompts, width)
        batch_sizes = [len(x)]  # one per client
        # In some methods, each image uses only the few prompts that are most similar to it. The
        # mask `allowed`, (1, number of prompts), limits its choice. None allows all prompts.
        allowed = learner._selectable(x, {"prompts": prompts}, batch_sizes, self.training)
        # `features` is the backbone's output, (batch, width). `similarity`, (batch,), says how well
        # the chosen prompts match each image. It is None if images do not choose their prompts.
        features, similarity = learner._features(
            x, prompts, batch_sizes, prompt_counts=None, allowed=allowed
        )
        if similarity is not None and self.training:
            # These methods subtract the mean similarity, times the coefficient `pull`, from the
            # loss. The caller computes the loss, so the term is added in the backward pass instead.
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
        # The gradient of `x` passes through unchanged. The scalar `loss` gets a gradient of 1,
        # exactly as if it were a summand of the total loss.
        return grads[0], grads[0].new_ones(())


class PromptModules(ModuleFactory):
    """Builds models with as many prompts and classes as one client's tensors, `entries`, have."""

    def __init__(self, learner: Any, entries: Mapping[str, Tensor]) -> None:
        self.count = len(entries["prompts"])
        self.classes = len(entries.get("head.bias", ()))  # This is 0 for a model without a head.
        # A `TextLearner` lists the `names` of its parameters. The default is for a `PromptLearner`.
        names = getattr(learner, "names", ("prompts", "head.weight", "head.bias"))
        # The base class stores `self.learner`, and maps the learner's name of each parameter to its
        # state dict key. Here the two are equal.
        super().__init__(learner, {name: name for name in names})

    def build(self, **factory_arguments: Any) -> nn.Module:
        """Build a model with random prompts and an all-zero head."""
        # This raises a ValueError for any argument, because these models accept none.
        check_arguments(factory_arguments, known=(), model="a model with prompts")
        # `spec` describes the vision transformer. A `PromptLearner` keeps it in its `model`, and a
        # `TextLearner` holds it directly. It is None if the backbone is a language model.
        spec = getattr(self.learner, "model", self.learner).spec
        # The learner returns the stacked parameters of the given clients, here of only one.
        stacked = self.learner.initial(
            [0],  # the client IDs
            count=self.count,
            patch=spec.patch if spec else 1,  # The patch size sets the range of the random prompts.
            num_classes=self.classes,
            init="shared",
            seed=int(torch.randint(2**31, ())),
        )
        return PromptedModel(self.learner, stacked.at(0))  # `at(0)` removes the client dimension.
