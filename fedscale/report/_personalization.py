"""Table columns and a figure for runs that score each client on its own held-out samples.

With `data.local_test`, each client keeps a fraction of its samples for testing. The stored
`clients` table then shows how the scores spread over the clients, and who gains over training
alone. `rounds` and `runs` are the tables from `fedscale.load`, with one row per round and per run.
Their dotted columns, such as `local.lr`, hold the run's settings. `keys` are the swept settings,
and a summary table has one row per configuration.

A `score` describes the task's primary metric: `score.mean` names its column of means over clients,
and `score.factor` converts it for display (100 for percentages). `canvas` creates a figure with two
panels, titled by `describe`, and `finish` adds the legend.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from typing import Any

import numpy as np
import pandas as pd
from matplotlib.figure import Figure

from fedscale.records import _baselines, files
from fedscale.records.loading import load
from fedscale.report import _finals, scores
from fedscale.report.axes import split_label
from fedscale.report.canvas import COLORS, canvas, finish, mean_band
from fedscale.report.lines import STYLES, lines
from fedscale.report.tables import (
    compared_runs,
    completed_rounds,
    final_rounds,
    run_names,
    summarize_runs,
)
from fedscale.report.titles import describe

BASELINE = "local_only"
"""The method whose clients train alone."""


def with_local_test(records: pd.DataFrame) -> pd.DataFrame:
    """Return the result rows of completed runs that set `data.local_test`."""
    if "data.local_test" not in records:
        return records[:0]
    fraction = pd.to_numeric(records["data.local_test"], errors="coerce")
    return records[(fraction > 0) & (records["status"] == "completed")]


def client_scores(folder: files.Place, rounds: pd.DataFrame, keys: Sequence[str]) -> pd.DataFrame:
    """Return each client's final `score` and its `gain` over local-only training, by `run_id`.

    A run is paired with a `local_only` run that has the same seed and data settings, and thus the
    same samples. Of several, it is the best one among those that agree on most swept `keys`.
    """
    finals = final_rounds(rounds).set_index("run_id")
    table = _final_client_scores(folder, finals["round"])
    partners = _local_only_partners(finals, keys)
    # Look up the score of the same client in the partner run; it is NaN without a partner.
    partner_ids = table["run_id"].map(lambda run_id: partners.get(run_id, ""))
    partner_rows = pd.MultiIndex.from_arrays([partner_ids, table["client"]])
    score_alone = table.set_index(["run_id", "client"])["score"].reindex(partner_rows)
    return table.assign(gain=table["score"] - score_alone.to_numpy())


def _final_client_scores(folder: files.Place, final_round: pd.Series) -> pd.DataFrame:
    """Return the columns `run_id`, `client` and `score`, given each run's final round by run ID."""
    rows = load(folder, "clients", {"round": final_round.unique().tolist()})
    # Add the results that come with the benchmark, if the sweep shows them.
    rows = _baselines.append_stored(folder, rows)
    # Runs may end in different rounds, and each keeps only the rows of its own final round.
    rows = rows[rows["round"] == rows["run_id"].astype(str).map(final_round)]
    # A sweep may mix tasks, and each row has only the metric of its own task.
    values = pd.Series(np.nan, rows.index)
    for metric in scores.primary_metrics(rows):
        values = values.fillna(rows[metric.name].astype(float))
    return rows[["run_id", "client"]].astype({"run_id": str}).assign(score=values).dropna()


def _local_only_partners(finals: pd.DataFrame, keys: Sequence[str]) -> dict[Hashable, Hashable]:
    """Map the ID of each other run to that of its `local_only` run, or to "" if it has none."""
    # A partner must agree in the `required` settings, and should agree in most `swept` ones.
    data_keys = [key for key in finals if str(key).startswith("data.") and key != "data.eval_size"]
    required = ["seed", *data_keys]
    swept = [key for key in keys if key != "method"]
    settings = finals[[*{*required, *swept}]].astype(object)
    # The best run comes first, because `idxmax` returns the first of equal agreements.
    is_local_only = finals["method"] == BASELINE
    local_only_ids = scores.round_scores(finals)[is_local_only].sort_values(ascending=False).index
    candidates = settings.loc[local_only_ids]
    partners: dict[Hashable, Hashable] = {}
    for run_id, run_settings in settings.drop(local_only_ids).iterrows():
        # `is_equal` has a row per candidate and a column per setting; two missing values are equal.
        is_equal = candidates.eq(run_settings) | (candidates.isna() & run_settings.isna())
        has_same_samples = is_equal[required].all(axis=1)
        agreement = is_equal.loc[has_same_samples, swept].sum(axis=1)
        partners[run_id] = agreement.idxmax() if len(agreement) else ""
    return partners


