"""The container for a parsed training or test set, and the column names that are recognized.

Every reader of custom data returns `RawSplit`s, whether its source is a table, a folder or a Python
object. Natural clients are those that the data itself identifies, such as hospitals or writers.

A dataset's hash is part of each run's ID. Readers mark some kinds of data with a number, the
`revision`, or with the flag `corrected`. Both enter the hash, so that a stored run is reused only
if it has read the same files in the same way. Changing a mark changes run IDs.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Callable, Container, Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np

from fedscale.data.sampling import Sampling
from fedscale.store import warning_kinds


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
"""Marks data with parts that are easily overlooked, such as the arrays x_val and y_val."""
LAYOUT_REVISION = 5
"""Marks folders whose subfolders are sites or splits, and not classes."""
SPLIT_REVISION = 20
"""Marks data that is split by its related samples."""
COLUMNS_REVISION = 23
"""Replaces that mark for data with columns, and also marks a table in which a column or a row is
not what it seems to be."""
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
COLUMN_SETTINGS = (
    "label", "text", "client", "group_by", "split_column", "keep_columns", "exclude_columns",
    "order_by",
)  # fmt: skip
"""The data settings that name columns."""
NO_CLIENTS = "none"
"""The value of `data.client` that reads no column or folder as clients."""
NO_GROUPS = "none"
"""The value of `data.group_by` that splits samples at random, however they are related."""
AT_RANDOM = f"data.group_by={NO_GROUPS}"
ROW_ORDER = "rows"
"""The value of `data.order_by` for a series whose samples are stored in their order."""
FOLDER, FILE = "folder", "file"
"""The columns that give each sample from a file its folder, and its name without the extension."""
PATH_LABEL = "label (from the file names)"
"""The name of the label column that is added to tables whose paths name their classes."""
NOT_A_FOLDER = (
    "data.layout={}: this setting describes the files in a folder or archive; remove it, or set "
    "data.name to one"
)
"""The error message if `data.layout` is set, but the data is neither a folder nor an archive."""
SPLIT_NAMES = ("training", "test", "validation")
"""What messages call the splits, in the order in which their samples are stored."""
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

    A text field is "" if it does not apply.
    """

    items: Any
    """The samples, as an array (N, …), encoded images, texts or table columns."""
    labels: np.ndarray
    """The N labels, as numbers or strings. Segmentation masks are an array or encoded images."""
    clients: np.ndarray | None = None
    """The N client IDs, of any type, or None if the data names no clients."""
    note: str = ""
    """A message that tells the user how the split was read."""
    label: str = ""
    """The name of the column or array that the labels came from."""
    sample: str = ""
    """The name of the column that the samples came from, if a single column holds them."""
    classes: tuple[str, ...] = ()
    """The class names of the integer labels 0, 1, …"""
    tokens: bool = False
    """Whether the samples are known to be token IDs."""
    corrected: bool = False
    """A mark without a number, which enters the dataset's hash as `revision` does."""
    lacks: str = ""
    """An error message that says that the split has no labels. The error is raised later, unless
    the samples turn out to be texts, which need no labels."""
    revision: int = 0
    """The highest number with which a reader marks the dataset's hash, or 0."""
    indices: np.ndarray | None = None
    """Each sample's index in its source dataset, if a sampler repeated some samples."""
    preprocessing: dict[str, Any] = field(default_factory=dict)
    """The conversions that the reader has already applied to the samples."""
    files: frozenset[str] = frozenset()
    """The paths of the files that were read, and of the skipped files that `note` mentions."""
    client: str = ""
    """The column or folder level that the client IDs came from, if the user can choose it."""
    unclear: str = ""
    """An error message that says that the subfolders may be either clients or classes. The error is
    raised later, unless the run asks for natural clients."""
    built_in: bool = False
    """Whether the data is a built-in dataset, whose names and values users cannot have mistyped."""
    layout: str = ""
    """The value of `data.layout` by which a folder was read, such as {client}/{label}/*."""
    client_layouts: tuple[str, ...] = ()
    """Other values of `data.layout` that would fit the folder's files and that name clients."""
    two_readings: bool = False
    """Whether a folder is read in two ways: its outer subfolders are clients in a run that asks for
    natural clients, and classes in any other run."""
    _validation: ValidationSet | None = None
    """In a training split, the validation set that the dataset has besides its test set."""
    _other_columns: Any = None
    """An Arrow table of the columns that are neither inputs, labels nor clients, or None."""
    _has_path_columns: bool = False
    """Whether `_other_columns` holds the fields of a layout with groups."""
    _has_item_fields: bool = False
    """Whether it holds the fields of a PyTorch dataset's items."""
    _split_column: str = ""
    """In a training split, the column by which its rows were selected."""
    _fold_numbers: np.ndarray | None = None
    """The N folds that a column has stated, with −1 for a sample that always trains."""
    _related: np.ndarray | None = None
    """N integers that are equal for samples that belong together, such as an image and its copies.
    Every split that is drawn keeps them on one side. They are compared only within this split."""
    _sampling: Sampling | None = None
    """How training draws the samples, if they come from a loader with a random sampler."""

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
        non_empty = [note for note in (self.note, *notes) if note]
        distinct = list(dict.fromkeys(non_empty))
        joined = warning_kinds.joined(distinct)
        # A note is a warning unless it is an `Info`. One warning makes the joined note a warning.
        are_all_info = all(isinstance(note, Info) for note in distinct)
        return replace(self, note=Info(joined) if are_all_info else joined)


