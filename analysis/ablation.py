"""Ablation table: `python -m analysis.ablation results`."""

import pandas as pd

from analysis.common import completed_rows, load_sweep, main, ranked_means


def ablation(folder: str) -> pd.DataFrame:
    """Rank configurations by final score, with each one's gap to the best on the same data."""
    view = load_sweep(folder)
    final, keys = completed_rows(view, "final")
    table = ranked_means(view, final, keys)
    data = ["metric", *(key for key in keys if key in ("case", "scale") or key.startswith("data."))]
    table["gap"] = table["mean"] - table.groupby(data, dropna=False)["mean"].transform("first")
    return table.sort_values(data, ascending=False, kind="stable", ignore_index=True)


if __name__ == "__main__":
    main(ablation)
