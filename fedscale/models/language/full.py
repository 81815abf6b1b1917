"""Wraps language models as modules that return logits, for full, head-only or LoRA training."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn


class Encoder(nn.Module):
    """A text encoder with mean pooling and a linear classifier. Token ID -1 is padding."""

    def __init__(self, model: Any, classes: int) -> None:
        super().__init__()
        self.model = model
        self.head = nn.Linear(model.get_input_embeddings().weight.shape[1], classes)

    def forward(self, tokens: Tensor) -> Tensor:
        """Return class logits (B, K) for token IDs (B, T)."""
        mask = tokens >= 0
        output = self.model(input_ids=tokens.clamp(min=0), attention_mask=mask.long())
        valid = mask[..., None].to(output.last_hidden_state)
        mean = (output.last_hidden_state * valid).sum(1) / valid.sum(1).clamp(min=1)
        logits: Tensor = self.head(mean)
        return logits


class FlattenedLinear(nn.Linear):
    """A linear output layer that flattens the logits of all positions into one row per sample."""

    def forward(self, x: Tensor) -> Tensor:
        """Return logits (B, T·V) for hidden states (B, T, d)."""
        return super().forward(x).flatten(1)


class CausalLM(nn.Module):
    """A causal language model that returns flattened next-token logits, (B, (T − 1)·V)."""

    def __init__(self, model: Any) -> None:
        super().__init__()
        model.get_output_embeddings().__class__ = FlattenedLinear
        self.model = model

    def forward(self, tokens: Tensor) -> Tensor:
        """Return the flattened next-token logits for token IDs (B, T)."""
        positions = torch.arange(tokens.shape[1] - 1, device=tokens.device)
        mask = (tokens >= 0).long()
        output: Tensor = self.model(
            input_ids=tokens.clamp(min=0),
            attention_mask=mask,
            logits_to_keep=positions,
            use_cache=False,
        ).logits
        return output


def wrap_for_training(model: Any, causal: bool, classes: int, train: str) -> nn.Module:
    """Wrap a language model for training. With LoRA, the embeddings and the LM head stay frozen."""
    model.requires_grad_(True)
    if train == "lora":
        embeddings = [each for each in model.modules() if isinstance(each, nn.Embedding)]
        for layer in (*embeddings, *([model.get_output_embeddings()] if causal else [])):
            layer.requires_grad_(False)
    return CausalLM(model) if causal else Encoder(model, classes)