@dataclass(frozen=True)
class ValidationSet:
    """A validation set, which is parsed only for the runs that use it."""

    read: Callable[[], RawSplit]
    unused_note: str = ""
    """The warning to give unless `is_stated`."""
    is_stated: bool = False
    """Whether the user has asked for it, by `data.use_validation`, `data.layout` or a triple."""
    files: frozenset[str] = frozenset()


def ignored_note(kind: str, found: Iterable[str], used: Container[str] = ()) -> str:
    """Return the warning about the names in `found` that are not `used`, or "" if all are.

    Every reader reports in this way what it leaves out. `kind` is a plural such as "arrays".
    """
    unused = [name for name in found if name not in used]
    return f"these {kind} are ignored: {join_first(unused, 8)}" if unused else ""


def path_columns(paths: Iterable[str]) -> dict[str, list[str]]:
    """Return the columns `FOLDER` and `FILE` of the samples with these paths."""
    parts = [path.encode(errors="replace").decode().rpartition("/") for path in paths]
    return {
        FOLDER: [folder or "." for folder, _, _ in parts],
        FILE: [name.rpartition(".")[0] or name for _, _, name in parts],
    }


def normalize_name(name: str) -> str:
    """Normalize a name to Unicode NFC, trimmed and without control characters."""
    return re.sub(r"[\x00-\x1f\x7f]+", " ", unicodedata.normalize("NFC", name)).strip()


def name_key(name: str) -> str:
    """Normalize a name for comparison: "Fine Label" becomes "fine_label"."""
    return re.sub(r"[\s-]+", "_", normalize_name(name)).lower()


def names_by_key(names: Iterable[str]) -> dict[str, str]:
    """Return the names by their `name_key`. Of several names with the same key, the last wins."""
    return {name_key(name): name for name in names}


def client_keys(client: str) -> tuple[str, ...]:
    """Return the names that the client column may have, given the value of `data.client`."""
    if client == NO_CLIENTS:
        return ()
    if client:  # The user has named the column.
        return (name_key(client),)
    return CLIENTS


def join_first(names: Sequence[str], most: int = 3) -> str:
    """Join the first `most` names for a message, as in "a, b, c and 4 more"."""
    more = f" and {len(names) - most:,} more" if len(names) > most else ""
    return f"{', '.join(names[:most])}{more}"
