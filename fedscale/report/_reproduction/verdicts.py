"""Judge a paper's claims by the measured differences between its cells.

An `Item` is one of a paper's tables or figures, and each of its cells is one experiment that was
run with several seeds. A `Claim` lists pairs of cells, which it identifies by their positions in
the item. A pair's lead is the first cell's advantage over the second, for each seed. The claim is
that every lead lies in the range `claim.between`, by default above 0.

`judge` works in three steps, and `RULE` states the whole test:

1. It rules out the cases in which the runs allow no verdict.
2. `direction` checks whether the leads lie in the claimed range.
3. At the paper's scale, `_judge_size` checks whether the results agree with the published numbers.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import pandas as pd

from fedscale._papers.declaration import NEVER, Claim, Item
from fedscale.report import differences
from fedscale.report._reproduction.results import MEASURES, Measure, Results

RULE = (
    "A claim compares pairs of cells, seed by seed. Its direction holds if the 95 % t-interval of "
    "every difference lies on the claimed side, or within the claimed range. It does not hold if "
    "one interval, Bonferroni-corrected for the claim's pairs, lies wholly outside. Otherwise, "
    "and with fewer than three seeds, the seeds do not decide. The size holds if every "
    "published lead and value is met within 2 points of accuracy, 1 cycle or half a "
    "cluster; it does not if an interval excludes that. A threshold that is never reached counts "
    'as one cycle after the last. The verdict "holds" needs both direction and size, with the '
    "paper's dataset, model and settings. At any other scale, only the direction is judged."
)
HOLDS = "holds"
DIRECTION_HOLDS = "direction holds"
FAILS = "does not hold"
UNDECIDED = "the seeds do not decide"
NOT_RUN = "not run"
NEEDS_SCALE = "none: needs the paper's scale"
_SIZE_UNDECIDED = f"{DIRECTION_HOLDS}, size undecided"
_POSITIVE = (0.0, math.inf)


@dataclass(frozen=True)
class Verdict:
    """The outcome of a claim, with the difference that supports it least."""

    text: str
    lead: float = math.nan
    margin: float = math.nan
    """Half the width of the lead's 95 % interval."""
    published_lead: float | None = None


def judge(results: Results, item: Item, claim: Claim) -> Verdict:
    """Apply `RULE` to a claim."""
    cells = {position: results.experiments.cell(item, position) for position in claim.positions}
    first_cell = cells[claim.positions[0]]
    measure = MEASURES[first_cell.measure]  # the compared quantity, such as the test accuracy
    is_full_scale = all(cell.is_full_scale for cell in cells.values())
    # A cell matches the paper if it has the paper's dataset, model and settings.
    matches_paper = all(cell.matches_paper for cell in cells.values())
    paper_lead = published_lead(item, claim, measure) if matches_paper else None

    # First rule out the cases in which the runs allow no verdict.
    if not all(cell.matches_dataset for cell in cells.values()):
        return Verdict("none: another dataset")
    if not is_full_scale and not has_direction(claim):
        return Verdict(NEEDS_SCALE)
    # `results.failure` returns "failed", "diverged" or "", and `max` prefers them in that order.
    if failure := max(map(results.failure, cells.values())):
        return Verdict(f"none: a run {failure}")  # The other seeds would look too good.
    measured = {
        position: pd.Series(results.by_seed(cell), dtype=float) for position, cell in cells.items()
    }
    if any(by_seed.empty for by_seed in measured.values()):
        return Verdict(NOT_RUN, published_lead=paper_lead)
    # The paper gives the values of only some cells. `NEVER` says that a threshold was not reached.
    paper_values = {
        position: item.published[position] for position in cells if position in item.published
    }
    contradicts_never = any(
        value == NEVER and measured[position].notna().any()
        for position, value in paper_values.items()
    )
    # If the cells have a threshold, a value is the number of cycles (rounds) that a run needed to
    # reach that accuracy, or NaN if it never did.
    if first_cell.threshold:
        if not is_full_scale and all(by_seed.isna().all() for by_seed in measured.values()):
            return Verdict("none: threshold not reached")
        never = first_cell.config.rounds + 1
        measured = {position: by_seed.fillna(never) for position, by_seed in measured.items()}
        paper_values = {position: min(value, never) for position, value in paper_values.items()}

    # Judge the direction, and at the paper's scale also the size.
    sign = 1 if measure.best == "max" else -1  # A positive lead then always favours the first cell.
    leads = [
        sign * differences.paired(measured[first], measured[second]).dropna()
        for first, second in claim.pairs
    ]
    weakest = _weakest_lead(leads, claim.between)
    outcome = direction(leads, claim.between)
    if outcome == DIRECTION_HOLDS and matches_paper:
        # Cells and leads are compared with their published values, seed by seed.
        errors = [measured[position] - value for position, value in paper_values.items()]
        if paper_lead is not None:
            compared_leads = leads if claim.lead_applies_to_all else [weakest]
            errors += [lead - paper_lead for lead in compared_leads]
        outcome = _judge_size(errors, measure.tolerance)
        if outcome == HOLDS and contradicts_never:  # The tolerance does not extend to "never".
            outcome = _SIZE_UNDECIDED
    return Verdict(outcome, lead=weakest.mean(), margin=_margin(weakest), published_lead=paper_lead)


