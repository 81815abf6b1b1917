"""The module of `backbone.name=leaf_lstm`, which has exactly the parameters of LEAF's model."""

from __future__ import annotations

from torch import Tensor, nn

from fedscale.models.language.full import FlattenedLinear

EMBEDDING_SIZE = 8
"""The size of a character's embedding in LEAF's model."""

_State = tuple[Tensor, Tensor]
"""The hidden state and the cell state of an LSTM layer."""


class SingleBiasLSTM(nn.Module):
    """Two LSTM layers with one bias per gate, where `nn.LSTM` has two, and a forget bias of 1.

    Each layer's input gets a constant feature, whose weights are the bias.
    """

    def __init__(self, inputs: int, width: int) -> None:
        super().__init__()
        layers = [
            nn.LSTM(size + 1, width, bias=False, batch_first=True) for size in (inputs, width)
        ]
        forget_gate = slice(width, 2 * width)  # PyTorch's order is input, forget, cell, output.
        for layer in layers:
            layer.get_parameter("weight_ih_l0").data[forget_gate, -1] = 1  # Column −1 is the bias.
        self.layers = nn.ModuleList(layers)

    def forward(self, x: Tensor, states: list[_State] | None = None) -> tuple[Tensor, list[_State]]:
        """Return the last layer's outputs (batch, length, width) and each layer's final state."""
        final = []
        for layer, state in zip(self.layers, states or (None, None), strict=True):
            x = nn.functional.pad(x, (0, 1), value=1.0)  # Append the constant feature.
            x, last = layer(x, state)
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
        # The last token is only a target, and padding is negative.
        context = tokens[:, :-1].clamp(min=0)
        hidden, _ = self.lstm(self.embedding(context))
        logits: Tensor = self.head(hidden)
        return logits
