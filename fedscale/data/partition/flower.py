"""Partition any dataset with a partitioner of Flower Datasets, without importing that package.

`class_for` creates a subclass of `FlowerPartition` around the user's partitioner. For each run, a
copy of the partitioner gets a table of labels and sample indices, and divides its rows.
"""

from __future__ import annotations

from copy import deepcopy
from typing import Annotated, Any, ClassVar

import numpy as np
from pydantic import Field

from fedscale.core import seeds
from fedscale.core.factories import make_component_class
from fedscale.core.part import ConfigError
from fedscale.data.component import Data
from fedscale.data.custom.python.per_client import is_partitioner, lacks_dataset
from fedscale.data.custom.table import LABELS
from fedscale.data.partition import partitioning
from fedscale.data.partition.partitioning import Partition

_ROW = "fedscale_row"
"""The extra column that carries each sample's index through the partitioner."""


class FlowerPartition(Data):
    """The partition that a partitioner of Flower Datasets makes from the labels."""

    source: ClassVar[tuple[Any, ...]] = ()
    """A one-element tuple with the user's partitioner, set by `make_component_class`."""

    def _partition_samples(self, labels: np.ndarray, domains: np.ndarray, seed: int) -> Partition:
        """Shuffle the samples with the run's seed, as `FederatedDataset` does, and divide them."""
        from datasets import Dataset

        order = seeds.stream(seed, "partition").permutation(len(labels))
        # The partitioner may ask for the labels under any of the usual column names (`LABELS`), or
        # under `data.label` if the user has set it. The table has a copy under each of these names.
        label_names = filter(None, [*LABELS, self.label])
        columns = dict.fromkeys(label_names, labels[order])
        partitioner = deepcopy(self.source[0])
        try:
            partitioner.dataset = Dataset.from_dict({**columns, _ROW: order})
            count = partitioner.num_partitions
            # Slicing a Hugging Face dataset with `[:]` gives a dict of its columns.
            rows = [partitioner.load_partition(number)[:][_ROW] for number in range(count)]
        except (KeyError, ValueError) as error:
            raise ValueError(
                f"{self.as_setting}: partitioning by the column label failed "
                f"({str(error)[:120]}); for other columns, assign partitioner.dataset"
            ) from None
        if count != self.clients:
            raise ValueError(
                f"data.clients={self.clients}: {self.display_name} makes {count} partitions; set "
                f"data.clients={count}"
            )
        # `rows` has each client's sample indices in shuffled order, and `sort_rows` sorts them.
        return partitioning.sort_rows(Partition.of(rows))


def class_for(value: Any) -> type[Data] | None:
    """Return the component class that wraps a partitioner, or None for any other value.

    Raises:
        ConfigError: the partitioner has a dataset.
    """
    if not is_partitioner(value):
        return None
    if not lacks_dataset(value):
        raise ConfigError(
            f"data.partition={type(value).__name__}: the partitioner already has a dataset; pass "
            "it as data=partitioner to use that dataset, or pass a new partitioner"
        )
    cls = type(value)
    class_attributes = _clients_default(value)
    # This creates a subclass of `FlowerPartition` with the name and the module of the partitioner's
    # class. The copy of the partitioner becomes its `source[0]`.
    return make_component_class(
        FlowerPartition, deepcopy(value), cls.__name__, cls.__module__, **class_attributes
    )


def _clients_default(partitioner: Any) -> dict[str, Any]:
    """Return the class attributes that make the partitioner's count the default of `data.clients`.

    There are none if the count is unknown. `_partition_samples` then tells the user the right value
    of `data.clients`, should it differ.
    """
    # Flower's property `num_partitions` needs a dataset, so the count is read from the attribute
    # behind it, or else from a plain instance attribute of that name.
    count = getattr(partitioner, "_num_partitions", None) or vars(partitioner).get("num_partitions")
    if not count:
        return {}
    # These attributes equal the Pydantic field `clients: Annotated[int, Field(ge=1)] = count`.
    return {"clients": count, "__annotations__": {"clients": Annotated[int, Field(ge=1)]}}
