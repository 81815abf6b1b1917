"""Data: which images there are, how they are read, and who holds them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, ClassVar, Literal, Self

import numpy as np
from pydantic import BeforeValidator, Field, model_validator

from fedscale import seeds
from fedscale.data import catalogue, partitioning
from fedscale.data.custom import loading
from fedscale.data.custom.values import FLAT
from fedscale.data.partitioning import Partition
from fedscale.part import Part, RunSettings

Rows = list[np.ndarray]
STANDARDISED = (
    "its numbers are standardised, each feature by the training samples (data.scale=none leaves "
    "them as they are)"
)


def _word(value: Any) -> Any:
    return str(value) if type(value) is int else value  # a column's number


class Data(Part):
    """A dataset, of the catalogue or a user's, shared out by `share` within each of its domains."""

    slot: ClassVar[str] = "data"
    selector: ClassVar[str] = "partition"
    derived: ClassVar[tuple[str, ...]] = ("amounts",)
    least: ClassVar[int] = 1
    """Images that every client needs."""

    name: str = "five"
    """A dataset of `fedscale data list`, or your own: a folder of pictures, a .csv, .parquet, .npz
    or .json file, or `hf:NAME` of the `datasets` library."""
    label: Annotated[str, BeforeValidator(_word)] = ""
    """Column of the labels in your own table; empty = by its usual names."""
    text: Annotated[str, BeforeValidator(_word)] = ""
    """Column of the texts in your own table; empty = the one that holds some, where no column is of
    use as a number or category."""
    image_size: Annotated[int, Field(ge=0, le=4096)] = 0
    """Side of the squares that pictures are cut and resized to, once, as they are read; 0 = as they
    are."""
    amounts: bool = False
    """Whether whole numbers as labels of your own table are amounts; follows from the task."""
    scale: Literal["auto", "standard", "none"] = "auto"
    """standard: each feature of your own numbers gets mean 0 and deviation 1 over the training
    samples; auto: where the numbers are too large or too small to learn from."""
    clients: Annotated[int, Field(ge=1, le=10**6)] = 50
    """How many share the training images."""
    train_size: Annotated[int, Field(ge=0, le=10**9)] = 0
    """Training images per domain, balanced over classes; 0 = the catalogue's size."""
    test_size: Annotated[int, Field(ge=0, le=10**9)] = 0
    """Test images per domain; 0 = the catalogue's size."""
    validation: Annotated[float, Field(ge=0, lt=1)] = 0
    """Share of the training images that is held out and tested on: to choose settings."""
    eval_size: Annotated[int, Field(ge=0, le=10**9)] = 0
    """Test images that a measured round scores, drawn anew for each; 0 = all. The last round
    always scores all."""
    sha256: Annotated[str, Field(pattern=r"^([0-9a-f]{64})?$")] = ""
    """Of what is in your own data, taken when the configuration is made: it stands for them in the
    run's name. Other data under the same name are refused."""

    @model_validator(mode="after")
    def _look(self) -> Data:
        """Look at a user's data, unless it is known what must be in them."""
        if self.name in catalogue.CATALOGUE:
            for key, value in (
                ("label", self.read_options.label),
                ("text", self.read_options.text),
            ):
                if value:
                    raise ValueError(f"data.{key}={value}: is for tables of your own")
            return self._follow(None)
        if self.sha256:
            return self._follow(self.facts)
        if not loading.exists(self.name):
            raise ValueError(
                f"data.name={self.name!r}: unknown; allowed: {', '.join(catalogue.CATALOGUE)}, or "
                "your own: a folder, a .csv, .parquet, .npz or .json file, hf:NAME"
            )
        try:
            found = loading.look(self.name, self.read_options)
        except loading.BadData as error:
            raise ValueError(f"data.name={self.name}: {error}") from None
        self.__dict__["sha256"] = found.sha256  # it follows from the name: not set, not handed on
        return self._follow(found)

    def _follow(self, facts: loading.Facts | None) -> Data:
        """Set what follows from the data; like their hash it is not handed on to others."""
        if self.scale == "auto":
            self.__dict__["scale"] = "standard" if facts and not facts.in_scale else "none"
            self.model_fields_set.discard("scale")
            if self.scale == "standard" and facts:
                loading.say(self.name, facts, STANDARDISED)
        return self

    @classmethod
    def settings_for(cls, value: Any) -> Mapping[str, Any]:
        """Take data as objects: arrays, or a dataset of torchvision's kind."""
        try:
            return {"name": loading.give(value)}
        except loading.BadData as error:
            raise ValueError(f"data: {error}") from None

    @classmethod
    def inherit(cls, old: Part, found: dict[str, Any], new: Mapping[str, Any]) -> dict[str, Any]:
        """Keep what is known of a user's data; sizes of other data say nothing of them."""
        assert isinstance(old, Data)
        if "amounts" not in old._theirs:
            found = {"amounts": old.amounts, **found}
        name = new.get("name", old.name)
        if name == old.name and not new.keys() & {"label", "text", "image_size", "amounts"}:
            return {**found, "sha256": old.sha256}
        found = {key: value for key, value in found.items() if key != "sha256"}
        if name != old.name and name not in catalogue.CATALOGUE:
            return {k: v for k, v in found.items() if k not in ("train_size", "test_size")}
        return found

    @property
    def _theirs(self) -> set[str]:
        """Settings of classes that had them before this one had others of the same names."""
        kinds = type(self).__mro__[: type(self).__mro__.index(Data)]
        return {name for kind in kinds for name in vars(kind).get("__annotations__", ())}

    @property
    def read_options(self) -> loading.ReadOptions:
        """How a user's data are read."""
        theirs = self._theirs
        label, text = ("" if key in theirs else getattr(self, key) for key in ("label", "text"))
        side = 0 if "image_size" in theirs else self.image_size
        return loading.ReadOptions(label, side, text, "amounts" not in theirs and self.amounts)

    def reading(self, amounts: bool) -> Self:
        """Return it with whole numbers as labels taken for amounts or not; not looked at again."""
        if self.read_options.amounts == amounts or "amounts" in self._theirs:
            return self
        return self.model_copy(update={"amounts": amounts, "sha256": ""})

    @property
    def labels_are(self) -> str | None:
        """What the labels are, as `Task.takes` has it; None = these data are not known here."""
        if self.name in catalogue.CATALOGUE:
            return "classes"
        return self.facts.labels_are if self.facts else None

    @property
    def facts(self) -> loading.Facts | None:
        """What is known of a user's data; None of the catalogue's, or on another machine."""
        return loading.known(self.sha256, self.read_options) if self.sha256 else None

    def load(self) -> catalogue.Dataset:
        """Load the dataset.

        Raises:
            DataUnavailable: it cannot be had on this machine.
        """
        if self.sha256:
            sizes = self.train_size, self.test_size
            found = loading.load(self.name, self.sha256, self.read_options, *sizes)
        else:
            found = catalogue.load(self.name, self.train_size, self.test_size)
            found = found.resized(self.read_options.side) if self.read_options.side else found
        found = found.validating(self.validation) if self.validation else found
        return found.standardised() if self.scale == "standard" else found

    def share(self, labels: np.ndarray, clients: int, rng: np.random.Generator) -> Rows:
        """Partition one domain: return disjoint positions in `labels`, one array per client.

        Args:
            labels: (N,) the labels of the domain's training samples.
            clients: the number of clients assigned to the domain.
            rng: the generator to use for all random choices.
        """
        raise NotImplementedError(f"{type(self).__name__} must implement share()")

    # `of`, `rows` and `deal` return lists, and custom subclasses may override them. Built-in
    # schemes implement the `_partition_*` counterparts, which create no Python object per client.

    def partition_of(self, split: catalogue.Split, seed: int) -> Partition:
        """Partition a training split among the clients.

        Raises:
            ValueError: the settings cannot be satisfied with these samples.
        """
        method = self._partition_split if type(self).of is Data.of else self.of
        return Partition.of(method(split, seed))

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
        """Partition one domain; by default, call `share` and validate its result."""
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
                "domain needs a client; raise data.clients or use data.partition=iid"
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
        rng = seeds.own_stream(seed, type(self).__name__, 0, domain)
        arrays = [np.asarray(rows) for rows in self.share(labels, clients, rng)]
        hook = f"{self.display_name}: share()"
        if len(arrays) != clients:
            raise ValueError(f"{hook} returned {len(arrays)} clients, not {clients}")
        if any(rows.ndim != 1 or (len(rows) and rows.dtype.kind not in "iu") for rows in arrays):
            raise ValueError(f"{hook} must return one 1-D array of integer positions per client")
        parts = Partition.of(arrays)
        if len(parts.indices) and not 0 <= parts.indices.min() <= parts.indices.max() < len(labels):
            raise ValueError(f"{hook} returned positions outside 0 … {len(labels) - 1}")
        if np.bincount(parts.indices).max(initial=0) > 1:
            raise ValueError(
                f"{hook} returned overlapping partitions; assign each sample to at most one client"
            )
        return partitioning.sort_rows(parts)

    def ignored_settings(self, run: RunSettings) -> dict[str, str]:
        """Runs may be scored on other images."""
        return {"test_size": f"data.validation={self.validation:g}"} if self.validation else {}

    def check(self, run: RunSettings) -> None:
        """Refuse more clients than images, networks for other data, samples that are of no use."""
        facts = self.facts
        texts = facts is not None and facts.texts
        if texts != run.backbone.texts and (facts or not self.sha256):
            reads = "reads texts" if run.backbone.texts else "reads no texts"
            what = "has none"
            if texts:
                what = "has texts; allowed: a language model, backbone.name=hf:OWNER/NAME or lstm"
            more = "; data.text=NAME takes those of a column" if facts and not texts else ""
            raise ValueError(
                f"{run.backbone.as_setting}: {reads}; data.name={self.name} {what}{more}"
            )
        if facts and run.backbone.pictures and not facts.pictures:
            flat = FLAT.get(facts.shape[0]) if len(facts.shape) == 1 else None
            more = f", or data.image_size={flat[1]} if these are pixels" if flat else ""
            more = ", or (N, 1, H, W) if these are grey pictures" if len(facts.shape) == 2 else more
            raise ValueError(
                f"{run.backbone.as_setting}: takes pictures; data.name={self.name} has "
                f"{facts.dtype} {facts.shape}; allowed: backbone.name=mlp, a network of your own"
                f"{more}"
            )
        if self.scale == "standard" and (facts.dtype != "float32" if facts else not self.sha256):
            what = "pictures" if not facts or facts.pictures else "tokens"
            raise ValueError(f"data.scale=standard: {self.name} has {what}; allowed: none, auto")
        if self.eval_size == 1:
            raise ValueError(
                "data.eval_size=1: one image has no confidence interval; allowed: 0 (all) or at "
                "least 2"
            )
        self.check_images()

    def check_images(self) -> None:
        """Refuse more clients than images."""
        facts = self.facts
        if self.sha256 and not facts:  # planned elsewhere, where they were checked
            return
        domains = (facts.domain(self.name),) if facts else catalogue.CATALOGUE[self.name]
        sizes = [round((1 - self.validation) * d.size(True, self.train_size)) for d in domains]
        for domain in domains:
            domain.size(False, self.test_size)
        self.check_sizes(domains, sizes)

    def check_sizes(self, domains: tuple[catalogue.Domain, ...], sizes: list[int]) -> None:
        """Refuse more clients than a domain's images allow; sizes: training images of each."""
        if self.clients < len(domains):
            raise ValueError(
                f"data.clients={self.clients}: {self.name} has {len(domains)} domains and each "
                "needs a client"
            )
        for index, (domain, size) in enumerate(zip(domains, sizes, strict=True)):
            many = self.clients // len(domains) + (index < self.clients % len(domains))
            if many * self.least > size:
                fewer = ""
                if self.least > 1 and many <= size:
                    fewer = f"data.min_size={size // many}, "
                raise ValueError(
                    f"data.clients={self.clients}: {many} clients share domain {domain.name} and "
                    f"need {many * self.least} of its {size} training images; allowed: at most "
                    f"{size // self.least} clients per domain, {fewer}or a larger data.train_size"
                )
            self.check_domain(domain, many)

    def check_domain(self, domain: catalogue.Domain, clients: int) -> None:
        """Refuse what cannot be shared among so many clients."""
