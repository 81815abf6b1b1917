"""List the datasets and pretrained weights that a sweep still has to download.

`catalogue.CATALOGUE` maps each built-in dataset to its domains, the public datasets of which it
consists. `SOURCES` describes those, and `sources.find` looks for them on disk. A run's `backbone`
is its model, and a `Frozen` one can have pretrained weights from the Hugging Face Hub.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from rich.filesize import decimal

from fedscale.config import RunConfig
from fedscale.data import catalogue
from fedscale.data.builtin import download, sources
from fedscale.data.builtin.layouts import SOURCES
from fedscale.models.base import Backbone, Frozen
from fedscale.models.pretrained import hub

FAILED_DOWNLOAD = re.compile(
    r"cannot reach http|its download failed|downloading \S+ failed"
    r"|dataset cannot be loaded \((Connect|Offline|Proxy)"
)
"""Matches the messages of missing datasets and models. Validation keeps only an error's text."""


def pending(runs: Iterable[RunConfig]) -> list[str]:
    """Return one message per missing dataset or pretrained model, without downloading it."""
    runs = list(runs)
    return [*_missing_datasets(runs), *_missing_weights(runs)]


def _missing_datasets(runs: Iterable[RunConfig]) -> Iterator[str]:
    names = dict.fromkeys(run.data.name for run in runs if run.data.name in catalogue.CATALOGUE)
    domains = dict.fromkeys(domain.name for name in names for domain in catalogue.CATALOGUE[name])
    for name in domains:
        if name not in SOURCES or sources.find(name):
            continue
        kind = SOURCES[name].kind  # It identifies the download, if there is one.
        size = download.download_size(kind) if kind else 0
        if size:
            yield f"{name}: {decimal(size)} will be downloaded to {sources.cache_directory()}"
        else:
            yield f"{name}: not found; {sources.how_to_get(name)}"


def _missing_weights(runs: Iterable[RunConfig]) -> Iterator[str]:
    weight_files = [weight_file(run.backbone) for run in runs]
    for repo, file in dict.fromkeys(filter(None, weight_files)):
        if hub.cached_path(repo, file):
            continue
        if size := hub.download_size(repo, file):
            yield f"{repo}: {decimal(size)} will be downloaded"


def with_advice(message: str, command: str) -> str:
    """Add `command`, which downloads all that a sweep needs, to the error of a failed download."""
    if not FAILED_DOWNLOAD.search(message):
        return message
    return (
        f"{message}; to download all data and models of this sweep on a cluster's login node, "
        f"use: {command}"
    )


@contextmanager
def hub_offline() -> Iterator[None]:
    """Prevent downloads from the Hugging Face Hub for the duration of the block."""
    from huggingface_hub import constants  # reads the environment variable only on import

    was_offline = constants.HF_HUB_OFFLINE
    constants.HF_HUB_OFFLINE = True
    try:
        yield
    finally:
        constants.HF_HUB_OFFLINE = was_offline


def weight_file(backbone: Backbone) -> tuple[str, str] | None:
    """Return the Hugging Face repository and file of a backbone's pretrained weights, if any."""
    if not isinstance(backbone, Frozen) or backbone.weights != "pretrained":
        return None
    model = backbone.model
    return (model.repo, model.file) if model.repo else None
