"""Ablation table: `python -m analysis.ablation results`."""

import pandas as pd

from analysis.common import load_completed, main, seed_means


def ablation(folder: str) -> pd.DataFrame:
    """Rank configurations by final score, with each one's gap to the best on the same data."""
    final, keys = load_completed(folder, "final")
    by_config = seed_means(final, keys, ["score"]).groupby(keys, dropna=False)["score"]
    table = by_config.agg(seeds="count", mean="mean", std="std").reset_index()
    data = ["metric", *(key for key in keys if key in ("case", "scale") or key.startswith("data."))]
    table["gap"] = table["mean"] - table.groupby(data, dropna=False)["mean"].transform("max")
    return table.sort_values([*data, "gap"], ascending=False, ignore_index=True)


if __name__ == "__main__":
    main(ablation)
