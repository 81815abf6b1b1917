"""Texts as the tokens of a model: cut off for a class each, or joined and cut into pieces.

A model's own tokenizer reads a text once; what it made lies in the cache beside pictures that were
decoded.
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

END = -1
"""Stands behind the end of a text that is shorter than others."""
AT_ONCE = 10_000
"""Texts that the tokenizer is given together."""
UNKNOWN = 0.2
"""Share of unknown tokens above which a model reads another language, or other signs."""


@dataclass(frozen=True)
class Tokens:
    """The tokens of N texts: `ids` (n,), one text after the other, and where each ends, (N,)."""

    ids: np.ndarray
    ends: np.ndarray

    def __getitem__(self, row: int) -> np.ndarray:
        """Return the tokens of a text."""
        return self.ids[self.ends[row - 1] if row else 0 : self.ends[row]]


def classified(data: Dataset, found: Tokens, tokenizer: Any, length: int) -> tuple[Dataset, str]:
    """Return a dataset of texts with a row of tokens for each, and what people should know.

    Args:
        data: texts.
        found: their tokens.
        tokenizer: that made them.
        length: tokens of a text at most; the last one stays, if it is a mark of the end.
    """
    sizes = np.diff(found.ends, prepend=0)
    note = f"texts have up to {sizes.max(initial=0):,} tokens"
    if cut := int((sizes > length).sum()):
        note += f"; {cut:,} of {len(sizes):,} are cut off after {length} (backbone.length)"
    marks = {*tokenizer.all_special_ids}
    images: Any = (rows(found, length, end_of(tokenizer), marks),)
    train, test = (replace(split, images=images) for split in (data.train, data.test))
    return replace(data, train=train, test=test, vocabulary=len(tokenizer)), note


def rows(found: Tokens, length: int, end: int, marks: Collection[int] = ()) -> np.ndarray:
    """Return the tokens of each text, (N, T), T at most `length`, with `END` behind them.

    Args:
        found: of the texts.
        length: tokens at most.
        end: stands for an empty text.
        marks: tokens that stay where they are the last of a text that is cut off.
    """
    sizes = np.diff(found.ends, prepend=0)
    longest = int(min(length, sizes.max(initial=1)))
    kept = np.full((len(sizes), longest), END, np.int64)
    for row, size in enumerate(sizes.tolist()):
        own = found[row]
        kept[row, :size] = own[:longest]
        if size > longest and int(own[-1]) in marks:
            kept[row, -1] = own[-1]
        if not size:  # a text that is empty, and a tokenizer that adds nothing
            kept[row, 0] = end
    return kept


def continued(
    data: Dataset, found: Tokens, end: int, vocabulary: int, length: int
) -> tuple[Dataset, str]:
    """Return a dataset whose samples are pieces of text, and what people should know.

    The texts of a client and class are joined, each with a mark of its end behind it, and cut. The
    last piece may be shorter.

    Args:
        data: texts.
        found: their tokens.
        end: the token that marks an end.
        vocabulary: tokens that there are.
        length: tokens of a piece.

    Raises:
        ValueError: there is too little text.
    """
    mark = np.array([end], found.ids.dtype)
    halves = []
    for split in (data.train, data.test):
        rows = np.arange(len(split)) if split.rows is None else split.rows
        clients = np.zeros(len(split), np.int64) if split.clients is None else split.clients
        pieces: list[np.ndarray] = []
        owners: list[tuple[int, int]] = []
        pairs = np.stack([clients, split.labels], 1)
        kinds, groups = np.unique(pairs, axis=0, return_inverse=True)
        order = np.argsort(groups.reshape(-1), kind="stable")
        bounds = np.cumsum(np.bincount(groups.reshape(-1), minlength=len(kinds)))[:-1]
        for kind, mine in zip(kinds.tolist(), np.split(order, bounds), strict=True):
            whole = np.concatenate([part for row in mine for part in (found[rows[row]], mark)])
            own = [whole[at : at + length] for at in range(0, len(whole) - 1, length)]
            own = [piece for piece in own if len(piece) > 1]
            pieces += own
            owners += [tuple(kind)] * len(own)
        halves.append(_pieces(split, pieces, owners, length))
    many = [len(half) for half in halves]
    if not all(many):
        raise ValueError("too little text: a piece needs two tokens to train on, and two to test")
    note = f"{many[0]:,} pieces of {length} tokens for training, {many[1]:,} for testing"
    return replace(data, train=halves[0], test=halves[1], vocabulary=vocabulary), note


def _pieces(
    split: Split, pieces: list[np.ndarray], owners: list[tuple[int, int]], length: int
) -> Split:
    tokens = np.full((len(pieces), length), END, np.int64)
    for row, piece in enumerate(pieces):
        tokens[row, : len(piece)] = piece
    clients, labels = np.array(owners, np.int64).reshape(-1, 2).T
    given = None if split.clients is None else clients.copy()
    images: Any = (tokens,)
    return Split(images, labels.copy(), np.zeros_like(labels), given)


def end_of(tokenizer: Any) -> int:
    """Return the token that stands between texts."""
    for found in (tokenizer.eos_token_id, tokenizer.sep_token_id, tokenizer.bos_token_id):
        if found is not None:
            return int(found)
    return 0


def tokens(data: Dataset, tokenizer: Any, marked: bool, cache: Path) -> Tokens:
    """Return the tokens of all texts.

    Args:
        data: texts.
        tokenizer: of the model.
        marked: with those that tell a model where one ends.
        cache: folder that keeps tokens.

    Raises:
        ValueError: the tokenizer does not know most of a language.
    """
    texts: Any = data.train.images[0]
    kind = getattr(tokenizer, "backend_tokenizer", None)
    place = None
    if kind is not None:
        key = hashlib.sha256(kind.to_str().encode() + bytes([marked]))
        key.update(np.ascontiguousarray(texts.content).data)
        key.update(texts.ends.tobytes())
        place = cache / f"{key.hexdigest()[:32]}.npz"
    found = None if place is None else _kept(place)
    if found is None:
        found = made(texts, tokenizer, marked)
        if place is not None:
            _keep(place, found)
    unknown = tokenizer.unk_token_id
    if unknown is not None and unknown != tokenizer.eos_token_id and len(found.ids):
        share = float((found.ids == unknown).mean())
        if share > UNKNOWN:
            raise ValueError(
                f"{share:.0%} of the tokens are unknown to the model's tokenizer; allowed: a model "
                "of the texts' language"
            )
    return found


def made(texts: Texts, tokenizer: Any, marked: bool) -> Tokens:
    """Return what a tokenizer makes of texts; marked: as of `tokens`."""

    def read() -> Iterator[np.ndarray]:
        os.environ.setdefault("TOKENIZERS_PARALLELISM", "true")  # else it warns of processes
        for start in range(0, len(texts), AT_ONCE):
            some = [texts[row] for row in range(start, min(start + AT_ONCE, len(texts)))]
            for ids in tokenizer(some, add_special_tokens=marked)["input_ids"]:
                yield np.array(ids, np.int32)

    rows = [*read()]
    ends = np.cumsum([len(row) for row in rows], dtype=np.int64)
    return Tokens(np.concatenate(rows), ends)


def _kept(place: Path) -> Tokens | None:
    try:
        with np.load(place, allow_pickle=False) as found:
            return Tokens(found["ids"], found["ends"])
    except (OSError, ValueError, KeyError):
        return None


def _keep(place: Path, found: Tokens) -> None:
    fresh = place.with_name(f".{os.getpid()}-{place.name}")
    try:
        place.parent.mkdir(parents=True, exist_ok=True)
        np.savez(fresh, ids=found.ids, ends=found.ends)
        os.replace(fresh, place)
    except OSError:  # then it is computed again the next time
        pass
