"""The `Data` component: selects a dataset, loads it and partitions it among clients."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal

import numpy as np
from pydantic import BeforeValidator, Field, model_validator

from fedscale import seeds
from fedscale.data import catalogue, partitioning, synthetic
from fedscale.data.custom import loading
from fedscale.data.custom.values import FLAT_IMAGE_SHAPES
from fedscale.data.partitioning import Partition
from fedscale.part import Part, RunSettings

if TYPE_CHECKING:
    from typing_extensions import Self

Rows = list[np.ndarray]
STANDARDIZATION_NOTE = (
    "features are standardized with the training set's mean and standard deviation; set "
    "data.scale=none to disable this"
)


_SYNTHETIC_SETTINGS = ("synthetic_alpha", "synthetic_beta", "synthetic_iid", "synthetic_samples")


def _column_name(value: Any) -> Any:
    return str(value) if type(value) is int else value  # Column names may be numbers.


class Data(Part):
    """A dataset and its partition among clients. Subclasses implement `share`.

    Examples:
        >>> import fedscale as fs
        >>> import numpy as np
        >>> class SortedShards(fs.Data):
        ...     def share(self, labels, clients, rng):
        ...         return np.array_split(np.argsort(labels), clients)
        >>> data = SortedShards(name="fashion", clients=5, train_size=100)
        >>> data.partition_of(data.load().train, seed=0).sizes.tolist()
        [20, 20, 20, 20, 20]
    """

    slot: ClassVar[str] = "data"
    selector: ClassVar[str] = "partition"
    derived: ClassVar[tuple[str, ...]] = ("amounts",)
    least: ClassVar[int] = 1
    """Minimum number of training samples per client."""

    name: str = "five"
    """A built-in dataset (see `fedscale data list`), `synthetic`, a folder, a .csv, .parquet, .npz
    or .json file, or `hf:NAME` for a Hugging Face dataset."""
    label: Annotated[str, BeforeValidator(_column_name)] = ""
    """Name of the label column of a custom table. If empty, common names are tried."""
    text: Annotated[str, BeforeValidator(_column_name)] = ""
    """Name of the text column of a custom table. If empty, it is detected when the table has no
    numeric or categorical features."""
    image_size: Annotated[int, Field(ge=0, le=4096)] = 0
    """Crop and resize images to this side length when loading; 0 keeps their size."""
    amounts: bool = False
    """Whether integer labels of custom data are regression targets. Derived from the task."""
    scale: Literal["auto", "standard", "none"] = "auto"
    """Feature scaling. `standard` gives each numeric feature zero mean and unit variance on the
    training set; `auto` does so if the values are very large or very small."""
    clients: Annotated[int, Field(ge=1, le=10**6)] = 50
    """Total number of clients."""
    train_size: Annotated[int, Field(ge=0, le=10**9)] = 0
    """Training samples per domain, balanced over classes; 0 uses the dataset's default size."""
    test_size: Annotated[int, Field(ge=0, le=10**9)] = 0
    """Test samples per domain; 0 uses the dataset's default size."""
    validation: Annotated[float, Field(ge=0, lt=1)] = 0
    """Fraction of the training set that is held out and evaluated instead of the test set, for
    hyperparameter tuning."""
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

    @model_validator(mode="after")
    def _inspect_dataset(self) -> Data:
        """Read a custom dataset and record its content hash, unless the hash is already set."""
        generated = self.name == synthetic.NAME and not (self.sha256 or loading.exists(self.name))
        if generated or self.name in catalogue.CATALOGUE:
            for key in ("label", "text"):
                if value := getattr(self.read_options, key):
                    raise ValueError(
                        f"data.{key}={value}: applies only to custom tables; remove it, or set "
                        "data.name to a table such as a CSV file"
                    )
            if not generated:
                return self._resolve_scale(None)
            if side := self.read_options.side:
                raise ValueError(f"data.image_size={side}: synthetic data has no images; remove it")
            self.__dict__["clients"] = self.clients or synthetic.DEFAULT_CLIENTS
            facts = synthetic.describe(self._synthetic_parameters())
            self.__dict__["sha256"] = facts.sha256
            loading.report_once(self.name, facts, *facts.notes)
        if self.sha256:
            return self._resolve_scale(self.facts)
        if not loading.exists(self.name):
            raise ValueError(
                f"data.name={self.name!r}: unknown dataset or missing path; choose from "
                f"{', '.join(catalogue.CATALOGUE)}, {synthetic.NAME}, or give a folder, a .csv, "
                ".parquet, .npz or .json file, or hf:NAME"
            )
        try:
            facts = loading.inspect_dataset(self.name, self.read_options)
        except loading.BadDataError as error:
            raise ValueError(f"data.name={self.name}: {error}") from None
        self.__dict__["sha256"] = facts.sha256  # Bypasses model_fields_set: not inherited.
        return self._resolve_scale(facts)

    def _resolve_scale(self, facts: loading.DatasetMetadata | None) -> Data:
        """Replace `scale="auto"` by "standard" if the features need standardizing, else "none".

        `facts` is the dataset's metadata. The chosen value is not recorded as set by the user.
        """
        if self.scale == "auto":
            self.__dict__["scale"] = "standard" if facts and not facts.in_scale else "none"
            self.model_fields_set.discard("scale")
            if self.scale == "standard" and facts:
                loading.report_once(self.name, facts, STANDARDIZATION_NOTE)
        return self

    def _synthetic_parameters(self) -> synthetic.Synthetic:
        values = (getattr(self, key) for key in _SYNTHETIC_SETTINGS)
        return synthetic.Synthetic(self.clients, *values)

    @property
    def _synthetic(self) -> synthetic.Synthetic | None:
        """The parameters of FedProx's synthetic dataset, or None if another dataset is selected.

        A local folder named `synthetic` takes precedence over the generated dataset.
        """
        if self.name != synthetic.NAME:
            return None
        spec = self._synthetic_parameters()
        return spec if self.sha256 in ("", spec.sha256) else None

    def implied_settings(self, new: Mapping[str, Any]) -> dict[str, Any]:
        """Return the extra settings that follow from the user's overrides, `new`.

        Switching to `data.name=synthetic` implies {"partition": "natural"}, because that dataset
        defines its own clients. Otherwise the result is empty.
        """
        selected = new.get("name") == synthetic.NAME != self.name
        if selected and not self.origin and not loading.exists(synthetic.NAME):
            return {"partition": "natural"}
        return {}

    @classmethod
    def settings_for(cls, value: Any) -> Mapping[str, Any]:
        """Register in-memory arrays or a dataset object and return the settings that select it."""
        try:
            return {"name": loading.register_dataset(value)}
        except loading.BadDataError as error:
            raise ValueError(f"data: {error}") from None

    @classmethod
    def inherit(cls, old: Part, found: dict[str, Any], new: Mapping[str, Any]) -> dict[str, Any]:
        """Return the data settings to keep when a user overrides an existing configuration.

        `old` is the existing component, `found` the candidate settings, and `new` the overrides.

        The content hash is kept if the dataset is unchanged. `train_size` and `test_size` are
        dropped when switching to a custom dataset.
        """
        assert isinstance(old, Data)
        if "amounts" not in old._subclass_fields:
            found = {"amounts": old.amounts, **found}
        name = new.get("name", old.name)
        if name == old.name and old._synthetic:  # Its hash depends on the other settings.
            found = {**found, "clients": old.clients}
        elif name == old.name and not new.keys() & {"label", "text", "image_size", "amounts"}:
            return {**found, "sha256": old.sha256}
        found = {key: value for key, value in found.items() if key != "sha256"}
        if name != old.name and name not in catalogue.CATALOGUE:
            return {k: v for k, v in found.items() if k not in ("train_size", "test_size")}
        return found

    @property
    def _subclass_fields(self) -> set[str]:
        """Names of the fields declared by subclasses, which may shadow fields of `Data`."""
        kinds = type(self).__mro__[: type(self).__mro__.index(Data)]
        return {name for kind in kinds for name in vars(kind).get("__annotations__", ())}

    @property
    def read_options(self) -> loading.ReadOptions:
        """The options for reading a custom dataset."""
        shadowed = self._subclass_fields
        label, text = ("" if key in shadowed else getattr(self, key) for key in ("label", "text"))
        side = 0 if "image_size" in shadowed else self.image_size
        return loading.ReadOptions(label, side, text, "amounts" not in shadowed and self.amounts)

    def reading(self, amounts: bool) -> Self:
        """Copy these data settings, reading integer labels as regression targets if `amounts`.

        Otherwise, integer labels are read as classes.

        The data is not read again until the copy is validated.
        """
        if self.read_options.amounts == amounts or "amounts" in self._subclass_fields:
            return self
        return self.model_copy(update={"amounts": amounts, "sha256": ""})

    @property
    def labels_are(self) -> str | None:
        """The label type: "classes", "numbers" (regression) or "several" (multi-label).

        It is None if the dataset is unavailable on this machine.
        """
        if self.name in catalogue.CATALOGUE:
            return "classes"
        return self.facts.labels_are if self.facts else None

    @property
    def facts(self) -> loading.DatasetMetadata | None:
        """The metadata (classes, split sizes, sample shape) of a custom or synthetic dataset.

        It is None for built-in image datasets and for data that is unavailable on this machine.
        """
        if self.sha256 and (spec := self._synthetic):
            return synthetic.describe(spec)
        return loading.cached_metadata(self.sha256, self.read_options) if self.sha256 else None

    def load(self) -> catalogue.Dataset:
        """Load the dataset.

        Raises:
            DataUnavailableError: the dataset cannot be found or downloaded.
        """
        if spec := self._synthetic:
            dataset = spec.generate(self.train_size, self.test_size)
        elif self.sha256:
            sizes = self.train_size, self.test_size
            dataset = loading.load(self.name, self.sha256, self.read_options, *sizes)
        else:
            dataset = catalogue.load(self.name, self.train_size, self.test_size)
            dataset = dataset.resized(self.read_options.side) if self.read_options.side else dataset
        dataset = dataset.validating(self.validation) if self.validation else dataset
        return dataset.standardised() if self.scale == "standard" else dataset

    def share(self, labels: np.ndarray, clients: int, rng: np.random.Generator) -> Rows:
        """Divide the training samples of one domain (source dataset) among the clients.

        Return one array of indices into `labels` per client. The arrays must not overlap.

        Args:
            labels: (N,) the labels of the domain's training samples.
            clients: the number of clients assigned to the domain.
            rng: the generator to use for all random choices.
        """
        raise NotImplementedError(
            f"{type(self).__name__} must implement share(), which returns one array of sample "
            "indices per client"
        )

    # `of`, `rows` and `deal` return lists, and custom subclasses may override them. Built-in
    # schemes implement the `_partition_*` counterparts, which create no Python object per client.

    def partition_of(self, split: catalogue.Split, seed: int) -> Partition:
        """Partition a training split among the clients.

        Raises:
            ValueError: the settings cannot be satisfied with these samples.
        """
        method = self._partition_split if type(self).of is Data.of else self.of
        return split.partition(lambda units: Partition.of(method(units, seed)))

    def of(self, train: catalogue.Split, seed: int) -> Rows:
        """Partition a training split and return a list with each client's sample indices."""
        return list(self._partition_split(train, seed))

    def rows(self, labels: np.ndarray, domains: np.ndarray, seed: int) -> Rows:
        """Return each client's sample indices, given the label and domain of every sample.

        Clients are assigned to domains in contiguous blocks of nearly equal size: 10 clients and 4
        domains give blocks of 3, 3, 2 and 2.

        Raises:
            ValueError: the settings cannot be satisfied with these samples.
        """
        return list(self._partition_samples(labels, domains, seed))

    def deal(self, labels: np.ndarray, clients: int, seed: int, domain: int) -> Rows:
        """Split the samples of one domain (source dataset); return an index array per client.

        By default, this calls `share` and validates its result.
        """
        return list(self._partition_domain(labels, clients, seed, domain))

    def _partition_split(self, train: catalogue.Split, seed: int) -> Partition:
        method = self._partition_samples if type(self).rows is Data.rows else self.rows
        return Partition.of(method(train.labels, train.domains, seed))

    def _partition_samples(self, labels: np.ndarray, domains: np.ndarray, seed: int) -> Partition:
        method = self._partition_domain if type(self).deal is Data.deal else self.deal
        if domains.min() == domains.max():
            labels = labels.copy() if self.origin else labels  # Custom code may modify its input.
            return Partition.of(method(labels, self.clients, seed, int(domains[0])))
        by_domain = partitioning.group_rows(domains)
        if self.clients < len(by_domain):
            raise ValueError(
                f"data.clients={self.clients} is fewer than the {len(by_domain)} domains, and each "
                "domain (source dataset) needs a client; raise data.clients or use "
                "data.partition=iid"
            )
        blocks = np.array_split(np.arange(self.clients), len(by_domain))
        indices, sizes = [], []
        for rows, block in zip(by_domain, blocks, strict=True):
            parts = Partition.of(method(labels[rows], len(block), seed, int(domains[rows[0]])))
            indices.append(rows[parts.indices])
            sizes.append(parts.sizes)
        return Partition.from_sizes(np.concatenate(indices), np.concatenate(sizes))

    def _partition_domain(
        self, labels: np.ndarray, clients: int, seed: int, domain: int
    ) -> Partition:
        rng = seeds.component_stream(seed, type(self).__name__, 0, domain)
        arrays = [np.asarray(rows) for rows in self.share(labels, clients, rng)]
        hook = f"{self.display_name}: share()"
        if len(arrays) != clients:
            raise ValueError(
                f"{hook} returned {len(arrays)} clients, not {clients}; return exactly one array "
                "of sample indices per client"
            )
        if any(rows.ndim != 1 or (len(rows) and rows.dtype.kind not in "iu") for rows in arrays):
            raise ValueError(
                f"{hook} must return one 1-D array of integer positions per client, holding that "
                "client's indices into the labels argument"
            )
        parts = Partition.of(arrays)
        if len(parts.indices) and not 0 <= parts.indices.min() <= parts.indices.max() < len(labels):
            raise ValueError(
                f"{hook} returned positions outside 0 … {len(labels) - 1}; return indices into its "
                "labels argument"
            )
        if np.bincount(parts.indices).max(initial=0) > 1:
            raise ValueError(
                f"{hook} returned overlapping partitions; assign each sample to at most one client"
            )
        return partitioning.sort_rows(parts)

    def ignored_settings(self, run: RunSettings) -> dict[str, str]:
        """Return the settings that have no effect in this run, each with the reason."""
        ignored = {"test_size": f"data.validation={self.validation:g}"} if self.validation else {}
        if not self._synthetic:
            changed = self.model_fields_set.intersection(_SYNTHETIC_SETTINGS)
            return ignored | dict.fromkeys(sorted(changed), f"data.name={self.name}")
        if self.synthetic_iid:
            return ignored | dict.fromkeys(_SYNTHETIC_SETTINGS[:2], "data.synthetic_iid=True")
        return ignored

    def check(self, run: RunSettings) -> None:
        """Check that the data suits the model, the scaling and the number of clients."""
        facts = self.facts
        texts = facts is not None and facts.texts
        if texts != run.backbone.texts and (facts or not self.sha256):
            if texts:
                raise ValueError(
                    f"{run.backbone.as_setting}: cannot process the text in data.name={self.name}; "
                    "use a language model (backbone.name=hf:OWNER/NAME or lstm)"
                )
            hint = "select a text column with data.text=NAME" if facts else "use a text dataset"
            raise ValueError(
                f"{run.backbone.as_setting}: needs text, but data.name={self.name} has none; {hint}"
            )
        if facts and run.backbone.pictures and not facts.pictures:
            flat = FLAT_IMAGE_SHAPES.get(facts.shape[0]) if len(facts.shape) == 1 else None
            hint = f", or data.image_size={flat[1]} if these are pixels" if flat else ""
            hint = ", or shape (N, 1, H, W) for grayscale images" if len(facts.shape) == 2 else hint
            raise ValueError(
                f"{run.backbone.as_setting}: needs images, but data.name={self.name} has "
                f"{facts.dtype} {facts.shape}; use backbone.name=mlp or a custom model"
                f"{hint}"
            )
        if self.scale == "standard" and (facts.dtype != "float32" if facts else not self.sha256):
            kind = "images" if not facts or facts.pictures else "tokens"
            raise ValueError(
                f"data.scale=standard: {self.name} has {kind}, not numeric features; "
                "use data.scale=none or auto"
            )
        for name in ("random_crop", "random_flip") if facts and not facts.pictures else ():
            if value := getattr(run.local, name, 0):
                raise ValueError(
                    f"local.{name}={value}: applies only to images, but data.name={self.name} has "
                    "none; remove it"
                )
        if self.eval_size == 1:
            raise ValueError(
                "data.eval_size=1: one sample gives no confidence interval; use 0 (all) or at "
                "least 2"
            )
        self.check_images()

    def check_images(self) -> None:
        """Check the requested split sizes and that there are enough samples for all clients."""
        facts = self.facts
        if self.sha256 and not facts:  # Already checked where the run was planned.
            return
        domains = (facts.domain(self.name),) if facts else catalogue.CATALOGUE[self.name]
        sizes = [round((1 - self.validation) * d.size(True, self.train_size)) for d in domains]
        for domain in domains:
            domain.size(False, self.test_size)
        self.check_sizes(domains, sizes)

    def check_sizes(self, domains: tuple[catalogue.Domain, ...], sizes: list[int]) -> None:
        """Raise a ValueError if there are too many or too few clients for the dataset.

        `sizes` has the number of training samples of each domain (source dataset).
        """
        if self.clients < len(domains):
            raise ValueError(
                f"data.clients={self.clients}: {self.name} has {len(domains)} domains and each "
                f"needs a client; raise data.clients to at least {len(domains)}"
            )
        for index, (domain, size) in enumerate(zip(domains, sizes, strict=True)):
            clients = self.clients // len(domains) + (index < self.clients % len(domains))
            if clients * self.least > size:
                hint = ""
                if self.least > 1 and clients <= size:
                    hint = f"data.min_size={size // clients}, "
                raise ValueError(
                    f"data.clients={self.clients}: {clients} clients share domain {domain.name} "
                    f"and need {clients * self.least} of its {size} training samples; use at most "
                    f"{size // self.least} clients per domain, {hint}or a larger data.train_size"
                )
            self.check_domain(domain, clients)

    def check_domain(self, domain: catalogue.Domain, clients: int) -> None:
        """Raise a ValueError if a source dataset cannot be partitioned among this many clients."""
