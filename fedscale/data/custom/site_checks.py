"""Compare a dataset's clients with each other, to find what their exports code differently.

A site is a client that is large enough to compare, such as a hospital. For example, one site may
code a diagnosis as 0/1 and another as 1/2, or give heights in metres instead of centimetres.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from itertools import combinations

import numpy as np

from fedscale.data.custom.folders.split_names import (
    ROLES,
    names_both_splits,
    split_words,
    whole_split,
)
from fedscale.data.custom.labels import EncodedLabels
from fedscale.data.custom.table import BadDataError, RawSplit, join_first
from fedscale.data.custom.values import Samples
from fedscale.data.partition import partitioning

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


def dropped_clients_note(owners: np.ndarray, clients: np.ndarray) -> str:
    """Return a warning if the held-out test set took all samples of some clients, or else ""."""
    # Both arrays hold each sample's client number: `owners` before the clients without training
    # samples were removed, and `clients` after. Each numbers its clients consecutively from 0.
    total = int(owners.max()) + 1
    remaining = int(clients.max()) + 1
    dropped = total - remaining
    if not dropped:
        return ""
    return (
        f"{dropped:,} of {total:,} clients do not train, because all their samples are held out "
        "for testing; provide a test set, or mark its rows in a column named split"
    )


def refuse_splits_as_clients(train: RawSplit, names: np.ndarray) -> None:
    """Raise a BadDataError if clients have the names of splits, so that test rows would train."""
    # The folder's reader has already checked the names if they come from the files' paths.
    if train.built_in or len(names) > _MAX_SITES or "{client}" in train.layout:
        return
    like_splits = [name for name in map(str, names) if split_words(name)]
    has_test_set = any(whole_split(name) in ROLES["test"] for name in like_splits)
    if not (has_test_set or names_both_splits("\n".join(like_splits))):
        return
    to_train = f"set data.client={train.client}" if train.client else "rename them"
    raise BadDataError(
        f"these clients are named like splits: {join_first(like_splits)}; mark the test samples "
        f"in a column named split instead, or {to_train} to train on them"
    )


def compare_sites(
    train: RawSplit, samples: Samples, labels: EncodedLabels, clients: np.ndarray, names: np.ndarray
) -> Iterator[str]:
    """Yield warnings about clients' label codes and columns.

    Args:
        train: the raw training split.
        samples, labels, clients: the converted samples of all splits, with their client indices.
        names: the name of each client.
    """
    if train.built_in:  # The user cannot have miscoded a dataset that comes with fedscale.
        return
    if not 1 < len(names) <= _MAX_SITES:
        return
    site_rows = _rows_by_site(clients, names)
    if len(site_rows) < 2:
        return
    labels_are_classes = labels.targets is None
    if labels_are_classes:
        # `labels.numbers` has each sample's class, as an index into `labels.names`.
        classes = {
            site: frozenset(labels.names[number] for number in np.unique(labels.numbers[rows]))
            for site, rows in site_rows.items()
        }
        if difference := _different_codes(classes):
            yield (
                f"the clients may code their labels differently: {difference}; these are "
                f"{len(labels.names)} classes, so use the same codes if they mean the same"
            )
    # Only the samples of a table have feature `names`, and `items` of shape (samples, features).
    if samples.names and isinstance(samples.items, np.ndarray) and samples.items.ndim == 2:
        yield from _compare_columns(samples, site_rows)


def _rows_by_site(clients: np.ndarray, client_names: np.ndarray) -> dict[str, np.ndarray]:
    """Return the sample indices of each client that is large enough to compare, by its name."""
    owned = np.flatnonzero(clients >= 0)  # The samples of a shared test set have no client.
    site_rows = {}
    for group in partitioning.group_rows(clients[owned]):  # one client's positions in `owned`
        rows = owned[group]
        if len(rows) >= _MIN_ROWS:
            name = client_names[clients[rows[0]]]
            site_rows[str(name)] = rows
    return site_rows


def _different_codes(codes_by_site: dict[str, frozenset[str]]) -> str:
    """Describe two sites whose sets of values look like two codings of the same thing, or ""."""
    # Map each distinct set of values to the first site that has it. The sites are visited in
    # reverse, so that an earlier site overwrites a later one.
    first_site_with = {codes: site for site, codes in reversed(codes_by_site.items())}
    value_sets = list(reversed(first_site_with))  # Reversing again restores the forward direction.
    # A site with only {0, 1} beside one with {0, 1, 2} merely lacks a value, so a proper subset of
    # another set does not count as a coding.
    codings = [codes for codes in value_sets if not any(codes < other for other in value_sets)]
    if len(codings) > _MAX_CODINGS:
        return ""
    for first, second in combinations(codings, 2):
        # Two sites with a single value each, such as {0} and {1}, may just hold different classes.
        has_several_values = max(len(first), len(second)) > 1
        # Codings without a common value, such as {F, M} and {0, 1}, are reported. Overlapping ones,
        # such as {0, 1} and {1, 2}, are reported if they are equally large and there is no third.
        is_recoded = len(codings) == 2 and len(first) == len(second)
        if has_several_values and (is_recoded or first.isdisjoint(second)):
            return " but ".join(
                f"{first_site_with[codes]} has {join_first(sorted(codes), 4)}"
                for codes in (first, second)
            )
    return ""


def _compare_columns(samples: Samples, site_rows: dict[str, np.ndarray]) -> Iterator[str]:
    """Yield a warning about a table's columns whose units or codes differ between sites."""
    site_features = {}  # For each site, the features of at most `_MAX_ROWS` of its samples
    for site, rows in site_rows.items():
        stride = math.ceil(len(rows) / _MAX_ROWS)
        site_features[site] = samples.items[rows[::stride]]
    differences = []
    # Each column of the user's table is described by a dict with the fields of `ColumnEncoder`. A
    # numeric column has become one feature, and a categorical column one feature per category.
    first_feature = 0
    for encoder_fields in samples.preprocessing.get("columns", ()):
        categories = encoder_fields["categories"]
        if categories is None:
            difference = _compare_numeric(first_feature, site_features)
            first_feature += 1
        else:
            difference = _compare_categorical(categories, first_feature, site_features)
            first_feature += len(categories)
        if difference:
            differences.append(f"{encoder_fields['name']} ({difference})")
    if differences:
        listed = join_first(differences)
        yield f"these columns may have other units or codes at some clients: {listed}"


