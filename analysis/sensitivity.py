"""Sensitivity to each swept setting: `python -m analysis.sensitivity results`."""

import pandas as pd

from analysis.common import FOLD, load_completed, main, seed_means

NO_PAIRS = (
    "No two configurations of a method differ in just one setting, so there is nothing to compare. "
    "Sweep a grid, or see a search's importances with `fedscale report`."
)


def sensitivity(folder: str) -> pd.DataFrame:
    """Measure how much the final score changes with each setting while the others are fixed."""
    final, keys = load_completed(folder, "final")
    by_seed = seed_means(final, keys, ["score"])
    means = by_seed.groupby(keys, dropna=False)["score"].agg(["mean", "std"]).reset_index()
    rows = []
    settings = [key for key in keys if key not in ("metric", "name", FOLD)]
    for key in settings:
        fixed = [other for other in keys if other != key]
        for values, group in means.groupby(fixed, dropna=False):
            if len(group) > 1:
                ranked = group.sort_values("mean")
                worst, best = ranked.iloc[0], ranked.iloc[-1]
                row = {"setting": key, "best": best[key], "worst": worst[key]}
                row |= {"range": best["mean"] - worst["mean"], "seed_std": group["std"].mean()}
                rows.append(dict(zip(fixed, values, strict=True)) | row)
    table = pd.DataFrame(rows, columns=[*keys, "setting", "best", "worst", "range", "seed_std"])
    return table.sort_values("range", ascending=False, ignore_index=True).dropna(axis=1, how="all")


if __name__ == "__main__":
    main(sensitivity, if_empty=NO_PAIRS)
