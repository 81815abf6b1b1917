"""Compare a dataset's clients with each other, to find what their exports code differently.

A site is a client that is large enough to compare, such as a hospital. For example, one site may
code a diagnosis as 0/1 and another as 1/2, or give heights in metres instead of centimetres.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterator
from itertools import combinations
from typing import Any, NamedTuple

import numpy as np

from fedscale.data import partitioning
from fedscale.data.custom._split_names import split_words
from fedscale.data.custom.labels import EncodedLabels
from fedscale.data.custom.table import RawSplit, join_first
from fedscale.data.custom.values import Samples

_MAX_SITES = 100
"""More clients than this are users or devices, whose data comes from one export."""
_MIN_ROWS = 10
"""Smaller clients lack classes and values by chance."""
_MAX_ROWS = 2_000
"""The number of evenly spaced rows per client whose features are compared."""
_MAX_CODINGS = 3
"""More sets of classes than this indicate label skew, not different codes."""
_SCALE_RATIO = 50
"""The ratio of two clients' interquartile ranges that suggests different units."""
_MAX_CODES = 4
"""A numeric column with more values than this at a client is a measurement, not a code."""
_RECORD_NUMBER = re.compile(
    r"(patient|subject|record|case|sample|mrn)[\W_]*(no|nr|number)?\.?", re.I
)


class _Findings(NamedTuple):
    """The result of comparing one column across the sites."""

    is_id: bool
    """Whether the column numbers the rows or records."""
    difference: str
    """How two sites differ in their units or codes, or ""."""
    distinct: list[frozenset[Any]]
    """The values that occur at each site."""


def dropped_clients_note(owners: np.ndarray, clients: np.ndarray) -> str:
    """Return a warning if the held-out test set took all samples of some clients, or else ""."""
    # Both arrays hold each sample's client number: `owners` before the clients without training
    # samples were removed, and `clients` after.
    total = int(owners.max()) + 1
    dropped = total - int(clients.max()) - 1
    if not dropped:
        return ""
    return (
        f"{dropped:,} of {total:,} clients do not train, because all their samples are held out "
        "for testing; provide a test set, or mark its rows in a column named split"
    )


def compare_sites(
    train: RawSplit, samples: Samples, labels: EncodedLabels, clients: np.ndarray, names: np.ndarray
) -> Iterator[str]:
    """Yield warnings about clients' names, label codes and columns.

    Args:
        train: the raw training split.
        samples, labels, clients: the converted samples of all splits, with their client indices.
        names: the name of each client.
    """
    if train.built_in or not 1 < len(names) <= _MAX_SITES:
        return
    like_splits = [name for name in map(str, names) if split_words(name)]
    if like_splits and "{client}" not in train.layout:  # File names were already reviewed.
        yield f"these clients are named like splits, but are trained on: {join_first(like_splits)}"
    owned = np.flatnonzero(clients >= 0)  # The samples of a shared test set have no client.
    sites = {}  # the rows of each client that is large enough, by its name
    for group in partitioning.group_rows(clients[owned]):
        rows = owned[group]
        if len(rows) >= _MIN_ROWS:
            name = names[clients[rows[0]]]
            sites[str(name)] = rows
    if len(sites) < 2:
        return
    if labels.targets is None:  # The labels are classes.
        classes = {
            site: frozenset(labels.names[number] for number in np.unique(labels.numbers[rows]))
            for site, rows in sites.items()
        }
        if difference := _different_codes(classes):
            yield (
                f"the clients may code their labels differently: {difference}; these are "
                f"{len(labels.names)} classes, so use the same codes if they mean the same"
            )
    if samples.names and isinstance(samples.items, np.ndarray) and samples.items.ndim == 2:
        yield from _compare_columns(samples, sites)


def _different_codes(values: dict[str, frozenset[str]]) -> str:
    """Describe two sites whose sets of values look like two codings of the same thing, or ""."""
    # Reversing makes the first site with a set of values overwrite the later ones.
    site_with = {codes: site for site, codes in reversed(values.items())}
    # A proper subset of another site's values is label skew, not another coding.
    codings = [
        codes for codes in reversed(site_with) if not any(codes < other for other in site_with)
    ]
    if len(codings) > _MAX_CODINGS:
        return ""
    for first, second in combinations(codings, 2):
        has_several_values = max(len(first), len(second)) > 1
        is_recoded = len(codings) == 2 and len(first) == len(second)  # as 0, 1 beside 1, 2
        if has_several_values and (is_recoded or first.isdisjoint(second)):
            return " but ".join(
                f"{site_with[codes]} has {join_first(sorted(codes), 4)}"
                for codes in (first, second)
            )
    return ""


