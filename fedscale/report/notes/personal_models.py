"""Find the runs whose personal models were scored at a disadvantage."""

from __future__ import annotations

import pandas as pd

_STALE = (
    "Clients that were not sampled recently are scored with outdated personal models, which may "
    "understate the method; algorithm.refit_before_eval=true updates them, as its authors do."
)
_COMMON_ROUND = (
    "Early stopping chose one round for all clients, although they train alone; "
    "algorithm.own_best_round=true lets each choose its own."
)


def understated_methods(rounds: pd.DataFrame, runs: pd.DataFrame) -> dict[str, str]:
    """Return a caveat for FedRep and pFedMe with sampled clients and for stopped `local_only`."""
    if "algorithm.name" not in runs:
        return {}
    keys = ["algorithm.refit_before_eval", "algorithm.own_best_round", "early_stopping.name"]
    refits, chooses, stopping = (values for _, values in runs.reindex(columns=keys).items())
    names = runs["algorithm.name"]
    has_common_round = (names == "local_only") & stopping.notna() & ~chooses.isin([True])
    found = dict.fromkeys(runs.loc[has_common_round, "run_id"], _COMMON_ROUND)

    candidates = runs[names.isin(["fedrep", "pfedme"]) & ~refits.isin([True])]
    if len(candidates):
        active = rounds["active_clients"].where(rounds["round"] > 0).astype(float)
        fewest = active.groupby(rounds["run_id"], observed=True).min()
        for run_id, clients in zip(candidates["run_id"], candidates["data.clients"], strict=True):
            if fewest.get(run_id, clients) < clients:
                found[run_id] = _STALE
    return found
