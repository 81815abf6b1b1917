"""Add a benchmark's stored baselines to the rows that `fedscale.load` returns."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import pandas as pd

from fedscale.core.containers.mappings import without
from fedscale.report.values import final_table, finals
from fedscale.store import current, user_tables
from fedscale.store.parquet.frames import as_list
from fedscale.store.searches import baselines
from fedscale.store.searches.baselines import STORED


def select(
    select_own: user_tables.Selector,
    table: str,
    sweep: current.StoredSweep,
    where: Mapping[str, Any],
) -> pd.DataFrame:
    """Return a sweep's own rows that match `where`, followed by the matching stored ones."""
    own = select_own(sweep, without(where, STORED))
    own = own.rename(columns={STORED: f"{STORED}_metric"}).assign(**{STORED: False})
    stored = _rows(sweep, table)
    if len(stored):
        stored = stored.reindex(columns=[*dict.fromkeys([*stored.columns, *own.columns])])
        stored = _matching(stored, table, where).dropna(axis=1, how="all")
    rows = pd.concat([own, _with_types_of(own, stored)], ignore_index=True) if len(stored) else own
    kinds = as_list(where.get(STORED, [False, True]))
    return rows[rows[STORED].isin(kinds)].reset_index(drop=True)


def _rows(sweep: current.StoredSweep, table: str) -> pd.DataFrame:
    """Return the stored baselines that the sweep's tables show."""
    board = baselines.read(sweep.folder)
    if board is None:
        return pd.DataFrame()
    rows = _final(board) if table == final_table.NAME else baselines.as_table(board, table)
    omitted = [*baselines.invalidated_runs(board), *sweep.runs["run_id"]]
    rows = rows[~rows["run_id"].isin(omitted)]
    return rows.assign(**{current.COLUMN: current.CURRENT}).assign(**{STORED: True})


def _final(board: baselines.Baselines) -> pd.DataFrame:
    runs = baselines.as_table(board, "runs").drop(columns="config")
    rounds = baselines.as_table(board, "rounds")
    recorded = [name for name in rounds.select_dtypes("number").columns if name not in runs]
    totals = finals.totals_of(recorded)
    results = finals.final_values(rounds, [*recorded, *totals])
    return runs.join(results, on="run_id").assign(**{final_table.REFERENCE: False})


def _matching(rows: pd.DataFrame, table: str, where: Mapping[str, Any]) -> pd.DataFrame:
    if table in ("rounds", "clients") and "round" in where:
        wanted = as_list(where["round"])
        is_wanted = rows["round"].isin(wanted)
        if user_tables.asks_for_last(where["round"]):
            is_wanted |= rows["round"] == rows.groupby("run_id")["round"].transform("max")
        return user_tables.filtered(rows[is_wanted], table, without(where, "round"))
    return user_tables.filtered(rows, table, where)


def _with_types_of(own: pd.DataFrame, stored: pd.DataFrame) -> pd.DataFrame:
    """The file of baselines has whole numbers as integers, and counts with gaps as floats."""
    numeric = own.select_dtypes("number").columns.intersection(stored.columns)
    complete = [name for name in numeric if stored[name].notna().all()]
    return stored.astype({name: own[name].dtype for name in complete})
