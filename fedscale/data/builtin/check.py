"""Verify that the files of built-in datasets are present, complete and readable.

A built-in dataset combines one or more source datasets, its domains, and `check` verifies each of
them separately. Images are verified by reading them all. Tables and texts are verified by their
checksums and numbers of rows.
"""

from __future__ import annotations

import hashlib
import os
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from fedscale.data import catalogue
from fedscale.data.builtin import sources, synthetic
from fedscale.data.builtin.download import checksums, hash_algorithm
from fedscale.data.builtin.formats import RawSplit, read_decompressed
from fedscale.data.builtin.layouts import SOURCES
from fedscale.data.catalogue import CATALOGUE, Domain
from fedscale.data.custom.named import NAMED

# `CATALOGUE` maps each image dataset to its domains. `SOURCES` describes the files of each source
# dataset that has to be downloaded.
NAMES = (*CATALOGUE, *(name for name in SOURCES if name not in CATALOGUE))
"""Names accepted by `fedscale data fetch` and `check`: all datasets and their individual
sources."""


@dataclass(frozen=True)
class CheckResult:
    """The outcome of verifying one source dataset's files, with a one-line description."""

    name: str
    ok: bool
    text: str


def domains(names: Sequence[str]) -> list[tuple[str, Domain]]:
    """Expand built-in dataset names into (display name, `Domain`) pairs, one per source dataset.

    Raises:
        ValueError: an unknown name; lists the known ones.
    """
    return [pair for given in names for pair in _domains_of(_known_name(given))]


def _known_name(given: str) -> str:
    """Return the entry of `NAMES` that a name from the user refers to, or raise a ValueError."""
    if given == synthetic.NAME:
        raise ValueError(
            f"NAME={given}: this dataset has no files to download or check, because it is "
            f"generated on demand; use data.name={given} directly in a run"
        )
    # `NAMED` has the built-in tables and texts. Several of them may be read from the same source.
    name = NAMED[given].source if given in NAMED else given
    if name not in NAMES and os.path.exists(given):
        raise ValueError(
            f"NAME={given}: this command is for built-in datasets; to check your own files, run "
            f"`fedscale data show {shlex.quote(given)}`"
        )
    if name not in NAMES:
        raise ValueError(
            f"NAME={name}: there is no built-in dataset with this name; choose from "
            f"{', '.join(NAMES)}"
        )
    return name


def _domains_of(name: str) -> list[tuple[str, Domain]]:
    """Return the (display name, `Domain`) pairs of one entry of `NAMES`."""
    if name not in CATALOGUE:
        source = SOURCES[name]
        # A source on its own has no default training and test sizes, so both are 0.
        return [(name, Domain(name, source.classes, 0, 0, source.about))]
    is_composite = len(CATALOGUE[name]) > 1
    return [
        (f"{name}/{domain.name}" if is_composite else name, domain) for domain in CATALOGUE[name]
    ]


def check(names: Sequence[str]) -> Iterator[CheckResult]:
    """Verify the local files of built-in datasets, yielding one result per source dataset.

    This opens every image, and checks the image counts, that no class is empty, and any known
    checksums. Nothing is downloaded. One split is in memory at a time (at most about 1.2 GB).

    Raises:
        ValueError: a name is unknown.
    """
    for display_name, domain in domains(names):
        yield _check_domain(display_name, domain)


def _check_domain(display_name: str, domain: Domain) -> CheckResult:
    """Verify one source dataset, and report the result under `display_name`."""
    if domain.name not in SOURCES:  # It is bundled, so it needs no download.
        return _check_images(display_name, domain, folder=None)
    folder = sources.find(domain.name)
    if folder is None:
        return CheckResult(
            display_name, ok=False, text=f"missing: {sources.how_to_get(domain.name)}"
        )
    if SOURCES[domain.name].read is None:  # Only image datasets have this reader.
        return _check_files(display_name, domain.name, folder)
    return _check_images(display_name, domain, folder)


def _check_files(display_name: str, name: str, folder: Path) -> CheckResult:
    """Verify the checksums and the number of rows of a dataset of tables or texts."""
    algorithm, wrong_files = _verify_checksums(name, folder)
    has_checksums = bool(algorithm)
    # `size_problem` returns a message if the number of rows is wrong, and otherwise "".
    problem = f"{algorithm} mismatch" if wrong_files else sources.size_problem(name, folder)
    if problem:
        text = problem
    elif has_checksums:
        text = f"ok: {algorithm} verified"
    elif SOURCES[name].rows:  # The published number of rows is known.
        text = "ok: size verified"
    else:
        text = "ok"
    return CheckResult(display_name, ok=not problem, text=f"{text}, in {folder}")