def _compare_columns(samples: Samples, sites: dict[str, np.ndarray]) -> Iterator[str]:
    """Yield warnings about a table's columns that identify rows or clients, or differ in coding."""
    tables = {}  # a sample of each site's rows
    for site, rows in sites.items():
        stride = math.ceil(len(rows) / _MAX_ROWS)
        tables[site] = samples.items[rows[::stride]]
    identifiers = []
    differences = []
    start = 0  # The column's first feature; a categorical column has one per category.
    for column in samples.preprocessing.get("columns", ()):
        categories = column["categories"]
        if categories is None:
            findings = _compare_numeric(column, start, samples, sites, tables)
            start += 1
        else:
            findings = _compare_categorical(categories, start, tables)
            start += len(categories)

        is_constant_per_site = all(len(found) == 1 for found in findings.distinct)
        identifies_sites = is_constant_per_site and len(set(findings.distinct)) == len(sites)
        if findings.is_id or identifies_sites:
            identifiers.append(column["name"])
        elif findings.difference:
            differences.append(f"{column['name']} ({findings.difference})")
    if identifiers:
        yield (
            f"these columns identify rows or clients, but are used as features: "
            f"{join_first(identifiers)}; remove them, or end their names with _id"
        )
    if differences:
        listed = join_first(differences)
        yield f"these columns may have other units or codes at some clients: {listed}"


def _compare_numeric(
    column: dict[str, Any],
    feature: int,
    samples: Samples,
    sites: dict[str, np.ndarray],
    tables: dict[str, np.ndarray],
) -> _Findings:
    """Compare the numeric column at the index `feature`, as a measurement or as a code.

    `sites` has the indices of all of a site's `samples`, and `tables` the features of some of them.
    """
    values = {site: table[:, feature] for site, table in tables.items()}
    is_date = column["origin"] is not None  # Consecutive days are no row numbers.
    is_id = not is_date and all(
        _are_row_numbers(samples.items[rows, feature]) for rows in sites.values()
    )
    distinct = [frozenset(numbers.tolist()) for numbers in values.values()]
    if max(map(len, distinct)) > _MAX_CODES:
        is_id |= bool(_RECORD_NUMBER.fullmatch(column["name"]))
        return _Findings(is_id, _different_units(values), distinct)
    codes = {site: _integers(numbers) for site, numbers in values.items()}
    codes = {site: found for site, found in codes.items() if found}
    return _Findings(is_id, _different_codes(codes), distinct)


def _compare_categorical(
    categories: list[str], start: int, tables: dict[str, np.ndarray]
) -> _Findings:
    """Compare the column whose one-hot features begin at the index `start` of each site's table."""
    present: dict[str, frozenset[str]] = {}
    for site, table in tables.items():
        occurs = table[:, start : start + len(categories)].any(0)
        present[site] = frozenset(np.compress(occurs, categories))
    distinct = list(present.values())
    return _Findings(is_id=False, difference=_different_codes(present), distinct=distinct)


def _integers(values: np.ndarray) -> frozenset[str]:
    """Return a column's distinct codes, without the mean that replaces missing values."""
    return frozenset(f"{value:g}" for value in np.unique(values) if value % 1 == 0)


def _are_row_numbers(values: np.ndarray) -> bool:
    """Return whether a client's values count its rows. Its test rows may repeat the numbers."""
    distinct = np.unique(values)
    is_consecutive = bool((np.diff(distinct) == 1).all())
    return is_consecutive and len(distinct) >= max(_MIN_ROWS, 0.7 * len(values))


def _different_units(columns: dict[str, np.ndarray]) -> str:
    """Describe two sites whose values of a column are on different scales, or return ""."""
    varying = {site: values for site, values in columns.items() if len(np.unique(values)) > 2}
    if len(varying) < 2:
        return ""
    low = min(varying, key=lambda site: varying[site].max())
    high = max(varying, key=lambda site: varying[site].min())
    gap = varying[high].min() - varying[low].max()
    # A gap that is wider than one of the two ranges suffices as evidence. Otherwise, `low` and
    # `high` become the sites with the smallest and the largest interquartile range.
    if gap <= min(np.ptp(varying[low]), np.ptp(varying[high])):
        spreads = {}
        for site, values in varying.items():
            lower, upper = np.percentile(values, [25, 75])
            spreads[site] = upper - lower
        low = min(spreads, key=spreads.__getitem__)
        high = max(spreads, key=spreads.__getitem__)
        if not 0 < _SCALE_RATIO * spreads[low] < spreads[high]:
            return ""
    return " but ".join(
        f"{site} has {varying[site].min():.3g} to {varying[site].max():.3g}" for site in (low, high)
    )
