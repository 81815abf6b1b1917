"""Say what a run's ε protects, because budgets for samples and for clients are not comparable."""

from __future__ import annotations

import pandas as pd

EPSILON = "privacy_epsilon"
_SAMPLE_LEVEL = "sample-level"
_CLIENT_LEVEL = "client-level"
_LOGGED = "unverified"
_CAVEATS = {
    _SAMPLE_LEVEL: "ε is sample-level (DP-SGD): it protects one sample, not a whole client.",
    _LOGGED: "The method's own code logged ε, so it is unverified and may be sample-level.",
}


def levels(results: pd.DataFrame) -> dict[str, str]:
    """Return the level of privacy by run ID, given the table of runs or of rounds."""
    found: dict[str, str] = {}
    if "run_id" not in results:
        results = results.assign(run_id=results.index)
    if EPSILON in results:
        found = dict.fromkeys(results.loc[results[EPSILON].notna(), "run_id"].unique(), _LOGGED)
    if "privacy.name" in results:
        private = results[["run_id", "privacy.name"]].dropna().drop_duplicates()
        for run_id, name in private.itertuples(index=False):
            found[run_id] = _SAMPLE_LEVEL if name == "dp_sgd" else _CLIENT_LEVEL
    return found


def with_level(title: str, results: pd.DataFrame) -> str:
    """Return a title of ε after the runs' levels, or "" if all their budgets are client-level."""
    distinct = set(levels(results).values())
    if distinct <= {_CLIENT_LEVEL}:
        return ""
    return f"{' or '.join(sorted(distinct))} {title}"


def caveats(rounds: pd.DataFrame, runs: pd.DataFrame) -> dict[str, str]:
    """Return a caveat for each run whose ε is not a client-level one."""
    by_run = levels(rounds) | levels(runs)
    return {run_id: _CAVEATS[level] for run_id, level in by_run.items() if level in _CAVEATS}
