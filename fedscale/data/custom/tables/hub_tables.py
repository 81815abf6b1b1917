"""Read the tables of the built-in datasets that the Hugging Face Hub hosts.

Each reader takes a dataset's downloaded files and returns `Tables`, its training and test splits.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import numpy as np

from fedscale.data.custom.folders.listing import File, split_from_name
from fedscale.data.custom.joining import Tables
from fedscale.data.custom.table import TRAINS, BadDataError, RawSplit, join_first
from fedscale.data.custom.tables import columns, table_files
from fedscale.data.custom.text import next_character
from fedscale.data.partition import partitioning

if TYPE_CHECKING:
    import pyarrow as pa


@dataclass(frozen=True)
class ImageTables:
    """A reader of Parquet files with the column `image`.

    Attributes:
        label, client: the names of these columns; `client` is "" if the data has no clients.
        test: the fraction of each client's images that is held out; 0 if there are test files.
        side: the side length at which images of different sizes are stored; with 0, they get
            the most common size.
    """

    label: str
    client: str = ""
    test: float = 0.0
    side: int = 0

    def __call__(self, files: Sequence[File]) -> Tables:
        """Return the training and test splits; a file's name says to which one it belongs."""
        train_files = [file for file in files if split_from_name(file.name) in TRAINS]
        train = self._read(train_files)
        if self.test:
            is_test = _hold_out(train[self.client], self.test)
            train, test = train.filter(~is_test), train.filter(is_test)
        else:
            test = self._read([file for file in files if file not in train_files])
        return self._to_split(train), self._to_split(test)

    def _read(self, files: Sequence[File]) -> pa.Table:
        """Return the image, label and client columns of all `files` as one table."""
        import pyarrow as pa

        names = list(filter(None, ["image", self.label, self.client]))
        tables = []
        for file in files:
            rows = table_files.read_table(file.path)[0]
            if missing := [name for name in names if name not in rows.column_names]:
                raise BadDataError(
                    f"{file.path} lacks column {join_first(missing)}; delete its folder, so that "
                    "the dataset is downloaded again"
                )
            tables.append(rows.select(names))
        return pa.concat_tables(tables)

    def _to_split(self, rows: pa.Table) -> RawSplit:
        """Convert the rows to undecoded images, with the class names that the files store."""
        split = columns.to_split(rows, self.label, self.client)
        classes = tuple(columns.stored_class_names(rows).get(self.label, ()))
        images = replace(split.items, side=self.side)  # They are resized when they are decoded.
        return replace(split, items=images, classes=classes)


def _hold_out(clients: pa.ChunkedArray, fraction: float) -> np.ndarray:
    """Return a mask with a fixed random fraction of each client's rows."""
    import pyarrow.compute as pc

    owners = pc.index_in(clients, pc.unique(clients)).to_numpy()  # each row's client, from 0
    rows_by_client = partitioning.Partition.of(partitioning.group_rows(owners))
    is_held_out = np.zeros(len(owners), bool)
    _, held_out = partitioning.hold_out_rows(rows_by_client, fraction, np.random.default_rng(0))
    is_held_out[held_out.indices] = True  # `indices` joins the rows of all clients.
    return is_held_out


def read_roles(files: Sequence[File]) -> Tables:
    """Read LEAF's Shakespeare, whose rows are overlapping windows of each role's text."""
    return next_character.read_csv(files[0].path, ("character_id", "x", "y"))
