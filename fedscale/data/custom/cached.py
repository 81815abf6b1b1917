"""Content-addressed disk cache of decoded custom datasets, memory-mapped by all workers.

A cache entry is a folder with the samples (items.npy), the labels and other values per sample
(rows.npz) and the metadata (facts.json). `ensure_cached` writes an entry, and `read` loads it.

A dataset has up to three hashes:

- The hash of all of its files is known before they are parsed, so it names the entry's folder.
- The hash that runs record covers only the files that were read. It also changes if a bug fix
  changes how they are read.
- The hash that runs of earlier releases recorded covers the unread files too.

Symbolic links that are named after the last two hashes point to the entry's folder.
"""

from __future__ import annotations

import json
import logging
import os
import shutil
import tempfile
import uuid
from collections.abc import Callable
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import numpy as np

from fedscale.data import sources
from fedscale.data._process_memory import address_space
from fedscale.data.custom import hashing
from fedscale.data.custom.conversion import convert_splits
from fedscale.data.custom.decoding import Decoder
from fedscale.data.custom.mapped import map_array
from fedscale.data.custom.metadata import DatasetMetadata, ReadOptions, UserData
from fedscale.data.custom.table import NO_CLIENTS, NOT_A_FOLDER, BadDataError, Info, RawSplit
from fedscale.data.custom.texts import Texts
from fedscale.data.custom.values import TEXT_NOT_IMAGES, resize_to_square

log = logging.getLogger(__name__)

CACHE_VERSION = "18"
"""Cache version. Increment it whenever the same files would be read differently."""
MANY_IMAGES = 5_000
"""Number of images above which decoding is announced, and grayscale is stored as one channel."""
LARGE_IMAGE_PIXELS = 256 * 256
"""Pixels per image above which the user is advised to set `data.image_size`."""


def root() -> Path:
    """Return the cache folder for custom datasets."""
    return sources.cache_directory() / "own"


