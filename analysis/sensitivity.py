"""Sensitivity to each swept setting: `python -m analysis.sensitivity results`."""

import pandas as pd

from analysis.common import (
    as_grid_points,
    completed_rows,
    load_sweep,
    lost_rows,
    main,
    ranked_means,
    setting_values,
)

NO_PAIRS = (
    "No two configurations of a method differ in just one setting, so there is nothing to compare. "
    "Sweep a grid, or see a search's importances with `fedscale report`."
)


def sensitivity(folder: str) -> pd.DataFrame:
    """Measure how much the final score changes with each setting while the others are fixed."""
    view = load_sweep(folder)
    final, keys = completed_rows(view, "final")
    runs = pd.concat([final, lost_rows(view)], ignore_index=True)
    means = ranked_means(view, as_grid_points(view, runs), keys)
    rows = []
    settings = [key for key in keys if key not in ("metric", "name")]
    for key in settings:
        fixed = [other for other in keys if other != key]
        for values, group in means.groupby(fixed, dropna=False):
            if len(group) > 1 and group["seeds"].any():
                best, *_, worst = setting_values(group, key)
                scores = group["mean"].dropna()
                spread = scores.max() - scores.min() if len(scores) > 1 else float("nan")
                row = {"setting": key, "best": best, "worst": worst}
                row |= {"range": spread, "seed_std": group["std"].mean()}
                row |= {"seeds": group["seeds"].min(), "lost": group["lost"].sum()}
                rows.append(dict(zip(fixed, values, strict=True)) | row)
    results = ["setting", "best", "worst", "range", "seed_std", "seeds", "lost"]
    table = pd.DataFrame(rows, columns=[*keys, *results])
    return table.sort_values("range", ascending=False, ignore_index=True).dropna(axis=1, how="all")


if __name__ == "__main__":
    main(sensitivity, if_empty=NO_PAIRS)
