"""Compare measured results with the numbers that papers report.

A claim is one result that a paper reports. `fedscale/papers` declares the claims of the three main
papers, and `analysis/claims.csv` lists those of other sources. `load` returns all of them.

`QUERIES` says which runs of a built-in sweep test each claim. `compare` looks up the accuracies of
those runs, and `render` shows them beside the published numbers.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple

import pandas as pd
from rich.table import Table

from fedscale.papers.report import listing, verdicts
from fedscale.report.results import differences, objective
from fedscale.report.table.model import Cell, TextTable
from fedscale.report.table.typesetting import for_terminal
from fedscale.report.tables import (
    final_rounds,
    format_value,
    group_by_settings,
    method_title,
    select_rows,
    varying_keys,
)

FILE = Path(__file__).parents[2] / "analysis" / "claims.csv"

VERDICTS = ("reproduces", "does not", "not tested")
"""Valid values of the `verdict` column in `claims.csv`.

The column `setting_tested` says where the claim was tested, or what a test would require.
"""


@dataclass(frozen=True)
class Query:
    """Selects the runs to compare with a result that a paper reports (a claim).

    Attributes:
        sweep: The sweep's name.
        method: The method that the claim is about.
        where: Required settings. A tuple lists the alternatives used at different scales.
        against: The baseline method, or "best" for the best of the rivals that the claim names.
        against_where: The baseline's settings, if they differ from `where`.
    """

    sweep: str
    method: str
    where: Mapping[str, Any] = field(default_factory=dict)
    against: str = ""
    against_where: Mapping[str, Any] | None = None


# These are settings that several queries share. At its "paper" scale, a sweep uses the paper's
# dataset. At a smaller scale, it uses a bundled substitute, which follows that dataset in a tuple.
# "five" and "four" are D-FROST's two benchmarks, which combine five and four datasets.
_FMNIST = {"data.name": ("fmnist", "fashion")}
# A "case" is a named scenario of a sweep. `tau_a` is the number of steps per cycle in which SSD-FL
# mixes models within each cluster.
_LONG_CYCLES = {"case": "extreme", "regime.tau_a": 5}


def _on_graph(case: str, graph: str, against: str) -> Query:
    """Return the query that compares SSD-FL with the baseline `against` on one type of graph."""
    return Query("ssdfl_graphs", "ssdfl", {**_FMNIST, "case": case, "graph.name": graph}, against)


# The keys are the claims' IDs. They start with F for D-FROST, S for SSD-FL, R for D-PSGD on a ring,
# O for FedOPAL and N for NIID-Bench. The arguments of `Query` are the sweep, the method, its
# settings, the baseline and the baseline's settings.
QUERIES: dict[str, Query] = {
    "S1": Query("ssdfl_taua", "ssdfl", {**_FMNIST, **_LONG_CYCLES}, "best"),
    "S2": Query("ssdfl_taua", "ssdfl", {**_FMNIST, **_LONG_CYCLES}, "best"),
    "S3": Query("ssdfl_taua", "ssdfl", {"data.name": "cifar10", **_LONG_CYCLES}, "best"),
    "S12": Query("ssdfl_size", "ssdfl", {**_FMNIST, "case": "mild", "data.clients": 50}, "cstc"),
    "S13": _on_graph("mild", "barabasi_albert", "best"),
    "S14": _on_graph("extreme", "barabasi_albert", "best"),
    "S15": _on_graph("mild", "erdos_renyi", "best"),
    "S16": _on_graph("extreme", "erdos_renyi", "best"),
    "S17": _on_graph("mild", "complete", "sdfl"),
    "S18": _on_graph("extreme", "complete", "sdfl"),
    "R1": Query("ring_cifar", "dpsgd", {"rounds": 10}),
    "R2": Query("ring_cifar", "dpsgd", {"rounds": 50}),
    "O2": Query(
        "fedopal_alpha",
        "fedopal",
        {"data.name": ("cifar100", "scenes"), "case": ("alpha 0.01", "CIFAR-100, alpha 0.01")},
        "fedcgs",
    ),
}

_ON_OTHER_BACKBONES = {"O2"}
"""Claims without a verdict: the paper's baselines have a ResNet, but the sweep's have its ViT."""


# The claims N1 to N12 cover each dataset, partition and method of the sweep `niid_bench`.
CASES = "Dirichlet, α = 0.5", "3 labels each"
QUERIES |= {
    f"N{number}": Query("niid_bench", method, {"case": case, "data.name": data})
    for number, (data, case, method) in enumerate(
        product(("fmnist", "cifar10"), CASES, ("fedavg", "fedprox", "scaffold")), start=1
    )
}


def load() -> pd.DataFrame:
    """Return one row of strings per result that a paper reports."""
    # `listing.DECLARED` maps the ID of each claim in `_papers` to (paper, table or figure, claim).
    declared = pd.DataFrame([listing.row(*entry) for entry in listing.DECLARED.values()])
    others = pd.read_csv(FILE, dtype=str, keep_default_na=False)
    return pd.concat([declared, others], ignore_index=True)


def compare(rounds: pd.DataFrame, sweep: str) -> pd.DataFrame:
    """Compare a sweep's accuracies with published ones, with a row per published result (claim).

    Args:
        rounds: The per-round results, from `fedscale.load(folder)`.
        sweep: The sweep's name.

    Returns:
        The claim's fields from `load`, the baseline in `against`, and the accuracies
        `measured` and `against_measured` in percent, averaged over shared seeds. Runs that differ
        in a setting that no claim specifies get separate rows. If the sweep's objective is the
        average model's accuracy, that is what is measured.
    """
    queries = {name: query for name, query in QUERIES.items() if query.sweep == sweep}
    # `finals` has one row per completed run, with its settings and final metrics.
    if not queries or (finals := final_rounds(rounds)).empty:
        return pd.DataFrame()
    # The measured column is "accuracy_mean", the mean of the clients' accuracies. If the sweep
    # ranks its runs by the accuracy of the clients' average model, that column replaces it.
    average_model_objective = objective.of_average_model(finals)  # None for other sweeps
    if average_model_objective:
        finals = finals.assign(accuracy_mean=finals[average_model_objective.column])
    # Runs that differ in a setting that no query specifies are compared in separate groups.
    unspecified_keys = _unspecified_keys(finals, queries)
    # Each group is (the values of these settings, the runs with those values).
    groups = group_by_settings(finals, unspecified_keys) if unspecified_keys else [((), finals)]
    rows = []
    for values, group in groups:
        settings = zip(unspecified_keys, values, strict=True)
        suffix = "".join(f", {key}={format_value(value)}" for key, value in settings)
        if average_model_objective:
            suffix += ", average model"
        rows += _claim_rows(queries, group, suffix)
    return pd.DataFrame(rows)


def _unspecified_keys(finals: pd.DataFrame, queries: Mapping[str, Query]) -> list[str]:
    """Return the settings that vary between the runs, but by which no query selects runs."""
    specified = {"case"}
    for query in queries.values():
        specified.update(query.where, query.against_where or {})  # This adds the keys of both.
    # A query accepts both a dataset and its substitutes, but their runs must not be averaged.
    specified.discard("data.name")
    unspecified = [key for key in varying_keys(finals) if key not in specified]
    if finals["scale"].nunique() > 1:
        unspecified.append("scale")
    return unspecified


def _accuracy_by_seed(finals: pd.DataFrame, method: str, where: Mapping[str, Any]) -> pd.Series:
    """Return a method's final accuracy in percent, indexed by seed; it is empty if no run matches.

    `finals` has one row per run, and `where` has the settings that the runs must have.
    """
    method_runs = finals[finals["method"] == method]
    has_all_settings = where.keys() <= {*method_runs.columns}
    # If one of the settings is not a column of the results, no run matches.
    matches = select_rows(method_runs, where) if has_all_settings else method_runs[:0]
    return 100 * matches.groupby("seed")["accuracy_mean"].mean()


def _baseline_scores(finals: pd.DataFrame, claim_id: str, query: Query) -> dict[str, pd.Series]:
    """Return the accuracies by seed of each of the claim's baselines that has runs."""
    where = query.where if query.against_where is None else query.against_where
    # For a claim without a baseline, `against` is "", which matches no runs.
    names = listing.rivals(claim_id) if query.against == "best" else [query.against]
    by_name = {name: _accuracy_by_seed(finals, name, where) for name in names}
    return {name: scores for name, scores in by_name.items() if not scores.empty}


