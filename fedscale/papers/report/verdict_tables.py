"""Lay out the verdicts on a paper's claims, and the leads over single rivals."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Sequence
from dataclasses import replace

from fedscale.papers.declaration import Item, Pair, Position
from fedscale.papers.report import labels
from fedscale.papers.report.intervals import Interval
from fedscale.papers.report.results import Results
from fedscale.papers.report.verdicts import NOT_RUN, RivalLead, judge_all, rival_leads
from fedscale.report.table.markup import plain
from fedscale.report.table.typesetting import Cell, TextTable


def verdict_table(results: Results, items: Sequence[Item]) -> TextTable:
    """Return one row for each claim of the items that has results."""
    verdicts = judge_all(results, items)
    correctors = {item.name: labels.corrector(results.experiments, item) for item in items}
    rows = []
    for item, claim, verdict in verdicts:
        if verdict.direction == NOT_RUN:
            continue
        source = f"{item.title}, ours" if claim.is_ours else item.title
        statement = correctors[item.name](claim.text)
        lead = _lead_text(verdict.interval, verdict.published_lead)
        texts = (source, statement, verdict.text, lead, str(verdict.seeds or "–"))
        rows.append([Cell(plain(text)) for text in texts])
    objections = dict.fromkeys(verdict.objection for *_, verdict in verdicts if verdict.objection)
    problems = [f"The positive control is not met: {objection}." for objection in objections]
    of_paper = [verdict for _, claim, verdict in verdicts if not claim.is_ours]
    judged = sum(verdict.is_judged for verdict in of_paper)
    decided = sum(verdict.is_decided for verdict in of_paper)
    counts = (
        f"Published claims on these items: {len(of_paper)}; judged: {judged}; decided: {decided}."
    )
    explanation = (
        "The lead is the claim's least favourable difference or value, with its 95 % interval in "
        "parentheses. Square brackets give the published lead, for the paper's dataset and model."
    )
    return TextTable(
        stubs=["source", "claim", "verdict"],
        headings=[("lead",), ("seeds",)],
        rows=rows,
        caption=" ".join([*problems, counts, explanation]),
        problems=problems,
        legend=f"{counts} Lead (95 % interval) [published lead].",
    )


def rival_table(results: Results, items: Iterable[Item]) -> TextTable:
    """Return each published lead's counterparts: over the paper's rival and over our best one."""
    rows = []
    for item in items:
        correct = labels.corrector(results.experiments, item)
        for lead in _distinct_leads(results, item):
            (method, *heading), (rival, *_) = lead.pair
            texts = (
                correct(", ".join([item.title, *heading])),
                correct(f"{method} over {rival}"),
                _role(lead),
                _lead_text(lead.interval, lead.published),
                " / ".join(_kilobytes(results, item, position) for position in lead.pair),
            )
            rows.append([Cell(plain(text)) for text in texts])
    headings: list[tuple[str, ...]] = [("lead",)]
    caption = (
        "Leads over the rival that the paper names, if any, and over the claim's best rival in our "
        "runs, with uncorrected 95 % intervals."
    )
    if any("bytes_sent" in values for values in results.values.values()):
        headings.append(("kB sent",))
        caption += " Traffic is per client and round, for the method and for its rival."
    else:
        rows = [row[:-1] for row in rows]
        caption += " The traffic of these runs was not recorded."
    stubs = ["source", "comparison", "rival"]
    return TextTable(stubs=stubs, headings=headings, rows=rows, caption=caption)


def _distinct_leads(results: Results, item: Item) -> Iterable[RivalLead]:
    """Return each comparison once, with its published lead if any of the claims has one."""
    by_pair: dict[Pair, RivalLead] = {}
    for claim in item.claims:
        for lead in rival_leads(results, item, claim):
            first = by_pair.setdefault(lead.pair, lead)
            if first.published is None:
                by_pair[lead.pair] = first._replace(published=lead.published)
    return by_pair.values()


def _role(lead: RivalLead) -> str:
    if lead.published is None:
        return "our best"
    return "the paper's and our best" if lead.is_best else "the paper's"


def _kilobytes(results: Results, item: Item, position: Position) -> str:
    cell = results.experiments.cell(item, position)
    sent = results.counted(replace(cell, measure="bytes_sent", threshold=0))
    return f"{statistics.fmean(sent.values()) / 1000:,.1f}" if sent else "–"


def _lead_text(interval: Interval, published: float | None) -> str:
    estimate, low, high = interval
    text = "–" if math.isnan(estimate) else _signed(estimate)
    if low == high:
        text += " (every seed)"
    elif math.isfinite(low) or math.isfinite(high):
        text += f" ({_signed(low)} to {_signed(high)})".replace("inf", "∞")
    if published is not None:
        text += f" [{_signed(published, digits=4)}]"
    return text


def _signed(value: float, digits: int = 3) -> str:
    # Rounding first keeps a tie from being printed as a tiny floating-point error.
    value = round(value, 10) or 0.0
    return f"{value:+.{digits}g}".replace("-", "−")
