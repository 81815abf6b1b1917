"""The container for a parsed training or test set, and the column names that are recognized.

Every reader of custom data returns `RawSplit`s, whether its source is a table, a folder or a Python
object. Natural clients are those that the data itself identifies, such as hospitals or writers.

A dataset's hash is part of each run's ID. When a fix to a reader changes how some data is read, the
reader marks that data with the fix's number, its revision. This changes the hash, so that results
from before the fix are not reused.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Callable, Container, Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np


class BadDataError(ValueError):
    """Raised if a user's dataset is invalid. Callers prefix the message with the dataset's name."""

    def __str__(self) -> str:
        """Return the error message on one line, even if it quotes a multi-line table cell."""
        return " ".join(super().__str__().splitlines())


class Info(str):
    """An informational message about how a dataset was read, such as "column x is one-hot encoded".

    It is printed, but unlike a warning it is not saved with the run's results.
    """


REVISION = 4
"""The revision of the fix that made readers use all of the data."""
LAYOUT_REVISION = 5
"""The revision of the fix that stopped readers from taking sites or splits for classes."""
SAMPLES = (
    "image", "img", "images", "x", "pixel_values", "features", "tokens", "input_ids", "data",
    "inputs",
)  # fmt: skip
"""Recognized names of the column or array that holds whole samples."""
TOKENS = ("tokens", "input_ids", "token_ids")
"""Names of sample columns that contain token IDs."""
TEXT_COLUMNS = ("text", "sentence", "document", "content", "review", "comment", "message", "tweet")
"""Recognized names of the text column, in order of preference."""
LABELS = ("label", "labels", "class", "target", "targets", "fine_label", "y")
"""Recognized names of the label column or array."""
CLIENTS = (
    "client", "client_id", "clients", "writer", "writer_id", "writers", "user", "user_id", "users",
    "hospital",
)  # fmt: skip
"""Recognized names of the client column or array, in order of preference."""
NO_CLIENTS = "none"
"""The value of `data.client` that reads no column or folder as clients."""
NOT_A_FOLDER = (
    "data.layout={}: this setting describes the files in a folder or archive; remove it, or set "
    "data.name to one"
)
"""The error for setting `data.layout`, whose value replaces "{}", on any other source."""
TRAINS = ("train", "training")
"""Recognized names of the training split."""
TESTS = ("test", "testing", "validation", "valid", "val", "dev", "eval")
"""Recognized names of the evaluation split, in order of preference; case is ignored."""


@dataclass(frozen=True)
class EncodedImages:
    """A sequence of image files (paths or bytes) that have not been decoded yet.

    Attributes:
        count: the number of images.
        get: returns the path or the bytes of the image at an index.
        name: returns the name of the image at an index, for error messages.
        folder: a temporary directory that must exist for as long as this object does.
        side: the default of `data.image_size` for these images.
    """

    count: int
    get: Callable[[int], str | bytes]
    name: Callable[[int], str]
    folder: object = None
    side: int = 0

    def __len__(self) -> int:
        """Return the number of images."""
        return self.count


@dataclass(frozen=True)
class RawSplit:
    """A training or test set as parsed from its source: N samples, labels and optional client IDs.

    The content:
        items: the samples, as an array (N, …), encoded images, texts or table columns.
        labels: (N,) numbers or strings, or masks as an array or as encoded images.
        clients: (N,) client IDs of any type, or None.
        classes: the class names of the integer labels 0, 1, …
        tokens: whether the samples are known to be token IDs.
        indices: (N,) each sample's index in its source dataset, if a sampler repeated some.
        preprocessing: the conversions that the reader has already applied; see `Preprocessor`.

    Its source:
        sample: the name of the sample column, if a single column holds the samples.
        label: the name of the label column or array, if any.
        client: the column or folder level that the client IDs came from, if it could be chosen.
        files: the paths of the files that were read, or whose omission `note` explains.
        built_in: whether the data is a built-in dataset, whose names and values users cannot have
            mistyped.

    For a folder, whose subfolders can stand for classes or for clients:
        layout: the value of `data.layout` by which it was read.
        client_layouts: other values of `data.layout` that fit the files and name clients.
        two_readings: whether the outer folders are clients if a run asks for natural clients, and
            classes otherwise.

    Messages, each of which is "" if it does not apply:
        note: tells the user how the split was read.
        lacks: the error that the split has no labels. It is raised later, unless the samples turn
            out to be texts, which need none.
        unclear: the error that the subfolders may be either clients or classes. It is raised later,
            unless the run asks for natural clients.

    Fixes to the readers, which change the dataset's hash:
        revision: the number of the latest fix that affects these files, or 0 if none does.
        corrected: whether one of the earliest fixes, which have no number, affects them.
    """

    items: Any
    labels: np.ndarray
    clients: np.ndarray | None = None
    note: str = ""
    label: str = ""
    sample: str = ""
    classes: tuple[str, ...] = ()
    tokens: bool = False
    corrected: bool = False
    lacks: str = ""
    revision: int = 0
    indices: np.ndarray | None = None
    preprocessing: dict[str, Any] = field(default_factory=dict)
    files: frozenset[str] = frozenset()
    client: str = ""
    unclear: str = ""
    built_in: bool = False
    layout: str = ""
    client_layouts: tuple[str, ...] = ()
    two_readings: bool = False

    def __post_init__(self) -> None:
        """Check that every sample has exactly one label and one client."""
        for labels_or_clients, column in (("labels", self.labels), ("clients", self.clients)):
            if column is not None and len(column) != len(self.items):
                raise BadDataError(
                    f"there are {len(self.items):,} samples but {len(column):,} "
                    f"{labels_or_clients}; provide exactly one per sample"
                )

    def with_notes(self, *notes: str) -> RawSplit:
        """Return a copy of the split with more messages for the user about how it was read."""
        distinct = list(dict.fromkeys(filter(None, [self.note, *notes])))
        joined = "; ".join(distinct)
        # A note that is a plain string is a warning, and makes the joined note one too.
        are_all_info = all(isinstance(note, Info) for note in distinct)
        return replace(self, note=Info(joined) if are_all_info else joined)


def ignored_note(kind: str, found: Iterable[str], used: Container[str] = ()) -> str:
    """Return the warning about the names in `found` that are not `used`, or "" if all are.

    Every reader reports in this way what it leaves out. `kind` is a plural such as "arrays".
    """
    unused = [name for name in found if name not in used]
    return f"these {kind} are ignored: {join_first(unused, 8)}" if unused else ""


def normalize_name(name: str) -> str:
    """Normalize a name to Unicode NFC, trimmed and without control characters."""
    return re.sub(r"[\x00-\x1f\x7f]+", " ", unicodedata.normalize("NFC", name)).strip()


def name_key(name: str) -> str:
    """Normalize a name for comparison: "Fine Label" becomes "fine_label"."""
    return re.sub(r"[\s-]+", "_", normalize_name(name)).lower()


def client_keys(client: str) -> tuple[str, ...]:
    """Return the names that the client column may have, given the value of `data.client`."""
    if client == NO_CLIENTS:
        return ()
    return (name_key(client),) if client else CLIENTS


def join_first(names: Sequence[str], most: int = 3) -> str:
    """Join the first `most` names for a message, as in "a, b, c and 4 more"."""
    more = f" and {len(names) - most:,} more" if len(names) > most else ""
    return f"{', '.join(names[:most])}{more}"
