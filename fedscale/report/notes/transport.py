"""Say where optimal-transport aggregation only averaged, collapsed or reached no consensus.

With optimal-transport aggregation (D-FROST), a client matches its neighbours' learned prompts with
its own before it averages them; ε is the weight of the entropy regularization. The per-round column
`merge_transported` is the share of the mass that moves to a prompt with another index. If it is
about 0, the matching does nothing. `prompt_spread` measures how far a client's prompts lie apart,
and `prompts_mean` is their number per client.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Collection
from functools import partial

import pandas as pd

NEGLIGIBLE_SHARE = 1e-3
"""An aggregation that transports less of the mass than this counts as averaging."""
COLLAPSED_SPREAD = 0.01
"""Prompts have collapsed if their spread is at most this fraction of their norm."""
CONSENSUS_DISTANCE = 0.02
"""Clients agree if their prompts lie within this fraction of their norm from their barycenter."""
AVERAGING_FACTOR = 2
"""They also agree within this multiple of the median distance that averaging leaves."""
MAX_LISTED = 4
"""The most values of a setting that the note lists one by one."""
_RESULTS = ("merge_transported", "prompt_spread", "prompt_norm", "prompts_mean", "consensus_error")
_LIKELY_CAUSES = ("merge.epsilon", "merge.lam")


def notes(rounds: pd.DataFrame) -> list[str]:
    """Return one line about the completed runs in `rounds`, or none if no such case occurred.

    The line attributes each case to those of the settings in `rounds` that explain it.
    """
    if not {"merge_transported", "merge.epsilon"} <= {*rounds.columns}:
        return []
    transported = rounds.loc[rounds["merge_transported"].notna(), "run_id"].unique()
    results = rounds.filter(["run_id", "round", *_RESULTS])[rounds["run_id"].isin(transported)]
    collapsed: list[str] = []
    averaged: dict[str, pd.Series] = {}
    reassigned: dict[str, pd.Series] = {}
    for run_id, run in results.sort_values("round").groupby("run_id", observed=True):
        final = run.iloc[-1]
        if _has_collapsed(final):
            collapsed.append(str(run_id))
        elif _only_averages(run["merge_transported"].dropna()):
            averaged[str(run_id)] = final
        else:
            reassigned[str(run_id)] = final

    # Even averaging leaves the clients of a sparse graph somewhat apart. These distances are not
    # divided by the prompts' norm, which `merge.lam` shrinks.
    baselines = _finals_of_mean(rounds) or [*averaged.values()]
    usual_distance = statistics.median([*map(_distance, baselines)] or [0.0])
    distances = {
        run_id: _relative_distance(final)
        for run_id, final in reassigned.items()
        if _relative_distance(final) > CONSENSUS_DISTANCE
        and _distance(final) > AVERAGING_FACTOR * usual_distance
    }

    settings = _varying_settings(
        rounds.drop_duplicates("run_id").set_index("run_id").loc[transported]
    )
    unrecorded = _unrecorded_remark(rounds)
    where = partial(
        _where, settings=settings, all_runs="all recorded runs" if unrecorded else "all runs"
    )
    findings = []
    if averaged:
        findings.append(f"only averaged by index {where(averaged)}")
    if collapsed:
        findings.append(f"collapsed the prompts {where(collapsed)}")
    if distances:
        findings.append(
            f"reached no consensus {where(distances)}, where the clients' prompts "
            f"differ by up to {100 * max(distances.values()):.0f} % (lower local.prompt_lr, or "
            "compare with merge.name=matched; see docs/reference/dfrost.md#consensus)"
        )
    if not findings:
        return []
    return [f"note: optimal transport {'; it '.join(findings)}{unrecorded}"]


def _unrecorded_remark(rounds: pd.DataFrame) -> str:
    """Return the end of a note that omits some runs, as it does those of a custom `OT.merge`."""
    with_transport = rounds[rounds["merge.epsilon"].notna()]
    is_recorded = with_transport.groupby("run_id", observed=True)["merge_transported"].count() > 0
    if is_recorded.all():
        return ""
    return f"; {(~is_recorded).sum()} of {len(is_recorded)} runs did not record merge_transported"


def _finals_of_mean(rounds: pd.DataFrame) -> list[pd.Series]:
    """Return the last rows of the runs that aggregate prompts by the index-wise mean."""
    if "merge.name" not in rounds:
        return []
    has_mean = (rounds["merge.name"] == "mean") & (rounds["prompts_mean"] > 0)
    results = rounds.filter(["run_id", "round", *_RESULTS])[has_mean]
    finals = results.sort_values("round").drop_duplicates("run_id", keep="last")
    return [final for _, final in finals.dropna(subset="consensus_error").iterrows()]


def _has_collapsed(final: pd.Series) -> bool:
    """Return whether each client's prompts, if it has several, coincide in a run's last row."""
    coincide = final["prompt_spread"] <= COLLAPSED_SPREAD * final["prompt_norm"]
    return bool(final["prompts_mean"] > 1 and coincide)


def _distance(final: pd.Series) -> float:
    """Return the root of a run's last consensus error."""
    return math.sqrt(final["consensus_error"])


