"""List the papers' declared claims in the columns of `analysis/claims.csv`.

A claim compares pairs of cells in an item, which is one of a paper's tables or figures. The first
cell of a pair holds a method's result and the second that of a rival, and by default the claim is
that the method is better.
"""

from __future__ import annotations

from fedscale.papers import PAPERS
from fedscale.papers.declaration import NEVER, Claim, Item, Paper

DECLARED = {
    claim.id: (paper, item, claim)
    for paper in PAPERS.values()
    for item in paper.items
    for claim in item.claims
    if not claim.is_ours
}
"""Every claim with its paper and item, by the claim's ID."""


def row(paper: Paper, item: Item, claim: Claim) -> dict[str, str]:
    """Describe a claim. It has no verdict, because that is computed from runs."""
    # The row takes its method and its dataset from the first cell.
    method_cell, rival_cell = claim.positions[0], claim.positions[-1]
    settings = paper.cell_settings(item, method_cell)
    has_one_rival = len(claim.pairs) == 1
    # `item.published` holds the values that the paper gives, which may cover only some cells.
    compares_shown_values = not (claim.measure or claim.exceeds or claim.cells)
    method_value = item.published.get(method_cell) if compares_shown_values else None
    rival_value = _rival_value(item, claim, method_value) if compares_shown_values else None
    claimed, unit = _claimed_with_unit(claim, method_value, measure=str(settings["measure"]))
    dataset = paper.datasets[str(settings["data.name"])]
    rival = str(paper.cell_settings(item, rival_cell)["method"]) if has_one_rival else "several"
    return {
        "id": claim.id,
        "paper": paper.name,
        "where": item.title.lower(),
        "setting": f"{dataset} – {claim.text}",
        "method": str(settings["method"]),
        "claimed": claimed,
        "unit": unit,
        "against": rival if claim.pairs else "",
        "against_claimed": "" if rival_value is None else format_published(rival_value),
        "verdict": "",
        "setting_tested": "",
    }


def format_published(value: float) -> str:
    """Return a published value as text."""
    return "never" if value == NEVER else f"{value:g}"


def rivals(claim_id: str) -> list[str]:
    """Return the keys of the methods with which a claim compares its own."""
    paper, item, claim = DECLARED[claim_id]
    methods = {str(paper.cell_settings(item, rival)["method"]) for _, rival in claim.pairs}
    return sorted(methods)


def _rival_value(item: Item, claim: Claim, method_value: float | None) -> float | None:
    """Return the highest value of the claim's rivals, or None if the paper leaves it open."""
    # `claim.lead` is the method's published lead over its closest rival, if the paper states one.
    if method_value is not None and claim.lead is not None:
        return method_value - claim.lead
    values = [item.published[rival] for _, rival in claim.pairs if rival in item.published]
    has_one_column = len({first for first, _ in claim.pairs}) == 1
    return max(values) if values and has_one_column else None


def _claimed_with_unit(claim: Claim, method_value: float | None, measure: str) -> tuple[str, str]:
    """Return the most specific statement that the paper makes about the method, and its unit."""
    if method_value is not None:
        unit = "accuracy %" if measure.startswith("accuracy") else measure
        return f"{method_value:g}", unit
    if claim.lead is not None:
        unit = "cycles ahead" if measure == "cycles" else "points ahead"
        return f"{claim.lead:g}", unit
    # The paper gives no number, and says only how the methods rank.
    return claim.text, "order"
