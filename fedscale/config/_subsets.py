"""Count the samples of runs that use only a subset of their dataset.

The counts follow from a run's settings and warnings, which every release has stored.

A dataset consists of one or more source datasets, called domains, and `data.train_size` and
`data.test_size` apply to each of them. `CATALOGUE` has the domains of the built-in datasets. Custom
data is identified by its content hash, `data.sha256`.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache, partial
from typing import Any, NamedTuple

from fedscale.data._sizes import ADJUSTED_SIZE, size_warnings
from fedscale.data.base import Data
from fedscale.data.catalogue import CATALOGUE, Dataset, Domain
from fedscale.data.custom import loading

log = logging.getLogger(__name__)

_OPTIONS = {
    f"data.{field.replace('side', 'image_size')}": field for field in loading.ReadOptions._fields
}
"""The settings that control how custom data is read → their fields in `ReadOptions`.

For example, "data.label" → "label". Only "data.image_size" → "side" has another name.
"""
SETTINGS = (
    "data.name", "data.sha256", "data.train_size", "data.test_size", "data.validation",
    *_OPTIONS,
)  # fmt: skip
"""The settings that determine a run's subset."""
_log_once = cache(partial(log.warning, "%s"))
"""Logs a message. The cache skips the call if the message has been logged before."""
_output = ContextVar[Callable[[str], object]]("output")
"""The function that prints messages instead of `_log_once`, within a `printed_by` block."""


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

    @property
    def remedy(self) -> str:
        """The settings that select the whole dataset."""
        splits = {"data.train_size=0": self.train, "data.test_size=0": self.test}
        return " ".join(setting for setting, count in splits.items() if count.partial)

    def __str__(self) -> str:
        """Return the terminal's message about the subset."""
        return (
            f"data.name={self.name}: a subset of {self.counts()} is used; set {self.remedy} to "
            "use the whole dataset"
        )


def subset_of(run: Mapping[str, Any]) -> Subset | None:
    """Return the subset that a run uses, or None if it uses its whole dataset.

    `run` holds the `SETTINGS` and, optionally, the run's `warnings`. Any of them may be missing.
    """
    # Drop the settings that are not set: 0, "", or a table's NaN, which differs from itself.
    run = {key: value for key, value in run.items() if value == value and value}
    if not run.keys() & {"data.train_size", "data.test_size"}:
        return None
    name = str(run.get("data.name", ""))
    domains = _domains(run)
    train = _count(run, domains, train=True)
    test = _count(run, domains, train=False)
    if "data.validation" in run:  # The test set is not used.
        test = Count()
    if train.partial or test.partial:
        return Subset(loading.short_name(name), train, test)
    return None


def _domains(run: Mapping[str, Any]) -> tuple[Domain, ...]:
    """Return the sizes of a run's source datasets, or () if they are unknown on this machine."""
    if "data.sha256" not in run:  # A built-in dataset
        return CATALOGUE.get(run.get("data.name", ""), ())
    defaults = loading.ReadOptions._field_defaults
    # A table may hold an integer as a float, so each option is converted to its default's type.
    options = {name: type(defaults[name])(run[key]) for key, name in _OPTIONS.items() if key in run}
    metadata = loading.cached_metadata(run["data.sha256"], loading.ReadOptions(**options))
    # Custom data is a single domain, whose name does not matter here.
    return (metadata.domain(name=""),) if metadata else ()


def _count(run: Mapping[str, Any], domains: tuple[Domain, ...], train: bool) -> Count:
    """Return how many samples of the training or test set a run uses, and how many there are."""
    key = "train_size" if train else "test_size"
    asked = int(run.get(f"data.{key}", 0))  # per domain; 0 asks for the whole split
    total = sum(domain.size(train) for domain in domains)
    # If the run could not use the requested size, its warning lists the actual ones, as in
    # "data.train_size=505: 500, 500 samples per domain are used". The match's group 1 is that list.
    if adjusted := re.search(ADJUSTED_SIZE.format(key), run.get("warnings", "")):
        return Count(sum(map(int, adjusted[1].split(","))), total)
    # `Domain.size` rejects a request for fewer samples than there are classes.
    if not domains or 0 < asked < max(domain.classes for domain in domains):
        return Count(asked, total)
    return Count(sum(domain.size(train, asked) for domain in domains), total)


def subset_note(data: Data, dataset: Dataset | None = None) -> str:
    """Return the sample counts of a subset and how to use the whole dataset; "" if it is whole."""
    run = {key: getattr(data, key.removeprefix("data.")) for key in SETTINGS}
    run |= {key: getattr(data.read_options, name) for key, name in _OPTIONS.items()}
    run["warnings"] = "; ".join(size_warnings(data, dataset)) if dataset else ""
    return str(subset_of(run) or "")


def log_subset(data: Data, dataset: Dataset | None = None) -> None:
    """Log the `subset_note` of `data`, unless it has already been logged."""
    if note := subset_note(data, dataset):
        write = _output.get(_log_once)
        write(note)


@contextmanager
def printed_by(write: Callable[[str], object]) -> Iterator[None]:
    """Send the messages of `log_subset` to `write`, since commands keep stderr for problems."""
    token = _output.set(cache(write))  # Each message is written once.
    try:
        yield
    finally:
        _output.reset(token)
