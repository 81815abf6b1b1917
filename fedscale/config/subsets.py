"""Count the samples of runs that use only a subset of their dataset.

`subset_of` derives the counts from a run's settings and warnings alone, so it also works on stored
results. `subset_note` and `log_subset` turn the counts into a message for the user.

A dataset consists of one or more source datasets, called domains. The settings `data.train_size`
and `data.test_size` give the number of samples to take from each domain.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from contextvars import ContextVar
from functools import cache, partial
from typing import Any, NamedTuple

from fedscale.core.containers.context import set_temporarily
from fedscale.data.base import Data
from fedscale.data.catalogue import CATALOGUE, Dataset, Domain
from fedscale.data.checks.sizes import ADJUSTED_SIZE, size_warnings
from fedscale.data.custom import loading

log = logging.getLogger(__name__)

_OPTIONS = {
    ("data.image_size" if field == "side" else f"data.{field}"): field
    for field in loading.ReadOptions._fields
    if field != "validation"  # This option is unrelated to the setting `data.validation`.
}
"""Maps each setting that controls how custom data is read to its field in `ReadOptions`.

For example, "data.label" maps to "label", and "data.image_size" maps to "side".
"""
SETTINGS = (
    "data.name", "data.sha256", "data.train_size", "data.test_size", "data.validation",
    *_OPTIONS,
)  # fmt: skip
"""The settings that determine a run's subset."""


class Count(NamedTuple):
    """How many samples of a split are used, and its full size. Unknown numbers are 0."""

    used: int = 0
    total: int = 0

    @property
    def partial(self) -> bool:
        """Whether some samples of the split may be left out."""
        return self.used > 0 and self.used != self.total


class Subset(NamedTuple):
    """The sample counts of a run that uses only a part of the dataset `name`."""

    name: str
    train: Count
    test: Count

    def counts(self, totals: bool = True) -> str:
        """Return a text such as "2,000 of 60,000 training and 500 of 10,000 test samples"."""
        parts = []
        for split, count in (("training", self.train), ("test", self.test)):
            if count.used:
                of_total = f" of {count.total:,}" if totals and count.used < count.total else ""
                parts.append(f"{count.used:,}{of_total} {split}")
        return f"{' and '.join(parts)} samples"

    def __str__(self) -> str:
        """Return the terminal's message about the subset."""
        return f"data.name={self.name}: a subset of {self.counts()} is used"


def subset_of(run: Mapping[str, Any]) -> Subset | None:
    """Return the subset that a run uses, or None if it uses its whole dataset.

    `run` holds the `SETTINGS` and, optionally, the run's `warnings`. Any of them may be missing.
    """
    settings = {key: value for key, value in run.items() if _is_set(value)}
    if "data.train_size" not in settings and "data.test_size" not in settings:
        return None
    name = str(settings.get("data.name", ""))
    domains = _domains(settings)
    train = _count(settings, domains, train=True)
    test = _count(settings, domains, train=False)
    if "data.validation" in settings or "data.folds" in settings:  # Training samples are scored.
        test = Count()
    if train.partial or test.partial:
        return Subset(loading.short_name(name), train, test)
    return None


def _is_set(value: Any) -> bool:
    """Return whether a setting has a value other than 0, "" or the NaN of an empty table cell."""
    is_not_nan = value == value  # Only NaN differs from itself.
    return bool(is_not_nan and value)


def _domains(settings: Mapping[str, Any]) -> tuple[Domain, ...]:
    """Return the sizes of a run's source datasets, or () if they are unknown on this machine."""
    # The built-in image datasets have no hash, and `CATALOGUE` lists their domains.
    if "data.sha256" not in settings:
        return CATALOGUE.get(settings.get("data.name", ""), ())
    options = {}
    for key, field in _OPTIONS.items():
        if key in settings:
            # A table may hold an integer as a float, so the value gets the type of its default.
            option_type = type(loading.ReadOptions._field_defaults[field])
            options[field] = option_type(settings[key])
    # The metadata is None unless this machine has already read the data with these options.
    metadata = loading.cached_metadata(settings["data.sha256"], loading.ReadOptions(**options))
    # Custom data is a single domain, whose name does not matter here.
    return (metadata.domain(name=""),) if metadata else ()


def _count(settings: Mapping[str, Any], domains: tuple[Domain, ...], train: bool) -> Count:
    """Return how many samples of the training or test set a run uses, and how many there are."""
    key = "train_size" if train else "test_size"
    requested_per_domain = int(settings.get(f"data.{key}", 0))  # 0 asks for the whole split
    total = sum(domain.size(train) for domain in domains)

    # If the run could not use the requested size, a warning lists the actual size of each domain:
    # "data.train_size=505: 500, 500 samples per domain are used". The pattern captures "500, 500".
    if warning := re.search(ADJUSTED_SIZE.format(key), settings.get("warnings", "")):
        actual_sizes = warning[1].split(",")
        return Count(sum(map(int, actual_sizes)), total)

    # Otherwise, `Domain.size` computes the actual size. It caps the request at the split's size and
    # rounds a subset down to a multiple of the class count. The request itself is reported if the
    # domains are unknown, or if it is below the class count, which `Domain.size` would reject.
    if not domains:
        return Count(requested_per_domain, total)
    if 0 < requested_per_domain < max(domain.classes for domain in domains):
        return Count(requested_per_domain, total)
    return Count(sum(domain.size(train, requested_per_domain) for domain in domains), total)


def subset_note(data: Data, dataset: Dataset | None = None) -> str:
    """Return the sample counts of a subset, or "" if the dataset is used whole."""
    settings = {key: getattr(data, key.removeprefix("data.")) for key in SETTINGS}
    # A subclass of `Data` may redeclare one of these settings for its own purposes, so the values
    # that the data is read with come from `read_options`.
    settings |= {key: getattr(data.read_options, name) for key, name in _OPTIONS.items()}
    settings["warnings"] = "; ".join(size_warnings(data, dataset)) if dataset else ""
    return str(subset_of(settings) or "")


# `cache` skips a call whose argument it has seen before, so each message is logged only once.
_log_once = cache(partial(log.warning, "%s"))
# Within a `printed_by` block, this variable holds the function that replaces `_log_once`.
_output = ContextVar[Callable[[str], object]]("output")


def log_subset(data: Data, dataset: Dataset | None = None) -> None:
    """Log the `subset_note` of `data`, unless it has already been logged."""
    log_note(subset_note(data, dataset))


def log_note(note: str) -> None:
    """Log a note about a run, unless it is empty or has already been logged."""
    if note:
        write = message_writer(default=_log_once)
        write(note)


def message_writer(default: Callable[[str], object]) -> Callable[[str], object]:
    """Return the function of the enclosing `printed_by` block, or else `default`."""
    return _output.get(default)


def printed_by(write: Callable[[str], object]) -> AbstractContextManager[None]:
    """Send a run's notes and warnings to `write`, since commands keep stderr for problems."""
    write_once: Callable[[str], object] = cache(write)
    return set_temporarily(_output, write_once)
