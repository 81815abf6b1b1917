"""Locate, download and read the files of public datasets.

The search order is `$FEDSCALE_DATA`, system folders, then the user's cache. A missing dataset is
downloaded once per machine, under a file lock, into a temporary folder that is renamed only after
all checksums match.

`SOURCES` describes each dataset by name: its files, its folders and how to read it.

MNIST-M is a special case: if its files are missing, it is generated from MNIST and a folder of
background photographs.
"""

from __future__ import annotations

import os
import shlex
import shutil
import sys
import tarfile
import tempfile
import zipfile
import zlib
from collections.abc import Callable
from functools import partial
from pathlib import Path

from fedscale.data.builtin import mnist_m
from fedscale.data.builtin.download import download, one_line, remote, unpack
from fedscale.data.builtin.formats import Images, Labels, RawSplit
from fedscale.data.builtin.layouts import SOURCES
from fedscale.data.custom.table import join_first

LOCK_SECONDS = 1800.0
"""How long a process waits for another one that is downloading the same dataset."""
_PHOTOGRAPHS = ("photographs", "BSR/BSDS500/data/images", "BSDS500/data/images")
"""The folders, below a data root, that may hold the background photographs of MNIST-M."""


class DataUnavailableError(RuntimeError):
    """A dataset is missing or damaged; the message explains how to get it."""


def load(name: str, train: bool, size: int = 0) -> tuple[Images, Labels]:
    """Return uint8 images (N, H, W, 3) and int64 labels (N,), downloading them if necessary.

    Args:
        name: a key of `SOURCES`.
        train: whether to read the training split instead of the test split.
        size: the number of images needed (0 = all); some readers return more.

    Raises:
        DataUnavailableError: the files are damaged, or missing and cannot be downloaded.
    """
    return read(name, train, size)[:2]


def read(name: str, train: bool, size: int = 0) -> RawSplit:
    """Read a public dataset's training or test images, downloading them if necessary.

    Return images, labels and the split's full size. `size` is the number needed (0 = all).
    """
    folder = find(name) or fetch(name)
    reader = SOURCES[name].read
    assert reader is not None, name
    if name == "mnist_m" and _missing_files(name, folder):
        # `folder` holds the background photographs, from which the images are generated.
        reader = partial(mnist_m.generate_from_mnist, find("mnist") or fetch("mnist"))
    try:
        return _validate(reader(folder, train, size), SOURCES[name].classes)
    except MemoryError:
        raise
    except Exception as error:  # parsers raise anything on damaged files
        raise DataUnavailableError(
            f"{name}: the files in {folder} are damaged ({one_line(error)}); "
            f"remove them, then {how_to_get(name)}"
        ) from error


def find(name: str) -> Path | None:
    """Return the local folder with all files of a dataset, or None; never downloads.

    If MNIST-M is missing but can be generated from MNIST, return the folder of background
    photographs.
    """
    for path in _search_paths(name):
        if not _missing_files(name, path):
            return path
    if name == "mnist_m" and find("mnist"):
        return _photographs()
    return None


def how_to_get(name: str) -> str:
    """Return one-line instructions for installing or downloading a dataset."""
    source = SOURCES[name]
    root = _download_root()
    # A dataset may come in several `forms`, each a list of files, and under several folder names.
    # Instructions and downloads use the first form and the first folder.
    *first_files, last_file = source.forms[0]
    listed = f"{', '.join(first_files)} and {last_file}" if first_files else last_file
    required_files = source.layout or listed  # `layout`, if given, describes the files in words.
    by_hand = f"put {required_files} into {root / source.folders[0]}"
    if source.command:  # Another program can download the dataset.
        command = source.command.format(root=shlex.quote(str(root)))
    elif _is_downloadable(name):
        command = f"fedscale data fetch {name}"
    else:
        return by_hand
    if name == "mnist_m":
        return f"{by_hand}, or photographs into {root / _PHOTOGRAPHS[0]}, or run `{command}`"
    return f"{by_hand}, or run `{command}`"


def _is_downloadable(name: str) -> bool:
    """Return whether fedscale can download a dataset itself."""
    return bool(SOURCES[name].kind)  # `kind` is the key under which `remote` finds the URLs.


