"""A loaded language model whose body and LM head can be run separately.

`hidden_states` runs the body, and `token_logits` runs the LM head. All clients share the model, so
both methods take the clients' LoRA matrices as the argument `adapters`, a dict by layer path. They
pass these matrices to the model's layers by running it inside `with PassState(...).activate():`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from fedscale.models.full.adapters import Adapter
from fedscale.models.full.dropout import preserve_rng_state, rng_state
from fedscale.models.language import layers
from fedscale.models.language.full import embed_with_prompts, pooled_features, token_ids
from fedscale.models.language.layers import PassState


class _TrialPass(NamedTuple):
    """What one forward pass in training mode has revealed about a model.

    Attributes:
        hidden: the hidden states that the pass computed.
        drew_random_numbers: whether the pass advanced PyTorch's random number generators.
        kept_sample_order: whether the input of every adapted layer was ordered by sample.
    """

    hidden: Tensor
    drew_random_numbers: bool
    kept_sample_order: bool


class LanguageNetwork(nn.Module):
    """Wraps a worker's single copy of a `transformers` model.

    Attributes:
        has_dropout: whether the model draws random numbers in training mode.
        mixes_samples: whether clients need separate forward passes. This is the case if LoRA adapts
            an embedding, or a layer whose input is not ordered by sample, such as the LM head or an
            expert in a mixture of experts.
        rescales_logits: whether the model scales or caps the output of its LM head.
    """

    def __init__(self, model: Any, causal: bool, adapted: Mapping[str, str]) -> None:
        """Add LoRA support to the `adapted` layers, and test the model on a few tokens.

        The keys of `adapted` are the paths of the layers that get a LoRA adapter. Its values, the
        names under which clients store the adapters, are not needed here.
        """
        super().__init__()
        self.model = model
        self.causal = causal
        modules = {path: model.get_submodule(path) for path in adapted}
        head = model.get_output_embeddings()
        # This set holds the LM head's path if LoRA adapts the head, and is empty otherwise.
        self._head_paths = {path for path, layer in modules.items() if layer is head}
        adapts_head = bool(self._head_paths)
        adapts_expert = any("expert" in path for path in modules)
        adapts_embedding = any(isinstance(layer, nn.Embedding) for layer in modules.values())
        # The hooks make the adapted layers and the LM head follow the active `PassState`.
        layers.install_hooks(model, adapted)

        tokens = torch.ones(2, 3, dtype=torch.long, device=model.device)  # 2 sequences of length 3
        with torch.no_grad(), preserve_rng_state(tokens.device):
            trial = self._trial_pass(tokens, modules.values())
            self.rescales_logits = self._detect_rescaling(trial.hidden[0]) if causal else False
        self.has_dropout = trial.drew_random_numbers
        self.mixes_samples = (
            adapts_head or adapts_expert or adapts_embedding or not trial.kept_sample_order
        )

    def _trial_pass(self, tokens: Tensor, adapted_layers: Iterable[nn.Module]) -> _TrialPass:
        """Run the body on `tokens` in training mode, and then switch the model to eval mode."""
        input_shapes: list[torch.Size] = []

        def record_shape(_: nn.Module, inputs: tuple[Tensor, ...]) -> None:
            input_shapes.append(inputs[0].shape)

        hooks: list[RemovableHandle] = [
            layer.register_forward_pre_hook(record_shape) for layer in adapted_layers
        ]
        rng_before = rng_state(tokens.device)
        hidden = self.train().hidden_states(tokens, adapters={})
        drew_random_numbers = rng_state(tokens.device) != rng_before
        self.eval()
        for hook in hooks:
            hook.remove()

        # An input in sample order is (batch, length, width) or (batch · length, width).
        leading_shapes = (tokens.shape, (tokens.numel(),))
        kept_sample_order = all(shape[:-1] in leading_shapes for shape in input_shapes)
        return _TrialPass(hidden, drew_random_numbers, kept_sample_order)

    def _detect_rescaling(self, hidden: Tensor) -> bool:
        """Return whether the model's logits for `hidden` differ from the output of its LM head."""
        large = 1000 * hidden  # A soft cap hardly changes small logits.
        from_head = self.model.get_output_embeddings()(large).float()
        return not torch.equal(from_head, self._rescaled_logits(large, head_adapters={}))

    def forward(self, work: Callable[[], Any]) -> Any:
        """Call the function `work`, which runs the language model, and return its result.

        `torch.func.functional_call` can substitute a client's weights only during a module's
        `forward`. With `functional_call(network, weights, (work,))`, they apply to every call of
        `hidden_states` and `token_logits` that `work` makes.
        """
        return work()

    def hidden_states(
        self, tokens: Tensor, adapters: Mapping[str, Adapter], prompts: Tensor | None = None
    ) -> Tensor:
        """Return the final hidden states for a batch of token IDs, before the output layer.

        The shape is (batch, length, width) for a causal model and (batch, width) for an encoder.
        `prompts` are soft prompts that precede each text. Only a causal model gets them here,
        because another class does the prompt tuning of encoders.
        """
        if not self.causal:
            with PassState(adapters).activate():
                return pooled_features(self.model, tokens)  # the mean over each text's tokens

        # A causal model is run as a whole, and `capture` intercepts the hidden states on their way
        # into the LM head.
        captured = []

        def capture(hidden: Tensor) -> Tensor:
            captured.append(hidden)
            return hidden[:, :0].detach()  # the LM head gets no tokens, so it computes nothing

        # In `tokens`, padding is −1 and some IDs are marked by an offset. `token_ids` converts both
        # to IDs that the embedding layer accepts.
        inputs = {"input_ids": token_ids(tokens)}
        if prompts is not None:
            inputs = {"inputs_embeds": embed_with_prompts(self.model, tokens, prompts)}
        body_adapters = {
            path: adapter for path, adapter in adapters.items() if path not in self._head_paths
        }
        with PassState(body_adapters, head_input=capture).activate():
            # No attention mask is needed: padding follows the text, so the causal mask hides it.
            self.model(**inputs, use_cache=False)
        # Any soft prompts precede the text, and their positions are dropped.
        return captured[0][:, -tokens.shape[1] :]

    def token_logits(self, hidden: Tensor, adapters: Mapping[str, Adapter] | None = None) -> Tensor:
        """Convert hidden states (tokens, width) to float32 logits (tokens, vocabulary size)."""
        head_adapters = {path: adapters[path] for path in self._head_paths} if adapters else {}
        if not self.rescales_logits:
            with PassState(head_adapters).activate():
                logits: Tensor = self.model.get_output_embeddings()(hidden)
            return logits.float()
        return self._rescaled_logits(hidden, head_adapters)

    def _rescaled_logits(self, hidden: Tensor, head_adapters: Mapping[str, Adapter]) -> Tensor:
        """Return the logits of `hidden` after the model's own code has post-processed them."""
        # The whole model runs on one dummy token. `head_input` replaces the hidden states on their
        # way into the LM head, so the head gets `hidden`, as a batch of one sequence.
        dummy = torch.ones(1, 1, dtype=torch.long, device=hidden.device)
        with PassState(head_adapters, head_input=lambda _: hidden[None]).activate():
            logits: Tensor = self.model(input_ids=dummy, use_cache=False).logits[0]
        return logits.float()
