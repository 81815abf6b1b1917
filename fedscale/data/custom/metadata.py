"""Containers for a converted custom dataset, its metadata and its read options.

`UserData` holds the training and test samples together, and `UserData.dataset` turns them into the
`Dataset` of two `Split`s that a run uses. Those classes can join several source datasets, called
domains, but custom data is always a single domain.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any, NamedTuple

import numpy as np

from fedscale.data.catalogue import Dataset, Domain, Split
from fedscale.data.checks.overlap import DATES, GROUPS, RELATED
from fedscale.data.custom.folders.layout import GROUP, has_field
from fedscale.data.custom.images.float_images import channel_axis
from fedscale.data.custom.masks.mask_encoding import MaskEncoding
from fedscale.data.custom.table import NO_GROUPS
from fedscale.data.custom.text.texts import TEXT, Texts
from fedscale.data.custom.values import UINT8_RANGE, Concatenation
from fedscale.data.partition.client_names import NameIndex
from fedscale.data.partition.partitioning import balanced_subset
from fedscale.data.partition.refitting import with_training_categories
from fedscale.data.sampling import Sampling
from fedscale.store.warning_kinds import kind_of, tagged

HUB_PREFIX, ARRAYS_PREFIX = "hf:", "arrays:"
"""Prefixes of `data.name` for Hugging Face datasets and for data passed as Python objects."""


class ReadOptions(NamedTuple):
    """The settings that control how a custom dataset is read.

    Attributes:
        label: name of the label column; empty to use the recognized names.
        side: side length of the squares that images are resized to; 0 keeps their size.
        text: name of the text column; empty to detect it.
        amounts: whether integer labels are regression targets rather than classes.
        masks: whether folders named images/ and masks/ hold segmentation pairs rather than classes.
        mask_classes: the pixel values of each class in the masks, such as "255+128+0".
        mask_ignore: the values of the mask pixels that have no label.
        client: the column or folder level of the client IDs; empty to detect it.
        layout: the pattern of a folder's paths; empty to detect it.
        validation: whether the run needs the samples of the validation set.
        use_validation, group_by, keep_columns, exclude_columns, split_column, exact_labels,
            order_by: the data settings of these names.
        folds: the number of folds. With folds, all samples form the training split, which each run
            divides when it loads the data.
    """

    label: str = ""
    side: int = 0
    text: str = ""
    amounts: bool = False
    masks: bool = False
    mask_classes: str = ""
    mask_ignore: str = ""
    client: str = ""
    layout: str = ""
    validation: bool = False
    use_validation: bool = False
    group_by: str = ""
    keep_columns: str = ""
    exclude_columns: str = ""
    split_column: str = ""
    folds: int = 0
    exact_labels: bool = False
    order_by: str = ""

    @property
    def _grouping(self) -> str:
        """The columns that define the groups. A layout's {group} field acts as a column."""
        if self.group_by == NO_GROUPS:
            return ""
        return self.group_by or ("group" if has_field(self.layout, GROUP) else "")

    @property
    def _column_choices(self) -> tuple[str, ...]:
        choices = self.group_by, self.keep_columns, self.exclude_columns
        return (*choices, self.order_by) if self.order_by else choices  # Run IDs depend on this.

    @property
    def _encoding(self) -> MaskEncoding:
        return MaskEncoding(self.mask_classes, self.mask_ignore)


DEFAULT_OPTIONS = ReadOptions()