def _print_progress(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def fetch(name: str, tell: Callable[[str], None] = _print_progress) -> Path:
    """Download a dataset unless it is available locally, and return its folder.

    Args:
        name: a key of `SOURCES`.
        tell: called with a progress message before each file is downloaded.

    Raises:
        DataUnavailableError: the download or a checksum failed, or the folder is not writable.
    """
    from filelock import FileLock, Timeout

    if existing := find(name):
        return existing
    if name == "mnist_m" and (photographs := _photographs()):
        fetch("mnist", tell)  # With the photographs, MNIST-M can be generated from MNIST.
        return photographs
    source = SOURCES[name]
    root = _download_root()
    target = root / source.folders[0]
    searched_folders = ", ".join(map(str, _search_paths(name)))
    if not _is_downloadable(name):
        raise DataUnavailableError(
            f"{name} was not found in {searched_folders} and cannot be downloaded "
            f"automatically; {how_to_get(name)}"
        )
    try:
        root.mkdir(parents=True, exist_ok=True)
        with FileLock(root / f".{name}.lock", timeout=LOCK_SECONDS):
            if existing := find(name):  # another process has just fetched it
                return existing
            _download_atomically(name, root, target, tell)
    except (OSError, EOFError, zlib.error, tarfile.TarError, zipfile.BadZipFile, Timeout) as error:
        raise DataUnavailableError(
            f"{name} was not found in {searched_folders}, and its download failed "
            f"({one_line(error)}); {how_to_get(name)} with network access"
        ) from error
    return target


def _download_atomically(name: str, root: Path, target: Path, tell: Callable[[str], None]) -> None:
    """Download a dataset to a temporary folder in `root`, and rename the result to `target`."""
    if target.exists():
        raise OSError(
            f"the dataset folder {target} exists but lacks "
            f"{join_first(_missing_files(name, target), 4)}; delete the folder so that the "
            "dataset can be downloaded again"
        )
    for left_over in root.glob(f".{name}-*"):  # A killed process has left this temporary folder.
        shutil.rmtree(left_over)
    with tempfile.TemporaryDirectory(prefix=f".{name}-", dir=root) as scratch:
        complete = Path(scratch) / "complete"
        complete.mkdir()
        _download_files(name, Path(scratch), complete, tell)
        os.rename(complete, target)


def _download_files(name: str, scratch: Path, folder: Path, tell: Callable[[str], None]) -> None:
    """Download a dataset to `scratch` and unpack it into `folder`, or raise OSError."""
    source = SOURCES[name]

    def tell_with_licence(text: str) -> None:
        tell(f"{text}; licence: {source.licence}")

    for file, addresses, digest in remote(source.kind):
        download(scratch / file, addresses, digest, tell_with_licence)
        unpack(scratch / file, folder, source.forms[0])
    if missing := _missing_files(name, folder):
        raise OSError(
            f"the download lacks {join_first(missing, 4)}; get these dataset files from another "
            "source"
        )
    if problem := size_problem(name, folder):
        raise OSError(problem)


def size_problem(name: str, folder: Path) -> str:
    """Return a message if a dataset's tables lack the published number of rows, or else ""."""
    source = SOURCES[name]
    if not source.rows:  # The published number is 0 if the dataset has no tables.
        return ""
    try:
        rows = sum(_count_rows(path) for file in source.forms[0] for path in folder.glob(file))
    except (OSError, ValueError) as error:
        return f"the files are damaged ({one_line(error)})"
    if rows != source.rows:
        return f"the files have {rows:,} rows, not the published {source.rows:,}"
    return ""


def _count_rows(path: Path) -> int:
    if path.suffix == ".parquet":
        import pyarrow.parquet as pq

        return int(pq.read_metadata(path).num_rows)
    with path.open("rb") as lines:
        count = sum(not line.isspace() for line in lines)
    return count - 1 if path.suffix == ".csv" else count  # A CSV file has a header.


def _validate(split: RawSplit, classes: int) -> RawSplit:
    images, labels, _ = split
    if len(images) != len(labels):
        raise ValueError(
            f"there are {len(images)} images and {len(labels)} labels; use image and label files "
            "from the same split of the dataset"
        )
    if len(labels) and not 0 <= labels.min() <= labels.max() < classes:
        raise ValueError(
            f"the labels run from {labels.min()} to {labels.max()}, not 0 to {classes - 1} as "
            "expected; check that the label file belongs to this dataset"
        )
    return split


def cache_directory() -> Path:
    """Return the user's cache folder, or a temporary one if the home folder is not writable."""
    if folder := os.environ.get("XDG_CACHE_HOME"):
        return Path(os.path.expanduser(folder), "fedscale")
    default = Path(os.path.expanduser("~/.cache"), "fedscale")
    existing_ancestor = next(
        (path for path in (default, *default.parents) if path.exists()), default
    )
    has_home = default.is_absolute()  # Without a home folder, "~" is not expanded.
    already_exists = existing_ancestor == default
    if has_home and (already_exists or os.access(existing_ancestor, os.W_OK)):
        return default
    return Path(tempfile.gettempdir(), f"fedscale-cache-{os.getuid()}")


def _roots() -> list[Path]:
    """Return `FEDSCALE_DATA`, if it is set, followed by the cache folder."""
    folder = os.environ.get("FEDSCALE_DATA")
    return [Path(root).expanduser() for root in (folder, cache_directory()) if root]


def _download_root() -> Path:
    """Return the folder for downloads: `FEDSCALE_DATA` if it is set, and otherwise the cache."""
    return _roots()[0]


def _search_paths(name: str) -> list[Path]:
    """Return the folders that may hold a dataset, in the order in which they are searched."""
    source = SOURCES[name]
    *user_roots, cache = _roots()  # `user_roots` has `FEDSCALE_DATA`, or is empty.
    paths = [root / folder for root in user_roots for folder in source.folders]
    paths += [Path(folder) for folder in source.system]  # These are absolute paths.
    paths += [cache / folder for folder in source.folders]
    return paths


def _photographs() -> Path | None:
    """Return the local folder of the backgrounds from which MNIST-M is generated, if any."""
    places = (root / folder for root in _roots() for folder in _PHOTOGRAPHS)
    return next((path for path in places if path.is_dir()), None)


def _missing_files(name: str, folder: Path) -> list[str]:
    """Return the files of a dataset that `folder` lacks, or [] if it is complete.

    Any one of the lists of files in `forms` is enough, so the one that lacks the fewest counts.
    """

    def exists(file: str) -> bool:
        if file.endswith("/"):
            return (folder / file).is_dir()
        if "*" in file:
            return any(folder.glob(file))
        # A compressed file may have been decompressed.
        return (folder / file).exists() or (folder / file.removesuffix(".gz")).exists()

    missing_by_form = [[file for file in form if not exists(file)] for form in SOURCES[name].forms]
    return min(missing_by_form, key=len)
