"""Shared helpers for the tests of custom datasets."""

import numpy as np

from fedscale.data.custom import cached, loading, opening
from fedscale.data.custom.metadata import ReadOptions


def convert(source, natural=False, **options):
    """Return the converted dataset for a path or a Python object."""
    if not isinstance(source, str):
        return loading.held[loading.inspect_dataset(loading.register_dataset(source)).sha256]
    facts = loading.inspect_dataset(source, ReadOptions(**options), natural)
    return cached.read(cached.entry_path(facts.sha256, ReadOptions(**options)))


def label_names(data):
    """Return the class name of every sample."""
    return np.array(data.metadata.classes)[data.labels].tolist()


def warnings_of(data):
    """Return a dataset's warnings as one string."""
    return "; ".join(data.metadata.warnings)


def is_corrected(path, natural=False):
    """Return whether the dataset hash marks files that an earlier release misread."""
    file_hash = opening.open_files(loading.resolve_path(path), ReadOptions())[1]
    return file_hash not in loading.inspect_dataset(path, natural=natural)._hashes