def _check_images(display_name: str, domain: Domain, folder: Path | None) -> CheckResult:
    """Read both splits of an image dataset. A bundled dataset has no `folder`."""
    problems: list[str] = []
    summaries = []
    for train in (True, False):
        try:
            split = catalogue.read(domain, train)
        except catalogue.DataUnavailableError as error:
            return CheckResult(display_name, ok=False, text=str(error))
        default_size = domain.size(train)
        summary = _describe_split(domain, train, split)
        # Each of the next three checks returns a message, or "" if it finds nothing.
        if incomplete := _describe_missing_images(domain, train, split):
            problems.append(incomplete)
        # A shortage means that the split has fewer than `default_size` images, or an empty class.
        if shortage := catalogue.describe_shortage(domain, train, default_size, split):
            problems.append(shortage)
        # Small classes are no failure, but they shrink the class-balanced subset of a run.
        imbalance = catalogue.describe_imbalance(domain, train, default_size, split)
        if imbalance and not incomplete:
            summary += f", of which a balanced subset has {imbalance}"
        summaries.append(summary)
    location, checksum_problems = _check_location(domain.name, folder)
    problems += checksum_problems
    text = f"{', '.join(summaries)}; {location}"
    if problems:
        return CheckResult(display_name, ok=False, text=f"{'; '.join(problems)}: {text}")
    return CheckResult(display_name, ok=True, text=f"ok: {text}")


def _check_location(name: str, folder: Path | None) -> tuple[str, list[str]]:
    """Return where an image dataset lies, and a message for each file with a wrong checksum."""
    if folder is None:
        return "ships with fedscale and the packages it depends on", []
    algorithm, wrong_files = _verify_checksums(name, folder)
    has_checksums = bool(algorithm)
    if has_checksums and not wrong_files:
        return f"{algorithm} verified, in {folder}", []
    return f"in {folder}", [f"{file} has the wrong {algorithm}" for file in wrong_files]


def _describe_split(domain: Domain, train: bool, split: RawSplit) -> str:
    """Return a summary such as "train 60,000 (28x28, 10 classes of 6,000)"."""
    images, labels, file_count = split  # `images` has the shape (N, height, width, 3).
    split_name = "train" if train else "test"
    counts = np.bincount(labels, minlength=domain.classes)
    low = int(counts.min())
    high = int(counts.max())
    per_class = f"{low:,}" if low == high else f"{low:,} to {high:,}"
    text = (
        f"{split_name} {len(labels):,} ({images.shape[2]}x{images.shape[1]}, "
        f"{domain.classes} classes of {per_class})"
    )
    if file_count > len(labels):
        text += f" plus {file_count - len(labels)} unreadable files"
    return text


def _describe_missing_images(domain: Domain, train: bool, split: RawSplit) -> str:
    """Return a message if a split has fewer images than the official dataset, and otherwise ""."""
    if domain.name not in SOURCES:
        return ""
    # `published` is the pair of official training and test sizes, or (0, 0) if they are unknown.
    published = SOURCES[domain.name].published[0 if train else 1]
    missing = published - len(split.labels)
    if missing <= 0:
        return ""
    split_name = "train" if train else "test"
    return f"{split_name} lacks {missing:,} of {published:,} images"


def _verify_checksums(name: str, folder: Path) -> tuple[str, list[str]]:
    """Return the hash algorithm of a dataset's checksums, and the files that fail them.

    The algorithm is "SHA256" or "MD5", or "" if the dataset has no known checksums.
    """
    download_name = SOURCES[name].kind
    digest_by_file = checksums(download_name)
    if not digest_by_file:
        return "", []
    # All files use the same algorithm, which `hash_algorithm` infers from the length of a digest.
    algorithm = hash_algorithm(next(iter(digest_by_file.values())))

    def digest_of(file: str) -> str:
        """Return a file's digest. A missing file gives "", and so fails its checksum."""
        try:
            content = read_decompressed(folder / file)
        except FileNotFoundError:  # A local copy may have other shards than the download.
            return ""
        return hashlib.new(algorithm.lower(), content, usedforsecurity=False).hexdigest()

    return algorithm, [file for file, digest in digest_by_file.items() if digest_of(file) != digest]