class _Measurement(NamedTuple):
    """The mean accuracies of a claim's method and of its baseline.

    `baseline_accuracy` is None if the claim has no baseline, or if the baseline has no runs.
    """

    accuracy: float
    baseline_name: str
    baseline_accuracy: float | None


def _measure(
    query: Query, method_scores: pd.Series, scores_by_baseline: Mapping[str, pd.Series]
) -> _Measurement:
    """Compare a method's accuracies by seed with those of the strongest baseline."""
    if not scores_by_baseline:
        # The table still names the baseline that has no runs, unless the query leaves it open.
        baseline_name = "" if query.against == "best" else query.against
        return _Measurement(float(method_scores.mean()), baseline_name, None)
    means = {}
    for name, baseline_scores in scores_by_baseline.items():
        both = pd.concat({"method": method_scores, "baseline": baseline_scores}, axis=1)
        shared_seeds = both.dropna()
        means[name] = (shared_seeds if len(shared_seeds) else both).mean()
    # The strongest baseline is the one that the method leads by the least.
    strongest = max(means, key=lambda name: means[name]["baseline"] - means[name]["method"])
    return _Measurement(means[strongest]["method"], strongest, means[strongest]["baseline"])


def _verdict(
    claim_id: str, method_scores: pd.Series, baseline_scores: list[pd.Series], is_reduced: bool
) -> str:
    """Judge whether a method leads its baselines, as a claim from `_papers` says.

    The size of the lead is not judged, because a sweep's settings may differ from the paper's.
    """
    paper, _, claim = listing.DECLARED[claim_id]
    # A claim has a direction if it only says which method is better. Other claims are about the
    # size of a difference, or need the paper's scale, and only `fedscale reproduce` judges those.
    lacks_control = is_reduced and bool(paper.prompt_rows)  # A sweep has no positive control.
    if not verdicts.has_direction(claim) or claim_id in _ON_OTHER_BACKBONES or lacks_control:
        return f"none: see fedscale reproduce {paper.name}"
    if not baseline_scores:
        return verdicts.NOT_RUN
    # Each lead is the method's accuracy minus that of one baseline, for the seeds that both have.
    leads = [differences.paired(method_scores, baseline).dropna() for baseline in baseline_scores]
    # The direction holds if all leads are significantly positive. Otherwise, the verdict says that
    # the claim fails or is undecided.
    verdict = verdicts.direction(leads)
    # One baseline can refute the claim, but it takes all of them to confirm it.
    lacks_a_rival = len(baseline_scores) < len(listing.rivals(claim_id))
    if verdict == verdicts.DIRECTION_HOLDS and lacks_a_rival:
        return "none: a baseline has not run"
    return verdict