def entry_path(sha: str, options: ReadOptions) -> Path:
    """Return the cache folder for the dataset with this content hash and these read options."""
    # `label` and `text` are the column names that the user has chosen, or "".
    columns = f"{options.label}\n{options.text}" if options.text else options.label
    columns_tag = hashing.hash_text(columns)[:8] if columns else ""
    option_tags = ""
    if options.amounts:  # Integer labels are regression targets.
        option_tags += "amounts"
    if options.masks:  # The labels are segmentation masks.
        option_tags += "masks"
    if any(options._encoding):  # This is the pair (data.mask_classes, data.mask_ignore).
        option_tags += hashing.hash_text("\n".join(options._encoding))[:16]
    if options.client:
        option_tags += f"client{hashing.hash_text(options.client)[:8]}"
    if options.layout:
        option_tags += f"layout{hashing.hash_text(options.layout)[:16]}"
    image_size_tag = str(options.side or "")  # `side` is 0 if images keep their size.
    tags = [CACHE_VERSION, sha[:32], columns_tag, image_size_tag, option_tags]
    return root() / "-".join(filter(None, tags))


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
        read: parses the training and test splits; it is called only on a cache miss.
        natural: whether the run uses the dataset's own (natural) division into clients.
        hash_read: returns the hash of the files with the given paths, if the dataset is a folder.
    """
    from filelock import FileLock

    # Some datasets have `two_readings`: their outer folders are clients in a run with natural
    # clients, and classes in any other run. The reading as clients then has an entry of its own.
    usual_entry = Path(f"{entry_path(sha, options)}.files")
    natural_entry = Path(f"{entry_path(sha, options)}.natural")
    if natural and (natural_entry / "facts.json").is_file():
        return _link_by_hash(natural_entry, options)
    if (usual_entry / "facts.json").is_file():
        needs_natural_entry = natural and read_metadata(usual_entry).two_readings
        if not needs_natural_entry:
            return _link_by_hash(usual_entry, options)

    train, test = read()
    folder = natural_entry if natural and train.two_readings else usual_entry
    sha_of_read_files = sha
    if hash_read:
        read_paths = (train.files | test.files) if test else train.files
        sha_of_read_files = hash_read(read_paths)
    _reject_unused_options(options, train)
    try:
        folder.parent.mkdir(parents=True, exist_ok=True)
        with FileLock(folder.parent / f".{folder.name}.lock"):
            if not folder.is_dir():  # another process may have written it in the meantime
                # Remove partial entries left by killed processes.
                for left_over in folder.parent.glob(f".{folder.name}.*.part"):
                    shutil.rmtree(left_over)
                # The entry is written elsewhere and renamed, so it appears only when complete.
                with tempfile.TemporaryDirectory(".part", f".{folder.name}.", root()) as scratch:
                    complete = Path(scratch) / "complete"
                    complete.mkdir()
                    _write(
                        complete,
                        name,
                        options,
                        train,
                        test,
                        sha_of_read_files=sha_of_read_files,
                        sha_of_all_files=sha,
                    )
                    os.rename(complete, folder)
    except OSError as error:
        raise BadDataError(
            f"cannot write the cache of decoded datasets in {folder.parent} "
            f"({error.strerror or error}); set XDG_CACHE_HOME to a writable folder"
        ) from None
    return _link_by_hash(folder, options)


def _reject_unused_options(options: ReadOptions, train: RawSplit) -> None:
    """Raise a BadDataError for a setting that the reader has not used, as recorded in `train`."""
    if options.layout and not train.layout:
        raise BadDataError(NOT_A_FOLDER.format(options.layout))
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


def _link_by_hash(folder: Path, options: ReadOptions) -> DatasetMetadata:
    """Return a cached dataset's metadata, and make the dataset findable by its recorded hash.

    Each hash that a run may have recorded gets a symbolic link to `folder`. The link replaces any
    link to an older folder, whose warnings about unread files may be out of date.
    """
    metadata = read_metadata(folder)
    for sha in metadata._hashes:  # the recorded hash, and that of earlier releases if it differs
        link = entry_path(sha, options)
        if not link.is_symlink() or link.readlink().name != folder.name:
            # The link is created under a temporary name and renamed, which is atomic.
            new = link.with_name(f".{link.name}.{uuid.uuid4().hex}")
            new.symlink_to(folder.name)
            new.replace(link)
    return metadata


def _write(
    folder: Path,
    name: str,
    options: ReadOptions,
    train: RawSplit,
    test: RawSplit | None,
    *,
    sha_of_read_files: str,
    sha_of_all_files: str,
) -> None:
    """Convert the parsed splits, and write the three files of a cache entry into `folder`."""
    rows: dict[str, Any] = {}  # the arrays of rows.npz

    def store(items: np.ndarray | Decoder | Texts) -> np.ndarray | Texts:
        """Write the samples to items.npy. `convert_splits` calls this and keeps the result."""
        if isinstance(items, Decoder):  # images that have not been decoded yet
            return _decode_to_file(folder / "items.npy", name, items)
        if isinstance(items, Texts):
            if options.side:
                raise BadDataError(TEXT_NOT_IMAGES.format(options.side))
            np.save(folder / "items.npy", items.content)
            rows["ends"] = items.ends  # where each text ends in the concatenated bytes
            return items
        np.save(
            folder / "items.npy", resize_to_square(items, options.side) if options.side else items
        )
        return map_array(folder / "items.npy")

    data, corrected = convert_splits(
        train, test, store, options.text, options.amounts, options.side, options._encoding
    )
    # `corrected` and `data.revision` say whether a bug fix has changed how these files are read.
    sha = _corrected_hash(sha_of_read_files, corrected, data.revision)
    # Earlier releases identified the data by the hash of all files, including unread ones.
    earlier = _corrected_hash(sha_of_all_files, corrected, data.revision)

    # `testing` is a Boolean mask that marks the test samples.
    rows |= {"labels": data.labels, "testing": data.testing}
    if data.clients is not None:
        rows |= {"clients": data.clients, "client_names": data.client_names}
    if data.targets is not None:  # regression targets, multi-label indicators or masks
        rows["targets"] = data.targets
    np.savez(folder / "rows.npz", **rows)
    metadata = replace(data.metadata, sha256=sha, earlier_sha256="" if earlier == sha else earlier)
    (folder / "facts.json").write_text(json.dumps(asdict(metadata)), "utf-8")


def _corrected_hash(sha: str, corrected: bool, revision: int) -> str:
    """Return a new hash if a bug fix affects the data, so that runs on misread data are not reused.

    `corrected` says that early releases misread the data. `revision` is the number of the latest
    correction to the readers that affects these files, or 0 if there is none.
    """
    # Released run IDs depend on the exact wording of both texts.
    sha = hashing.hash_text(f"{sha} read anew") if corrected else sha
    return hashing.hash_text(f"{sha} revision {revision}") if revision else sha


def _decode_to_file(file: Path, name: str, decoder: Decoder) -> np.ndarray:
    """Decode images into a .npy file in batches, and return the memory-mapped array."""
    count = len(decoder.encoded)
    width, height = decoder.size
    channels = 1 if decoder.grey and count > MANY_IMAGES else 3
    shape = (count, height, width, channels)
    size = int(np.prod(shape))
    free = shutil.disk_usage(file.parent).free
    if size > free:
        raise BadDataError(
            f"the decoded images need {size / 1e9:.1f} GB but {root()} has {free / 1e9:.1f} GB "
            "free; shrink them with data.image_size=64, or set XDG_CACHE_HOME to another disk"
        )
    if size > address_space():
        raise BadDataError(
            f"the decoded images need {size / 1e9:.1f} GB, more than the limit on address space "
            "(ulimit -v) allows; shrink them with data.image_size=64"
        )
    if count > MANY_IMAGES:
        log.warning(
            "data.name=%s: decoding %s images once into the cache (%.1f GB in %s)",
            name, f"{count:,}", size / 1e9, root(),
        )  # fmt: skip
    if width * height > LARGE_IMAGE_PIXELS and not decoder.side:
        advice = (
            f"images of {width}x{height} take {width * height * 3 / 1e6:.1f} MB each; training "
            f"would be about {width * height // 64**2:,} times faster with data.image_size=64"
        )
        decoder.notes.append(Info(advice))
    with file.open("wb") as stream:
        header = {"descr": "|u1", "fortran_order": False, "shape": shape}
        np.lib.format.write_array_header_2_0(stream, header)
        for block in decoder.batches(channels):
            stream.write(block.data)
    return map_array(file)


def read_metadata(folder: Path) -> DatasetMetadata:
    """Read a cached dataset's metadata, such as its classes and split sizes, from its folder."""
    return DatasetMetadata.of(json.loads((folder / "facts.json").read_text("utf-8")))


def _read_client_names(folder: Path) -> list[str]:
    with np.load(folder / "rows.npz", allow_pickle=False) as file:
        return list(map(str, file.get("client_names", ())))


def read(folder: Path) -> UserData:
    """Load a decoded dataset from its cache folder, memory-mapping the samples."""
    with np.load(folder / "rows.npz", allow_pickle=False) as file:
        rows = dict(file)
    items = map_array(folder / "items.npy")
    return UserData(
        metadata=read_metadata(folder),
        items=Texts(items, rows["ends"]) if "ends" in rows else items,
        labels=rows["labels"],
        clients=rows.get("clients"),
        testing=rows["testing"],
        targets=rows.get("targets"),
        client_names=rows.get("client_names", ()),
    )
