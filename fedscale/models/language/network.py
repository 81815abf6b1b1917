"""A loaded language model whose body and LM head can be run separately.

`hidden_states` runs the body, and `token_logits` runs the LM head. All clients share the model, so
both methods take the clients' LoRA matrices as the argument `adapters`, a dict by layer path.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from fedscale.models.full.adapters import Adapter
from fedscale.models.full.dropout import preserve_rng_state, rng_state
from fedscale.models.language import layers
from fedscale.models.language.full import embed_with_prompts, pooled_features, token_ids
from fedscale.models.language.layers import PassState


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

        The test shows whether the model uses dropout and whether it rescales its logits.
        """
        super().__init__()
        self.model = model
        self.causal = causal
        # The keys of `adapted` are the paths of the layers that get a LoRA adapter.
        modules = {path: model.get_submodule(path) for path in adapted}
        head = model.get_output_embeddings()
        # This set holds the LM head's path if LoRA adapts the head, and is empty otherwise.
        self._head_paths = {path for path, layer in modules.items() if layer is head}
        self.mixes_samples = bool(self._head_paths) or any(
            "expert" in path or isinstance(layer, nn.Embedding) for path, layer in modules.items()
        )
        # After this call, `with PassState(adapters, head_input).activate():` controls a forward
        # pass. The layers apply `adapters`, and the LM head gets `head_input(hidden)` instead of
        # the hidden states, if that optional function is given.
        layers.install_hooks(model, adapted)

        # One forward pass in training mode reveals both the order of the layers' inputs and whether
        # the model draws random numbers.
        tokens = torch.ones(2, 3, dtype=torch.long, device=model.device)  # 2 sequences of length 3
        hooks = self._watch_sample_order(modules.values(), tokens)
        with torch.no_grad(), preserve_rng_state(tokens.device):
            rng_before = rng_state(tokens.device)
            hidden = self.train().hidden_states(tokens, adapters={})
            self.has_dropout = rng_state(tokens.device) != rng_before
            self.eval()
            for hook in hooks:
                hook.remove()
            self.rescales_logits = False
            if causal:
                self._detect_rescaling(hidden[0])

    def _watch_sample_order(
        self, modules: Iterable[nn.Module], tokens: Tensor
    ) -> list[RemovableHandle]:
        """Register hooks that set `mixes_samples` if an input is not ordered like `tokens`."""
        # An input in sample order is (batch, length, width) or (batch · length, width).
        shapes_in_sample_order = (tokens.shape, (tokens.numel(),))

        def check_order(_: nn.Module, inputs: tuple[Tensor, ...]) -> None:
            if inputs[0].shape[:-1] not in shapes_in_sample_order:
                self.mixes_samples = True

        return [layer.register_forward_pre_hook(check_order) for layer in modules]

    def _detect_rescaling(self, hidden: Tensor) -> None:
        """Set `rescales_logits` by comparing the LM head's output with the whole model's logits."""
        large = 1000 * hidden  # A soft cap hardly changes small logits.
        from_head = self.model.get_output_embeddings()(large).float()
        # `token_logits` runs the whole model only if `rescales_logits` is set. The attribute is
        # therefore set for this one call, and gets its real value afterwards.
        self.rescales_logits = True
        from_model = self.token_logits(large)
        self.rescales_logits = not torch.equal(from_head, from_model)

    def forward(self, work: Callable[[], Any]) -> Any:
        """Call the function `work`, which runs the language model, and return its result.

        Going through `forward` lets `torch.func.functional_call` substitute a client's weights
        while `work` runs.
        """
        return work()

    def hidden_states(
        self, tokens: Tensor, adapters: Mapping[str, Adapter], prompts: Tensor | None = None
    ) -> Tensor:
        """Return the final hidden states for a batch of token IDs, before the output layer.

        The shape is (batch, length, width) for a causal model and (batch, width) for an encoder.
        """
        if not self.causal:
            with PassState(adapters).activate():
                return pooled_features(self.model, tokens)

        # A causal model is run as a whole, and `capture` intercepts the hidden states on their way
        # into the LM head.
        captured = []

        def capture(hidden: Tensor) -> Tensor:
            captured.append(hidden)
            return hidden[:, :0].detach()  # the LM head gets no tokens, so it computes nothing

        inputs = {"input_ids": token_ids(tokens)}
        if prompts is not None:
            inputs = {"inputs_embeds": embed_with_prompts(self.model, tokens, prompts)}
        body_adapters = {
            path: adapter for path, adapter in adapters.items() if path not in self._head_paths
        }
        with PassState(body_adapters, capture).activate():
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
        # Run the model on one dummy token and give its LM head `hidden` instead, so that the
        # model's own code post-processes the logits.
        dummy = torch.ones(1, 1, dtype=torch.long, device=hidden.device)
        with PassState(head_adapters, lambda _: hidden[None]).activate():
            logits = self.model(input_ids=dummy, use_cache=False).logits[0]
        return logits.float()
