"""Table columns for runs that score each client on its own held-out samples.

With `data.local_test`, each client keeps a fraction of its samples for testing. The stored
`clients` table then shows how the scores spread over the clients, and who gains over training
alone. `add_columns` adds this to a sweep's summary table.

`rounds` and `runs` are the tables from `fedscale.load`, with one row per round and per run. Their
dotted columns, such as `local.lr`, hold the run's settings. `keys` are the swept settings.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence

import numpy as np
import pandas as pd

from fedscale.report.options import ReportOptions
from fedscale.report.summary.model import SweepSummary
from fedscale.report.tables import (
    final_rounds,
    setting_keys,
    summarize_runs,
)
from fedscale.report.values import scores
from fedscale.store.current import load
from fedscale.store.io import files
from fedscale.store.searches import baselines

BASELINE = "local_only"
"""The method whose clients train alone."""
_STORED_PRECISION = 1e-6
"""The relative error of a stored baseline's scores, which are rounded to seven digits."""


def with_local_test(records: pd.DataFrame) -> pd.DataFrame:
    """Return the result rows of completed runs that set `data.local_test`."""
    if "data.local_test" not in records:
        return records[:0]
    fraction = pd.to_numeric(records["data.local_test"], errors="coerce")
    return records[(fraction > 0) & (records["status"] == "completed")]


def client_scores(folder: files.Place, rounds: pd.DataFrame, keys: Sequence[str]) -> pd.DataFrame:
    """Return each client's final `score` and its `gain` over local-only training.

    The result has one row per run and client, with the columns `run_id`, `client`, `score` and
    `gain`. The gain is NaN if the sweep has no `local_only` run on the same samples.
    """
    # `finals` has one row per completed run: its last evaluated round, or its best one if the run
    # used early stopping.
    finals = final_rounds(rounds).set_index("run_id")
    table = _final_client_scores(folder, finals["round"])
    partners = _local_only_partners(finals, keys)
    alone = _scores_when_alone(table, partners)
    is_tie = np.isclose(table["score"], alone, rtol=_STORED_PRECISION, atol=0)
    return table.assign(gain=np.where(is_tie, 0.0, table["score"] - alone))


def _scores_when_alone(table: pd.DataFrame, partners: dict[Hashable, Hashable]) -> np.ndarray:
    """Return, for each row of `table`, the score of the same client when it trains alone.

    `partners` maps a run's ID to that of its `local_only` run. With the partners {"a": "b"}, the
    row of client 3 in run "a" gets the score of client 3 in run "b".
    """
    score_by_run_and_client = table.set_index(["run_id", "client"])["score"]
    # A run without a partner gets the ID "", which matches no row, so `reindex` gives NaN.
    partner_ids = table["run_id"].map(lambda run_id: partners.get(run_id, ""))
    wanted = pd.MultiIndex.from_arrays([partner_ids, table["client"]])
    return score_by_run_and_client.reindex(wanted).to_numpy()


def _final_client_scores(folder: files.Place, final_round: pd.Series) -> pd.DataFrame:
    """Return the columns `run_id`, `client` and `score`, given each run's final round by run ID."""
    rows = load(folder, "clients", {"round": final_round.unique().tolist()})
    # Add the results that come with the benchmark, if the sweep shows them.
    rows = baselines.append_stored(folder, rows)
    # Runs may end in different rounds, and each keeps only the rows of its own final round.
    rows = rows[rows["round"] == rows["run_id"].astype(str).map(final_round)]
    # A sweep may mix tasks with different primary metrics, such as accuracy and R². Each row has a
    # value only in the column of its own metric, so these columns are merged into one.
    values = pd.Series(np.nan, rows.index)
    for metric in scores.primary_metrics(rows):
        values = values.fillna(rows[metric.name].astype(float))
    return rows[["run_id", "client"]].astype({"run_id": str}).assign(score=values).dropna()


def _local_only_partners(finals: pd.DataFrame, keys: Sequence[str]) -> dict[Hashable, Hashable]:
    """Map the ID of each run of another method to the ID of the `local_only` run to compare with.

    A partner must have the same seed and data settings, and thus the same samples. Of several, the
    one that agrees in most swept `keys` is chosen, and among those the one with the best score. A
    run without a partner is left out.
    """
    data_keys = finals.filter(regex=r"^data\.(?!eval_size|split_sha256)").columns
    required = ["seed", *data_keys]
    swept = setting_keys(keys)
    distinct_keys = list({*required, *swept})  # A data setting may be in both lists.
    settings = finals[distinct_keys].astype(object)
    is_local_only = finals["method"] == BASELINE
    # `round_scores` returns each row's primary metric. The best run comes first, because `idxmax`
    # below returns the first of equal agreements.
    local_only_ids = scores.round_scores(finals)[is_local_only].sort_values(ascending=False).index
    candidates = settings.loc[local_only_ids]
    partners: dict[Hashable, Hashable] = {}
    for run_id, run_settings in settings.drop(local_only_ids).iterrows():
        # `is_equal` has a row per candidate and a column per setting; two missing values are equal.
        is_equal = candidates.eq(run_settings) | (candidates.isna() & run_settings.isna())
        has_same_samples = is_equal[required].all(axis=1)
        agreement = is_equal.loc[has_same_samples, swept].sum(axis=1)
        if len(agreement):
            partners[run_id] = agreement.idxmax()
    return partners


def add_columns(
    summary: SweepSummary, folder: files.Place, rounds: pd.DataFrame, options: ReportOptions
) -> None:
    """Add the `clients.*` columns to a summary's rows in place, as means over the seeds."""
    local_test_rounds = with_local_test(rounds)
    if local_test_rounds.empty:
        return
    statistics = _client_statistics(folder, local_test_rounds, summary.swept_keys, options)
    means = []
    for cell in summary.cells:
        runs = [run for run in cell.runs if cell.folds is None or run.seed in cell.by_seed]
        means.append(statistics.reindex([run.run_id for run in runs]).mean())
    summary.rows[[*statistics.columns]] = pd.DataFrame(means, summary.rows.index)


def _client_statistics(
    folder: files.Place, rounds: pd.DataFrame, keys: Sequence[str], options: ReportOptions
) -> pd.DataFrame:
    """Return the `clients.*` columns with one row per run, indexed by run ID."""
    # `summarize_runs` gives the final metrics of each run, as the summary table reports them.
    final_metrics = summarize_runs(rounds, options).set_index("run_id")
    # With a suffix, `round_scores` reads a column such as `accuracy_worst_tenth`.
    suffixes = (
        "worst_tenth",  # the score of the worst tenth of the clients
        "unseen",  # the score of the clients that never trained
        "averaged",  # the score of the global model, or of the average of the clients' models
    )
    values = {suffix: scores.round_scores(final_metrics, suffix) for suffix in suffixes}
    gains = client_scores(folder, rounds, keys).dropna()
    # The fraction of each run's clients that score higher than when they train alone
    values["beat_local_only"] = (gains["gain"] > 0).groupby(gains["run_id"]).mean()
    return pd.DataFrame(values).add_prefix("clients.")
