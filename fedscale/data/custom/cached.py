"""Content-addressed disk cache of decoded custom datasets, memory-mapped by all workers.

A cache entry is a folder with the samples (items.npy), the labels and other values per sample
(rows.npz) and the metadata (facts.json). `ensure_cached` writes an entry, and `read` loads it. The
entry also lists the sizes of these files (sizes.json), so that a truncated copy is written again.

An entry can be found in two ways. `ensure_cached` starts from the dataset's files, so the entry's
folder is named after the hash of all of those files. Other code starts from a run's setting
`data.sha256`, which is computed after parsing and may be another hash. A symbolic link that is
named after `data.sha256` therefore points to the folder.
"""

from __future__ import annotations

import json
import logging
import shutil
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from rich.filesize import decimal

from fedscale.data.builtin import sources
from fedscale.data.custom import hashing
from fedscale.data.custom.conversion import convert_splits
from fedscale.data.custom.folders.layout import GROUP, has_field
from fedscale.data.custom.images.decoding import Decoder
from fedscale.data.custom.mapped import map_array
from fedscale.data.custom.metadata import DatasetMetadata, ReadOptions, UserData
from fedscale.data.custom.stated_splits import stated_splits
from fedscale.data.custom.table import NO_CLIENTS, NOT_A_FOLDER, BadDataError, Info, RawSplit
from fedscale.data.custom.text.texts import Texts
from fedscale.data.custom.values import TEXT_NOT_IMAGES, resize_to_square
from fedscale.data.process_memory import address_space
from fedscale.store.io.atomic import atomic_path, remove_leftovers

log = logging.getLogger(__name__)

CACHE_VERSION = "28"
"""Cache version. Increment it whenever the same files would be read differently."""
_SIZES = "sizes.json"
MANY_IMAGES = 5_000
"""Number of images above which grayscale is stored as one channel."""
LARGE_IMAGE_PIXELS = 256 * 256
"""Pixels per image above which the user is advised to set `data.image_size`."""
IMAGES_EXCEED_MEMORY = (
    "memory ran out while the images were read; shrink them with data.image_size=64, or use fewer"
)


def root() -> Path:
    """Return the cache folder for custom datasets."""
    return sources.cache_directory() / "own"


def entry_path(sha: str, options: ReadOptions) -> Path:
    """Return the path of the symbolic link to the entry with this hash and these read options.

    The entry's actual folder has a name of the same form, but ends in ".files" or ".natural".
    """
    column_names = f"{options.label}\n{options.text}" if options.text else options.label
    columns_tag = hashing.hash_text(column_names)[:8] if column_names else ""
    image_size_tag = str(options.side or "")  # `side` is 0 if images keep their size.
    tags = [CACHE_VERSION, sha[:32], columns_tag, image_size_tag, _other_options_tag(options)]
    return root() / "-".join(filter(None, tags))


def _other_options_tag(options: ReadOptions) -> str:
    """Return the end of an entry's name, which covers the options for labels, clients and paths."""
    tag = ""
    if options.amounts:  # Integer labels are regression targets.
        tag += "amounts"
    if options.masks:  # The labels are segmentation masks.
        tag += "masks"
    if options.mask_classes or options.mask_ignore:
        tag += hashing.hash_text("\n".join(options._encoding))[:16]
    if options.client:
        tag += f"client{hashing.hash_text(options.client)[:8]}"
    if options.layout:
        tag += f"layout{hashing.hash_text(options.layout)[:16]}"
    if any(options._column_choices):
        tag += f"columns{hashing.hash_text(repr(options._column_choices))[:12]}"
    if options.split_column:
        tag += f"split{hashing.hash_text(options.split_column)[:8]}"
    if options.exact_labels:
        tag += "exact"
    if options.folds:
        tag += f"folds{options.folds}"
    if options.use_validation:
        tag += "stated"
    if options.validation:
        tag += "validation"
    return tag


