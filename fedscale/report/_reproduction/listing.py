"""List the papers' declared claims in the columns of `analysis/claims.csv`.

A claim compares pairs of cells in an item, which is one of a paper's tables or figures. By default
it says that the first cell of each pair is better. `item.published` holds the values that the paper
gives for cells, and `claim.lead` is the published size of the smallest difference, if any.
"""

from __future__ import annotations

from fedscale._papers import PAPERS
from fedscale._papers.declaration import Claim, Item, Paper

DECLARED = {
    claim.id: (paper, item, claim)
    for paper in PAPERS.values()
    for item in paper.items
    for claim in item.claims
}
"""Every claim with its paper and item, by the claim's ID."""


def row(paper: Paper, item: Item, claim: Claim) -> dict[str, str]:
    """Describe a claim. It has no verdict, because that is computed from runs."""
    # The first pair represents the claim.
    method_cell, rival_cell = claim.pairs[0]
    settings = paper.cell_settings(item, method_cell)
    is_single = len(claim.pairs) == 1
    method_value = item.published.get(method_cell)
    rival_value = _highest_rival_value(item, claim)
    measure = str(settings["measure"])
    unit = "accuracy %" if measure.startswith("accuracy") else measure
    # The row states the most specific thing that the paper gives: the method's value, else its lead
    # over the rivals, else only which is better.
    if method_value is not None:
        claimed = f"{method_value:g}"
        if claim.lead is not None:
            rival_value = method_value - claim.lead
    elif claim.lead is not None:
        claimed = f"{claim.lead:g}"
        unit = "cycles ahead" if measure == "cycles" else "points ahead"
    else:
        claimed = claim.text
        unit = "order"
    return {
        "id": claim.id,
        "paper": paper.name,
        "where": item.title.lower(),
        "setting": f"{paper.datasets[str(settings['data.name'])]} – {claim.text}",
        "method": str(settings["method"]),
        "claimed": claimed,
        "unit": unit,
        "against": str(paper.cell_settings(item, rival_cell)["method"]) if is_single else "several",
        "against_claimed": "" if rival_value is None else f"{rival_value:g}",
        "verdict": "",
        "setting_tested": "",
    }


def _highest_rival_value(item: Item, claim: Claim) -> float | None:
    """Return the highest published value of the pairs' second cells, or None if one is missing."""
    values = [item.published[rival] for _, rival in claim.pairs if rival in item.published]
    return max(values) if len(values) == len(claim.pairs) else None
