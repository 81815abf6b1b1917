"""The `Data` component: selects a dataset, loads it and partitions it among clients.

There are three kinds of data:

- Built-in image datasets are listed in `catalogue.CATALOGUE`. They have no content hash. Once the
  settings are validated, an empty `sha256` therefore identifies this kind of data.
- FedProx's synthetic dataset is generated, and `sha256` is the hash of its parameters.
- Custom data is read from files or from memory, and `sha256` is the hash of its content. The
  built-in tables and texts are read in the same way.

`Data` has six numbered sections: the settings, what they describe, their validation, overriding
them, loading and partitioning, and the checks against the rest of a run.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Annotated, Any, ClassVar, Literal, NamedTuple, Self

import numpy as np
from pydantic import BeforeValidator, Field, model_validator

from fedscale.core import seeds, split_marks
from fedscale.core.containers.mappings import without
from fedscale.core.introspection.signatures import own_annotations
from fedscale.core.part import Part, RunSettings
from fedscale.data import catalogue, image_hashes, stored_runs
from fedscale.data.builtin import synthetic
from fedscale.data.checks import image_range, sample_checks, setting_checks
from fedscale.data.checks.run_overlap import with_overlap_warnings
from fedscale.data.custom import hashing, loading, named
from fedscale.data.custom.folders.layout import CLIENT as CLIENT_PLACEHOLDER
from fedscale.data.custom.folders.layout import has_field
from fedscale.data.custom.held_out_sites import SiteFit, fit_without_sites
from fedscale.data.custom.masks.mask_encoding import as_setting
from fedscale.data.custom.python import in_memory
from fedscale.data.custom.python.per_client import lacks_dataset
from fedscale.data.custom.table import COLUMN_SETTINGS, NO_CLIENTS, NO_GROUPS
from fedscale.data.partition import partitioning
from fedscale.data.partition.client_names import NameIndex
from fedscale.data.partition.folds import Fold
from fedscale.data.partition.groups import hold_out_groups, representatives, with_whole_groups
from fedscale.data.partition.partitioning import Partition
from fedscale.data.partition.refitting import with_training_means
from fedscale.data.partition.shifts import Shift
from fedscale.data.partition.split_result import checked_partition

Rows = list[np.ndarray]
"""One array of sample indices per client."""
STANDARDIZATION_NOTE = (
    "features are standardized with the training set's mean and standard deviation; set "
    "data.scale=none to disable this"
)
_VALIDATION_FILES_NOTE = (
    "the validation set replaces the fraction that data.validation or early_stopping.fraction "
    "would hold out"
)

_SYNTHETIC_SETTINGS = ("synthetic_alpha", "synthetic_beta", "synthetic_iid", "synthetic_samples")
_READ_SETTINGS = (
    *COLUMN_SETTINGS, "image_size", "amounts", "masks", "mask_classes", "mask_ignore", "layout",
    "use_validation", "folds", "exact_labels",
)  # fmt: skip
"""The settings that affect how a custom dataset is parsed, and thus its content hash."""


_repairs: dict[tuple[object, ...], bool] = {}
"""The results of `Data._repairs_validation_set`, which every trial of a search asks for."""


def _column_name(value: Any) -> Any:
    return str(value) if type(value) is int else value  # Column names may be numbers.


def _column_names(value: Any) -> Any:
    return "+".join(map(str, value)) if isinstance(value, list | tuple) else _column_name(value)


def _public_data(value: Any) -> Any:
    """Convert the setting `public` to a string, in which "" stands for no public data."""
    return "" if value in (0, "0") else _column_name(value)


class ClientSplits(NamedTuple):
    """The settings of `Data` that keep samples or clients out of training, under the same names."""

    local_test: float = 0.0
    unseen_clients: int = 0
    public: str = ""
    test_client: str = ""

    @property
    def _test_names(self) -> list[str]:
        """The texts between the plus signs of `test_client`, for `NameIndex.numbers`."""
        return self.test_client.split("+") if self.test_client else []

    @property
    def public_size(self) -> int:
        """The number of training samples that become public data."""
        return int(self.public) if self.public.isdecimal() else 0

    @property
    def public_dataset(self) -> str:
        """The name of the other dataset that serves as public data, or ""."""
        return "" if self.public.isdecimal() else self.public


class Data(Part):
    """A dataset and its partition among clients. Subclasses implement `split`.

    Examples:
        >>> import fedscale as fs
        >>> import numpy as np
        >>> class SortedShards(fs.Data):
        ...     def split(self, labels, clients, rng):
        ...         return np.array_split(np.argsort(labels), clients)
        >>> data = SortedShards(name="fashion", clients=5, train_size=100)
        >>> data.partition_of(data.load().train, seed=0).sizes.tolist()
        [20, 20, 20, 20, 20]
    """

    # The settings have the prefix `data` (`slot`), and `data.partition=NAME` selects the subclass
    # (`selector`). `derived` lists the settings that are computed rather than set by the user.
    slot: ClassVar[str] = "data"
    selector: ClassVar[str] = "partition"
    derived: ClassVar[tuple[str, ...]] = ("amounts", "masks", "public_sha256", "split_sha256")
    _keeps_natural_clients: ClassVar[bool] = False
    """Whether the partition keeps the natural clients, whose test samples are then known.

    Natural clients are those that the data itself defines, such as writers or hospitals.
    """
    # `check_sizes` rejects a dataset that cannot give every client at least `least` samples. The
    # Dirichlet partitions take this value from their setting `min_size`.
    least: ClassVar[int] = 1
    """Minimum number of training samples per client."""

    # 1. The settings

    # Below, a domain is one of the source datasets that a dataset such as `five` combines.
    name: str = "five"
    """A built-in dataset (see `fedscale data list`), `synthetic`, a folder, a .csv, .parquet, .npz
    or .json file, or `hf:NAME` for a Hugging Face dataset."""
    label: Annotated[str, BeforeValidator(_column_names)] = ""
    """Name of the label column of a custom table, or several regression targets joined by `+`. If
    empty, common names are tried."""
    text: Annotated[str, BeforeValidator(_column_name)] = ""
    """Name of the text column of a custom table. If empty, it is detected when the table has no
    numeric or categorical features."""
    client: Annotated[str, BeforeValidator(_column_name)] = ""
    """Name of the client column of a custom table, or the folder level (1 or 2) that holds the
    clients; `none` reads no clients. If empty, common names and layouts are tried."""
    group_by: Annotated[str, BeforeValidator(_column_names)] = ""
    """Name of a column, such as a patient ID, whose rows stay together in every automatic split.
    With several columns joined by `+`, each combination of their values is a group, and `name:2`
    is the second part of a name such as `voice_S17_3`. If empty, related samples are detected;
    `none` splits all samples at random."""
    order_by: Annotated[str, BeforeValidator(_column_names)] = ""
    """Name of the column of numbers or dates that orders a series, or several joined by `+`, or
    `rows` for the order of the samples. Every automatic split holds out the end of the series."""
    split_column: Annotated[str, BeforeValidator(_column_name)] = ""
    """Name of the column that marks each row as `train`, `val` or `test`, or that has its fold
    for `folds`. If empty, the only column that marks splits or folds is used."""
    keep_columns: Annotated[str, BeforeValidator(_column_names)] = ""
    """Columns, joined by `+`, that are features although they look like IDs, row numbers or
    copies of the label."""
    exclude_columns: Annotated[str, BeforeValidator(_column_names)] = ""
    """Columns of a custom table, joined by `+`, that are not read."""
    exact_labels: bool = False
    """Keep labels of custom data apart that differ only in case or spacing, such as `yes` and
    `Yes`. Single letters always stay apart."""
    merge_labels: bool = False
    """Make labels of custom data one class if they differ only in case. Otherwise, only rare slips
    and spellings of yes and no are merged, and other such labels are refused."""
    layout: str = ""
    """Pattern of the paths in a custom folder, such as `{client}/{split}/{label}/*` or
    `{split}_client_{client}.csv`. If empty, common layouts are tried."""
    image_size: Annotated[int, Field(ge=0, le=4096)] = 0
    """Crop and resize images to this side length when loading; 0 keeps their size."""
    # The next two fields say how to interpret the labels. For example, the integer label 3 is an
    # amount in regression, and otherwise a class. The method `reading` sets both from the task.
    amounts: bool = False
    """Whether integer labels of custom data are regression targets. Derived from the task."""
    masks: bool = False
    """Whether the folders images/ and masks/ are pairs, not two classes. Derived from the task."""
    mask_classes: Annotated[str, BeforeValidator(as_setting)] = ""
    """The values or colours of each class in segmentation masks, background first, such as
    `255+128+0`, `0+1/255` or `black+#800000`. If empty, unambiguous encodings are detected."""
    mask_ignore: Annotated[str, BeforeValidator(as_setting)] = ""
    """The values or colours of mask pixels without a label, such as `255` or `250/white`."""
    scale: Literal["auto", "standard", "center", "keep", "none"] = "auto"
    """Feature scaling. `standard` gives each numeric feature zero mean and unit variance on the
    training set; `auto` does so if the values are very large or very small. `center` subtracts the
    mean training image from images. `keep` gives a model images in their original range, or image
    files from 0 to 1, instead of from −1 to 1; `auto` does so if your own model gets arrays in
    [0, 1]."""
    clients: Annotated[int, Field(ge=1, le=10**6)] = 50
    """Number of clients that participate in training."""
    train_size: Annotated[int, Field(ge=0, le=10**9)] = 0
    """Training samples per domain, balanced over classes; 0 uses the dataset's default size."""
    test_size: Annotated[int, Field(ge=0, le=10**9)] = 0
    """Test samples per domain; 0 uses the dataset's default size."""
    folds: Annotated[int, Field(ge=0, le=1000)] = 0
    """Number of folds into which cross-validation divides the training set; 0 disables it. The
    folds are stratified within each natural client, and keep groups together."""
    fold: Annotated[int, Field(ge=0, lt=1000)] = 0
    """The fold that replaces the test set, counted from 0. A sweep tests every fold unless this is
    set."""
    validation: Annotated[float, Field(ge=0, lt=1)] = 0
    """Fraction of the training set that is held out and evaluated instead of the test set, for
    hyperparameter tuning. With `local_test`, it is a fraction of each client's training samples.
    Otherwise, the dataset's own validation set can replace this fraction."""
    use_validation: bool = False
    """Use the dataset's own validation set for tuning and early stopping. A `layout` that matches
    it, or a `(train, validation, test)` tuple, has the same effect."""
    local_test: Annotated[float, Field(ge=0, lt=1)] = 0.0
    """Fraction of each client's samples that is held out. Every client is then evaluated on its own
    held-out samples instead of the global test set."""
    unseen_clients: Annotated[int, Field(ge=0, le=10**6)] = 0
    """Number of additional clients that never train and are scored separately; needs
    `local_test`."""
    test_client: Annotated[str, BeforeValidator(_column_name)] = ""
    """Name of a natural client, or several joined by `+`, that never trains. All its samples
    replace the test set, as in leave-one-domain-out evaluation."""
    public: Annotated[str, BeforeValidator(_public_data)] = ""
    """Public data, for methods such as distillation: a number of training samples that are held out
    before partitioning, or the name of another dataset, whose labels are not used."""
    public_sha256: Annotated[str, Field(pattern=r"^([0-9a-f]{64})?$")] = ""
    """Content hash of a custom public dataset, computed automatically."""
    client_groups: Annotated[int, Field(ge=1, le=1000)] = 1
    """Number of random, equally large groups of clients that `rotation`, `permute_labels` and
    `label_noise` make different."""
    rotation: Annotated[float, Field(ge=0, lt=360)] = 0.0
    """Feature shift: the images of group g = 0, 1, … are rotated by g times this many degrees."""
    permute_labels: bool = False
    """Concept shift: group g = 0, 1, … labels class y as (y + g) modulo the number of classes."""
    label_noise: Annotated[float, Field(ge=0, le=1)] = 0.0
    """Probability that a training label of the last group is replaced by another class. It rises
    linearly from 0 in the first group; a single group has the full probability."""
    eval_size: Annotated[int, Field(ge=0, le=10**9)] = 0
    """Number of test samples drawn for each evaluation; 0 uses all. The final round always uses
    all."""
    eval_clients: Annotated[int, Field(ge=0, le=10**9)] = 0
    """Number of clients in the fixed, seeded sample used for per-client evaluation; 0 uses all
    clients up to 1,000, and a sample of 1,000 above that."""
    synthetic_alpha: Annotated[float, Field(ge=0, le=1e6)] = 1.0
    """α of `data.name=synthetic`: standard deviation of the mean of a client's true weights. As in
    the FedProx paper, it shifts all logits equally and does not change the labels."""
    synthetic_beta: Annotated[float, Field(ge=0, le=1e6)] = 1.0
    """β of `data.name=synthetic`: standard deviation of the feature shift between clients."""
    synthetic_iid: bool = False
    """Generate the IID variant of `data.name=synthetic`, with one distribution for all clients."""
    synthetic_samples: Annotated[int, Field(ge=0, le=10**6)] = 0
    """Expected samples per client of `data.name=synthetic`; 0 uses the paper's 453 up to 5,000
    clients, and 20 above that."""
    sha256: Annotated[str, Field(pattern=r"^([0-9a-f]{64})?$")] = ""
    """Content hash of a custom dataset, computed automatically. It identifies the data in the run
    ID, and data with a different hash is rejected."""
    split_sha256: Annotated[str, Field(pattern=r"^([0-9a-f]{64})?$")] = ""
    """Hash of a custom dataset's samples if the run's held-out sets are not plain draws: it uses
    the dataset's validation set, keeps related samples together, exchanges groups to validate on
    every class, holds out a `test_client`, or fits its scaling without the samples that clients
    hold out. Computed automatically."""

    # 2. What the settings describe. The first properties collect related settings in small objects.

    @property
    def read_options(self) -> loading.ReadOptions:
        """The settings that affect how a custom dataset is parsed, such as its label column."""
        settings = self._base_settings(_READ_SETTINGS)
        # `ReadOptions` uses the same names as the settings, except that `image_size` is `side`.
        return loading.ReadOptions(side=settings.pop("image_size", 0), **settings)

    @property
    def client_splits(self) -> ClientSplits:
        """The settings that keep samples or clients out of training."""
        return ClientSplits(**self._base_settings(ClientSplits._fields))

    @property
    def _merges_labels(self) -> bool:
        return any(self._base_settings(("merge_labels",)).values())

    @property
    def _fold(self) -> Fold:
        return Fold(**self._base_settings(Fold._fields))

    @property
    def client_shift(self) -> Shift:
        """The settings that make the distributions of groups of clients differ."""
        return Shift(**self._base_settings(Shift._fields))

    @property
    def _subclass_fields(self) -> set[str]:
        """Names of the fields declared by subclasses, which may shadow fields of `Data`."""
        # These are the classes that precede `Data` in the method resolution order.
        subclasses = type(self).__mro__[: type(self).__mro__.index(Data)]
        return {name for cls in subclasses for name in own_annotations(cls)}

    def _base_settings(self, names: tuple[str, ...]) -> dict[str, Any]:
        """Return {name: value} for the named settings, except those that a subclass redeclares.

        Normally, `_base_settings(("label", "text"))` returns both values. But a user's subclass may
        declare its own setting `label` with another meaning. That value is not the name of a label
        column, so it is left out, and the caller uses its default for `label` instead.
        """
        return {name: getattr(self, name) for name in set(names) - self._subclass_fields}

    @property
    def dataset_metadata(self) -> loading.DatasetMetadata | None:
        """The metadata (classes, split sizes, sample shape) of a custom or synthetic dataset.

        It is None for built-in image datasets and for data that is unavailable on this machine.
        """
        if not self.sha256:
            return None
        if parameters := self._synthetic:
            return synthetic.describe(parameters)
        return loading.cached_metadata(*self._reading)

    @property
    def _has_random_sampler(self) -> bool:
        """Whether the training set is a `DataLoader` whose sampler draws anew in every epoch."""
        data = loading.held.get(self.sha256)
        return data is not None and data._sampling is not None

    @property
    def _reading(self) -> tuple[str, loading.ReadOptions]:
        """The hash and the options under which the run's custom data is cached."""
        if self._uses_validation_files:
            return self.split_sha256, self.read_options._replace(validation=True)
        return self.sha256, self.read_options

    @property
    def _uses_validation_files(self) -> bool:
        if not self.split_sha256:
            return False
        drawn = self._whole_clients_hash, self._repaired_validation_hash, self._kept_apart_hash
        return self.split_sha256 not in (*drawn, self._client_fit_hash)

    @property
    def _fits_to_clients(self) -> bool:
        """Whether means and scales are fitted after the clients have held out samples."""
        return bool(self.split_sha256) and self.split_sha256 == self._client_fit_hash

    @property
    def _client_fit_hash(self) -> str:
        return split_marks.split_hash(self.sha256, split_marks.CLIENT_FIT)

    @property
    def _kept_apart_hash(self) -> str:
        return split_marks.split_hash(self.sha256, split_marks.KEPT_APART)

    @property
    def _repaired_validation_hash(self) -> str:
        return hashing.hash_text(f"{self.sha256} every class validates")

    @property
    def _whole_clients_hash(self) -> str:
        return hashing.hash_text(f"{self.sha256} whole clients")

    @property
    def _omits_drawn_test_set(self) -> bool:
        """Whether a test set that `test_client` replaces stays unused, as in some stored runs.

        Where such a test set exists, `_for_run` sets the hash of every new run.
        """
        return "split_sha256" in self.model_fields_set and not self.split_sha256

    def _test_clients(self) -> list[str]:
        """Return the names, as the data spells them, of the clients that form the test set."""
        if not self.client_splits.test_client:
            return []
        names = self._names_in_data()
        if not names:
            return []
        return [
            names[number] for number in NameIndex(names).numbers(self.client_splits._test_names)
        ]

    @property
    def labels_are(self) -> str | None:
        """The label type: "classes", "numbers" (regression), "several" (multi-label) or "masks".

        It is None if the dataset is unavailable on this machine.
        """
        if self.name in catalogue.CATALOGUE:
            return "classes"
        return self.dataset_metadata.labels_are if self.dataset_metadata else None

    def _is_on_another_machine(self, metadata: loading.DatasetMetadata | None) -> bool:
        """Return whether this is custom data that only the machine which planned the run has.

        `metadata`, the value of `dataset_metadata`, is None in two cases. The hash tells them
        apart, because built-in images have no hash, whereas data on another machine has one.
        """
        return bool(self.sha256) and not metadata

    @property
    def _synthetic(self) -> synthetic.Synthetic | None:
        """The parameters of FedProx's synthetic dataset, or None if another dataset is selected.

        A local folder named `synthetic` takes precedence over the generated dataset.
        """
        if self.name != synthetic.NAME:
            return None
        parameters = self._synthetic_parameters()
        # The generated dataset has the hash of its parameters, or none yet before validation. Any
        # other hash is that of a folder's content.
        is_generated = self.sha256 in ("", parameters.sha256)
        return parameters if is_generated else None

    def _synthetic_parameters(self) -> synthetic.Synthetic:
        values = (getattr(self, key) for key in _SYNTHETIC_SETTINGS)
        return synthetic.Synthetic(self.clients + self.client_splits.unseen_clients, *values)

    @property
    def _global_validation(self) -> float:
        """The fraction of the training set that replaces the test set, before partitioning."""
        # With `local_test`, validation samples are instead held out per client, after partitioning.
        return 0 if self.client_splits.local_test else self.validation

    # 3. Validation
    #
    # Pydantic runs the validators below when an object is created. The object is frozen, so they
    # store computed settings through `self.__dict__`, which does not mark them as set by the user.

    @model_validator(mode="after")
    def _derive_hash_and_scale(self) -> Data:
        setting_checks.check_mask_syntax(self.read_options)
        setting_checks.check_one_split_rule(self.read_options)
        if self._merges_labels:
            setting_checks.check_merged_labels(self.name, self.read_options)
        self._check_folds()
        metadata = self._record_hash()
        if self.scale == "auto":
            self._record_scale(metadata)
        return self

    def _check_folds(self) -> None:
        self._fold.check()
        if not self._fold.folds:
            return
        if "fold" in self._subclass_fields:
            raise ValueError(
                f"data.folds={self.folds}: {self.display_name} has its own setting fold, so no "
                "fold can be chosen; rename that setting"
            )
        rivals = self._base_settings(("local_test", "test_client", "use_validation"))
        for key, value in sorted(rivals.items()):
            if value:
                raise ValueError(
                    f"data.{key}={value}: data.folds already decides which samples are scored; "
                    "use only one of the two settings"
                )

    def _record_hash(self) -> loading.DatasetMetadata | None:
        """Determine the kind of data, set `sha256` if it is missing, and return the metadata.

        The metadata is None for built-in images and for data that is not on this machine.
        """
        # The hash is empty unless these settings are a copy of ones that were already validated,
        # possibly on another machine, or the user has given a hash.
        has_hash = bool(self.sha256)

        # A local folder named `synthetic` takes precedence over the generated dataset.
        if self.name == synthetic.NAME and not has_hash and not loading.exists(self.name):
            setting_checks.reject_custom_data_settings(self.read_options)
            self._record_synthetic_clients_and_hash()
            return self.dataset_metadata

        if self.name in catalogue.CATALOGUE:  # built-in images
            setting_checks.reject_custom_data_settings(self.read_options)
            if has_hash:
                raise ValueError(
                    f"data.sha256={self.sha256}: this hash identifies a custom dataset, but "
                    f"data.name={self.name} is built in; also set data.name to the custom "
                    "dataset, or remove data.sha256"
                )
            return None

        if has_hash:  # The metadata is looked up by the hash, without reading the data again.
            return self.dataset_metadata or self._read_pinned_data()
        metadata = self._inspect()
        self.__dict__["sha256"] = metadata.sha256
        return metadata

    def _read_pinned_data(self) -> loading.DatasetMetadata | None:
        """Read uncached data whose hash is given, if `split_sha256` may depend on its metadata."""
        options = self.read_options
        may_validate = options.layout or options.use_validation or self.name in in_memory.sources
        holds_out = self.validation or self.client_splits.local_test
        may_change_split = (
            may_validate or holds_out or self.client_splits.test_client or options.group_by
        )
        if not may_change_split or self.split_sha256 or stored_runs.is_restoring.get():
            return None
        # The data may be on another machine. Otherwise, `load` reports what is wrong with it.
        with suppress(ValueError, catalogue.DataUnavailableError):
            self._inspect()
        return self.dataset_metadata

    def _inspect(self, validation_files: bool = False) -> loading.DatasetMetadata:
        """Return the metadata of the custom dataset as its files are now."""
        options = self.read_options._replace(validation=validation_files)
        is_natural = self._keeps_natural_clients
        return setting_checks.inspect_custom_dataset(self.name, options, is_natural)

    def _record_synthetic_clients_and_hash(self) -> None:
        if image_size := self.read_options.side:
            raise ValueError(
                f"data.image_size={image_size}: synthetic data has no images; remove the setting"
            )
        # The subclass for the natural partition redeclares `clients` to allow 0, which leaves the
        # number of clients to the dataset.
        self.__dict__["clients"] = self.clients or synthetic.DEFAULT_CLIENTS
        metadata = synthetic.describe(self._synthetic_parameters())
        self.__dict__["sha256"] = metadata.sha256
        loading.report_once(self.name, metadata, *metadata.notes)

    def _record_scale(self, metadata: loading.DatasetMetadata | None) -> None:
        """Replace `scale="auto"` by "standard" if the features need standardizing, else "none"."""
        without_site = self._without_test_clients(metadata)
        if (
            metadata and not (without_site or metadata).in_scale
        ):  # The values are very large or very small.
            self.__dict__["scale"] = "standard"
            loading.report_once(self.name, metadata, STANDARDIZATION_NOTE)
        else:
            self.__dict__["scale"] = "none"
        self.model_fields_set.discard("scale")

    def _without_test_clients(self, metadata: loading.DatasetMetadata | None) -> SiteFit | None:
        """Return what a run learns about its features without the test clients, if it has some."""
        names = tuple(self.client_splits._test_names)
        if not (names and metadata) or self._synthetic:
            return None
        return fit_without_sites(self.name, *self._reading, names)

    @model_validator(mode="after")
    def _derive_public_hash(self) -> Data:
        """Record the content hash of a custom public dataset, so that it is part of the run ID."""
        name = self.client_splits.public_dataset
        is_custom_dataset = bool(name) and name not in catalogue.CATALOGUE
        if is_custom_dataset and not self.public_sha256:
            self.__dict__["public_sha256"] = setting_checks.inspect_public_dataset(name).sha256
        return self

    @model_validator(mode="after")
    def _check_test_clients(self) -> Data:
        splits = self.client_splits
        if not splits.test_client:
            return self
        client_names = self._names_in_data()
        if client_names is None:  # The data is not on this machine, so nothing can be checked.
            return self
        setting_checks.check_test_names(splits._test_names, client_names, self.name)
        if splits.local_test:
            raise ValueError(
                f"data.test_client={splits.test_client}: data.local_test would score the training "
                "clients instead; set data.local_test=0, or use data.unseen_clients"
            )
        return self

    def _names_in_data(self) -> list[str] | None:
        """Return the names of all natural clients, or None if the data is not on this machine."""
        if not self.sha256 or self._synthetic:  # Only custom data has named clients.
            return []
        return loading.client_names(*self._reading)

    # 4. Overriding settings, and deriving other settings from these

    def implied_settings(self, new: Mapping[str, Any]) -> dict[str, Any]:
        """Return the extra settings that follow from the user's overrides, `new`.

        Switching to a built-in dataset that defines its own clients, such as `synthetic` or
        `femnist`, implies {"partition": "natural"}. So do data that is passed client by client,
        `data.client` and a `data.layout` with clients. Otherwise the result is empty.
        """
        overrides = new
        switches_dataset = overrides.get("name", self.name) != self.name
        dataset_has_clients = switches_dataset and _defines_clients(str(overrides["name"]))
        sets_client_column = str(overrides.get("client", "")) not in ("", NO_CLIENTS)
        layout_has_clients = has_field(str(overrides.get("layout", "")), CLIENT_PLACEHOLDER)
        if not (dataset_has_clients or sets_client_column or layout_has_clients):
            return {}
        is_custom_partition = bool(self.origin)  # A user's own subclass is never replaced.
        return {} if is_custom_partition else {"partition": "natural"}

    @classmethod
    def settings_for(cls, value: Any) -> Mapping[str, Any]:
        """Keep the Python dataset `value` in memory; return the settings that select it.

        For example, `(samples, labels)` gives {"name": "arrays:HASH"}. A partitioner of Flower
        Datasets that has no dataset selects the partition instead.
        """
        if lacks_dataset(value):
            return {"partition": value}
        try:
            return {"name": loading.register_dataset(value)}
        except loading.BadDataError as error:
            raise ValueError(f"data: {error}") from None

    @classmethod
    def inherit(cls, old: Part, found: dict[str, Any], new: Mapping[str, Any]) -> dict[str, Any]:
        """Return the data settings that carry over when a user overrides a configuration.

        `old` is the previous data configuration, `found` holds the settings that would carry over
        by default, and `new` holds the overrides. The content hash is kept if the dataset is
        unchanged. `train_size` and `test_size` are dropped when switching to a custom dataset.
        """
        assert isinstance(old, Data)
        set_by_user = found
        overrides = new
        derived_from_task = old._base_settings(("amounts", "masks"))
        kept = derived_from_task | set_by_user
        # Each case that may change the data omits the hash, so that validation computes it again.
        kept_without_hash = without(kept, "sha256")

        new_name = overrides.get("name", old.name)
        switches_dataset = new_name != old.name
        if switches_dataset and new_name in catalogue.CATALOGUE:  # to built-in images
            return kept_without_hash
        if switches_dataset:  # to any other data, for which the old split sizes were not meant
            return without(kept_without_hash, "train_size", "test_size")

        if old._synthetic:
            # Synthetic data is generated from the settings, so an override may change it. `clients`
            # is added because validation, and not the user, may have chosen it.
            return kept_without_hash | {"clients": old.clients}

        # The same files give other data if they are parsed differently, as with another `label`.
        changes_parsing = any(key in overrides for key in _READ_SETTINGS)
        if changes_parsing or cls._changes_meaning_of_subfolders(old):
            return kept_without_hash
        if overrides.get("sha256", old.sha256) != old.sha256:
            return kept_without_hash
        # The data is unchanged, and is not read again.
        return {**kept, "sha256": old.sha256, "split_sha256": old.split_sha256}

    @classmethod
    def _changes_meaning_of_subfolders(cls, old: Data) -> bool:
        """Return whether this class reads a dataset's subfolders differently from `old`.

        In a path such as A/B/image.png, the folder A may be a client or a class. If both readings
        fit, A is a client for a partition that keeps natural clients, and a class for any other.
        """
        if cls._keeps_natural_clients == old._keeps_natural_clients:
            return False
        return bool(old.dataset_metadata and old.dataset_metadata.two_readings)

    def _with_column_settings(self, overrides: Mapping[str, Any]) -> Self:
        """Return an unvalidated copy with the column settings among a run's dotted `overrides`."""
        names = [
            name for name in self._base_settings(COLUMN_SETTINGS) if f"data.{name}" in overrides
        ]
        values = {name: _column_names(overrides[f"data.{name}"]) for name in names}
        if "data.folds" in overrides:  # A column may number them.
            values["folds"] = overrides["data.folds"]
        return self.model_copy(update=values)

    def with_unseen_clients(self) -> Self:
        """Return these settings with the unseen clients counted among `clients`."""
        if not (unseen := self.client_splits.unseen_clients):
            return self
        return self.model_copy(update={"clients": self.clients + unseen, "unseen_clients": 0})

    def reading(self, amounts: bool, masks: bool = False) -> Self:
        """Return these data settings with the labels interpreted as the task requires.

        Integers are regression targets if `amounts` is True, and a folder of masks holds labels if
        `masks` is True. The data is not read again until the returned settings are validated.
        """
        wanted = {"amounts": amounts, "masks": masks}
        current = self._base_settings(("amounts", "masks"))
        changed = {key: wanted[key] for key, value in current.items() if value != wanted[key]}
        if not changed:
            return self
        # With an empty hash, the next validation reads the data again.
        return self.model_copy(update={**changed, "sha256": "", "split_sha256": ""})

    def _for_run(self, stops_early: bool) -> Self:
        """Return these settings with the `split_sha256` of a run with or without early stopping."""
        if stored_runs.is_restoring.get():
            return self
        split_hash = self._split_hash(stops_early)
        if split_hash == self.split_sha256:
            return self
        return self.model_copy(update={"split_sha256": split_hash})

    def _split_hash(self, stops_early: bool) -> str:
        splits = self.client_splits
        validates = (stops_early or self.validation) and not splits.local_test
        if self._uses_validation_files:
            return self.split_sha256 if validates else ""
        draws_per_client = splits.local_test or splits.public_size
        if not (validates or splits.test_client or draws_per_client):
            return ""
        metadata = self.dataset_metadata
        if not metadata:  # The machine that planned the run has decided.
            return self.split_sha256
        reads_validation_files = validates and metadata._has_validation_files
        keeps_relations = metadata._has_relations and (validates or draws_per_client)
        if (keeps_relations or self._refits_table(metadata)) and not reads_validation_files:
            return self._kept_apart_hash
        if self._repairs_validation_set(metadata):
            return self._repaired_validation_hash
        if splits.test_client and metadata._has_drawn_test_set:
            return self._whole_clients_hash
        if not (validates and metadata._has_validation_files and loading.exists(self.name)):
            return ""
        if self.sha256 not in self._inspect()._hashes:  # Edited files must not evade the hash.
            raise ValueError(loading.CHANGED.format(name=self.name, sha=self.sha256))
        extended = self._inspect(validation_files=True)
        loading.report_once(self.name, extended, _VALIDATION_FILES_NOTE)
        return extended.sha256

    def _refits_table(self, metadata: loading.DatasetMetadata) -> bool:
        """Return whether the validation set or the test clients change a table's encoding."""
        if metadata._is_imputed and (self._global_validation or self.client_splits.test_client):
            return True
        without_site = self._without_test_clients(metadata)
        return bool(without_site and without_site.lacks_categories)

    def _repairs_validation_set(self, metadata: loading.DatasetMetadata) -> bool:
        """Return whether the validation set differs from the plain draw, which lacks a class."""
        draws_groups = self._global_validation and self.read_options.group_by not in ("", NO_GROUPS)
        if not draws_groups or metadata._has_validation_files or self._fold.folds:
            return False
        test_names = self.client_splits._test_names
        key = (*self._reading, self.validation, self.train_size, *test_names)
        if key not in _repairs:
            try:
                dataset = loading.load(
                    self.name, *self._reading, self.train_size, test_clients=test_names
                )
                validation = dataset.validating(self.validation).test
            except ValueError, catalogue.DataUnavailableError:  # `load` reports the cause.
                return False
            groups = dataset.train._groups
            assert groups is not None and validation._groups is not None
            is_drawn = hold_out_groups(groups, dataset.train.labels, self.validation)
            _repairs[key] = not np.array_equal(groups[is_drawn], validation._groups)
        return _repairs[key]

    # 5. Loading and partitioning

    def load(self) -> catalogue.Dataset:
        """Load the dataset.

        Raises:
            DataUnavailableError: the dataset cannot be found or downloaded.
        """
        dataset = self._load_unprocessed()
        if self._fold.folds:
            dataset = self._fold.select(dataset)
        test = dataset.test
        if self._global_validation:  # A part of the training set replaces the test set.
            dataset = dataset.validating(self.validation)
        draws_validation_set = self._global_validation and not self._uses_validation_files
        if self._fold.folds or self.client_splits.test_client or draws_validation_set:
            dataset = with_training_means(dataset)
        if not self._fits_to_clients:
            dataset = replace(dataset, _is_missing=None)
        if not self.client_splits.local_test:
            dataset = with_overlap_warnings(dataset, test)
        dataset = self.client_shift.apply_to_test_set(dataset)
        if self.scale == "center":
            return dataset._centered()
        if self.scale == "keep":
            return replace(dataset, _kept_range=image_range.kept_range(self, dataset))
        return dataset.standardised() if self.scale == "standard" else dataset

    def _load_unprocessed(self) -> catalogue.Dataset:
        """Generate or read the dataset, before any validation split, shift or scaling."""
        if parameters := self._synthetic:
            return parameters.generate(self.train_size, self.test_size)
        if self.sha256:  # custom data
            return loading.load(
                self.name,
                *self._reading,
                self.train_size,
                self.test_size,
                self._keeps_natural_clients,
                self.client_splits._test_names,
                _omits_drawn_test_set=self._omits_drawn_test_set,
            )
        built_in_images = image_hashes.load(self.name, self.train_size, self.test_size)
        image_size = self.read_options.side
        return built_in_images.resized(image_size) if image_size else built_in_images

    def split(self, labels: np.ndarray, clients: int, rng: np.random.Generator) -> Rows:
        """Divide the training samples of one domain (source dataset) among the clients.

        Return one array of indices into `labels` per client. The arrays must not overlap.

        Args:
            labels: (N,) the labels of the domain's training samples.
            clients: the number of clients assigned to the domain.
            rng: the generator to use for all random choices.
        """
        raise NotImplementedError(
            f"{type(self).__name__} must implement split(), which returns one array of sample "
            "indices per client"
        )

    # Partitioning passes through three levels before it reaches `split`. Each level has a private
    # method that does the work, and a public twin that a user's subclass may override instead:
    #
    #     level   input                       private method        public twin
    #     1       the training split          _partition_split      of
    #     2       the labels of all domains   _partition_samples    rows
    #     3       the labels of one domain    _partition_domain     deal
    #
    # A private method returns a `Partition`, which stores all clients' indices in a single array.
    # Its twin converts that result to a list with one array per client. Such a list is slow for
    # many clients, so the twin is called only if a subclass overrides it. The caller passes either
    # result to `Partition.of`, which converts a list back and returns a `Partition` unchanged.

    def partition_of(self, split: catalogue.Split, seed: int) -> Partition:
        """Partition a training split among the clients.

        Raises:
            ValueError: the settings cannot be satisfied with these samples.
        """
        is_overridden = type(self).of is not Data.of
        partition_split = self.of if is_overridden else self._partition_split

        def divide(train: catalogue.Split) -> Partition:
            if train._groups is None or self._keeps_natural_clients:
                return Partition.of(partition_split(train, seed))
            chosen = representatives(train._groups, train.labels)
            try:
                parts = Partition.of(partition_split(train.at(chosen), seed))
            except ValueError as error:
                raise ValueError(
                    f"data.group_by={self.read_options._grouping}: each of the {len(chosen):,} "
                    f"training groups counts as one sample in the partition: {error}"
                ) from None
            parts = Partition(chosen[parts.indices], parts.offsets)
            return with_whole_groups(parts, train._groups)

        # For most data, this is simply `divide(split)`. A split of tokenized texts calls `divide`
        # with its original texts instead, so that all sequences of a text stay on one client.
        return split.partition(divide)

    # Level 1 takes the training split.

    def of(self, train: catalogue.Split, seed: int) -> Rows:
        """Partition a training split and return a list with each client's sample indices."""
        return list(self._partition_split(train, seed))

    def _partition_split(self, train: catalogue.Split, seed: int) -> Partition:
        is_overridden = type(self).rows is not Data.rows
        partition_samples = self.rows if is_overridden else self._partition_samples
        return Partition.of(partition_samples(train.labels, train.domains, seed))

    # Level 2 takes the labels of all domains.

    def rows(self, labels: np.ndarray, domains: np.ndarray, seed: int) -> Rows:
        """Partition the training set and return each client's sample indices.

        `labels` and `domains` give each sample's class and source dataset. Each client draws from
        one source dataset: with 10 clients and 4 sources, these get 3, 3, 2 and 2 clients.

        Raises:
            ValueError: the settings cannot be satisfied with these samples.
        """
        return list(self._partition_samples(labels, domains, seed))

    def _partition_samples(self, labels: np.ndarray, domains: np.ndarray, seed: int) -> Partition:
        """Give each domain an equal share of the clients, and partition it among them."""
        is_overridden = type(self).deal is not Data.deal
        partition_domain = self.deal if is_overridden else self._partition_domain
        if domains.min() == domains.max():  # There is only one domain.
            labels = labels.copy() if self.origin else labels  # Custom code may modify its input.
            return Partition.of(partition_domain(labels, self.clients, seed, int(domains[0])))
        indices_by_domain = partitioning.group_rows(domains)
        num_domains = len(indices_by_domain)
        if self.clients < num_domains:
            raise ValueError(
                f"data.clients={self.clients}: the dataset combines {num_domains} domains "
                "(source datasets), and each needs at least one client; increase data.clients or "
                "use data.partition=iid"
            )
        clients_by_domain = np.array_split(np.arange(self.clients), num_domains)
        client_indices = []
        client_sizes = []
        for domain_indices, client_ids in zip(indices_by_domain, clients_by_domain, strict=True):
            domain = int(domains[domain_indices[0]])
            within_domain = Partition.of(
                partition_domain(labels[domain_indices], len(client_ids), seed, domain)
            )
            client_indices.append(domain_indices[within_domain.indices])
            client_sizes.append(within_domain.sizes)
        return Partition.from_sizes(np.concatenate(client_indices), np.concatenate(client_sizes))

    # Level 3 takes the labels of one domain.

    def deal(self, labels: np.ndarray, clients: int, seed: int, domain: int) -> Rows:
        """Partition source dataset `domain` among its `clients`; return an index array for each.

        By default, this calls the subclass's `split` method and validates the result.
        """
        return list(self._partition_domain(labels, clients, seed, domain))

    def _partition_domain(
        self, labels: np.ndarray, clients: int, seed: int, domain: int
    ) -> Partition:
        """Call `split` for one domain, and check its result."""
        rng = seeds.component_stream(seed, type(self).__name__, 0, domain)
        arrays = [np.asarray(indices) for indices in self.split(labels, clients, rng)]
        removed_by = self._removals_before_partitioning()
        parts = checked_partition(arrays, self.display_name, clients, len(labels), removed_by)
        return partitioning.sort_rows(parts)

    def _removals_before_partitioning(self) -> list[str]:
        """Name the settings and splits because of which `split` gets only some of the samples."""
        splits = self.client_splits
        metadata = self.dataset_metadata
        draws_validation_set = self._global_validation and not self._uses_validation_files
        has_other_test_set = splits.test_client or self._fold.folds
        draws_test_set = metadata and metadata._has_drawn_test_set and not has_other_test_set
        applies = {
            f"data.validation={self.validation:g} (which tuning sets)": draws_validation_set,
            f"data.folds={self.folds}": self._fold.folds,
            f"data.train_size={self.train_size}": self.train_size,
            f"data.public={splits.public_size}": splits.public_size,
            f"data.test_client={splits.test_client}": splits.test_client,
            f"data.group_by={self.read_options._grouping}": self.read_options._grouping,
            "the test set that is drawn from data without one": draws_test_set,
        }
        return [cause for cause, is_active in applies.items() if is_active]

    # 6. Checks against the rest of a run
    #
    # `check` makes the checks that need the run's model and task. It then calls `check_images` for
    # those that need only the data settings, so that `fedscale data show` can make them too.
    # Despite its name, that method applies to every kind of data. It ends with `check_sizes` and,
    # for each domain, `check_domain`, which the partitioning schemes override.

    def ignored_settings(self, run: RunSettings) -> dict[str, str]:
        """Return the settings that have no effect in this run, each with the reason."""
        ignored = {}
        if self._fold.folds:
            ignored["test_size"] = f"data.folds={self.folds}"
        if self.validation:
            ignored["test_size"] = f"data.validation={self.validation:g}"
        if self.client_shift.client_groups > 1 and not self.client_shift.active:
            ignored["client_groups"] = "no data.rotation, data.permute_labels or data.label_noise"
        if not self._synthetic:
            set_by_user = self.model_fields_set.intersection(_SYNTHETIC_SETTINGS)
            return ignored | dict.fromkeys(sorted(set_by_user), f"data.name={self.name}")
        if self.synthetic_iid:  # α and β only make the clients differ.
            unused = ("synthetic_alpha", "synthetic_beta")
            return ignored | dict.fromkeys(unused, "data.synthetic_iid=True")
        return ignored

    def check(self, run: RunSettings) -> None:
        """Raise a ValueError if the dataset does not suit the run's model or other settings."""
        metadata = self.dataset_metadata
        is_available = not self._is_on_another_machine(metadata)
        if is_available:
            sample_checks.check_model_input(run, self.name, metadata)
        if is_available and self.scale == "standard":
            sample_checks.check_standardization(self.name, metadata)
        if self.scale in ("center", "keep"):
            sample_checks.check_pixel_scaling(run, self.name, metadata)
        sample_checks.check_augmentation(run, self.name, metadata)
        if self.eval_size == 1:
            raise ValueError(
                "data.eval_size=1: evaluating on one sample gives no confidence interval; use 0 "
                "(the whole test set) or at least 2"
            )
        if self.client_splits.local_test and run.task.key == "generation":
            raise ValueError(
                f"{run.task.as_setting}: answers are generated only for the global test set; use "
                "task.name=causal_lm with data.local_test"
            )
        self._check_label_shifts(run)
        self.check_images()
        if metadata and getattr(run, "early_stopping", None) is not None:
            self._check_questions(metadata, stops_early=True)

    def _check_questions(self, metadata: loading.DatasetMetadata, stops_early: bool) -> None:
        """Raise a ValueError if the result depends on a reading that the user has not stated."""
        splits = self.client_splits
        draws_test_set = metadata._has_drawn_test_set and not splits.test_client
        draws_validation_set = (
            stops_early or self.validation
        ) and not metadata._has_validation_files
        draws_split = draws_test_set or draws_validation_set or splits.local_test
        question = (
            metadata._column_question
            or ("" if self._merges_labels else metadata._label_question)
            or (metadata._split_question if draws_split else "")
        )
        if question and not stored_runs.is_restoring.get():
            raise ValueError(f"data.name={self.name}: {question}")

    def _check_label_shifts(self, run: RunSettings) -> None:
        """Reject settings that change classes, such as `label_noise`, if the run predicts none.

        For example, a language model may train on texts with class labels, but predicts tokens.
        `check_images` runs the same client checks, but it does not see the run. It therefore
        assumes that class labels are predicted, and would accept these settings.
        """
        predicts_tokens = getattr(run.backbone, "predicts_tokens", False)
        if predicts_tokens or run.task.target_type != "multiclass":
            self._check_client_settings(classifies=False)

    def check_images(self) -> None:
        """Raise a ValueError if a requested split size is invalid or too small for the clients."""
        self._check_mask_settings()
        self._check_client_settings()
        metadata = self.dataset_metadata
        if self._is_on_another_machine(metadata):
            return
        # Subfolders may be either clients or classes, unless the natural partition settles it.
        ambiguous_subfolders = metadata.unclear if metadata else ""
        if ambiguous_subfolders and not self._keeps_natural_clients:
            raise ValueError(f"data.name={self.name}: {ambiguous_subfolders}")
        if metadata:
            self._check_questions(metadata, stops_early=False)
        domains = source_domains(self)
        # `domain.size` returns the number of samples that a split gets for a requested size.
        training_share = 1 if self._uses_validation_files else 1 - self._global_validation
        if self._fold.folds:
            training_share *= 1 - 1 / self.folds
        train_sizes = [
            round(training_share * domain.size(train=True, asked=self.train_size))
            for domain in domains
        ]
        for domain in domains:
            domain.size(train=False, asked=self.test_size)  # This rejects an invalid size.
        self.with_unseen_clients().check_sizes(domains, train_sizes)

    def _check_mask_settings(self) -> None:
        """Raise a ValueError if masks have ambiguous classes, or mask settings have no masks."""
        loading.check_masks(self.name, self.sha256)  # This rejects ambiguous classes.
        if self.labels_are in ("masks", None):  # None means that the data is not on this machine.
            return
        for key in ("mask_classes", "mask_ignore"):
            if value := getattr(self.read_options, key):
                raise ValueError(
                    f"data.{key}={value}: data.name={self.name} has no segmentation masks; remove "
                    "the setting"
                )

    def _check_client_settings(self, classifies: bool = True) -> None:
        """Raise a ValueError if the client splits or shifts do not suit each other or the data.

        `classifies` is False if the run does not predict a class per sample, whatever its labels.
        """
        splits = self.client_splits
        metadata = self.dataset_metadata
        if splits.unseen_clients and not splits.local_test:
            raise ValueError(
                f"data.unseen_clients={splits.unseen_clients}: unseen clients are scored on their "
                "held-out samples; set data.local_test=0.25, for example"
            )
        has_same_hash = bool(self.sha256) and self.public_sha256 == self.sha256
        if splits.public_dataset == self.name or has_same_hash:
            raise ValueError(
                f"data.public={splits.public}: these are the clients' own samples; give a number "
                "of samples to hold out, such as data.public=1000, or another dataset"
            )
        if self._is_on_another_machine(metadata):
            return
        label_type = self.labels_are
        predicted_classes = 0
        if classifies and label_type == "classes":
            predicted_classes = sum(domain.classes for domain in source_domains(self))
        if metadata:
            # Images can be rotated unless their labels are masks, which would have to rotate too.
            has_label_per_image = label_type in ("classes", "numbers", "several")
            can_rotate = metadata.has_images and has_label_per_image
        else:  # built-in images
            can_rotate = True
        self.client_shift.check(self.clients, predicted_classes, can_rotate, splits.local_test)

    def check_sizes(self, domains: tuple[catalogue.Domain, ...], sizes: list[int]) -> None:
        """Raise a ValueError if there are too many or too few clients for the dataset.

        `sizes` has the number of training samples of each of the `domains` (source datasets).
        """
        if self.clients < len(domains):
            raise ValueError(
                f"data.clients={self.clients}: {self.name} has {len(domains)} domains (source "
                "datasets), and each needs a client; increase data.clients to at least "
                f"{len(domains)}"
            )
        for index, (domain, size) in enumerate(zip(domains, sizes, strict=True)):
            # If the clients do not divide evenly, the first domains get one more.
            clients = self.clients // len(domains) + (index < self.clients % len(domains))
            if clients * self.least > size:
                # The message suggests a lower minimum size if that would be enough.
                min_size_option = ""
                if self.least > 1 and clients <= size:
                    min_size_option = f"data.min_size={size // clients}, "
                raise ValueError(
                    f"data.clients={self.clients}: {clients} clients share the source dataset "
                    f"{domain.name} and need at least {clients * self.least} training samples, but "
                    f"it has only {size}; use at most {size // self.least} clients per source "
                    f"dataset, {min_size_option}or a larger data.train_size"
                )
            self.check_domain(domain, clients)

    def check_domain(self, domain: catalogue.Domain, clients: int) -> None:
        """Raise a ValueError if the source dataset `domain` cannot have this many `clients`."""


def source_domains(data: Data) -> tuple[catalogue.Domain, ...]:
    """Return the class counts and sizes of the datasets that `data` combines, without loading."""
    if metadata := data.dataset_metadata:  # Custom and synthetic data form a single domain.
        return (metadata.domain(data.name),)
    return catalogue.CATALOGUE[data.name]


def _defines_clients(name: str) -> bool:
    """Return whether the dataset that `data.name` selects is known to have clients of its own."""
    # `named.find` returns the description of a built-in dataset that is read like custom data,
    # such as `femnist`, and None for any other name.
    if named_dataset := named.find(name):
        is_built_in_with_clients = named_dataset.reading.natural
    else:
        is_built_in_with_clients = name == synthetic.NAME and not loading.exists(name)
    # `loading.divided` has the names of the in-memory datasets that were passed client by client.
    return is_built_in_with_clients or name in loading.divided
