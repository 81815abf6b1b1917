"""The character-level LSTM of the LEAF benchmark, for any bytes or for LEAF's own alphabet.

The classes are `backbone` components: `key` is the value of `backbone.name` that selects one, and
its fields are settings. `read` tokenizes a dataset, and `build` creates the module.
"""

from __future__ import annotations

import string
from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal

import numpy as np
from pydantic import Field

from fedscale.core.lazy import torch
from fedscale.core.part import Count, RunSettings
from fedscale.data.custom.text.texts import Texts
from fedscale.models.base import Weights
from fedscale.models.full.custom import FactoryBackbone
from fedscale.models.language import tokenization

if TYPE_CHECKING:
    from fedscale.data.catalogue import Dataset

VOCABULARY_SIZE = 256
"""The number of byte values. The tokens of `LSTM` are the bytes of UTF-8 text."""
SEPARATOR_TOKEN = ord("\n")
"""The token that separates texts."""
_LEAF_ALPHABET = bytes(
    sorted(f"\n !\"&'(),-.:;>?[]}}{string.digits}{string.ascii_letters}".encode())
)
"""The 80 characters of LEAF's Shakespeare dataset."""


class LSTM(FactoryBackbone):
    """A two-layer LSTM that predicts the next character (byte)."""

    key: ClassVar[str] = "lstm"
    texts: ClassVar[bool] = True  # The model accepts only text.
    pure: ClassVar[bool] = True  # The model is stateless and treats samples separately.
    alone: ClassVar[bool] = True  # The engine runs it for one client at a time.
    _alphabet: ClassVar[bytes] = bytes(range(VOCABULARY_SIZE))
    """The byte that each token stands for."""

    train: Literal["all"] = "all"
    """Which parameters to train; the LSTM is always trained in full."""
    width: Count = 256
    """Hidden units per layer."""
    length: Annotated[int, Field(ge=2, le=1_000_000)] = 81
    """Sequence length in characters."""

    @property
    def predicts_tokens(self) -> bool:
        """Always True: the LSTM is a causal language model."""
        return True

    @property
    def correction(self) -> str:
        """A tag hashed into the run ID so that outdated LSTM results are not reused.

        Runs stored without it averaged their metrics per sequence instead of per token.
        """
        return "per-token metrics, whole examples"

    def check(self, run: RunSettings) -> None:
        """Reject tasks other than next-token prediction."""
        super().check(run)
        if run.task.key != "tokens":  # the key of `task.name=causal_lm`
            raise ValueError(
                f"{run.task.as_setting}: {self.display_name} predicts the next character; use "
                "task.name=causal_lm"
            )

    def reading_key(self, run: RunSettings) -> tuple[Any, ...]:
        """Return the cache key of the tokenized dataset."""
        # If the dataset defines the clients, `read` concatenates (packs) each client's texts.
        return self.length, run.data._keeps_natural_clients

    def read(self, run: RunSettings, data: Dataset) -> tuple[Dataset, str]:
        """Split the dataset's texts into fixed-length byte sequences."""
        # Despite its name, `images` holds the samples of any kind of dataset. It has one item per
        # domain, and the texts are the first item.
        texts: Any = data.train.images[0]
        return tokenization.next_token_dataset(
            data,
            self._tokenize(texts),
            end=self._alphabet.index(SEPARATOR_TOKEN),
            vocabulary=len(self._alphabet),
            length=self.length,
            pack=run.data._keeps_natural_clients,
        )

    def encoded(self, texts: Sequence[str]) -> np.ndarray:
        """Encode each text as one row of byte tokens."""
        tokens = self._tokenize(Texts.of(texts))
        separator = self._alphabet.index(SEPARATOR_TOKEN)
        return tokenization.pad_and_truncate(tokens, self.length, separator)

    def _tokenize(self, texts: Texts) -> tokenization.TokenizedTexts:
        """Return the tokens of the texts; item `i` of the result has those of text `i`."""
        # `content` has the concatenated UTF-8 bytes of all texts, and `ends` the end of each.
        return tokenization.TokenizedTexts(texts.content, texts.ends)

    def build(self, shape: tuple[int, ...], classes: int, weights: Weights) -> torch.nn.Module:
        """Build the LSTM with PyTorch's default initialization and a forget-gate bias of 1."""
        # `FlattenedLinear` is a linear layer that flattens its output. The module below therefore
        # maps tokens (batch, length) to logits (batch, (length − 1) × vocabulary).
        from fedscale.models.language.full import FlattenedLinear

        # A local class is hashed by its bytecode: editing this one changes the IDs of runs whose
        # backbone is an instance of it.
        class Characters(torch.nn.Module):
            """An LSTM that returns one flat row of next-character logits per input sequence."""

            def __init__(self, width: int) -> None:
                super().__init__()
                self.embedding = torch.nn.Embedding(VOCABULARY_SIZE, 8)
                self.lstm = torch.nn.LSTM(8, width, 2, batch_first=True)
                self.head = FlattenedLinear(width, VOCABULARY_SIZE)
                for name, value in self.lstm.named_parameters():
                    if name.startswith("bias_ih"):
                        # PyTorch's order of the gates is input, forget, cell, output.
                        value.data[width : 2 * width] = 1

            def forward(self, x: Any) -> Any:
                # The last token is only a target, and padding is negative.
                return self.head(self.lstm(self.embedding(x[:, :-1].clamp(min=0)))[0])

        return Characters(self.width)

    def written(self, network: Any, prompts: Any, text: str, **how: Any) -> str:
        """Return `text` followed by the characters that the trained LSTM generates.

        The keyword options are `max_new_tokens`, `do_sample` and `temperature`.
        """
        # `prompts` is for backbones with learned prompt vectors, which the LSTM does not have.
        # Generation needs at least one token, so an empty text is replaced by the separator.
        start = self._tokenize(Texts.of([text or "\n"]))[0].tolist()
        generated = bytes(self._alphabet[token] for token in _generate(network, start, **how))
        return (text.encode() + generated).decode(errors="replace")