@dataclass(frozen=True)
class DatasetMetadata:
    """The metadata of a custom dataset, used to plan and validate runs.

    Attributes:
        sha256: the content hash.
        classes: the class names.
        train, test: the number of samples in each split.
        clients: the number of natural clients with training samples; 0 if there are no client IDs.
            Natural clients are those that the data itself identifies, such as hospitals.
        shape: the shape of one sample.
        dtype: uint8 (images), float32 (features), int64 (tokens) or text.
        notes: all messages for the user about how the dataset was read.
        about: a one-line summary of how the columns are used.
        black_white: the original pixel range of images that were given as arrays.
        in_scale: whether the features can be used without standardization. Always False for
            regression, where small features would need many rounds.
        labels_are: "classes", "numbers" (regression; the classes are quantile bins), "several"
            (multi-label) or "masks" (segmentation).
        warnings: the notes that may affect results; they are stored with each run.
        preprocessing: JSON from which `Preprocessor` encodes new samples in the same way.
        unclear: an error message that says that the subfolders may be either clients or classes,
            or "" if there is no such doubt. It is raised for runs that do not use natural clients.
        layout: the value of `data.layout`, the pattern of paths, by which a folder was read.
        client_layouts: other values of `data.layout` that fit the files and name clients.
        two_readings: whether the meaning of paths A/B/FILE depends on the run: A is the client if
            the run asks for natural clients, and the class otherwise.
        earlier_sha256: the hash that also covers the files that are not read, which stored runs may
            have; "" if it equals `sha256`.
        _has_drawn_test_set: whether the data has no test set, so that a fifth was held out.
        _has_validation_files: whether the data has a validation set that the user has asked for.
        _validation: the number of samples that were read from that set. They come last.
        _identity_names: what each column of `UserData._identities` stands for.
        _is_imputed: whether means have replaced some of a table's cells.
        _column_question, _label_question, _split_question: errors that ask the user to state a
            column's role, whether some labels are one class, and how splits are drawn; or "".
    """

    sha256: str
    classes: tuple[str, ...]
    train: int
    test: int
    clients: int
    shape: tuple[int, ...]
    dtype: str
    notes: tuple[str, ...] = ()
    about: str = ""
    black_white: tuple[float, float] = UINT8_RANGE
    in_scale: bool = True
    labels_are: str = "classes"
    warnings: tuple[str, ...] = ()
    preprocessing: str = ""
    unclear: str = ""
    layout: str = ""
    client_layouts: tuple[str, ...] = ()
    two_readings: bool = False
    earlier_sha256: str = ""
    _has_drawn_test_set: bool = False
    _has_validation_files: bool = False
    _validation: int = 0
    _identity_names: tuple[str, ...] = ()
    _is_imputed: bool = False
    _column_question: str = ""
    _label_question: str = ""
    _split_question: str = ""

    @property
    def _has_relations(self) -> bool:
        """Whether related samples were found, other than those of stated groups."""
        return RELATED in self._identity_names or DATES in self._identity_names

    @property
    def _hashes(self) -> tuple[str, ...]:
        """The values of `data.sha256` that identify this dataset."""
        return (self.sha256, self.earlier_sha256) if self.earlier_sha256 else (self.sha256,)

    @property
    def has_images(self) -> bool:
        """Whether the samples are images."""
        return self.dtype == "uint8"

    @property
    def _image_shaped(self) -> bool:
        """Whether the samples are images, or floats that can be treated as standardized images."""
        return self.has_images or channel_axis(self.dtype, self.shape) is not None

    @property
    def texts(self) -> bool:
        """Whether the samples are texts."""
        return self.dtype == TEXT

    @property
    def labelled(self) -> bool:
        """Whether the dataset has labels. Only text datasets may be unlabelled."""
        return len(self.classes) > 1

    def domain(self, name: str) -> Domain:
        """Return the dataset's name, class count and split sizes as a catalogue record."""
        return Domain(short_name(name), len(self.classes), self.train, self.test, source="your own")

    @staticmethod
    def of(written: dict[str, Any]) -> DatasetMetadata:
        """Rebuild a `DatasetMetadata` object from its saved JSON fields."""
        values: dict[str, Any] = {
            key: tuple(value) if isinstance(value, list) else value
            for key, value in written.items()
        }
        if kinds := values.pop("warning_kinds", ()):
            values["warnings"] = tuple(map(tagged, kinds, values["warnings"]))
        return DatasetMetadata(**values)

    def _written(self) -> dict[str, Any]:
        """Return the JSON fields that `of` reads."""
        return asdict(self) | {"warning_kinds": [*map(kind_of, self.warnings)]}


class _Uses(NamedTuple):
    """Three disjoint (N,) masks that say what a run does with each sample."""

    trains: np.ndarray
    validates: np.ndarray
    tests: np.ndarray


