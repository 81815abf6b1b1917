"""Divide runs by client, for tables with the key `client` in their rows or columns.

`fedscale.compare` normally shows one value per run. `divide` repeats each run with the extra
setting `client`, so that clients become rows or columns like the values of any other setting.
`adapt` and `caption` then adapt the quantities and the texts of the table.
"""

from __future__ import annotations

import re
import warnings
from collections.abc import Iterator, Sequence
from dataclasses import replace

import pandas as pd

from fedscale.config import ConfigError
from fedscale.report.compare.run import CLIENT
from fedscale.report.compare.sweeps import Sweeps
from fedscale.report.compare.values import Quantity, parse
from fedscale.report.values import scores
from fedscale.store import current
from fedscale.store.parquet import store
from fedscale.store.searches import baselines
from fedscale.tasks import measures

MEAN = "mean of clients"
"""The name of the extra client whose values are the means over the selected ones."""
_MAX_CLIENTS = 100
"""With more clients than this, the user has to select some."""
_KEYS = ["run_id", "round"]


def divide(loaded: Sweeps, wanted: Sequence[object]) -> Sweeps:
    """Return sweeps that list each run once per client, and once for the mean of the clients.

    `wanted` selects and orders the clients; by default, all are used.

    Raises:
        ConfigError: A client is unknown or held out, or there are too many for a table.
    """
    if any(run.settings.get("data.test_client") for run in loaded.runs):
        raise ConfigError(
            f"{CLIENT}: runs with data.test_client are tested only on the held-out client, so the "
            f"others have no test scores of their own; remove {CLIENT} and use --columns "
            "data.test_client"
        )
    client_rows = _load(loaded)
    names_in_rounds = _per_client_columns(loaded.rounds, client_rows)
    client_names = _select(client_rows[CLIENT], [*map(str, wanted)])
    by_client = _metrics_by_client(client_rows, client_names, names_in_rounds)
    runs = [
        replace(run, settings={**run.settings, CLIENT: client})
        for run in loaded.runs
        for client in by_client
    ]
    # `Sweeps.rounds_of` reads a client's values from `by_client` instead of from `rounds`.
    pooled = _pooled_columns(client_rows, loaded.rounds)
    return replace(loaded, runs=runs, by_client=by_client, pooled_columns=pooled)


def _metrics_by_client(
    client_rows: pd.DataFrame, client_names: Sequence[str], names_in_rounds: dict[str, str]
) -> dict[str, pd.DataFrame]:
    """Return the metrics of each client, and their mean, as tables indexed by run ID and round."""
    selected_rows = client_rows[client_rows[CLIENT].isin(client_names)]
    rows_of = {client: selected_rows[selected_rows[CLIENT] == client] for client in client_names}
    if len(client_names) > 1:
        rows_of[MEAN] = selected_rows
    by_client = {}
    for client, rows in rows_of.items():
        # A single client has one row per run and round, so averaging only matters for `MEAN`.
        metrics = rows.groupby(_KEYS)[[*names_in_rounds]].mean()
        by_client[client] = metrics.rename(columns=names_in_rounds)
    return by_client


def _load(sweeps: Sweeps) -> pd.DataFrame:
    """Return the completed runs' `clients` table, which has one row per run, round and client.

    Its column `client` holds each client's name, or its number as text if it has no name.
    """
    sweep_of_run = {
        run.row["run_id"]: run.settings["sweep"] for run in sweeps.runs if run.is_completed
    }
    tables = []
    for sweep in dict.fromkeys(sweep_of_run.values()):
        folder = store.join(sweeps.results, sweep)
        # A sweep with `--baselines stored` also shows the results that come with its benchmark.
        rows = baselines.append_stored(folder, current.load(folder, "clients"))
        rows[CLIENT] = rows["client_name"].astype(object).fillna(rows[CLIENT].astype(str))
        # A run that several sweeps share is taken from only one of them.
        belongs_to_sweep = rows["run_id"].map(sweep_of_run) == sweep
        tables.append(rows[belongs_to_sweep].dropna(axis=1, how="all"))
    table = pd.concat(tables, ignore_index=True) if tables else pd.DataFrame()
    if table.empty:
        raise ConfigError(f"{CLIENT}: no completed run has evaluated clients; remove this key")
    return table