def _weakest_lead(leads: Sequence[pd.Series], between: tuple[float, float]) -> pd.Series:
    """Return the lead that supports a claim least. For the default range, it is the smallest."""
    low, high = between

    def distance_inside(lead: pd.Series) -> float:
        """Return the mean's distance from the range's nearer end; it is negative outside."""
        return min(lead.mean() - low, high - lead.mean())

    return min(leads, key=distance_inside)


def has_direction(claim: Claim) -> bool:
    """Return whether a claim is only about which cell is better, so that any scale can judge it.

    A claim with another range, such as a tie or a minimum lead, is about the size of a difference.
    """
    return claim.between == _POSITIVE and not claim.needs_paper_scale


def published_lead(item: Item, claim: Claim, measure: Measure) -> float | None:
    """Return the smallest published difference of a claim's pairs, if the paper gives it."""
    if claim.lead is not None:  # The paper states the difference itself.
        return claim.lead
    if any(position not in item.published for position in claim.positions):
        return None
    sign = 1 if measure.best == "max" else -1
    published = item.published
    return min(sign * (published[first] - published[second]) for first, second in claim.pairs)


def direction(leads: Sequence[pd.Series], between: tuple[float, float] = _POSITIVE) -> str:
    """Judge whether all paired differences, each given per seed, lie in an open range."""
    low, high = between
    if _any_outside(leads, low, high):
        return FAILS
    # The claim holds only if every lead's interval lies inside the range. More pairs only make that
    # harder, so these intervals need no Bonferroni correction (an intersection-union test).
    if all(low + _margin(lead) < lead.mean() < high - _margin(lead) for lead in leads):
        return DIRECTION_HOLDS
    return UNDECIDED


def _judge_size(errors: Sequence[pd.Series], tolerance: float | None) -> str:
    """Judge the distances from the published values, for a claim whose direction holds."""
    if tolerance is None:
        # Such a measure, for example a time, cannot be compared with the paper's numbers. If the
        # paper gives any, only the direction is confirmed. If it gives none, nothing else remains.
        return DIRECTION_HOLDS if errors else HOLDS
    if all(abs(error.mean()) <= tolerance for error in errors):
        return HOLDS
    if _any_outside(errors, -tolerance, tolerance):
        return f"{DIRECTION_HOLDS}, size does not"
    return _SIZE_UNDECIDED


def _any_outside(samples: Sequence[pd.Series], low: float, high: float) -> bool:
    """Return whether a sample's Bonferroni-corrected interval lies wholly outside (low, high)."""
    for sample in samples:
        margin = _margin(sample, len(samples))
        if sample.mean() + margin <= low or sample.mean() - margin >= high:
            return True
    return False


def _margin(sample: pd.Series, count: int = 1) -> float:
    """Return the half-width of a sample's 95 % interval, corrected for `count` comparisons.

    With too few seeds, the result is NaN. Every comparison with it is then false, so that a claim
    stays undecided.
    """
    if sample.count() < differences.MIN_SEEDS:
        return math.nan
    margin = differences.half_width(sample, count)
    return 0.0 if math.isnan(margin) else margin  # Here, NaN means that all seeds agree exactly.
