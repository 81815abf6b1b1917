"""Single-client modules for prompt tuning. Their inputs are the learner's cached embeddings.

A learner holds the frozen backbone and computes with the stacked parameters of many clients.
`PromptedModel` presents one client as an ordinary `nn.Module` and delegates the computation to the
learner. `PromptModules` creates such models. There are two kinds of learner:

- A `PromptLearner` adds the prompts to the input tokens, and classifies with a linear head.
- A `TextLearner` has no head. As in CLIP, it encodes text prompts into one embedding per class, and
  compares those with the image's features.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from operator import attrgetter
from typing import Any, cast

import torch
from torch import Tensor, nn

from fedscale.core.payload import Payload
from fedscale.models.modules import OUTPUT_LAYER, ModuleFactory, check_arguments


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


class AuxiliaryLoss(torch.autograd.Function):
    """Returns its first input, and adds the second to whichever loss is backpropagated."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, loss: Tensor) -> Tensor:
        """Return a copy of `x`."""
        return x.clone()

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor, Tensor]:
        """Return the gradients of `x` and `loss`."""
        if torch.is_grad_enabled():  # A later pass through this graph would add `loss` again.
            raise RuntimeError(
                "the loss of a prompt pool has no second derivatives; remove create_graph=True, or "
                "use prompts without a pool"
            )
        # The gradient of `x` passes through unchanged. The scalar `loss` gets a gradient of 1,
        # exactly as if it were a summand of the total loss.
        return grads[0], grads[0].new_ones(())


class PromptedModel(nn.Module):
    """Trainable `prompts` and a linear `head`, or text prompts, on a shared frozen backbone."""

    def __init__(self, learner: Any, entries: Mapping[str, Tensor]) -> None:
        """Create a parameter for each of one client's named tensors in `entries`."""
        super().__init__()
        # `self.learner()` returns the learner. `deepcopy` would copy a plain attribute, but not a
        # function, so in this way all copies of the model share one frozen backbone.
        self.learner = lambda: learner
        for name, value in entries.items():
            # "head.weight" becomes the parameter `weight` of the submodule `head`. For "prompts",
            # `path` is empty, so the parameter belongs to this module itself.
            path, _, leaf = name.rpartition(".")
            if path and not hasattr(self, path):
                self.add_module(path, _new_submodule(path, value))
            setattr(self.get_submodule(path), leaf, nn.Parameter(value.to(learner.device)))
        if not hasattr(self, "head"):
            # Text prompts have no head. With this attribute, code that looks for the model's output
            # layer raises an error instead of guessing one.
            setattr(self, OUTPUT_LAYER, False)
        self.register_load_state_dict_pre_hook(resize_prompts)

    def forward(self, x: Tensor) -> Tensor:
        """Return the logits (batch, classes) of embedded samples."""
        learner = self.learner()
        model = cast(Any, self)  # mypy does not know the attributes that `__init__` sets by name
        logits: Tensor

        # Case 1: a `TextLearner` compares the images' features `x` with encoded text prompts. Both
        # learners expect a leading client dimension, which `[None]` adds and `[0]` removes.
        has_text_prompts = not hasattr(self, "head")
        if has_text_prompts:
            # `learner.names` has the parameter name of each set of prompts; FedOTP has two sets.
            prompt_sets = {name: attrgetter(name)(self)[None] for name in learner.names}
            # `vectors` runs the text encoder, which gives the shape (sets, classes, width).
            class_embeddings = learner.vectors(Payload(prompt_sets))[0]
            # `scores` computes the logits from the cosine similarities of images and classes.
            logits = learner.scores(class_embeddings, x)
            return logits

        # Case 2: a `PromptLearner` runs the backbone on the tokens `x` and the prompts.
        prompts = model.prompts[None]  # (1, number of prompts, width)
        batch_sizes = [len(x)]  # one per client
        # With a prompt pool, each image uses only the few prompts that are most similar to it. Some
        # methods restrict that choice in training to the prompts that most images of the batch
        # prefer. `allowed` is then a mask (1, number of prompts), and otherwise None.
        allowed = learner._selectable(x, {"prompts": prompts}, batch_sizes, self.training)
        # `features` is the backbone's output, (batch, width). `similarity`, (batch,), says how well
        # the chosen prompts match each image. It is None without a pool.
        features, similarity = learner._features(
            x, prompts, batch_sizes, prompt_counts=None, allowed=allowed
        )
        has_pool = similarity is not None
        if has_pool and self.training:
            # A pool has a loss term that pulls the chosen prompts towards their images, with the
            # weight `pull`. The caller computes its loss from the logits alone, so the term is
            # attached to the features, whose backward pass then includes it.
            features = AuxiliaryLoss.apply(features, -learner.pull * similarity.mean())
        logits = model.head(features)
        return logits


def _parameter_names(learner: Any) -> Sequence[str]:
    """Return the names of the parameters that a learner trains for each client."""
    is_text_learner = hasattr(learner, "names")
    if is_text_learner:
        names: Sequence[str] = learner.names
        return names
    return "prompts", "head.weight", "head.bias"


def _patch_size(learner: Any) -> int:
    """Return the patch size of a learner's vision transformer, or 1 if it has a language model."""
    # `spec` describes the vision transformer, and is None for a language model.
    is_prompt_learner = hasattr(learner, "model")
    spec = learner.model.spec if is_prompt_learner else learner.spec
    return spec.patch if spec else 1


class PromptModules(ModuleFactory):
    """Builds models with as many prompts and classes as one client's tensors, `entries`, have."""

    def __init__(self, learner: Any, entries: Mapping[str, Tensor]) -> None:
        self.num_prompts = len(entries["prompts"])
        self.num_classes = len(entries.get("head.bias", ()))  # 0 for a model without a head
        names = _parameter_names(learner)
        # The base class stores `self.learner`, and maps the learner's name of each parameter to its
        # state dict key. Here the two are equal.
        super().__init__(learner, {name: name for name in names})

    def build(self, **factory_arguments: Any) -> nn.Module:
        """Build a model with random prompts and an all-zero head."""
        # This raises a ValueError for any argument, because these models accept none.
        check_arguments(factory_arguments, known=(), model="a model with prompts")
        patch_size = _patch_size(self.learner)
        # The learner returns the stacked parameters of the given clients, here of only one.
        stacked = self.learner.initial(
            [0],  # the client IDs
            count=self.num_prompts,
            patch=patch_size,  # The patch size sets the range of the random prompts.
            num_classes=self.num_classes,
            init="shared",
            seed=int(torch.randint(2**31, ())),
        )
        return PromptedModel(self.learner, stacked.at(0))  # `at(0)` removes the client dimension.
