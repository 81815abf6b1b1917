"""State the runs' privacy guarantee in a caption."""

from __future__ import annotations

from collections.abc import Iterable
from decimal import ROUND_CEILING, Context

import pandas as pd

from fedscale.report.notes import privacy

_KEYS = ("name", "epsilon", "noise", "delta", "clip", "statistics_clip")
_COLUMNS = ("run_id", "warnings", *(f"privacy.{key}" for key in _KEYS))
_MAX_LISTED = 6
"""More values of a setting than this are stated as a range."""


def phrase(runs: pd.DataFrame, rounds: pd.DataFrame | None) -> str:
    """Return the runs' unit of privacy, ε, δ, clip norm and accountant, or "" without privacy.

    An example is "sample-level differential privacy (unit: one training sample; ε = 2; δ = 1e-05;
    clip norm 1; Rényi DP accountant)". `rounds` has the ε that the runs have spent.
    """
    table = _with_spent_budgets(runs, rounds)
    private = table[table["privacy.name"].notna() & (table["privacy.name"] != "none")]
    if private.empty:
        return privacy.with_level("privacy", runs)  # The method's own code may have logged ε.
    is_sample_level = private["privacy.name"] == "dp_sgd"
    has_noise = private[["privacy.epsilon", "privacy.noise"]].gt(0).any(axis=1)
    has_noise |= private["spent"].notna()  # A custom mechanism may choose its own noise.
    samples = private[has_noise & is_sample_level]
    clients = private[has_noise & ~is_sample_level]
    texts = []
    if len(samples):
        texts.append(_describe(samples, "sample-level", "one training sample"))
    if len(clients):
        texts.append(_describe(clients, "client-level", "all data of one client"))
    if not has_noise.all():
        texts.append("clipping without noise (no privacy guarantee)")
    text = " or ".join(texts)
    return text if len(private) == len(table) else f"{text} in some runs"


def _with_spent_budgets(runs: pd.DataFrame, rounds: pd.DataFrame | None) -> pd.DataFrame:
    """Return the runs' privacy settings, and their largest ε in the column "spent"."""
    table = runs.reindex(columns=_COLUMNS).reset_index(drop=True)
    spent = pd.Series(dtype=float)
    if rounds is not None and privacy.EPSILON in rounds:
        spent = rounds.groupby("run_id", observed=True)[privacy.EPSILON].max()
    return table.assign(spent=table["run_id"].map(spent).astype(float))


def _describe(runs: pd.DataFrame, level: str, unit: str) -> str:
    is_adaptive = runs["privacy.name"].eq("adaptive").any()
    details = [
        f"unit: {unit}",
        _epsilon(runs),
        f"δ = {_listed(runs['privacy.delta'])}",
        f"{'initial ' if is_adaptive else ''}clip norm {_listed(runs['privacy.clip'])}",
    ]
    statistics_clips = runs.loc[runs["privacy.statistics_clip"] > 0, "privacy.statistics_clip"]
    if len(statistics_clips):
        details.append(f"clip norm of feature statistics {_listed(statistics_clips)}")
    details.append(_accountant(runs))
    return f"{level} differential privacy ({'; '.join(details)})"


def _epsilon(runs: pd.DataFrame) -> str:
    """State the budgets, and a bound on the ε of runs that have none or a warm start's on top."""
    budgets = runs["privacy.epsilon"]
    is_within_budget = budgets.gt(0) & ~runs["spent"].gt(budgets)
    texts = []
    if is_within_budget.any():
        texts.append(f"ε = {_listed(budgets[is_within_budget])}")
    others = runs[~is_within_budget]
    if others["spent"].notna().any():
        # Rounding down would claim more privacy than the accountant has certified.
        bound = Context(prec=3, rounding=ROUND_CEILING).create_decimal(str(others["spent"].max()))
        texts.append(f"ε ≤ {float(bound):g}")
    text = " or ".join(texts) or "ε unknown"
    multipliers = others.loc[others["privacy.noise"] > 0, "privacy.noise"]
    return f"{text} at noise multiplier {_listed(multipliers)}" if len(multipliers) else text


def _accountant(runs: pd.DataFrame) -> str:
    is_custom = runs["warnings"].astype(str).str.contains("comes from the spent()", regex=False)
    names = []
    if not is_custom.all():
        names.append("Rényi DP accountant")
    if is_custom.any():
        names.append("the mechanism's own, unverified accountant")
    return " or ".join(names)


def _listed(values: Iterable[float]) -> str:
    """Return a text such as "0.5, 1 or 2"."""
    *smaller, largest = (f"{value:.12g}" for value in sorted(set(values)))
    if len(smaller) >= _MAX_LISTED:
        return f"{smaller[0]} to {largest}"
    return f"{', '.join(smaller)} or {largest}" if smaller else largest