def _compare_numeric(feature_index: int, site_features: dict[str, np.ndarray]) -> str:
    """Compare the numeric column at `feature_index`, as a measurement or as a code."""
    values_by_site = {site: features[:, feature_index] for site, features in site_features.items()}
    if max(len(np.unique(numbers)) for numbers in values_by_site.values()) > _MAX_CODES:
        return _different_units(values_by_site)
    codes = {site: _integers(numbers) for site, numbers in values_by_site.items()}
    return _different_codes({site: found for site, found in codes.items() if found})


def _compare_categorical(
    categories: list[str], first_feature: int, site_features: dict[str, np.ndarray]
) -> str:
    """Compare the column whose one-hot features begin at the index `first_feature`."""
    present: dict[str, frozenset[str]] = {}
    for site, features in site_features.items():
        one_hot = features[:, first_feature : first_feature + len(categories)]
        occurs = one_hot.any(0)  # one flag per category
        present[site] = frozenset(np.compress(occurs, categories))
    return _different_codes(present)


def _integers(values: np.ndarray) -> frozenset[str]:
    """Return a column's distinct integers as text.

    Fractions are left out, because missing values have been replaced by the column's mean.
    """
    return frozenset(f"{value:g}" for value in np.unique(values) if value % 1 == 0)


def _different_units(values_by_site: dict[str, np.ndarray]) -> str:
    """Describe two sites whose values of a column are on different scales, or return ""."""
    varying = {
        site: values for site, values in values_by_site.items() if len(np.unique(values)) > 2
    }
    if len(varying) < 2:
        return ""
    pair = _sites_far_apart(varying) or _sites_with_unequal_spreads(varying)
    if pair is None:
        return ""
    return " but ".join(
        f"{site} has {varying[site].min():.3g} to {varying[site].max():.3g}" for site in pair
    )


def _sites_far_apart(values_by_site: dict[str, np.ndarray]) -> tuple[str, str] | None:
    """Return two sites whose ranges are separated by more than the narrower range, or None."""
    lowest_site = min(values_by_site, key=lambda site: values_by_site[site].max())
    highest_site = max(values_by_site, key=lambda site: values_by_site[site].min())
    gap = values_by_site[highest_site].min() - values_by_site[lowest_site].max()
    narrower_range = min(np.ptp(values_by_site[lowest_site]), np.ptp(values_by_site[highest_site]))
    return None if gap <= narrower_range else (lowest_site, highest_site)


def _sites_with_unequal_spreads(values_by_site: dict[str, np.ndarray]) -> tuple[str, str] | None:
    """Return two sites whose interquartile ranges differ by more than `_SCALE_RATIO`, or None."""
    spreads = {}
    for site, values in values_by_site.items():
        lower, upper = np.percentile(values, [25, 75])
        spreads[site] = upper - lower
    narrowest = min(spreads, key=spreads.__getitem__)
    widest = max(spreads, key=spreads.__getitem__)
    if 0 < _SCALE_RATIO * spreads[narrowest] < spreads[widest]:
        return narrowest, widest
    return None
