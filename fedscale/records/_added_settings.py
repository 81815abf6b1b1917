"""Fill in the settings that a stored run lacks because an older release has written it."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pyarrow as pa

from fedscale.records.keys import LATER, ONLY_FOR, SOMETIMES_EMPTY_SLOTS, selector_key

if TYPE_CHECKING:
    import pandas as pd


def with_defaults(rows: pa.Table) -> pd.DataFrame:
    """Convert the Arrow table of runs to pandas, filling in settings that older releases lacked.

    For example, a run from before the setting `data.label_noise` existed has a null in that column,
    which becomes 0.0.
    """
    runs = rows.to_pandas()
    # `LATER` maps each setting that was added after the first release to its value in older runs.
    for key in LATER.keys() & set(runs.columns):
        # The column may belong to an unrelated setting of a custom component, which has the same
        # name but another type. If the value does not fit that type, the nulls remain.
        try:
            default = pa.scalar(LATER[key]).cast(rows[key].type).as_py()
        except pa.ArrowException:
            continue
        # A cast can succeed but change the value, as from 2 to True. Only a change to a string, as
        # from 2 to "2", is accepted.
        if default == LATER[key] or isinstance(default, str):
            runs.loc[_needs_default(runs, key), key] = default
    return runs


def _needs_default(runs: pd.DataFrame, key: str) -> pd.Series:
    """Return a mask of the runs that have no value for a setting, although it applies to them."""
    is_null = runs[key].isna()
    slot = key.partition(".")[0]  # This is the kind of component, such as "backbone" or "graph".
    # `ONLY_FOR` has the settings that apply only to some components, with the names of those. For
    # example, `backbone.batch_norm` applies only to the backbone "mlp".
    if key in ONLY_FOR:
        return is_null & _chosen_components(runs, slot).isin(ONLY_FOR[key])
    # A run may have no component of some kinds. For example, a run with a server has no graph.
    if slot in SOMETIMES_EMPTY_SLOTS:
        return is_null & _chosen_components(runs, slot).notna()
    return is_null


def _chosen_components(runs: pd.DataFrame, slot: str) -> pd.Series:
    """Return the name of each run's component of the kind `slot`, or null if the run has none."""
    column = selector_key(slot)  # For the slot "graph", this is "graph.name".
    # Unlike indexing, `reindex` gives nulls if the table has no such column.
    return runs.reindex(columns=[column]).iloc[:, 0]
