"""Validate the sample indices that a user's `Data.split` method returns."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from fedscale.data.partition.partitioning import Partition


def checked_partition(
    arrays: list[np.ndarray], scheme: str, clients: int, samples: int, removed_by: Sequence[str]
) -> Partition:
    """Return `arrays` as a `Partition`, if they divide some of the `samples` among the `clients`.

    `removed_by` names whatever has taken samples out of the dataset before it was partitioned.

    Raises:
        ValueError: they do not. The message starts with `scheme`, the name of the user's class.
    """
    if len(arrays) != clients:
        raise ValueError(
            f"{scheme}: split() returned {len(arrays)} index arrays for {clients} "
            "clients; return exactly one array of sample indices per client"
        )
    if not all(map(_is_index_array, arrays)):
        raise ValueError(
            f"{scheme}: split() returned an array with the wrong shape or dtype; "
            "return one 1-D array of integer sample indices per client"
        )
    parts = Partition.of(arrays)
    if removed_by and parts.indices.max(initial=-1) >= samples:
        # Dropping the large indices is no remedy, because the remaining samples are renumbered.
        remedy = "put each sample's client in a column named client and set data.partition=natural"
        if all(cause.startswith("data.validation") for cause in removed_by):
            remedy = f"set data.local_test=0.2 to validate within each client, or {remedy}"
        raise ValueError(
            f"{scheme}: split() returned sample indices outside 0 … {samples - 1}; it gets fewer "
            f"and renumbered samples because of {' and '.join(removed_by)}, so compute the indices "
            f"from its labels argument or, to keep a saved partition, {remedy}"
        )
    if len(parts.indices) and not 0 <= parts.indices.min() <= parts.indices.max() < samples:
        raise ValueError(
            f"{scheme}: split() returned sample indices outside 0 … "
            f"{samples - 1}; return valid indices into its labels argument"
        )
    if np.bincount(parts.indices).max(initial=0) > 1:
        raise ValueError(
            f"{scheme}: split() returned overlapping partitions; assign each sample "
            "to at most one client"
        )
    return parts


def _is_index_array(array: np.ndarray) -> bool:
    """Return whether an array is one-dimensional, and is either empty or holds integers."""
    return array.ndim == 1 and (len(array) == 0 or array.dtype.kind in "iu")
