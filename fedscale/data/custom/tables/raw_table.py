"""Return a dataset's table before it was encoded, which loses missing cells and rare categories."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedscale.data import utf8
from fedscale.data.custom import loading
from fedscale.data.custom.conversion import choose_inputs, existing_splits, join_tables
from fedscale.data.custom.metadata import ReadOptions
from fedscale.data.custom.opening import open_source
from fedscale.data.custom.python import in_memory
from fedscale.data.custom.stated_splits import stated_splits
from fedscale.data.custom.table import BadDataError

if TYPE_CHECKING:
    import pyarrow as pa


def raw_table(name: str, sha: str, options: ReadOptions, natural: bool) -> pa.Table:
    """Return a tabular dataset's input columns, with one row per stored sample.

    The arguments are those of `loading.load`.

    Raises:
        BadDataError: the table is not available in this process, or has changed.
    """
    if sha in in_memory.raw_splits:
        splits = in_memory.raw_splits[sha]
    elif sha not in loading.held and sha in loading.inspect_dataset(name, options, natural)._hashes:
        source = open_source(loading.absolute_location(name), options, natural)
        try:
            splits = existing_splits(*stated_splits(*source.read(), options))
        except utf8.NotUtf8Error as error:
            raise BadDataError(str(error)) from None
    else:
        raise BadDataError(
            "the table must be encoded like that of the saved model, but it has changed or is in "
            "another process; save it as a file, and configure the run again"
        )
    splits, _ = choose_inputs(splits, options)
    return join_tables(splits).columns