def _pooled_columns(client_rows: pd.DataFrame, rounds: pd.DataFrame) -> set[str]:
    """Return the columns of `rounds` for which some run repeats one value under all its sites.

    Such a value is that of a shared model on the whole test set.
    """
    run_ids = client_rows["run_id"].astype(str)
    facts = client_rows.reindex(columns=["client_name", "data.local_test"])
    uses_global_test = ~(facts["data.local_test"].astype(float) > 0)
    is_site = facts["client_name"].notna() | run_ids.isin(_runs_with(rounds, "own_weighted"))
    pooled = set()
    for name, column in _per_client_columns(rounds, client_rows).items():
        if name.endswith("_own") or name in ("prompts", measures.BEST_ROUND):
            continue
        by_round = client_rows[name].groupby([run_ids, client_rows["round"]])
        is_repeated = (by_round.transform("nunique") == 1) & (by_round.transform("count") > 1)
        if (uses_global_test & is_site & is_repeated.groupby(run_ids).transform("all")).any():
            pooled.add(column)
    return pooled


def _runs_with(rounds: pd.DataFrame, statistic: str) -> set[str]:
    """Return the IDs of the runs that have recorded a statistic of their score."""
    return {*rounds.loc[scores.round_scores(rounds, statistic).notna(), "run_id"]}


def _test_metrics(rounds: pd.DataFrame) -> set[str]:
    """Return the metrics that are known to be computed on the whole test set."""
    names = {"loss", measures.ATTACK_SUCCESS_RATE}
    names.update(name.removesuffix("_own_max") for name in rounds.filter(regex="_own_max$").columns)
    for _, values in rounds.filter(["task.measures", "metric.name"]).items():
        for value in values.dropna().unique():
            names.update(value.rpartition(":")[2].split())
    return names


def _per_client_columns(rounds: pd.DataFrame, client_rows: pd.DataFrame) -> dict[str, str]:
    """Map each metric in `client_rows` to the name of its column in the table `rounds`.

    `rounds` has one row per run and round, which summarizes the clients. For example, the result
    maps "accuracy" to "accuracy_mean".
    """
    columns = {}
    for name in map(str, client_rows.select_dtypes(float)):
        if f"{name}_mean" in client_rows:  # Clients have logged a value under that very name.
            continue
        if f"{name}_mean" in rounds:
            columns[name] = f"{name}_mean"
        elif name in rounds and "." not in name:  # Dotted columns are settings.
            columns[name] = name
    return columns


def _select(clients: pd.Series, wanted: Sequence[str]) -> list[str]:
    """Return the wanted names, or else all, with client_2 before client_10."""
    names = sorted(set(clients), key=_natural_order)
    for name in wanted:
        if name not in names:
            raise ConfigError(
                f"{CLIENT}={name}: no run has this client; choose from {', '.join(names[:20])}"
            )
    if not wanted and len(names) > _MAX_CLIENTS:
        raise ConfigError(
            f"{CLIENT}: a table cannot show {len(names):,} clients; choose some with --where "
            f"{CLIENT}={names[0]},{names[1]}"
        )
    return [*dict.fromkeys(wanted)] or names


def _natural_order(name: str) -> tuple[str, str]:
    """Return a sort key in which numbers are padded with zeros, so that they compare by value."""
    return re.sub(r"\d+", lambda number: number[0].zfill(20), name), name


