"""The module of `backbone.name=leaf_lstm`, which has exactly the parameters of LEAF's model."""

from __future__ import annotations

from typing import Any

from torch import Tensor, nn

from fedscale.models.language.full import FlattenedLinear

EMBEDDING_SIZE = 8


class SingleBiasLSTM(nn.Module):
    """Two LSTM layers with one bias per gate, where `nn.LSTM` has two, and a forget bias of 1.

    Each layer's input gets a constant feature, whose weights are the bias.
    """

    def __init__(self, inputs: int, width: int) -> None:
        super().__init__()
        layers = [
            nn.LSTM(size + 1, width, bias=False, batch_first=True) for size in (inputs, width)
        ]
        for layer in layers:
            layer.get_parameter("weight_ih_l0").data[width : 2 * width, -1] = 1
        self.layers = nn.ModuleList(layers)

    def forward(self, x: Tensor, states: Any = None) -> tuple[Tensor, list[Any]]:
        """Return the last layer's outputs (batch, length, width) and each layer's final state."""
        final = []
        for layer, state in zip(self.layers, states or (None, None), strict=True):
            x, last = layer(nn.functional.pad(x, (0, 1), value=1.0), state)
            final.append(last)
        return x, final


class Characters(nn.Module):
    """An LSTM that returns one flat row of next-character logits per input sequence."""

    def __init__(self, vocabulary: int, width: int) -> None:
        super().__init__()
        self.embedding = nn.Embedding(vocabulary, EMBEDDING_SIZE)
        self.lstm = SingleBiasLSTM(EMBEDDING_SIZE, width)
        self.head = FlattenedLinear(width, vocabulary)

    def forward(self, tokens: Tensor) -> Tensor:
        """Map token IDs (batch, length) to logits (batch, (length − 1) × vocabulary)."""
        logits: Tensor = self.head(self.lstm(self.embedding(tokens[:, :-1].clamp(min=0)))[0])
        return logits
