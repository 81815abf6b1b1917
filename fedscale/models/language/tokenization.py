"""Tokenizes text datasets for classification or next-token prediction.

Each dataset is tokenized once and cached on disk.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Collection, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np

from fedscale.data.catalogue import Dataset, Split
from fedscale.data.custom.texts import Texts

PADDING_ID = -1
"""The token ID used for padding."""
BATCH_SIZE = 10_000
"""Number of texts per call to the tokenizer."""
MAX_UNKNOWN_FRACTION = 0.2
"""Fraction of unknown tokens above which the tokenizer is rejected as unsuitable for the data."""


@dataclass(frozen=True)
class TokenizedTexts:
    """The concatenated token IDs of N texts (`ids`) and the end offset of each text (`ends`)."""

    ids: np.ndarray
    ends: np.ndarray

    def __getitem__(self, row: int) -> np.ndarray:
        """Return the token IDs of the text at index `row`."""
        return self.ids[self.ends[row - 1] if row else 0 : self.ends[row]]


def classification_dataset(
    data: Dataset, found: TokenizedTexts, tokenizer: Any, length: int
) -> tuple[Dataset, str]:
    """Build a classification dataset of padded token IDs; return it with a note on truncation.

    Args:
        data: the text dataset.
        found: its tokenized texts.
        tokenizer: the tokenizer that produced them.
        length: the maximum sequence length. Truncation keeps a final special token.
    """
    sizes = np.diff(found.ends, prepend=0)
    note = f"texts have up to {sizes.max(initial=0):,} tokens"
    if cut := int((sizes > length).sum()):
        note += f"; {cut:,} of {len(sizes):,} are truncated to {length} (backbone.length)"
    marks = {*tokenizer.all_special_ids}
    images: Any = (pad_and_truncate(found, length, separator_id(tokenizer), marks),)
    train, test = (replace(split, images=images) for split in (data.train, data.test))
    return replace(data, train=train, test=test, vocabulary=len(tokenizer)), note


def pad_and_truncate(
    found: TokenizedTexts, length: int, end: int, marks: Collection[int] = ()
) -> np.ndarray:
    """Truncate and pad N tokenized texts into an (N, T) array.

    Args:
        found: the tokenized texts.
        length: the maximum of T.
        end: the token that represents an empty text.
        marks: special tokens that are kept at the end of a truncated text.
    """
    sizes = np.diff(found.ends, prepend=0)
    longest = int(min(length, sizes.max(initial=1)))
    padded = np.full((len(sizes), longest), PADDING_ID, np.int64)
    for row, size in enumerate(sizes.tolist()):
        ids = found[row]
        padded[row, :size] = ids[:longest]
        if size > longest and int(ids[-1]) in marks:
            padded[row, -1] = ids[-1]
        if not size:  # an empty text, and the tokenizer adds no special tokens
            padded[row, 0] = end
    return padded


def next_token_dataset(
    data: Dataset, found: TokenizedTexts, end: int, vocabulary: int, length: int
) -> tuple[Dataset, str]:
    """Build a next-token dataset of fixed-length sequences; return it with a note on its size.

    The texts of each client and class are concatenated, each followed by an EOS token, and split
    into sequences. The last sequence may be shorter.

    Args:
        data: the text dataset.
        found: its tokenized texts.
        end: the EOS token ID.
        vocabulary: the vocabulary size.
        length: the sequence length.

    Raises:
        ValueError: there is too little text.
    """
    eos = np.array([end], found.ids.dtype)
    splits = []
    for split in (data.train, data.test):
        rows = np.arange(len(split)) if split.rows is None else split.rows
        clients = np.zeros(len(split), np.int64) if split.clients is None else split.clients
        sequences: list[np.ndarray] = []
        owners: list[tuple[int, int]] = []
        pairs = np.stack([clients, split.labels], 1)
        kinds, groups = np.unique(pairs, axis=0, return_inverse=True)
        order = np.argsort(groups.reshape(-1), kind="stable")
        bounds = np.cumsum(np.bincount(groups.reshape(-1), minlength=len(kinds)))[:-1]
        for kind, members in zip(kinds.tolist(), np.split(order, bounds), strict=True):
            stream = np.concatenate([part for row in members for part in (found[rows[row]], eos)])
            chunks = [stream[at : at + length] for at in range(0, len(stream) - 1, length)]
            chunks = [piece for piece in chunks if len(piece) > 1]
            sequences += chunks
            owners += [tuple(kind)] * len(chunks)
        splits.append(_split_from_sequences(split, sequences, owners, length))
    sizes = [len(half) for half in splits]
    if not all(sizes):
        raise ValueError(
            "there is too little text; the training and test sets each need at least two tokens"
        )
    note = f"{sizes[0]:,} sequences of {length} tokens for training, {sizes[1]:,} for testing"
    return replace(data, train=splits[0], test=splits[1], vocabulary=vocabulary), note


def _split_from_sequences(
    split: Split, sequences: list[np.ndarray], owners: list[tuple[int, int]], length: int
) -> Split:
    tokens = np.full((len(sequences), length), PADDING_ID, np.int64)
    for row, piece in enumerate(sequences):
        tokens[row, : len(piece)] = piece
    clients, labels = np.array(owners, np.int64).reshape(-1, 2).T
    given = None if split.clients is None else clients.copy()
    images: Any = (tokens,)
    return Split(images, labels.copy(), np.zeros_like(labels), given)


def separator_id(tokenizer: Any) -> int:
    """Return the ID of the token that separates texts: EOS, else SEP, else BOS, else 0."""
    for token_id in (tokenizer.eos_token_id, tokenizer.sep_token_id, tokenizer.bos_token_id):
        if token_id is not None:
            return int(token_id)
    return 0


def tokenize_dataset(data: Dataset, tokenizer: Any, marked: bool, cache: Path) -> TokenizedTexts:
    """Tokenize all texts of a dataset, or load the result from the cache.

    Args:
        data: the text dataset.
        tokenizer: the model's tokenizer.
        marked: whether to add special tokens, such as [CLS] and [SEP].
        cache: the cache folder.

    Raises:
        ValueError: too many tokens are unknown to the tokenizer.
    """
    texts: Any = data.train.images[0]
    backend = getattr(tokenizer, "backend_tokenizer", None)
    path = None
    if backend is not None:
        key = hashlib.sha256(backend.to_str().encode() + bytes([marked]))
        key.update(np.ascontiguousarray(texts.content).data)
        key.update(texts.ends.tobytes())
        path = cache / f"{key.hexdigest()[:32]}.npz"
    tokenized = None if path is None else _read_cache(path)
    if tokenized is None:
        tokenized = tokenize_texts(texts, tokenizer, marked)
        if path is not None:
            _write_cache(path, tokenized)
    unknown = tokenizer.unk_token_id
    if unknown is not None and unknown != tokenizer.eos_token_id and len(tokenized.ids):
        share = float((tokenized.ids == unknown).mean())
        if share > MAX_UNKNOWN_FRACTION:
            raise ValueError(
                f"{share:.0%} of the tokens are unknown to the model's tokenizer; use a model "
                "trained on the texts' language"
            )
    return tokenized


def tokenize_texts(texts: Texts, tokenizer: Any, marked: bool) -> TokenizedTexts:
    """Tokenize texts in batches, adding special tokens if `marked` is true."""

    def read() -> Iterator[np.ndarray]:
        os.environ.setdefault("TOKENIZERS_PARALLELISM", "true")  # avoids a warning about forking
        for start in range(0, len(texts), BATCH_SIZE):
            batch = [texts[row] for row in range(start, min(start + BATCH_SIZE, len(texts)))]
            for ids in tokenizer(batch, add_special_tokens=marked)["input_ids"]:
                yield np.array(ids, np.int32)

    rows = [*read()]
    ends = np.cumsum([len(row) for row in rows], dtype=np.int64)
    return TokenizedTexts(np.concatenate(rows), ends)


def _read_cache(path: Path) -> TokenizedTexts | None:
    try:
        with np.load(path, allow_pickle=False) as archive:
            return TokenizedTexts(archive["ids"], archive["ends"])
    except (OSError, ValueError, KeyError):
        return None


def _write_cache(path: Path, tokenized: TokenizedTexts) -> None:
    temporary = path.with_name(f".{os.getpid()}-{path.name}")
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        np.savez(temporary, ids=tokenized.ids, ends=tokenized.ends)
        os.replace(temporary, path)
    except OSError:  # without a cache entry, the next run tokenizes again
        pass
