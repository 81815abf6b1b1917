"""Wraps language models as modules that return logits, for full, head-only or LoRA training.

A stored token carries more than its ID. Padding is stored as a negative number, and a token can be
flagged by adding `TOKEN_FLAG`, a constant that is larger than every ID. A causal model computes no
loss for flagged tokens. For an encoder, the flagged tokens form the second text of a pair.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn

from fedscale.tasks.causal_lm import TOKEN_FLAG


def token_ids(tokens: Tensor) -> Tensor:
    """Convert stored tokens to IDs that an embedding layer accepts.

    Padding becomes 0, and flags are removed: [7, TOKEN_FLAG + 9, -1] becomes [7, 9, 0].
    """
    return tokens.clamp(min=0) % TOKEN_FLAG


def embed_with_prompts(model: Any, tokens: Tensor, prompts: Tensor) -> Tensor:
    """Embed a batch of token IDs and prepend soft prompts to each sequence.

    `prompts` has the shape (G, P, width) and holds G sets of P prompts. The batch is divided into G
    consecutive groups of equal size, and the sequences of group g all get `prompts[g]`. The result
    has the shape (batch, P + length, width).
    """
    words = model.get_input_embeddings()(token_ids(tokens))
    group_size = len(words) // len(prompts)
    return torch.cat([prompts.to(words).repeat_interleave(group_size, 0), words], 1)


def pooled_features(model: Any, tokens: Tensor, prompts: Tensor | None = None) -> Tensor:
    """Run a text encoder and average each text's final hidden states into (batch, width).

    Padding and the optional soft `prompts` are excluded from the average.
    """
    inputs = {"input_ids": token_ids(tokens)}
    text_start = 0
    if prompts is not None:
        inputs = {"inputs_embeds": embed_with_prompts(model, tokens, prompts)}
        text_start = prompts.shape[1]
        # The masks below are computed from `tokens`, and need a position for each prompt. Prepended
        # zeros are neither padding nor flagged, so the prompts are attended to, in segment 0.
        tokens = nn.functional.pad(tokens, (text_start, 0))
    if getattr(model.config, "type_vocab_size", 0) > 1:  # It has segment embeddings, like BERT.
        inputs["token_type_ids"] = (tokens >= TOKEN_FLAG).long()
    hidden = model(**inputs, attention_mask=(tokens >= 0).long()).last_hidden_state
    # `hidden` is (batch, prompts + length, width). The mask `is_text` is (batch, length, 1).
    is_text = (tokens[:, text_start:, None] >= 0).float()
    mean: Tensor = (hidden[:, text_start:].float() * is_text).sum(1) / is_text.sum(1).clamp(min=1)
    return mean


class Encoder(nn.Module):
    """A text encoder with mean pooling and a linear classifier. Token ID -1 is padding."""

    def __init__(self, model: Any, classes: int) -> None:
        super().__init__()
        self.model = model
        self.head = nn.Linear(model.config.hidden_size, classes)

    def forward(self, tokens: Tensor) -> Tensor:
        """Return class logits (batch, classes) for token IDs (batch, length)."""
        logits: Tensor = self.head(pooled_features(self.model, tokens))
        return logits


class FlattenedLinear(nn.Linear):
    """A linear output layer that flattens the logits of all positions into one row per sample."""

    def forward(self, x: Tensor) -> Tensor:
        """Map hidden states (batch, length, width) to logits (batch, length × vocabulary)."""
        return super().forward(x).flatten(1)


class CausalLM(nn.Module):
    """A causal language model that returns one flat row of next-token logits per sequence.

    The output shape is (batch, (sequence length − 1) × vocabulary size).
    """

    def __init__(self, model: Any) -> None:
        super().__init__()
        self.model = model

    def forward(self, tokens: Tensor) -> Tensor:
        """Return the next-token logits of all positions, flattened into one row per sequence."""
        logits: Tensor = self.model(input_ids=token_ids(tokens), use_cache=False).logits
        return logits[:, :-1].flatten(1)
