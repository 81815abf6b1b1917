"""Describe a dataset's features as they are without the clients that `data.test_client` names."""

from __future__ import annotations

from functools import lru_cache
from typing import NamedTuple

import numpy as np

from fedscale.data.catalogue import DataUnavailableError
from fedscale.data.custom import loading
from fedscale.data.custom.metadata import ReadOptions
from fedscale.data.partition.refitting import training_rows, with_training_means
from fedscale.data.scaling import FeatureStatistics


class SiteFit(NamedTuple):
    """The properties of the training clients' features."""

    in_scale: bool
    """Whether they can be used without standardization."""
    lacks_categories: bool
    """Whether some category of a table occurs only at the test clients."""


@lru_cache(maxsize=1024)
def fit_without_sites(
    name: str, sha: str, options: ReadOptions, test_clients: tuple[str, ...]
) -> SiteFit | None:
    """Return None if the samples are no features, or if the run will fail to load them."""
    metadata = loading.cached_metadata(sha, options)
    if not (metadata and metadata.clients and metadata.dtype == "float32"):
        return None
    try:
        dataset = with_training_means(loading.load(name, sha, options, test_clients=test_clients))
    except ValueError, DataUnavailableError:
        return None
    features: np.ndarray = dataset.train.images[0]
    if not len(dataset.train):
        return None
    if metadata.labels_are == "numbers":  # The values do not decide the scaling of a regression.
        in_scale = metadata.in_scale
    else:
        in_scale = FeatureStatistics.of(features, training_rows(dataset)).in_scale
    return SiteFit(in_scale, lacks_categories=features.shape[1:] != metadata.shape)
