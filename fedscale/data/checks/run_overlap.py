"""Apply the overlap check to the splits that a run uses."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from fedscale.data.catalogue import Dataset, Split
from fedscale.data.checks.overlap import split_warnings
from fedscale.store.warning_kinds import prefixed


def with_overlap_warnings(dataset: Dataset, test: Split) -> Dataset:
    """Compare the dataset's splits. In a tuning run, `test` is the test set that it leaves out."""
    train = dataset.train
    if train._identities is None:
        return dataset
    splits: dict[str, Any] = {"training": train._without_validation()._identities}
    if dataset.test is not test:
        splits["validation"] = dataset.test._identities
    elif train._validates is not None:
        splits["validation"] = train._identities[train._validates]
    splits["test"] = test._identities
    warnings = tuple(split_warnings(splits, dataset._identity_names))
    return replace(dataset, _overlap_warnings=warnings)


def overlap_warnings(dataset: Dataset, parts: Any, is_tuning: bool) -> list[str]:
    """Return the warnings about the dataset's splits, and about those that the clients hold out."""
    warnings = list(dataset._overlap_warnings)
    identities = dataset.train._identities
    if identities is not None and hasattr(parts, "held_out"):
        splits = {"training": identities[parts.indices]}
        if dataset.train._validates is None:
            splits["early-stopping"] = identities[parts.validation.indices]
        splits["validation" if is_tuning else "test"] = identities[parts.held_out.indices]
        warnings += split_warnings(splits, dataset._identity_names)
    return [prefixed(f"data.name={dataset.name}", text) for text in warnings]
