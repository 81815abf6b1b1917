"""Read the samples of PyTorch datasets with random transforms when they are needed.

`open_readers` gives each dataset a fixed view, which is a copy without the random transforms if
there is a way to turn them off. `scan` then reads that view once, and keeps only labels and hashes.
"""

from __future__ import annotations

import hashlib
import socket
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from fedscale.core.containers.slicing import batch_slices
from fedscale.data.custom.images import decoding
from fedscale.data.custom.lazy_samples import (
    Batch,
    ChangedSampleError,
    LazySamples,
    Reader,
    UnreadableSampleError,
    has_one_channel,
    hash_samples,
)
from fedscale.data.custom.masks.masks import are_masks
from fedscale.data.custom.packing import InputLayout, common_layout, has_several_inputs
from fedscale.data.custom.python import torch_loaders, torch_random, torch_transforms
from fedscale.data.custom.python.torch_classes import invalidates_class_names
from fedscale.data.custom.python.torch_fingerprints import Fingerprints, summarize
from fedscale.data.custom.python.torch_items import Items, unzip
from fedscale.data.custom.python.torch_samples import (
    combine_samples,
    common_image_format,
    inputs_of,
    is_image,
)
from fedscale.data.custom.table import BadDataError
from fedscale.data.generators import Generators, fixed_seeds
from fedscale.identity.datasets import identify_code, own_generators
from fedscale.store.io.files import describe_error

_CHUNK = 32
"""The number of samples that are in memory at once while a dataset is scanned."""
_EXAMPLES = 8
_HASHED_DRAWS = 256
"""The number of seeded draws, over all datasets, whose hash stands for the random transforms."""
_READS_PER_CHECK = 50
"""Of this many training samples, one is compared with its reading before the run."""


