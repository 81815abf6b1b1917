"""Compare the baselines' measured accuracies with the numbers that their sources report.

A claim is one such number. `claims.csv` lists them, each with the verdict of a recorded test and
the setting of that test. `QUERIES` says which runs of a built-in sweep repeat each claim.

The claims of D-FROST, SSD-FL and FedOPAL are judged only by `fedscale reproduce`.
"""

from __future__ import annotations

from collections.abc import Mapping
from importlib import resources
from itertools import product
from typing import Any, NamedTuple

import pandas as pd

from fedscale.report.options import DEFAULTS, ReportOptions
from fedscale.report.table.model import Cell, TextTable
from fedscale.report.tables import (
    final_rounds,
    format_value,
    group_by_settings,
    method_title,
    select_rows,
)
from fedscale.report.values import objective
from fedscale.report.values.varying import varying_keys


class Query(NamedTuple):
    """Selects the runs to compare with a claim."""

    sweep: str
    method: str
    where: Mapping[str, Any]
    """The settings that the runs must have."""


_NIID_BENCH_CELLS = product(
    ("fmnist", "cifar10"),
    ("Dirichlet, α = 0.5", "3 labels each"),
    ("fedavg", "fedprox", "scaffold"),
)
QUERIES = {
    "R1": Query("ring_cifar", "dpsgd", {"rounds": 10}),
    "R2": Query("ring_cifar", "dpsgd", {"rounds": 50}),
    **{
        f"N{number}": Query("niid_bench", method, {"case": case, "data.name": data})
        for number, (data, case, method) in enumerate(_NIID_BENCH_CELLS, start=1)
    },
}
"""The queries by the claims' IDs."""


def load() -> pd.DataFrame:
    """Return one row of strings per claim."""
    with resources.files("fedscale.report").joinpath("claims.csv").open("rb") as file:
        return pd.read_csv(file, dtype=str, keep_default_na=False)


def compare(rounds: pd.DataFrame, sweep: str, options: ReportOptions = DEFAULTS) -> pd.DataFrame:
    """Compare a sweep's accuracies with published ones, with a row per claim.

    Args:
        rounds: The per-round results, from `fedscale.load(folder)`.
        sweep: The sweep's name.
        options: The report's options, which name the objective.

    Returns:
        The claim's fields from `load`, and the accuracy `measured` in percent, averaged over seeds.
        Runs that differ in a setting that no claim specifies get separate rows. If the sweep's
        objective is the average model's accuracy, that is what is measured.
    """
    queries = {name: query for name, query in QUERIES.items() if query.sweep == sweep}
    # `finals` has one row per completed run, with its settings and final metrics.
    if not queries or (finals := final_rounds(rounds)).empty:
        return pd.DataFrame()
    average_model_objective = objective.of_average_model(finals, options)
    if average_model_objective:
        finals = finals.assign(accuracy_mean=finals[average_model_objective.column])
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
        specified.update(query.where)
    specified.discard("data.name")  # The runs on different datasets are never averaged.
    unspecified = [key for key in varying_keys(finals) if key not in specified]
    if finals["scale"].nunique() > 1:
        unspecified.append("scale")
    return unspecified


def _accuracy_by_seed(finals: pd.DataFrame, query: Query) -> pd.Series:
    """Return the final accuracy in percent, indexed by seed; it is empty if no run matches."""
    method_runs = finals[finals["method"] == query.method]
    has_all_settings = query.where.keys() <= {*method_runs.columns}
    matches = select_rows(method_runs, query.where) if has_all_settings else method_runs[:0]
    return 100 * matches.groupby("seed")["accuracy_mean"].mean()


def _claim_rows(
    queries: Mapping[str, Query], finals: pd.DataFrame, suffix: str
) -> list[dict[str, Any]]:
    """Return one row per claim that has runs, with the published and the measured accuracy.

    `finals` has each run's last evaluation; `suffix` is appended to the setting's description.
    """
    rows = []
    for claim in load().to_dict("records"):
        query = queries.get(claim["id"])
        if query is None:
            continue
        accuracies = _accuracy_by_seed(finals, query)
        if accuracies.empty:
            continue
        rows.append(
            {
                "id": claim["id"],
                # Unlike `query.where`, this is the place in the source, such as "mean curves".
                "where": claim["where"],
                "setting": claim["setting"] + suffix,
                "method": query.method,
                "claimed": claim["claimed"],
                "unit": claim["unit"],
                "measured": float(accuracies.mean()),
                "verdict": claim["verdict"],
                "setting_tested": claim["setting_tested"],
            }
        )
    return rows


def claims_table(table: pd.DataFrame, scale: str, split: str) -> TextTable:
    """Format the result of `compare` for runs at a `scale` that were evaluated on a `split`."""
    headings = ["setting", "method", "published", "measured", "recorded test"]
    rows = []
    for row in table.to_dict("records"):
        texts = (
            f"{row['id']} ({row['where']})",
            row["setting"],
            method_title(row["method"]),
            row["claimed"],
            f"{row['measured']:.1f}",
            f"{row['verdict']}: {row['setting_tested']}",
        )
        rows.append([*map(Cell, texts)])
    return TextTable(
        stubs=["claim"],
        headings=[(heading,) for heading in headings],
        rows=rows,
        caption="Except at scale paper, data and models differ from the sources', so the values "
        "are not comparable. The recorded test does not depend on these runs.",
        title=f"Published numbers, and accuracy % measured at scale {scale} ({split} set)",
        left_aligned=range(1 + len(headings)),
        data=table,
    ).literal()
