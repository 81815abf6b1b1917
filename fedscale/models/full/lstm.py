"""A small language model that reads characters, as the federated benchmark LEAF has it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal

import numpy as np
from pydantic import Field

from fedscale.data.custom.texts import Texts
from fedscale.lazy import torch
from fedscale.models.base import Weights
from fedscale.models.full.custom import Made
from fedscale.models.language import tokenization
from fedscale.part import Count, RunSettings

if TYPE_CHECKING:
    from fedscale.data.catalogue import Dataset

SIGNS = 256
"""Values of a byte: texts are read in UTF-8, where letters of English have one."""
END = ord("\n")
"""Stands between texts."""


class LSTM(Made):
    """Two layers of LSTM on embedded characters (bytes); predicts the next one."""

    key: ClassVar[str] = "lstm"
    texts: ClassVar[bool] = True
    pure: ClassVar[bool] = True
    alone: ClassVar[bool] = True

    train: Literal["all"] = "all"
    """What clients train."""
    width: Count = 256
    """Units of each layer."""
    length: Annotated[int, Field(ge=2, le=1_000_000)] = 81
    """Characters of a piece of text."""

    def check(self, run: RunSettings) -> None:
        """Refuse classes."""
        super().check(run)
        if run.task.key != "tokens":
            raise ValueError(
                f"{run.task.as_setting}: {self.display_name} predicts the next character; allowed: "
                "task.name=tokens"
            )

    def reading_key(self, run: RunSettings) -> tuple[Any, ...]:
        """The length of pieces."""
        return (self.length,)

    def read(self, run: RunSettings, data: Dataset) -> tuple[Dataset, str]:
        """Return texts as pieces of characters."""
        texts: Any = data.train.images[0]
        found = tokenization.Tokens(texts.content, texts.ends)
        return tokenization.continued(data, found, END, SIGNS, self.length)

    def encoded(self, texts: Sequence[str]) -> np.ndarray:
        """Return the characters of each text."""
        found = Texts.of(texts)
        return tokenization.rows(tokenization.Tokens(found.content, found.ends), self.length, END)

    def build(self, shape: tuple[int, ...], classes: int, weights: Weights) -> Any:
        """Return it with torch's own draw of the weights; it begins by forgetting little."""
        from fedscale.models.language.full import Row

        class Characters(torch.nn.Module):
            """Logits of each character but the first, (B, (T − 1)·V), of characters (B, T)."""

            def __init__(self, width: int) -> None:
                super().__init__()
                self.embedding = torch.nn.Embedding(SIGNS, 8)
                self.lstm = torch.nn.LSTM(8, width, 2, batch_first=True)
                self.head = Row(width, SIGNS)
                for name, value in self.lstm.named_parameters():
                    if name.startswith("bias_ih"):
                        value.data[width : 2 * width] = 1

            def forward(self, x: Any) -> Any:
                return self.head(self.lstm(self.embedding(x[:, :-1].clamp(min=0)))[0])

        return Characters(self.width)

    def written(self, network: Any, prompts: Any, text: str, **how: Any) -> str:
        """Return a text and how the network goes on with it; how: as of `_drawn`."""
        return (text.encode() + bytes(_drawn(network, text or "\n", **how))).decode(
            errors="replace"
        )


def _drawn(
    network: Any,
    text: str,
    max_new_tokens: int = 50,
    do_sample: bool = False,
    temperature: float = 1.0,
) -> list[int]:
    """Return the characters that follow: the likeliest ones, or drawn by torch's random numbers."""
    found: list[int] = []
    x, state = torch.tensor([[*text.encode()]]), None
    with torch.no_grad():
        for _ in range(max_new_tokens):
            hidden, state = network.lstm(network.embedding(x), state)
            logits = network.head(hidden[:, -1])
            x = logits.argmax(1, keepdim=True)
            if do_sample:
                x = torch.multinomial((logits / temperature).softmax(1), 1)
            found.append(int(x))
    return found