def open_readers(
    sources: Sequence[Any], disjoint: bool, everywhere: bool, own_tests: Mapping[int, int]
) -> list[DatasetReader]:
    """Return a reader for each dataset or loader, with one sample format for all.

    Args:
        sources: a training set and its held-out sets or, with `disjoint`, the sets of clients.
        everywhere: whether to search all samples for random transforms.
        own_tests: for the position of a client's training set, that of its test set.
    """
    readers = [DatasetReader(source) for source in sources]
    random_readers = [
        reader
        for reader, source in zip(readers, sources, strict=True)
        if torch_random.is_random(source, everywhere)
    ]
    # Another client's transform may describe that client's data, so only a test set lends its own.
    shared_tests = [] if disjoint else readers[1:]
    tests = {readers[train]: [readers[test]] for train, test in own_tests.items()}
    known: dict[int, Any] = {}
    for reader in random_readers:
        reader.hash_transforms(max(_EXAMPLES, _HASHED_DRAWS // len(random_readers)))
        lenders = [test for test in tests.get(reader, shared_tests) if test not in random_readers]
        reader.choose_fixed_view([lender.dataset for lender in lenders], known, everywhere)
    examples = [reader.examples for reader in readers]
    size, shift = common_image_format(examples)
    layout = None
    if any(has_several_inputs(items.samples) for items in examples):
        inputs = [combine_samples(items.samples, are_multi_input=True)[0] for items in examples]
        layout = common_layout(inputs)
    for reader in readers:
        reader.set_format(size, shift, layout)
    return readers


class DatasetReader(Reader):
    """Reads one PyTorch dataset, with a seed for each sample.

    Attributes:
        dataset: the user's dataset.
        fixed: the dataset from which the fixed view is read.
        indices: the dataset's index of each position.
        preprocessing: the conversions that must also be applied to new inputs.
    """

    def __init__(self, source: Any) -> None:
        self.dataset = source
        self.indices: Sequence[Any]
        self._note = ""
        if torch_loaders.is_loader(source):
            epoch = torch_loaders.plan_epoch(source)
            self.indices = epoch.indices
            self._note = epoch.note
            self.dataset = source.dataset
            if not torch_loaders.has_default_collate(source):
                self.dataset = torch_random.Collated(source.dataset, source)
        else:
            self.indices = range(len(source))
        self.fixed = self.dataset
        self.preprocessing: dict[str, Any] = {}
        self._generators = Generators()
        self._size: tuple[int, int] | None = None
        self._shift = 8
        self._layout: InputLayout | None = None
        self._shape: tuple[int, ...] | None = None
        self._fingerprints: Fingerprints | None = None
        self._num_reads = 0

    # Reading

    def read(self, rows: np.ndarray, seeds: np.ndarray | None = None) -> Batch:
        """Return the fixed view of some samples, or a random one for each of the `seeds`."""
        if seeds is None:
            return Batch(self._stack(self._fixed_items(self.fixed, rows)))
        items = unzip(self.dataset, self._load(self.dataset, rows, seeds.tolist()))
        self._check_unchanged(rows)
        return Batch(self._stack(items), items.labels if are_masks(items.labels) else None)

    def _check_unchanged(self, rows: np.ndarray) -> None:
        """Count training samples, and test whether some of them are still the same."""
        checked = rows[-self._num_reads % _READS_PER_CHECK :: _READS_PER_CHECK]
        self._num_reads += len(rows)
        if not len(checked):
            return
        assert self._fingerprints is not None
        has_changed = self._fingerprints.differ(checked, self._values(self.read(checked).samples))
        if has_changed.any():
            raise ChangedSampleError(
                f"item {self.indices[checked[has_changed][0]]} of the dataset has changed during "
                "training; leave its files alone while a run reads them, and start the run again"
            )

    def _values(self, samples: np.ndarray) -> np.ndarray:
        """Return the samples as numbers. The rows of several inputs hold only their bits."""
        if self._layout is None:
            return samples
        import torch

        inputs = inputs_of(self._layout.unpack(torch.from_numpy(samples)))
        return np.concatenate([batch.reshape(len(samples), -1).numpy() for batch in inputs], axis=1)

    def _fixed_items(self, dataset: Any, rows: np.ndarray) -> Items:
        items = unzip(dataset, self._load(dataset, rows, fixed_seeds(rows)))
        return replace(items, indices=[self.indices[row] for row in rows])

    def _load(self, dataset: Any, rows: np.ndarray, seeds: Sequence[int]) -> list[Any]:
        items = []
        with self._generators.preserved():
            for row, seed in zip(rows.tolist(), seeds, strict=True):
                self._generators.seed(seed)
                try:
                    items.append(dataset[self.indices[row]])
                except Exception as error:  # Libraries report a missing file in many ways.
                    raise UnreadableSampleError(_unreadable(self.indices[row], error)) from error
        return items

    def _stack(self, items: Items) -> np.ndarray:
        samples = [
            decoding.decode_image(sample, self._size, self._shift) if is_image(sample) else sample
            for sample in items.samples
        ]
        stacked, are_padded = combine_samples(samples, self._layout is not None)
        if self._layout:
            return self._layout.pack(stacked.arrays)
        is_array = isinstance(stacked, np.ndarray) and not are_padded
        if not is_array or self._shape not in (None, stacked.shape[1:]):
            raise BadDataError(
                "with random transforms, all samples must be arrays or images of one shape; resize "
                "or pad them in __getitem__, and tokenize texts there"
            )
        return np.asarray(stacked)

    # Opening

    @property
    def examples(self) -> Items:
        """The fixed view of a few samples."""
        return self._fixed_items(self.fixed, self._spread_rows(_EXAMPLES))

    def _spread_rows(self, count: int) -> np.ndarray:
        if not self.indices:
            unzip(self.dataset, [])  # This raises the error about an empty dataset.
        return np.array(torch_random.spread(range(len(self.indices)), count))

    def hash_transforms(self, num_draws: int) -> None:
        """Set `recipe` from the transforms' code and settings, and from their effect on samples.

        The effect also covers what `__getitem__` does by itself.
        """
        self._generators = Generators(own_generators(self.dataset))
        transforms = [value for _, value in torch_transforms.find_transforms(self.dataset)]
        digest = hashlib.sha256(identify_code(transforms).code.encode())
        rows = self._spread_rows(num_draws)
        seeds = fixed_seeds(range(num_draws), draw=1)
        for number, chunk in enumerate(batch_slices(num_draws, _EXAMPLES)):
            items = self._load(self.dataset, rows[chunk], seeds[chunk])
            digest.update(torch_random.hash_items(items))
            self._check_labels(items, rows[chunk])
            if number % 4 == 0:
                self._check_repeats(items, rows[chunk], seeds[chunk])
        self.recipe = digest.hexdigest()

    def _check_repeats(self, items: list[Any], rows: np.ndarray, seeds: Sequence[int]) -> None:
        again = self._load(self.dataset, rows, seeds)
        if torch_random.hash_items(again) != torch_random.hash_items(items):
            raise BadDataError(
                "the dataset's random transforms do not follow any seed, so no run could be "
                "repeated; draw from torch, numpy.random or random, or from a generator that the "
                "dataset keeps as an attribute"
            )

    def _check_labels(self, items: list[Any], rows: np.ndarray) -> None:
        labels = unzip(self.dataset, items).labels
        if are_masks(labels):
            return
        other_labels = self._fixed_items(self.dataset, rows).labels
        if not np.array_equal(labels, other_labels, equal_nan=labels.dtype.kind == "f"):
            raise BadDataError(
                "the dataset's random transforms change a sample's label, by which clients are "
                "formed and scored; return fixed labels, and mix or change them in a "
                "batch_transform"
            )

    def choose_fixed_view(
        self, test_sets: Sequence[Any], known: dict[int, Any], everywhere: bool
    ) -> None:
        """Set `fixed` to a copy of the dataset without random transforms, or with the fewest."""
        stripped = torch_transforms.without_augmentation(self.dataset, known)
        borrowed = [torch_transforms.with_transforms_of(self.dataset, other) for other in test_sets]
        views = list(self._usable_views([stripped, *borrowed]))
        with self._generators.preserved():
            for view in views:
                if not torch_random.items_vary(view, self.indices, everywhere):
                    self.fixed = view
                    return
        self.fixed = views[0] if views else self.dataset
        self.is_drawn_once = True

    def _usable_views(self, views: Sequence[Any]) -> Iterator[Any]:
        """Yield the views whose items have the same shapes and types as the dataset's."""
        rows = self._spread_rows(_EXAMPLES)
        expected = _formats(self._fixed_items(self.dataset, rows))
        for view in views:
            try:
                is_usable = _formats(self._fixed_items(view, rows)) == expected
            except Exception:  # A remaining step may depend on one that was removed.
                continue
            if is_usable:
                yield view

    def set_format(
        self, size: tuple[int, int] | None, shift: int, layout: InputLayout | None
    ) -> None:
        """Set how images are decoded, and how several inputs are packed."""
        self._size = size
        self._shift = shift
        self._layout = layout
        examples = self.examples
        self._shape = self._stack(examples).shape[1:]
        if size:
            self.preprocessing["shift"] = shift
        if layout:
            self.preprocessing["layout"] = layout.entries
        elif isinstance(examples.samples[0], tuple):
            self.preprocessing["stacked"] = True

    def scan(self) -> Items:
        """Read the fixed view of all samples. The result has their hashes in their place."""
        hashes = []
        summaries = []
        labels = []
        fields: dict[str, list[Any]] = {}
        self.is_grey = True
        for chunk in batch_slices(len(self.indices), _CHUNK):
            rows = np.arange(*chunk.indices(len(self.indices)))
            items = self._fixed_items(self.fixed, rows)
            samples = self._stack(items)
            _check_finite(samples, rows)
            hashes += hash_samples(samples).tolist()
            summaries.append(summarize(self._values(samples)))
            labels.append(items.labels)
            for name, values in items.fields.items():
                fields.setdefault(name, []).extend(values)
            self.is_grey = self.is_grey and all(map(_is_grey, items.samples))
        if len({chunk.shape[1:] for chunk in labels}) > 1:
            raise BadDataError(
                "the labels differ in shape between the dataset's items; make __getitem__ return a "
                "label of the same shape for every sample"
            )
        self._fingerprints = Fingerprints(np.concatenate(summaries))
        notes = [*items.notes, self._note]
        split = Items(self.dataset, hashes, np.concatenate(labels), notes, list(self.indices))
        split.fields = {name: own for name, own in fields.items() if len(own) == len(hashes)}
        if isinstance(self.dataset, torch_random.Collated):
            split.dataset = self.dataset.dataset
            split.relabelled = invalidates_class_names(split.dataset, [*self.indices], split.labels)
        return split

    def samples_of(self, scanned: Items) -> LazySamples:
        """Return the samples that remain in the result of `scan`, which may have lost some."""
        assert scanned.indices is not None
        if len(scanned.indices) < len(self.indices):
            assert self._fingerprints is not None
            row_by_index = {index: row for row, index in enumerate(self.indices)}
            self._fingerprints.keep([row_by_index[index] for index in scanned.indices])
            self.indices = scanned.indices
        self.hashes = np.array(scanned.samples, np.int64)
        return LazySamples([self], like=self.read(np.arange(1)).samples)


def _unreadable(index: Any, error: Exception) -> str:
    return (
        f"item {index} of the dataset cannot be read on {socket.gethostname()} "
        f"({describe_error(error)}); a dataset with random transforms is read during training, so "
        "its files must be at the same path on every machine"
    )


def _formats(items: Items) -> list[Any]:
    """Return the shapes and dtypes of some items. Images of any size are alike."""
    entries = [entry for sample in items.samples for entry in inputs_of(sample)]
    arrays = [np.asarray(entry) for entry in entries if not is_image(entry)]
    return [items.labels.shape, *((array.shape, array.dtype) for array in arrays)]


def _is_grey(sample: Any) -> bool:
    if hasattr(sample, "getbands"):
        return sample.mode in ("1", "L", "LA") or sample.mode.startswith("I")
    return has_one_channel(getattr(sample, "shape", ()))


def _check_finite(samples: np.ndarray, rows: np.ndarray) -> None:
    if samples.dtype.kind != "f":
        return
    is_finite = np.isfinite(samples).reshape(len(samples), -1).all(axis=1)
    if not is_finite.all():
        raise BadDataError(
            f"sample {rows[is_finite.argmin()]} has missing or infinite values; replace them with "
            "finite numbers"
        )