def _claim_rows(
    queries: Mapping[str, Query], finals: pd.DataFrame, suffix: str
) -> list[dict[str, Any]]:
    """Return one row per published claim, with the paper's number and the measured accuracy.

    `finals` has each run's last evaluation; `suffix` is appended to the setting's description.
    """
    is_reduced = bool(finals["scale"].ne("paper").any())
    rows = []
    for claim in load().to_dict("records"):
        query = queries.get(claim["id"])
        if query is None:
            continue
        method_scores = _accuracy_by_seed(finals, query.method, query.where)
        if method_scores.empty:
            continue
        scores_by_baseline = _baseline_scores(finals, claim["id"], query)
        measured = _measure(query, method_scores, scores_by_baseline)
        # A claim from `claims.csv` keeps the verdict that is recorded there.
        if claim["id"] in listing.DECLARED:
            claim["verdict"] = _verdict(
                claim["id"], method_scores, list(scores_by_baseline.values()), is_reduced
            )
        rows.append(
            {
                "id": claim["id"],
                # Unlike `query.where`, this is the place in the paper, such as "table 1".
                "where": claim["where"],
                "setting": claim["setting"] + suffix,
                "method": query.method,
                "claimed": claim["claimed"],
                "unit": claim["unit"],
                "measured": measured.accuracy,
                "against": measured.baseline_name,
                "against_claimed": claim["against_claimed"],
                "against_measured": measured.baseline_accuracy,
                "verdict": claim["verdict"],
                "setting_tested": claim["setting_tested"],
            }
        )
    return rows


def render(table: pd.DataFrame, scale: str, split: str = "test") -> Table:
    """Format published and measured accuracies side by side as a terminal table.

    `table` comes from `compare`. The title names the experiment size `scale`, such as "paper", and
    the evaluated data `split`, such as "test".
    """
    return for_terminal(claims_table(table, scale, split))


def claims_table(table: pd.DataFrame, scale: str, split: str) -> TextTable:
    """Format the comparison with the published numbers."""
    headings = [
        "setting",
        "method",
        "published",
        "measured",
        "baseline",
        "published",
        "measured",
        "difference",
        "verdict",
    ]
    rows = []
    for row in table.to_dict("records"):
        no_baseline = pd.isna(row["against_measured"])
        # The title already names the usual unit, so only other units are shown.
        published = f"{row['claimed']} {row['unit']}".removesuffix("accuracy %").rstrip()
        # The verdict is followed by the setting in which it was tested, if one is recorded.
        verdict = ": ".join(filter(None, (row["verdict"], row["setting_tested"])))
        texts = (
            f"{row['id']} ({row['where']})",
            row["setting"],
            method_title(row["method"]),
            published,
            f"{row['measured']:.1f}",
            method_title(row["against"]),
            row["against_claimed"],
            "" if no_baseline else f"{row['against_measured']:.1f}",
            "" if no_baseline else f"{row['measured'] - row['against_measured']:+.1f}",
            verdict,
        )
        rows.append([*map(Cell, texts)])
    return TextTable(
        stubs=["claim"],
        headings=[(heading,) for heading in headings],
        rows=rows,
        caption="Except at scale paper, data and models differ from the papers', so compare "
        "differences and rankings, not values. Difference: measured method minus measured "
        "baseline. Verdict: whether these runs confirm the direction or, if a setting is named, "
        "the outcome of that earlier test.",
        title=f"Published numbers, and accuracy % measured at scale {scale} ({split} set)",
        left_aligned=range(1 + len(headings)),
        data=table,
    ).literal()