def add_columns(
    table: pd.DataFrame,
    folder: files.Place,
    rounds: pd.DataFrame,
    runs: pd.DataFrame,
    keys: Sequence[str],
) -> None:
    """Add the `clients.*` columns, which are means over seeds, to a sweep's summary table."""
    local = with_local_test(rounds)
    if local.empty:
        return
    by_run, varying_keys = compared_runs(rounds, keys, runs)
    per_run = _client_statistics(folder, local, varying_keys)
    columns = list(per_run.columns)
    index = ["reference", "name", *varying_keys]  # These columns identify a row of `table`.
    means = by_run.join(per_run, on="run_id").groupby(index, dropna=False)[columns].mean()
    # Grouping can change a key's type, and `merge` refuses keys of different types.
    means = means.reset_index().astype(dict.fromkeys(index, object))
    table[columns] = table[index].astype(object).merge(means, how="left", on=index)[columns]


def _client_statistics(
    folder: files.Place, rounds: pd.DataFrame, keys: Sequence[str]
) -> pd.DataFrame:
    """Return the `clients.*` columns with one row per run, indexed by run ID."""
    finals = summarize_runs(rounds).set_index("run_id")
    # These are the suffixes of the score's columns for the worst tenth of the clients, the clients
    # that never trained, and the shared or averaged model.
    statistics = "worst_tenth", "unseen", "averaged"
    values = {name: scores.round_scores(finals, name) for name in statistics}
    gains = client_scores(folder, rounds, keys).dropna()
    # The fraction of each run's clients that score higher than when they train alone
    values["beat_local_only"] = (gains["gain"] > 0).groupby(gains["run_id"]).mean()
    return pd.DataFrame(values).add_prefix("clients.")


def client_figure(folder: files.Place, rounds: pd.DataFrame, keys: Sequence[str]) -> Figure:
    """Plot the distributions of the clients' scores and of their gains over local-only training.

    Without `local_only` runs, the second panel shows the worst tenth of the clients by round.
    """
    done = completed_rounds(with_local_test(rounds))
    score = scores.primary_metrics(done)[0]
    clients = client_scores(folder, done, keys)
    done = done[done[score.mean].notna()]
    figure, (left, right) = canvas(describe(done), shared=False)
    has_gains = clients["gain"].notna().any()
    named = done.assign(method=run_names(done))
    line_key = "case" if "case" in keys else "method"
    # `lines` groups the rows into one plotted line per configuration.
    for index, (color, name, line_rounds) in enumerate(lines(named, line_key)):
        line_clients = clients[clients["run_id"].isin(line_rounds["run_id"])]
        style = STYLES[index // len(COLORS) % len(STYLES)]  # It changes when the colours repeat.
        look: dict[str, Any] = {"color": color, "linestyle": style}
        left.ecdf(score.factor * line_clients["score"], label=name, **look)
        if not has_gains:
            worst = line_rounds.groupby("round")[f"{score.name}_worst_tenth"]
            mean_band(right, worst, score.factor, marker=".", **look)
        elif line_clients["gain"].notna().any():
            right.ecdf(score.factor * line_clients["gain"].dropna(), complementary=True, **look)
    left.set(xlabel=split_label(score, done))
    left.set(ylabel="fraction of clients at or below")
    if has_gains:
        right.axvline(0, color="#555555", linewidth=0.8)
        unit = " (points)" if score.percent else ""
        right.set(xlabel=f"gain in {score.title} over {BASELINE}{unit}")
        right.set(ylabel="fraction of clients above")
    else:
        right.set(xlabel="round", ylabel=f"{score.label} of the worst tenth of clients")
    # With early stopping, a run's result is its best round, which later rounds may follow.
    reported = "best" if _finals.is_after_best(done).any() else "final"
    return finish(figure, left, f"clients of all seeds, after the {reported} round", "")
