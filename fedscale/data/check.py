"""Verify that the files of built-in datasets are present, complete and readable.

`CATALOGUE` maps each dataset to its domains, the source datasets that it combines. `SOURCES`
describes the files of each source that has to be downloaded, and `NAMED` maps the names of the
built-in tables and texts to their sources.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from fedscale.data import catalogue, sources, synthetic
from fedscale.data.catalogue import CATALOGUE, Domain
from fedscale.data.custom._named import NAMED
from fedscale.data.download import _algorithm, checksums
from fedscale.data.formats import RawSplit, read_decompressed
from fedscale.data.layouts import SOURCES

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
    domains = []
    for given in names:
        if given == synthetic.NAME:
            raise ValueError(
                f"NAME={given}: this dataset has no files to download or check, because it is "
                f"generated on demand; use data.name={given} directly in a run"
            )
        name = NAMED[given].source if given in NAMED else given
        if name not in NAMES:
            raise ValueError(
                f"NAME={name}: there is no built-in dataset with this name; choose from "
                f"{', '.join(NAMES)}"
            )
        if name in CATALOGUE:
            is_composite = len(CATALOGUE[name]) > 1
            for domain in CATALOGUE[name]:
                label = f"{name}/{domain.name}" if is_composite else name
                domains.append((label, domain))
        else:
            source = SOURCES[name]
            # A source on its own has no default training and test sizes, so both are 0.
            domains.append((name, Domain(name, source.classes, 0, 0, source.about)))
    return domains


def check(names: Sequence[str]) -> Iterator[CheckResult]:
    """Verify the local files of built-in datasets, yielding one result per source dataset.

    This opens every image, and checks the image counts, that no class is empty, and any known
    checksums. Nothing is downloaded. One split is in memory at a time (at most about 1.2 GB).

    Raises:
        ValueError: a name is unknown.
    """
    for label, domain in domains(names):
        yield _check_domain(label, domain)


def _check_domain(label: str, domain: Domain) -> CheckResult:
    """Verify one source dataset, and report the result under the display name `label`."""
    if domain.name not in SOURCES:  # It is bundled, so it needs no download.
        return _check_images(label, domain, folder=None)
    folder = sources.find(domain.name)
    if folder is None:
        return CheckResult(label, ok=False, text=f"missing: {sources.how_to_get(domain.name)}")
    if SOURCES[domain.name].read is None:  # Only image datasets have this reader.
        return _check_files(label, domain.name, folder)
    return _check_images(label, domain, folder)


def _check_files(label: str, name: str, folder: Path) -> CheckResult:
    """Verify the checksums and the size of a dataset that has no image reader."""
    algorithm, wrong = _verify_checksums(name, folder)
    problem = f"{algorithm} mismatch" if wrong else sources.size_problem(name, folder)
    if problem:
        text = problem
    elif algorithm:
        text = f"ok: {algorithm} verified"
    elif SOURCES[name].rows:  # The published number of rows is known.
        text = "ok: size verified"
    else:
        text = "ok"
    return CheckResult(label, ok=not problem, text=f"{text}, in {folder}")


def _check_images(label: str, domain: Domain, folder: Path | None) -> CheckResult:
    """Read both splits of an image dataset. A bundled dataset has no `folder`."""
    problems: list[str] = []
    summaries = []
    for train in (True, False):
        try:
            images = catalogue.read(domain, train)
        except catalogue.DataUnavailableError as error:
            return CheckResult(label, ok=False, text=str(error))
        needed = domain.size(train)  # The number of images that a run uses by default
        summary, missing = _describe_split(domain, train, images)
        problems += missing
        if shortage := catalogue.describe_shortage(domain, train, needed, images):
            problems.append(shortage)
        # Small classes are no failure, but they shrink the class-balanced subset of a run.
        if not missing and (note := catalogue.describe_imbalance(domain, train, needed, images)):
            summary += f", of which a balanced subset has {note}"
        summaries.append(summary)
    text = f"{', '.join(summaries)}; "
    if folder is None:
        text += "ships with fedscale and the packages it depends on"
    else:
        algorithm, wrong = _verify_checksums(domain.name, folder)
        problems += [f"{file} has the wrong {algorithm}" for file in wrong]
        if algorithm and not wrong:
            text += f"{algorithm} verified, "
        text += f"in {folder}"
    if problems:
        return CheckResult(label, ok=False, text=f"{'; '.join(problems)}: {text}")
    return CheckResult(label, ok=True, text=f"ok: {text}")


def _describe_split(domain: Domain, train: bool, split: RawSplit) -> tuple[str, list[str]]:
    """Return a summary of a split's size, resolution and classes, and a list of problems.

    The list is empty unless the split has fewer images than the official dataset.
    """
    images, labels, file_count = split
    name = "train" if train else "test"
    counts = np.bincount(labels, minlength=domain.classes)
    low = int(counts.min())
    high = int(counts.max())
    per_class = f"{low:,}" if low == high else f"{low:,} to {high:,}"
    text = (
        f"{name} {len(labels):,} ({images.shape[2]}x{images.shape[1]}, {domain.classes} classes of "
        f"{per_class})"
    )
    if file_count > len(labels):
        text += f" plus {file_count - len(labels)} unreadable files"
    published = 0
    if domain.name in SOURCES:
        published = SOURCES[domain.name].published[0 if train else 1]
    missing = published - len(labels)
    return text, [f"{name} lacks {missing:,} of {published:,} images"] if missing > 0 else []


def _verify_checksums(name: str, folder: Path) -> tuple[str, list[str]]:
    """Return the kind of a dataset's checksums ("" without any), and the files that fail them."""
    # A source's `kind` is the name under which its download is listed.
    known = checksums(SOURCES[name].kind)
    # `known` maps file names to digests, and the first digest tells the hash function of all.
    algorithm = next(map(_algorithm, known.values()), "")

    def digest_of(file: str) -> str:
        try:
            content = read_decompressed(folder / file)
        except FileNotFoundError:  # A local copy may have other shards than the download.
            return ""
        return hashlib.new(algorithm.lower(), content, usedforsecurity=False).hexdigest()

    return algorithm, [file for file, digest in known.items() if digest_of(file) != digest]