def ensure_cached(
    sha: str,
    name: str,
    options: ReadOptions,
    read: Callable[[], tuple[RawSplit, RawSplit | None]],
    natural: bool = False,
    hash_read: Callable[[frozenset[str]], str] | None = None,
) -> DatasetMetadata:
    """Decode a dataset into the disk cache unless it is already there, and return its metadata.

    Args:
        sha: the hash of all of the dataset's files.
        name: the value of `data.name`.
        options: the settings that control reading.
        read: a function that parses the training and test splits. Only a cache miss calls it.
        natural: whether the run uses the dataset's own (natural) division into clients.
        hash_read: a function that takes the paths of the files that were parsed, and returns their
            hash. Without it, all files count as parsed.
    """
    from filelock import FileLock

    # A dataset normally has one entry. However, paths of the form A/B/FILE can be read in two ways:
    # A is a client in a run with natural clients, and a class in any other run. Such a dataset has
    # the flag `two_readings`, and its runs with natural clients use a second entry.
    usual_entry = Path(f"{entry_path(sha, options)}.files")
    natural_entry = Path(f"{entry_path(sha, options)}.natural")
    if existing := _existing_entry(usual_entry, natural_entry, natural):
        return _link_and_read_metadata(existing, options)

    train, test, validation = stated_splits(*read(), options)
    folder = natural_entry if natural and train.two_readings else usual_entry
    # A folder may contain files that the parser skips, which must not affect `data.sha256`.
    sha_of_read_files = sha
    if hash_read:
        splits = filter(None, (train, test, validation))
        read_paths = frozenset(path for split in splits for path in split.files)
        sha_of_read_files = hash_read(read_paths)
    _reject_unused_options(options, train)
    try:
        folder.parent.mkdir(parents=True, exist_ok=True)
        with FileLock(folder.parent / f".{folder.name}.lock"):
            if not is_complete(folder):  # Another process may have written it in the meantime.
                if folder.is_dir():
                    log.warning("data.name=%s: its cache entry is damaged, and is made again", name)
                    shutil.rmtree(folder)
                remove_leftovers(folder)
                with atomic_path(folder) as temporary:
                    temporary.mkdir()
                    _write(
                        temporary,
                        options,
                        train,
                        test,
                        validation=validation,
                        sha_of_read_files=sha_of_read_files,
                        sha_of_all_files=sha,
                    )
                    _write_sizes(temporary)
    except OSError as error:
        raise BadDataError(
            f"cannot write the cache of decoded datasets in {folder.parent} "
            f"({error.strerror or error}); set XDG_CACHE_HOME to a writable folder"
        ) from None
    return _link_and_read_metadata(folder, options)


def _write_sizes(folder: Path) -> None:
    sizes = {file.name: file.stat().st_size for file in folder.iterdir()}
    (folder / _SIZES).write_text(json.dumps(sizes), "utf-8")


def is_complete(folder: Path) -> bool:
    """Return whether a cache entry exists, and all its files have their original sizes."""
    try:
        json.loads((folder / "facts.json").read_bytes())  # `read` notices damage to the others.
        sizes = json.loads((folder / _SIZES).read_bytes())
        return all((folder / name).stat().st_size == size for name, size in sizes.items())
    except OSError, ValueError:
        return False


def mark_damaged(folder: Path) -> None:
    """Make `ensure_cached` write an entry again, although its files have the right sizes."""
    with suppress(OSError):
        (folder / _SIZES).unlink()


def _existing_entry(usual_entry: Path, natural_entry: Path, natural: bool) -> Path | None:
    """Return the one of a dataset's two entries that the run can use, or None on a cache miss."""
    if natural and is_complete(natural_entry):
        return natural_entry
    if not is_complete(usual_entry):
        return None
    if natural and read_metadata(usual_entry).two_readings:
        return None  # The usual entry treats the outer folders as classes, and not as clients.
    return usual_entry


def _reject_unused_options(options: ReadOptions, train: RawSplit) -> None:
    """Raise a BadDataError for a setting that the reader has not used, as recorded in `train`."""
    if options.layout and not train.layout:
        raise BadDataError(NOT_A_FOLDER.format(options.layout))
    if has_field(options.layout, GROUP) and not train._has_path_columns:
        raise BadDataError(
            f"only images and texts take their groups from file names; remove {GROUP} from "
            "data.layout, and name a column in data.group_by"
        )
    if options.label and not train.label:
        raise BadDataError(
            f"data.label={options.label}: this setting selects the label column of a table, but "
            "this dataset has no columns; remove the setting"
        )
    if options.client not in ("", NO_CLIENTS) and not train.client:
        raise BadDataError(
            f"data.client={options.client}: this dataset has no such column or folder level; "
            "remove the setting"
        )


def _link_and_read_metadata(folder: Path, options: ReadOptions) -> DatasetMetadata:
    """Return a cached dataset's metadata, and make `folder` findable by `data.sha256`.

    The symbolic link for that hash replaces any link to an older folder, whose warnings about
    skipped files may be out of date.
    """
    metadata = read_metadata(folder)
    # `_hashes` has `data.sha256`, and any other hash that stored runs may have.
    for sha in metadata._hashes:
        link = entry_path(sha, options)
        if link.is_dir() and not link.is_symlink():  # Tools such as scp copy a link's target.
            shutil.rmtree(link, ignore_errors=True)
        if not link.is_symlink() or link.readlink().name != folder.name:
            with atomic_path(link) as temporary:
                temporary.symlink_to(folder.name)
    return metadata