def _relative_distance(final: pd.Series) -> float:
    """Return that `_distance` as a fraction of the prompts' norm."""
    norm = float(final["prompt_norm"])
    return _distance(final) / norm if norm else 0.0


def _only_averages(shares: pd.Series) -> bool:
    """Return whether no mass is transported after some round in the first half of a run."""
    # A cumulative maximum from the last round backwards gives each round's largest later share.
    largest_from_here = shares.iloc[::-1].cummax()
    return bool((largest_from_here < NEGLIGIBLE_SHARE).sum() > len(shares) / 2)


def _varying_settings(runs: pd.DataFrame) -> pd.DataFrame:
    """Return the settings in which the runs differ, with the transport's own first."""
    keys = [key for key in runs.columns if "." in key and not key.endswith(("sha256", ".code"))]
    keys.sort(key=lambda key: key not in _LIKELY_CAUSES)
    return runs[[key for key in keys if runs[key].nunique() > 1]]


def _where(run_ids: Collection[str], settings: pd.DataFrame, all_runs: str) -> str:
    """Say at which settings some runs are, as in "at merge.epsilon=0.5 or merge.lam=0.1"."""
    is_found = settings.index.to_series().isin(run_ids)
    if is_found.all():
        return f"in {all_runs}"
    count = f"{is_found.sum()} of {len(settings)} runs"
    if settings.columns.empty:
        return f"in {count}"
    configurations = settings.groupby([*settings.columns], dropna=False, observed=True).ngroup()
    is_affected = is_found.groupby(configurations).transform("any")
    conditions = [] if is_affected.all() else _sufficient_values(settings, is_affected)
    if not conditions:
        return f"in {count}"
    share = f" ({is_found.sum()} of {is_affected.sum()} runs)"
    return f"at {' or '.join(conditions)}{'' if is_found.equals(is_affected) else share}"


def _sufficient_values(settings: pd.DataFrame, is_affected: pd.Series) -> list[str]:
    """Return a few conditions that select exactly the affected runs, or [] if there are none."""
    options = [_condition(settings[key], is_affected) for key in settings]
    conditions = []
    is_left = is_affected
    while is_left.any():
        text, is_selected = max(options, key=lambda option: (option[1] & is_left).sum())
        if not (is_selected & is_left).any():
            break
        conditions.append(text)
        is_left = is_left & ~is_selected
    for row in settings[is_left].drop_duplicates().to_dict("records"):
        conditions.append(" ".join(f"{key}={_text(value)}" for key, value in row.items()))
    is_short = sum(condition.count("=") for condition in conditions) <= MAX_LISTED
    return conditions if is_short else []


def _condition(setting: pd.Series, is_affected: pd.Series) -> tuple[str, pd.Series]:
    """Name the values of a setting at which all runs are affected, and select these runs."""
    is_always = is_affected.groupby(setting, observed=True).all()
    values = [*is_always.index[is_always]]
    if len(values) <= MAX_LISTED and len(is_always) <= 2 * MAX_LISTED:
        return f"{setting.name}={','.join(map(_text, values))}", setting.isin(values)
    # Each trial of a search has its own value, so only a range at either end explains anything.
    ends = [is_always.cummin(), is_always.iloc[::-1].cummin()]
    end = max(ends, key=pd.Series.sum)
    values = sorted(end.index[end])
    if len(values) <= MAX_LISTED or setting.dtype.kind not in "if":
        return "", setting.isin([])
    return f"{setting.name}={_text(values[0])}..{_text(values[-1])}", setting.isin(values)


def _text(value: object) -> str:
    return f"{value:.3g}" if isinstance(value, float) else str(value)
