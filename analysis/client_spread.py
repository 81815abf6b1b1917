"""Spread across clients: `python -m analysis.client_spread results`."""

import pandas as pd

from analysis.common import completed_rows, load_sweep, main


def client_spread(folder: str) -> pd.DataFrame:
    """Summarize each run's final scores across clients, then average the statistics over seeds.

    The "global" rows use the whole test set; the "local" rows use each client's local test data.
    """
    view = load_sweep(folder)
    clients, keys = completed_rows(view, "clients")
    runs, _ = completed_rows(view, "final")
    final = clients.merge(runs[["run_id", "round"]])
    tables = []
    for metric, rows in final.groupby("metric"):
        for scope, column in {"global": f"{metric}", "local": f"{metric}_own"}.items():
            by_run = rows.groupby([*keys, "run_id"], dropna=False)[column]
            statistics = by_run.agg(clients="count", min="min", median="median", max="max")
            statistics = statistics.assign(p10=by_run.quantile(0.1), std=by_run.std(ddof=0))
            means = statistics.groupby(keys, dropna=False).mean().reset_index()
            means.insert(len(keys), "scope", scope)
            tables.append(means)
    return pd.concat(tables, ignore_index=True) if tables else pd.DataFrame()


if __name__ == "__main__":
    main(client_spread)
