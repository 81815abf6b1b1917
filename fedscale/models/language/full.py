"""Language models as networks of logits, for clients that train all of one, its head, or LoRA."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn


class Encoder(nn.Module):
    """An encoder with a linear layer on the mean of its tokens; −1 stands behind a text's end."""

    def __init__(self, model: Any, classes: int) -> None:
        super().__init__()
        self.model = model
        self.head = nn.Linear(model.get_input_embeddings().weight.shape[1], classes)

    def forward(self, tokens: Tensor) -> Tensor:
        """Return logits (B, K) of tokens (B, T)."""
        mask = tokens >= 0
        found = self.model(input_ids=tokens.clamp(min=0), attention_mask=mask.long())
        real = mask[..., None].to(found.last_hidden_state)
        mean = (found.last_hidden_state * real).sum(1) / real.sum(1).clamp(min=1)
        logits: Tensor = self.head(mean)
        return logits


class Row(nn.Linear):
    """A last layer whose outputs for all tokens of a sample are one row."""

    def forward(self, x: Tensor) -> Tensor:
        """Return logits (B, T·V) of what stands at T places, (B, T, d)."""
        return super().forward(x).flatten(1)


class Writer(nn.Module):
    """A causal model that returns the logits of each token but the first, (B, (T − 1)·V)."""

    def __init__(self, model: Any) -> None:
        super().__init__()
        model.get_output_embeddings().__class__ = Row
        self.model = model

    def forward(self, tokens: Tensor) -> Tensor:
        """Return logits of tokens (B, T)."""
        places = torch.arange(tokens.shape[1] - 1, device=tokens.device)
        mask = (tokens >= 0).long()
        found: Tensor = self.model(
            input_ids=tokens.clamp(min=0),
            attention_mask=mask,
            logits_to_keep=places,
            use_cache=False,
        ).logits
        return found


def network(model: Any, causal: bool, classes: int, train: str) -> nn.Module:
    """Return a network for clients; LoRA leaves embeddings and the head of tokens as they are."""
    model.requires_grad_(True)
    if train == "lora":
        kept = [each for each in model.modules() if isinstance(each, nn.Embedding)]
        for layer in (*kept, *([model.get_output_embeddings()] if causal else [])):
            layer.requires_grad_(False)
    return Writer(model) if causal else Encoder(model, classes)
