"""Single-client modules for language models with LoRA, soft prompts or full fine-tuning.

A `LanguageLearner` trains many clients on one shared copy of a pretrained model. Methods that are
written in plain PyTorch need an ordinary module for each client instead. `LanguageModules` builds
such modules, which share the learner's frozen weights.
"""

from __future__ import annotations

import copy
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn

from fedscale.core.containers.mappings import without
from fedscale.models import modules  # the helpers for all kinds of model, not this file
from fedscale.models.full.lora_layers import add_factors, apply_factors
from fedscale.models.language import frozen_linear, full, layers, library
from fedscale.models.language.parameters import LoRAParameters
from fedscale.models.language.prompted import sample_prompts
from fedscale.models.prompted.modules import resize_prompts


class NextTokenModel(nn.Module):
    """A causal `transformers` model, `model`, with optional soft `prompts`."""

    def __init__(self, model: Any, prompts: Tensor | None) -> None:
        super().__init__()
        self.model = model
        self.prompts = None if prompts is None else nn.Parameter(prompts)
        # This hook lets `load_state_dict` change the number of prompts.
        self.register_load_state_dict_pre_hook(resize_prompts)

    def forward(self, tokens: Tensor) -> Tensor:
        """Map token IDs (batch, length) to next-token logits (batch, length − 1, vocabulary)."""
        tokens = tokens[:, :-1]  # The last token is only a target.
        # Stored tokens also encode padding and a loss mask, which `token_ids` removes.
        inputs = {"input_ids": full.token_ids(tokens)}
        if self.prompts is not None:
            embedded = full.embed_with_prompts(self.model, tokens, self.prompts[None])
            inputs = {"inputs_embeds": embedded}
        length = tokens.shape[1]
        # The prompts come first, so the last `length` positions belong to the text. The slice also
        # covers a model that ignores `logits_to_keep`.
        logits: Tensor = self.model(**inputs, use_cache=False, logits_to_keep=length).logits
        return logits[:, -length:].float()


def _copy_parameters(source: nn.Module, target: nn.Module) -> None:
    """Give `target` trainable copies of the parameters of `source`; tied weights stay tied."""
    copies = {id(value): nn.Parameter(value.detach().clone()) for value in source.parameters()}
    for name, value in source.named_parameters(remove_duplicate=False):
        path, _, attribute = name.rpartition(".")
        setattr(target.get_submodule(path), attribute, copies[id(value)])


def _add_adapters(model: Any, lora: LoRAParameters) -> None:
    """Add new LoRA matrices to every adapted layer of `model`."""
    # A client stores the two matrices of the layer at `path` under the names PREFIX.a and PREFIX.b.
    for path, prefix in lora.prefixes.items():
        layer = model.get_submodule(path)
        # If A is not trained, `lora.frozen` has it with a leading client axis of length 1.
        frozen_a = lora.frozen[f"{prefix}.a"][0] if lora.frozen else None
        # The layer gets the parameters `lora_A` and `lora_B`, and a forward hook that applies them.
        add_factors(layer, frozen_linear.weight_matrix(layer), lora.rank, lora.options, frozen_a)
        apply_factors(layer)


def _lora_state_dict_keys(lora: LoRAParameters) -> dict[str, str]:
    """Map the names of a client's trained tensors under LoRA to the module's state dict keys."""
    # `lora.initial` has all of a client's tensors. Only the LoRA matrices have other names in the
    # module.
    keys = {name: name for name in lora.initial}
    for path, prefix in lora.prefixes.items():
        keys[f"{prefix}.a"] = f"model.{path}.lora_A"
        keys[f"{prefix}.b"] = f"model.{path}.lora_B"
    return without(keys, *lora.frozen)


class LanguageModules(modules.ModuleFactory):
    """Builds `transformers` models whose frozen weights are those that the learner has loaded."""

    def __init__(self, learner: Any, entries: Mapping[str, Tensor]) -> None:
        """Prepare to build modules; `entries` holds one client's tensors, such as prompts."""
        # `keys` maps the names of a client's trained tensors to the module's state dict keys. Only
        # full fine-tuning has `_trained_paths`, so the mapping is empty for prompt tuning.
        keys = _lora_state_dict_keys(learner.lora) if learner.lora else dict(learner._trained_paths)
        self.num_prompts: int | None = None  # None unless clients tune soft prompts
        is_prompt_tuning = not keys
        if is_prompt_tuning:
            self.num_prompts = len(entries["prompts"])
            keys = {"prompts": "prompts"}
        super().__init__(learner, keys)

    def build(self, **factory_arguments: Any) -> nn.Module:
        """Build a model with the pretrained weights and new adapters, prompts or classifier."""
        learner = self.learner
        pretrained = learner.shared_model.model
        backbone = learner._backbone
        # A language model takes no arguments, so any that are given raise an error.
        modules.check_arguments(factory_arguments, (), backbone.display_name)
        # The skeleton is the model on the meta device; it gets the memory of the loaded weights.
        model = copy.deepcopy(library.build_skeleton(backbone.model))
        modules.share_tensors(model, pretrained)
        is_full_fine_tuning = bool(learner._trained_paths)
        if is_full_fine_tuning:
            _copy_parameters(pretrained, model)
            if learner.precision == "bfloat16":
                modules.use_autocast(model, learner.device)
        else:
            frozen_linear.accelerate(model)  # Frozen linear layers can use faster CPU kernels.
        if backbone.gradient_checkpointing:
            layers.enable_checkpointing(model)
        if learner.lora:
            _add_adapters(model, learner.lora)

        # The model is wrapped for its task. In both cases, the layer that computes the logits gets
        # the attribute `OUTPUT_LAYER`, which identifies it as the model's head.
        if not learner._model_spec.causal:  # a text encoder, which gets a classification head
            encoder = full.Encoder(model, learner.classes)
            setattr(encoder.head.to(learner.device), modules.OUTPUT_LAYER, True)
            return encoder.train()
        prompts = None
        if self.num_prompts is not None:
            seed = int(torch.randint(2**31, ()))
            # This samples the prompts of one client, and `[0]` removes the client axis.
            prompts = sample_prompts(
                pretrained, clients=[0], count=self.num_prompts, init="shared", seed=seed
            )[0]
            # As in the learner, the frozen model applies no dropout while prompts are trained.
            modules.keep_in_eval_mode(model)
        setattr(model.get_output_embeddings(), modules.OUTPUT_LAYER, True)
        return NextTokenModel(model, prompts).train()

    def loss(self, outputs: Any, y: Tensor) -> Tensor:
        """Return the mean loss of a batch; for a causal model, the mean over its tokens."""
        weights = self.learner._sample_weights(y)  # each sample's number of target tokens, or 1
        losses: Tensor = self.learner.task.losses(self.logits(outputs), y)
        return (losses * weights).sum() / weights.sum().clamp(min=1)