class _LeafLSTM(LSTM):
    """LEAF's LSTM with its 80 characters. Any other byte is read as a space."""

    key: ClassVar[str] = "leaf_lstm"
    _alphabet: ClassVar[bytes] = _LEAF_ALPHABET

    def _tokenize(self, texts: Texts) -> tokenization.TokenizedTexts:
        # This lookup table maps each of the 256 byte values to its position in the alphabet.
        space_token = self._alphabet.index(b" ")
        token_of_byte = np.full(VOCABULARY_SIZE, space_token, np.uint8)
        token_of_byte[list(self._alphabet)] = np.arange(len(self._alphabet))
        return tokenization.TokenizedTexts(token_of_byte[texts.content], texts.ends)

    def build(self, shape: tuple[int, ...], classes: int, weights: Weights) -> torch.nn.Module:
        """Build the LSTM with one bias per gate, as in TensorFlow."""
        from fedscale.models.builtin.leaf_lstm import Characters

        return Characters(len(self._alphabet), self.width)


def _generate(
    network: Any,
    start: list[int],
    max_new_tokens: int = 50,
    do_sample: bool = False,
    temperature: float = 1.0,
) -> list[int]:
    """Generate the tokens that follow `start`, greedily or by sampling."""
    tokens: list[int] = []
    x = torch.tensor([start], device=network.head.weight.device)
    state = None
    with torch.no_grad():
        for _ in range(max_new_tokens):
            # `x` is all of `start` in the first step, and afterwards only the newest token.
            hidden, state = network.lstm(network.embedding(x), state)
            logits = network.head(hidden[:, -1])
            if do_sample:
                probabilities = (logits / temperature).softmax(dim=1)
                x = torch.multinomial(probabilities, num_samples=1)
            else:
                x = logits.argmax(dim=1, keepdim=True)
            tokens.append(int(x))
    return tokens