@dataclass(frozen=True, eq=False)
class UserData:
    """The model-ready samples and labels of a custom dataset, with N training and test samples.

    Attributes:
        metadata: the dataset's metadata, such as its class names, split sizes and sample shape.
        items: (N, …) the samples. They may be a `Concatenation`, which keeps the training samples
            and then the test samples in two separate arrays.
        labels: (N,) int64 class indices.
        clients: (N,) int64 client indices, −1 if the client is unknown or has no training samples;
            None if the dataset has no client IDs.
        testing: (N,) mask of the samples that do not train: the test and validation samples.
        targets: regression or multi-label targets; None for classification.
        revision: the number that marks the dataset's hash, as in `RawSplit`.
        client_names: for each client index, the name that the client has in the user's data.
        _identities: (N, K) the values that the overlap check compares, or None.
        _is_missing: (columns, N) the empty cells of a table that has some or is read for folds.
        _sampling: how training draws the samples, or None without a random sampler.
    """

    metadata: DatasetMetadata
    items: np.ndarray | Texts
    labels: np.ndarray
    clients: np.ndarray | None
    testing: np.ndarray
    targets: np.ndarray | None = None
    revision: int = 0
    client_names: Any = ()
    _identities: np.ndarray | None = None
    _is_missing: np.ndarray | None = None
    _sampling: Sampling | None = None

    def _identity(self, *wanted: str) -> np.ndarray | None:
        """Return the values of the first of the `wanted` identities that the data has."""
        names = self.metadata._identity_names
        found = [names.index(name) for name in wanted if name in names]
        return self._identities[:, found[0]] if found and self._identities is not None else None

    @property
    def _groups(self) -> np.ndarray | None:
        return self._identity(GROUPS)

    @property
    def _related(self) -> np.ndarray | None:
        return self._identity(RELATED, DATES)

    @property
    def _is_split_by_runs(self) -> bool:
        """Whether a run's own held-out sets depend on relations, or refit the imputed means."""
        has_imputed_sites = self.metadata._is_imputed and self.clients is not None
        return self.metadata._has_relations or has_imputed_sites

    def _combined(self) -> Split:
        """Return the training and test samples as one split."""
        items: Any = self.items
        # `Split.images` has one array per domain, and holds samples of any type. All samples belong
        # to domain 0.
        return Split(
            images=(items,),
            labels=self.labels,
            domains=np.zeros(len(self.labels), np.int64),
            clients=self.clients,
            targets=self.targets,
            _groups=self._groups,
            _related=self._related,
            _is_series=DATES in self.metadata._identity_names,
            _identities=self._identities,
            _sampling=self._sampling,
        )

    def _split(self, train: bool) -> Split:
        """Return the training or the test split without copying its samples."""
        items: Any = self.items
        if not isinstance(items, Concatenation):
            is_test_split = not train
            # `at` selects rows by storing their indices, and leaves the samples in place.
            return self._combined().at(np.flatnonzero(self.testing == is_test_split))

        # Each split already has its own array of samples. The labels, clients and targets still
        # cover both splits, with the training rows first.
        samples = items.train if train else items.test
        train_count = len(items.train)
        rows = slice(train_count) if train else slice(train_count, None)
        return Split(
            images=(samples,),
            labels=self.labels[rows],
            domains=np.zeros(len(samples), np.int64),
            clients=None if self.clients is None else self.clients[rows],
            targets=None if self.targets is None else self.targets[rows],
            _groups=None if self._groups is None else self._groups[rows],
            _related=None if self._related is None else self._related[rows],
            _is_series=DATES in self.metadata._identity_names,
            _identities=None if self._identities is None else self._identities[rows],
            _sampling=None if self._sampling is None else self._sampling[rows],
        )

    def _select_from_both_splits(self, is_selected: np.ndarray) -> Split:
        """Return the training and test samples in the (N,) mask `is_selected` as one split."""
        rows = np.flatnonzero(is_selected)
        selected = self._combined().at(rows)
        items: Any = self.items
        if not isinstance(items, Concatenation):
            return selected
        # The samples are stored in two arrays, so the selected ones are copied into a single one.
        # The copy has only the selected samples, so the indices that `at` put in `rows` are reset.
        return replace(selected, images=(items[rows],), rows=None)

    def _select(self, is_selected: np.ndarray) -> Split:
        """Return the samples in the (N,) mask `is_selected`, without a copy where possible."""
        for is_train in (True, False):
            is_in_split = self.testing != is_train
            if is_selected[~is_in_split].any():
                continue
            split = self._split(train=is_train)
            is_kept = is_selected[is_in_split]
            return split if is_kept.all() else split.at(np.flatnonzero(is_kept))
        return self._select_from_both_splits(is_selected)

    def _uses(self) -> _Uses:
        validates = np.zeros(len(self.labels), bool)
        validates[len(validates) - self.metadata._validation :] = True
        return _Uses(trains=~self.testing, validates=validates, tests=self.testing & ~validates)

    def _hold_out(self, names: Sequence[str]) -> tuple[UserData, _Uses]:
        """Return the data without the clients `names`, whose samples become the test set."""
        assert self.clients is not None
        held_out_ids = sorted(NameIndex(self.client_names).numbers(names))
        is_held_out = np.isin(self.clients, held_out_ids)  # one value per sample

        # To leave no gaps, each client index drops by the number of held-out clients before it.
        # If client 1 is held out, the indices 0, 1, 2, 3 become 0, −1, 1, 2.
        held_out_before = np.searchsorted(held_out_ids, self.clients)
        new_clients = np.where(is_held_out, -1, self.clients - held_out_before)
        new_names = np.delete(self.client_names, held_out_ids)

        trains, validates, _ = self._uses()
        if self.metadata._has_drawn_test_set:  # It is not needed now, so its samples train again.
            trains = self.clients >= 0
        # Validation files stay out of the test set, which is thus the same with early stopping.
        uses = _Uses(trains & ~is_held_out, validates & ~is_held_out, is_held_out & ~validates)
        return replace(self, clients=new_clients, client_names=new_names), uses

    def _training_split(self, uses: _Uses, size: int) -> Split:
        """Return `size` of the training samples, followed by all validation samples."""
        if not uses.validates.any():
            return _limit_size(self._select(uses.trains), size)
        train = _limit_size(self._combined().at(np.flatnonzero(uses.trains)), size)
        assert train.rows is not None
        rows = np.concatenate([train.rows, np.flatnonzero(uses.validates)])
        return replace(self._combined(), _validates=uses.validates).at(rows)

    def dataset(
        self, name: str, train_size: int = 0, test_size: int = 0, test_clients: Sequence[str] = ()
    ) -> Dataset:
        """Return the training and test splits as the `Dataset` that a run uses.

        A nonzero `train_size` or `test_size` limits that split to a class-balanced subset. The
        samples of the clients named in `test_clients` replace the test set.
        """
        data, uses = self._hold_out(test_clients) if test_clients else (self, self._uses())
        train_count, validation_count, test_count = (int(mask.sum()) for mask in uses)
        domain = replace(self.metadata.domain(name), train_size=train_count, test_size=test_count)
        # `domain.size` returns the number of samples to keep. It rounds a requested size down to a
        # multiple of the number of classes.
        train_subset = data._training_split(uses, domain.size(train=True, asked=train_size))
        test_subset = _limit_size(
            data._select(uses.tests), domain.size(train=False, asked=test_size)
        )
        class_names = self.metadata.classes
        dataset = Dataset(
            name=domain.name,
            domains=(domain.name,),
            classes=(len(class_names),),  # the number of classes of each domain
            train=train_subset,
            test=test_subset,
            named=class_names,
            black_white=self.metadata.black_white,
            preprocessing=self.metadata.preprocessing,
            client_names=data.client_names,
            layout=self.metadata.layout,
            _identity_names=self.metadata._identity_names,
            _is_missing=self._is_missing if len(self.metadata.shape) == 1 else None,
            _left_out=len(self.labels) - train_count - validation_count - test_count,
        )
        return with_training_categories(dataset) if test_clients else dataset


def _limit_size(split: Split, size: int) -> Split:
    """Return a class-balanced subset of `size` samples, or the whole split if it is no larger."""
    if size < len(split):
        return split.at(balanced_subset(split.labels, size))
    return split


def short_name(name: str) -> str:
    """Return the short dataset name shown in results and figures."""
    if name.startswith(ARRAYS_PREFIX):
        return name.partition(":")[0]
    return os.path.basename(name.rstrip("/"))