def _write(
    folder: Path,
    options: ReadOptions,
    train: RawSplit,
    test: RawSplit | None,
    *,
    validation: RawSplit | None,
    sha_of_read_files: str,
    sha_of_all_files: str,
) -> None:
    """Convert the parsed splits, and write the three files of a cache entry into `folder`."""
    sample_arrays: dict[str, Any] = {}  # the contents of rows.npz

    def store(items: np.ndarray | Decoder | Texts) -> np.ndarray | Texts:
        """Write the samples to items.npy. `convert_splits` calls this and keeps the result."""
        if isinstance(items, Decoder):  # images that have not been decoded yet
            return _decode_to_file(folder / "items.npy", items)
        if isinstance(items, Texts):
            if options.side:
                raise BadDataError(TEXT_NOT_IMAGES.format(options.side))
            np.save(folder / "items.npy", items.content)
            sample_arrays["ends"] = items.ends  # where each text ends in the concatenated bytes
            return items
        np.save(
            folder / "items.npy", resize_to_square(items, options.side) if options.side else items
        )
        return map_array(folder / "items.npy")

    # `convert_splits` validates both splits, and returns them as one dataset with encoded labels.
    data, corrected = convert_splits(
        train,
        test,
        store,
        text=options.text,
        amounts=options.amounts,
        side=options.side,
        encoding=options._encoding,
        _validation=validation,
        _options=options,
    )
    # New runs store `sha` as their `data.sha256`. A stored run may have the hash that also covers
    # the skipped files, so the metadata keeps that one too if it differs.
    sha = _corrected_hash(sha_of_read_files, corrected, data.revision)
    earlier_sha = _corrected_hash(sha_of_all_files, corrected, data.revision)

    # `testing` is a Boolean mask that marks the test samples.
    sample_arrays |= {"labels": data.labels, "testing": data.testing}
    if data.clients is not None:
        sample_arrays |= {"clients": data.clients, "client_names": data.client_names}
    if data.targets is not None:  # regression targets, multi-label indicators or masks
        sample_arrays["targets"] = data.targets
    if data._identities is not None:
        sample_arrays["identities"] = data._identities
    if data._is_missing is not None:
        sample_arrays["is_missing"] = data._is_missing
    np.savez(folder / "rows.npz", **sample_arrays)
    metadata = replace(
        data.metadata, sha256=sha, earlier_sha256="" if earlier_sha == sha else earlier_sha
    )
    (folder / "facts.json").write_text(json.dumps(metadata._written()), "utf-8")


def _corrected_hash(sha: str, corrected: bool, revision: int) -> str:
    """Return the hash `sha` combined with the marks that the readers have set."""
    # Run IDs depend on the exact wording of the two texts.
    corrected_sha = hashing.hash_text(f"{sha} read anew") if corrected else sha
    if revision:
        return hashing.hash_text(f"{corrected_sha} revision {revision}")
    return corrected_sha


def _decode_to_file(file: Path, decoder: Decoder) -> np.ndarray:
    """Decode images into a .npy file in batches, and return the memory-mapped array."""
    num_images = len(decoder.encoded)
    width, height = decoder.size
    channels = 1 if decoder.grey and num_images > MANY_IMAGES else 3
    shape = (num_images, height, width, channels)
    needed_bytes = int(np.prod(shape))
    free_bytes = shutil.disk_usage(file.parent).free
    if needed_bytes > free_bytes:
        raise BadDataError(
            f"the decoded images need {decimal(needed_bytes)} but {root()} has "
            f"{decimal(free_bytes)} free; shrink them with data.image_size=64, or set "
            "XDG_CACHE_HOME to another disk"
        )
    if needed_bytes > address_space():
        raise BadDataError(
            f"the decoded images need {decimal(needed_bytes)}, more than the limit on address "
            "space (ulimit -v) allows; shrink them with data.image_size=64"
        )
    if width * height > LARGE_IMAGE_PIXELS and not decoder.side:
        advice = (
            f"images of {width}x{height} take {decimal(width * height * 3)} each; training "
            f"would be about {width * height // 64**2:,} times faster with data.image_size=64"
        )
        decoder.notes.append(Info(advice))
    with file.open("wb") as stream:
        header = {"descr": "|u1", "fortran_order": False, "shape": shape}
        np.lib.format.write_array_header_2_0(stream, header)
        try:
            for block in decoder.batches(channels):
                stream.write(block.data)
        except MemoryError:
            raise BadDataError(IMAGES_EXCEED_MEMORY) from None
    return map_array(file)


def read_metadata(folder: Path) -> DatasetMetadata:
    """Read a cached dataset's metadata, such as its classes and split sizes, from its folder."""
    return DatasetMetadata.of(json.loads((folder / "facts.json").read_text("utf-8")))


def read_client_names(folder: Path) -> list[str]:
    """Return the names of a cached dataset's natural clients."""
    with np.load(folder / "rows.npz", allow_pickle=False) as file:
        return list(map(str, file.get("client_names", ())))


def read(folder: Path) -> UserData:
    """Load a decoded dataset from its cache folder, memory-mapping the samples."""
    with np.load(folder / "rows.npz", allow_pickle=False) as file:
        sample_arrays = dict(file)
    items = map_array(folder / "items.npy")
    return UserData(
        metadata=read_metadata(folder),
        items=Texts(items, sample_arrays["ends"]) if "ends" in sample_arrays else items,
        labels=sample_arrays["labels"],
        clients=sample_arrays.get("clients"),
        testing=sample_arrays["testing"],
        targets=sample_arrays.get("targets"),
        client_names=sample_arrays.get("client_names", ()),
        _identities=sample_arrays.get("identities"),
        _is_missing=sample_arrays.get("is_missing"),
    )
