"""Table: one split of a user's data as a reader found it, and what its parts are called."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np


class BadData(ValueError):
    """What is wrong with a user's data, in one line without the data's name."""


SAMPLES = (
    "image", "img", "images", "x", "pixel_values", "features", "tokens", "input_ids", "data",
    "inputs",
)  # fmt: skip
TOKENS = ("tokens", "input_ids", "token_ids")
"""Those of them that hold tokens."""
TEXT_COLUMNS = ("text", "sentence", "document", "content", "review", "comment", "message", "tweet")
"""What columns of texts are called; of several in a table the first counts."""
LABELS = ("label", "labels", "class", "target", "targets", "fine_label", "y")
CLIENTS = (
    "client", "client_id", "clients", "writer", "writer_id", "writers", "user", "user_id", "users",
    "hospital",
)  # fmt: skip
"""What columns of a table and arrays of a .npz are called; the first that is there counts."""
TRAINS = ("train", "training")
TESTS = ("test", "testing", "validation", "valid", "val", "dev", "eval")
"""What the halves for training and testing are called, in small or large letters."""


@dataclass(frozen=True)
class Pictures:
    """Pictures in the formats of files, not decoded.

    Attributes:
        count: how many.
        get: number → path or bytes.
        name: number → what errors call it.
        folder: where they lie, if it is gone when nobody holds this object.
    """

    count: int
    get: Callable[[int], str | bytes]
    name: Callable[[int], str]
    folder: object = None

    def __len__(self) -> int:
        """Return the number of pictures."""
        return self.count


@dataclass(frozen=True)
class Table:
    """One split: N items, their labels, and maybe whose they are.

    Attributes:
        items: an array (N, …), pictures, texts, or columns of a table.
        labels: (N,) whole numbers or words.
        clients: (N,) of any kind; None = the data came without.
        note: what people should know of how it was read.
        label: name of the column or array of labels, if it had one.
        sample: that of samples, if one column has them.
        classes: names of the labels 0, 1, … where these are numbers.
        tokens: whether the items are tokens by their name.
        anew: whether the first versions read it otherwise.
        lacks: why it has no labels; only texts may be without. "" = it has.
    """

    items: Any
    labels: np.ndarray
    clients: np.ndarray | None = None
    note: str = ""
    label: str = ""
    sample: str = ""
    classes: tuple[str, ...] = ()
    tokens: bool = False
    anew: bool = False
    lacks: str = ""

    def __post_init__(self) -> None:
        """Refuse what does not belong together."""
        for what, column in (("labels", self.labels), ("clients", self.clients)):
            if column is not None and len(column) != len(self.items):
                raise BadData(f"has {len(self.items):,} samples but {len(column):,} {what}")


def plain(name: str) -> str:
    """Return a name in the one form that all its spellings in Unicode have, on one line."""
    return re.sub(r"[\x00-\x1f\x7f]+", " ", unicodedata.normalize("NFC", name)).strip()


def key_of(name: str) -> str:
    """Return a name as it is compared with those that are known: "Fine Label" is fine_label."""
    return re.sub(r"[\s-]+", "_", plain(name)).lower()


def few(names: Sequence[str], most: int = 3) -> str:
    """Return the first of some names, and how many more there are."""
    more = f" and {len(names) - most:,} more" if len(names) > most else ""
    return f"{', '.join(names[:most])}{more}"