def adapt(values: Sequence[Quantity], loaded: Sweeps) -> list[Quantity]:
    """Return the quantities of a table as it shows them per client.

    Raises:
        ConfigError: A metric was recorded only for a shared model on the whole test set.
    """
    requested = {value.column for value in values}
    adapted = []
    for value in values:
        local_column = value.column.removesuffix("_mean") + "_own_mean"
        shown = value
        if value.column in loaded.pooled_columns and local_column not in requested:
            shown = _instead_of_pooled(value, local_column, loaded)
        elif local_column not in requested and _differs_on_own_samples(value, local_column, loaded):
            warnings.warn(
                f"value {value.name}: each site's model is scored on the test samples of all "
                f"sites; use {local_column.removesuffix('_mean')} for each site's own samples",
                stacklevel=6,
            )
        # The column `loss` is the training loss in `rounds`, but the evaluation loss in `clients`.
        adapted.append(replace(shown, title="evaluation loss") if shown.column == "loss" else shown)
    return adapted


def _differs_on_own_samples(value: Quantity, local_column: str, loaded: Sweeps) -> bool:
    """Return whether the sites have test samples of their own, on which they get other values."""
    if not _runs_with(loaded.rounds, "own_weighted"):
        return False
    return any(
        not metrics[local_column].equals(metrics[value.column])
        for metrics in loaded.by_client.values()
        if local_column in metrics and value.column in metrics
    )


def _instead_of_pooled(value: Quantity, local_column: str, loaded: Sweeps) -> Quantity:
    """Warn, and return the local version of a test metric other than the score."""
    local_name = local_column.removesuffix("_mean")
    problem = f"value {value.name}: the sites of a shared model have one value, on all test samples"
    if value.is_score:
        warnings.warn(f"{problem}; use {local_name} for each site's own samples", stacklevel=7)
        return value
    if value.column not in _test_metrics(loaded.rounds):  # An algorithm has computed or logged it.
        warnings.warn(f"value {value.name}: all sites of a run have the same value", stacklevel=7)
        return value
    with_local_metrics = _runs_with(loaded.rounds, "own_max")
    if local_column not in loaded.rounds or with_local_metrics < _runs_with(loaded.rounds, "mean"):
        raise ConfigError(
            f"value {value.name}: it is not recorded per client in all runs; a local metric needs "
            "the clients' own test samples, and every run must have recorded it"
        )
    warnings.warn(f"{problem}, so the table shows {local_name}; use that name", stacklevel=7)
    return replace(parse(local_column, loaded.rounds), name=value.name, best=value.best)


def caption(loaded: Sweeps, values: Sequence[Quantity]) -> Iterator[str]:
    """Yield a caption's sentences on the samples that each client was scored on."""
    rounds = loaded.rounds
    if MEAN in loaded.by_client:
        yield "The mean weights the clients equally."
    if any(_has_undefined_clients(loaded, value.column) for value in values):
        yield "Undefined values are left out of all means."
    if any(re.match("r2_(mean|own_mean|of_)", value.column) for value in values):
        yield "R² is relative to the variance of all clients' test labels."
    # Under `data.local_test`, the split has a name such as "per-client test". The caption already
    # gives that name, which says on which samples the clients were scored.
    if scores.split_name(rounds).startswith("per-client"):
        return
    # A local score, such as `accuracy_own_mean`, is measured on a client's own data distribution.
    is_local = [value.column.endswith("_own_mean") for value in values]
    if any(is_local):
        yield f"Local scores use {' or '.join(_local_score_sources(rounds))}."
    if not all(is_local):
        yield "Scores that are not local evaluate each client's model on all samples."


def _has_undefined_clients(loaded: Sweeps, column: str) -> bool:
    columns = [metrics[column] for metrics in loaded.by_client.values() if column in metrics]
    return any(values.isna().any() for values in columns)


def _local_score_sources(rounds: pd.DataFrame) -> list[str]:
    """Describe the samples on which the runs have measured their local scores."""
    # A run records a column such as `accuracy_own_weighted` only if its clients have their own test
    # samples.
    with_own_samples = _runs_with(rounds, "own_weighted")
    sources = []
    if with_own_samples:
        sources.append("each client's own samples")
    if with_own_samples != {*rounds["run_id"]}:
        sources.append("all samples, weighted by each client's label distribution")
    return sources
