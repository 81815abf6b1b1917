"""Datasets of the Hugging Face hub, by the `datasets` library."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from fedscale.data.custom import columns
from fedscale.data.custom.table import TESTS, BadData, Table


def load(name: str) -> Any:
    """Load a dataset by the `datasets` library: from a local copy, its cache, or the network.

    Args:
        name: as the library takes it, with its configuration behind a colon: `cifar10`,
            `org/name:config`; or the folder of a copy.

    Raises:
        BadData: no library, no such dataset, or no network.
    """
    try:
        import datasets

        if getattr(datasets, "__file__", "") is None:  # a folder of that name, with data
            raise ImportError
    except ImportError:
        raise BadData(
            "needs the datasets library: pip install 'fedscale-sweeps[huggingface]'"
        ) from None
    datasets.disable_progress_bars()
    datasets.logging.set_verbosity_error()
    place, _, config = name.partition(":")
    copy = os.path.expanduser(place)
    try:
        if os.path.isfile(os.path.join(copy, "dataset_dict.json")) or os.path.isfile(
            os.path.join(copy, "state.json")
        ):
            return datasets.load_from_disk(copy)
        if os.path.isdir(copy):
            return datasets.load_dataset(copy, config or None)
        with _from_cache_if_offline():
            return datasets.load_dataset(place, config or None)
    except Exception as error:  # of many kinds
        first = (str(error).splitlines() or [""])[0].partition(" (")[0][:160]
        raise BadData(
            f"cannot be had ({type(error).__name__}: {first}); allowed: a name that the hub or "
            "the library's cache has, or the folder of a copy"
        ) from None


@contextmanager
def _from_cache_if_offline() -> Iterator[None]:
    """Ask once whether the hub is there; the library would ask for half a minute."""
    import datasets
    from huggingface_hub import constants
    from huggingface_hub.utils import get_session

    before = datasets.config.HF_HUB_OFFLINE, constants.HF_HUB_OFFLINE
    if not any(before):
        try:
            get_session().head(constants.ENDPOINT, timeout=5)
        except Exception:  # its clients raise a dozen unrelated types
            datasets.config.HF_HUB_OFFLINE = constants.HF_HUB_OFFLINE = True
    try:
        yield
    finally:
        datasets.config.HF_HUB_OFFLINE, constants.HF_HUB_OFFLINE = before


def tables(dataset: Any, label: str = "") -> tuple[Table, Table | None]:
    """Read the splits of a dataset of that library; `validation` tests where there is no `test`.

    A split for testing whose labels are all −1, as public benchmarks have them, is none.

    Raises:
        BadData: it has no split `train`, or cannot be gone through.
    """
    splits = dict(dataset) if isinstance(dataset, Mapping) else {"train": dataset}
    if "train" not in splits:
        if len(splits) > 1:
            raise BadData(f"has no split train, only {', '.join(splits)}")
        splits = {"train": next(iter(splits.values()))}
    train, hidden = _table(splits["train"], label), ""
    for name in TESTS:
        if name not in splits:
            continue
        test = _table(splits[name], label)
        if (test.labels != -1).any():
            return replace(train, note="; ".join(filter(None, [train.note, hidden]))), test
        hidden = f"the labels of its split {name} are not public; it is left out"
    return replace(train, note="; ".join(filter(None, [train.note, hidden]))), None


def _table(split: Any, label: str) -> Table:
    """Read one split; classes have the names that the library knows."""
    if not hasattr(split, "with_format") or not hasattr(split, "__len__"):
        raise BadData(
            "is a stream (IterableDataset); give a Dataset: load it without streaming=True, or "
            "Dataset.from_list(list(stream.take(10_000)))"
        )
    rows = split.with_format("arrow")[:]
    table = columns.table(rows, label)
    names = getattr(split.features.get(table.label), "names", None)
    if names and table.labels.dtype.kind in "iu" and table.labels.min() >= 0:
        table = replace(table, classes=tuple(names))
    return table
