"""Fill in the settings that a stored run lacks because an older release has written it."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa

from fedscale.core.keys import LATER, ONLY_FOR, SOMETIMES_EMPTY_SLOTS, selector_key

if TYPE_CHECKING:
    import pandas as pd
    from numpy.typing import NDArray


def with_defaults(rows: pa.Table) -> pd.DataFrame:
    """Convert the Arrow table of runs to pandas, filling in settings that older releases lacked.

    For example, a run from before the setting `data.label_noise` existed has a null in that column,
    which becomes 0.0. The column is added if no run has it, so that the runs can be compared with
    newer ones from another sweep or from stored baselines.
    """
    import pandas as pd

    runs = rows.to_pandas()
    # `LATER` maps each setting that was added after the first release to its value in older runs.
    for key in LATER.keys() & set(runs.columns):
        if not rows[key].null_count:
            continue
        # The column may belong to an unrelated setting of a custom component, which has the same
        # name but another type. If the value does not fit that type, the nulls remain.
        try:
            default = pa.scalar(LATER[key]).cast(rows[key].type).as_py()
        except pa.ArrowException:
            continue
        # A cast can succeed but change the value, as from 2 to True. Only a change to a string, as
        # from 2 to "2", is accepted.
        if default == LATER[key] or isinstance(default, str):
            is_missing = runs[key].isna().to_numpy() & _applies(runs, key)
            if is_missing.any():
                runs.loc[is_missing, key] = default
    added: dict[str, object] = {}
    for key, default in LATER.items():
        if key not in runs and (applies := _applies(runs, key)).any():
            added[key] = default if applies.all() else pd.Series(default, runs.index).where(applies)
    return pd.concat([runs, pd.DataFrame(added, runs.index)], axis=1) if added else runs


def _applies(runs: pd.DataFrame, key: str) -> NDArray[np.bool_]:
    """Return a mask of the runs to which a setting applies."""
    slot = key.partition(".")[0]  # This is the kind of component, such as "backbone" or "graph".
    if key not in ONLY_FOR and slot not in SOMETIMES_EMPTY_SLOTS:
        return np.ones(len(runs), bool)
    column = selector_key(slot)  # For the slot "graph", this is "graph.name".
    if column not in runs:
        return np.zeros(len(runs), bool)
    # `ONLY_FOR` has the settings that apply only to some components, with the names of those. For
    # example, `backbone.batch_norm` applies only to the backbone "mlp".
    if key in ONLY_FOR:
        return runs[column].isin(ONLY_FOR[key]).to_numpy()
    # A run may have no component of some kinds. For example, a run with a server has no graph.
    return runs[column].notna().to_numpy()
