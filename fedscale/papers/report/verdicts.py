"""Judge a paper's claims by the measured differences between its cells, as `RULE` states."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from fedscale.papers.declaration import POSITIVE, Claim, Item, Pair, Position
from fedscale.papers.report import positive_control
from fedscale.papers.report.experiments import Cell
from fedscale.papers.report.intervals import Evidence, Interval, Mean
from fedscale.papers.report.results import MEASURES, Results
from fedscale.report.values.differences import MIN_SEEDS

RULE = (
    "A claim compares cells seed by seed, and its lead is the advantage over the best of its "
    "rivals. The direction holds if the lead's 95 % interval lies on the claimed side, and does "
    "not hold if it lies on the other. The size is judged only on the paper's own dataset and "
    "model, with intervals that are "
    "Bonferroni-corrected for all published leads that the report tests. A published lead is "
    "excluded if it lies outside its interval even after allowing for the paper's rounding, and "
    "compatible if the interval contains it but not zero. A run that never reaches a target counts "
    "as one cycle after the last, but a published lead is not excluded if training that run longer "
    "could produce it. A verdict at a reduced scale or with changed settings says nothing about "
    "the paper's own setting. There, a claim on prompt tuning also needs a positive control: a row "
    "with trained prompts must beat frozen prompts, and no tuned rate may lie at the end of its "
    "range."
)
HOLDS = "holds"
DIRECTION_HOLDS = "direction holds"
FAILS = "does not hold"
UNDECIDED = "the seeds do not decide"
NOT_RUN = "not run"
NEEDS_SCALE = "none: needs the paper's scale"
UNTESTABLE = "none: this scale cannot test the claim"
NOT_REACHED = "none: threshold not reached"
NO_LIMIT = "none: the paper gives no limit"

SMALLER = "published lead excluded (ours is smaller)"
LARGER = "published lead excluded (ours is larger)"
COMPATIBLE = "published lead compatible"
SIZE_UNDECIDED = "size undecided"

_SEED_COUNTS = (*range(MIN_SEEDS, 20), *range(20, 100, 5), *range(100, 1001, 50))
"""The numbers of seeds that an undecided claim may ask for."""


class PublishedLead(NamedTuple):
    """A paper's lead, and the largest error that the rounding of its numbers can have caused."""

    value: float
    rounding: float
    rivals: Sequence[str] = ()
    """The rows over which the paper has this lead, if they are known."""


@dataclass(frozen=True)
class Verdict:
    """The outcome of a claim."""

    direction: str
    """Whether the lead lies in the claimed range, or why that cannot be judged."""
    size: str = ""
    """How the lead compares with the published one, if there is one."""
    interval: Interval = Interval()  # noqa: RUF009
    """The 95 % interval of the difference that supports the claim least."""
    published_lead: float | None = None
    seeds: int = 0
    seeds_needed: str = ""
    scope: str = ""
    """How the runs differ from the paper's, such as "at reduced scale"."""
    objection: str = ""
    """Why the positive control fails."""

    @property
    def is_decided(self) -> bool:
        """Whether the direction is known, or the published lead is excluded."""
        return self.direction in (DIRECTION_HOLDS, FAILS) or self.size in (SMALLER, LARGER)

    @property
    def is_judged(self) -> bool:
        """Whether the claim is decided, or could be with more seeds."""
        return self.is_decided or self.direction == UNDECIDED

    @property
    def text(self) -> str:
        """The verdict in words."""
        if not self.is_judged:
            return self.direction
        outcome = self._outcome()
        return f"{self.scope}: {outcome}" if self.scope else outcome

    def _outcome(self) -> str:
        if not self.is_decided:
            return f"{UNDECIDED} ({self.seeds_needed} needed)"
        if self.direction == DIRECTION_HOLDS and self.size in ("", COMPATIBLE) and not self.scope:
            return HOLDS
        if self.direction in (DIRECTION_HOLDS, FAILS):
            return ", ".join(filter(None, (self.direction, self.size)))
        return self.size if self.direction == NO_LIMIT else f"direction undecided, {self.size}"


class RivalLead(NamedTuple):
    """A method's lead over one of a claim's rivals, with an uncorrected 95 % interval."""

    pair: Pair
    interval: Interval
    is_best: bool
    published: float | None
    """The published lead, if the paper states it over this rival."""


def judge_all(results: Results, items: Iterable[Item]) -> list[tuple[Item, Claim, Verdict]]:
    """Apply `RULE` to all claims of some of a report's items."""
    tested_leads = _count_tested_leads(results)
    return [
        (item, claim, judge(results, item, claim, tested_leads))
        for item in items
        for claim in item.claims
    ]


def rival_leads(results: Results, item: Item, claim: Claim) -> list[RivalLead]:
    """Return the leads over the rivals that the paper names and over our best one.

    The list is empty unless the claim has a published lead and several rivals in one column.
    """
    cells = results.experiments.claim_cells(item, claim)
    has_one_column = len({position[1:] for position in cells}) == 1
    published = _published_lead(item, claim, cells)
    has_several_rivals = has_one_column and len(claim.pairs) > 1
    if not (published and has_several_rivals) or _obstacle(results, claim, cells):
        return []
    (means,) = _evidence(results, claim, cells).groups
    measured = {
        pair: mean
        for pair, mean in zip(claim.pairs, means, strict=True)
        if mean.seeds and not _both_miss(results, pair, cells)
    }
    best = min(measured, key=lambda pair: measured[pair].value, default=None)
    leads = []
    for pair, mean in measured.items():
        _, (rival, *_) = pair
        is_named = rival in published.rivals
        if is_named or pair == best:
            stated = published.value if is_named else None
            leads.append(RivalLead(pair, mean.interval(1), pair == best, stated))
    return leads


def _count_tested_leads(results: Results) -> int:
    """Return how many published leads the report compares with measured ones, and at least 1."""
    count = 0
    for item in results.experiments.reported_items:
        for claim in item.claims:
            cells = results.experiments.claim_cells(item, claim)
            if not _testable_lead(item, claim, cells) or _obstacle(results, claim, cells):
                continue
            if not positive_control.objection(results, item, claim):
                count += not _evidence(results, claim, cells).is_empty
    return max(count, 1)


def judge(results: Results, item: Item, claim: Claim, tested_leads: int) -> Verdict:
    """Apply `RULE` to one claim, given the number of published leads that its report tests."""
    cells = results.experiments.claim_cells(item, claim)
    if obstacle := _obstacle(results, claim, cells):
        return Verdict(obstacle)
    evidence = _evidence(results, claim, cells)
    published = _testable_lead(item, claim, cells)
    verdict = decide(evidence, claim, published, tested_leads)
    verdict = replace(verdict, scope=_scope(results.experiments.scale, [*cells.values()]))
    if stated := _published_lead(item, claim, cells):
        verdict = replace(verdict, published_lead=stated.value)
    # All misses count the same, so their difference would look like a measured tie.
    if claim.pairs and _never_reach(results, [*cells.values()]):
        verdict = replace(verdict, interval=Interval())
    if not evidence.is_empty and (objection := positive_control.objection(results, item, claim)):
        return replace(verdict, direction=UNTESTABLE, size="", objection=objection)
    # One rival can refute a claim, even if the others have no results.
    if verdict.is_decided:
        return verdict
    if failure := max(map(results.failure, cells.values())):
        return replace(verdict, direction=f"none: a run {failure}")
    if _unreached_pairs(results, claim, cells):
        return replace(verdict, direction=NOT_REACHED)
    if not evidence.seeds:
        reason = NOT_RUN if evidence.is_empty else "none: some cells have not run"
        return replace(verdict, direction=reason)
    return replace(verdict, seeds_needed=_seeds_needed(evidence, claim, published, tested_leads))


def _obstacle(results: Results, claim: Claim, cells: Mapping[Position, Cell]) -> str:
    """Return why these experiments cannot test a claim, or ""."""
    if not all(cell.has_paper_dataset for cell in cells.values()):
        return "none: another dataset"
    if all(cell.has_paper_settings for cell in cells.values()):
        return ""
    if claim.needs_paper_scale:
        return NEEDS_SCALE
    return NOT_REACHED if _never_reach(results, [*cells.values()]) else ""


def _never_reach(results: Results, cells: Sequence[Cell]) -> bool:
    values = {value for cell in cells for value in results.by_seed(cell).values()}
    return any(cell.threshold for cell in cells) and values == {None}


def _both_miss(results: Results, pair: Pair, cells: Mapping[Position, Cell]) -> bool:
    """Return whether both cells of a pair have run, and have missed the target with every seed."""
    return all(_never_reach(results, [cells[position]]) for position in pair)


def _unreached_pairs(results: Results, claim: Claim, cells: Mapping[Position, Cell]) -> list[Pair]:
    """Return the pairs that tie only because the paper's target is too high for this setting."""
    if all(cell.has_paper_settings for cell in cells.values()):
        return []
    return [pair for pair in (*claim.pairs, *claim.exceeds) if _both_miss(results, pair, cells)]


def _scope(scale: str, cells: Sequence[Cell]) -> str:
    if scale != "paper":
        return "at reduced scale"
    if not all(cell.has_paper_settings for cell in cells):
        return "with changed settings"
    return "" if all(cell.has_paper_model for cell in cells) else "with another model"


def _sign(cell: Cell) -> int:
    """Return the factor that makes a higher value the better one."""
    return 1 if MEASURES[cell.measure].best == "max" else -1


@dataclass(frozen=True)
class _Sample:
    """The values of a cell or of a difference, and the directions in which they are censored."""

    by_seed: Mapping[int, float]
    may_be_larger: bool = False
    may_be_smaller: bool = False

    def minus(self, other: _Sample) -> _Sample:
        seeds = [seed for seed in self.by_seed if seed in other.by_seed]
        return _Sample(
            {seed: self.by_seed[seed] - other.by_seed[seed] for seed in seeds},
            may_be_larger=self.may_be_larger or other.may_be_smaller,
            may_be_smaller=self.may_be_smaller or other.may_be_larger,
        )

    def mean(self) -> Mean:
        mean = Mean.of(self.by_seed.values())
        return replace(mean, may_be_larger=self.may_be_larger, may_be_smaller=self.may_be_smaller)


def _evidence(results: Results, claim: Claim, cells: Mapping[Position, Cell]) -> Evidence:
    samples = {}
    for position, cell in cells.items():
        # A cell with a failed run is left out, because its other seeds would look too good.
        values = {} if results.failure(cell) else results.counted(cell)
        samples[position] = _Sample(values, may_be_larger=results.is_censored(cell))
    if claim.cells:
        return Evidence([[samples[position].mean() for position in claim.cells]])

    unreached = _unreached_pairs(results, claim, cells)

    def lead(pair: Pair) -> _Sample:
        if pair in unreached:
            return _Sample({})
        higher, lower = pair if _sign(cells[pair[0]]) > 0 else reversed(pair)
        return samples[higher].minus(samples[lower])

    leads = [*map(lead, claim.pairs)]
    if not claim.exceeds:
        return Evidence([[sample.mean() for sample in leads]])
    groups = []
    for smaller in map(lead, claim.exceeds):
        groups.append([larger.minus(smaller).mean() for larger in leads])
    return Evidence(groups)


def _testable_lead(
    item: Item, claim: Claim, cells: Mapping[Position, Cell]
) -> PublishedLead | None:
    """Return the published lead, if the runs have the dataset and the model that it is for."""
    if all(cell.has_paper_dataset and cell.has_paper_model for cell in cells.values()):
        return _published_lead(item, claim, cells)
    return None


def _published_lead(
    item: Item, claim: Claim, cells: Mapping[Position, Cell]
) -> PublishedLead | None:
    """Return the lead that the paper states, or that follows from its values of the best rival."""
    if claim.lead is not None:
        return PublishedLead(claim.lead, _rounding(claim.lead), claim.named_rivals)
    # A claim with its own range already states a size, and the cells give no other quantity.
    if claim.between not in (POSITIVE, None) or claim.measure or claim.exceeds:
        return None
    pairs = [pair for pair in claim.pairs if {*pair} <= item.published.keys()]
    covers_all_columns = {first for first, _ in pairs} == {first for first, _ in claim.pairs}
    cell = cells[claim.positions[0]]
    if not covers_all_columns or MEASURES[cell.measure].depends_on_hardware:
        return None
    leads = []
    for pair in pairs:
        first, second = (item.published[position] for position in pair)
        rounding = _rounding(first) + _rounding(second)
        _, (rival, *_) = pair
        leads.append(PublishedLead(_sign(cell) * (first - second), rounding, [rival]))
    return min(leads)


def _rounding(value: float) -> float:
    """Return half a unit of a number's last digit, such as 0.5 for 46 and 0.05 for 81.0."""
    decimals = len(str(value).partition(".")[2])
    return 0.5 * 0.1**decimals


def decide(
    evidence: Evidence, claim: Claim, published: PublishedLead | None, tested_leads: int
) -> Verdict:
    """Judge a claim's direction and size, given the number of published leads in its report."""
    outcome, interval = _direction(evidence, claim.between)
    verdict = Verdict(outcome, interval=interval, seeds=evidence.seeds)
    if published is None:
        return verdict
    return replace(verdict, size=_size(evidence, claim, published, tested_leads))


def _direction(evidence: Evidence, between: tuple[float, float] | None) -> tuple[str, Interval]:
    """Return whether all differences lie in a range, and the least favourable one's interval."""
    smallest = evidence.smallest()
    if between is None:
        return NO_LIMIT, smallest
    if between == POSITIVE:
        if smallest.high <= 0:
            return FAILS, smallest
        return DIRECTION_HOLDS if smallest.low > 0 else UNDECIDED, smallest

    low, high = between
    largest = evidence.largest()
    if smallest.high < low:
        return FAILS, smallest
    if largest.low > high:
        return FAILS, largest
    is_inside = low <= smallest.low and largest.high <= high
    is_near_low_end = smallest.estimate - low < high - largest.estimate
    return DIRECTION_HOLDS if is_inside else UNDECIDED, smallest if is_near_low_end else largest


def _size(evidence: Evidence, claim: Claim, published: PublishedLead, tested_leads: int) -> str:
    smallest = evidence.smallest(tested_leads, uncensored=True)
    largest = evidence.largest(tested_leads) if claim.lead_applies_to_all else smallest
    if smallest.high < published.value - published.rounding:
        return SMALLER
    if largest.low > published.value + published.rounding:
        return LARGER
    return COMPATIBLE if smallest.low > 0 else SIZE_UNDECIDED


def _seeds_needed(
    evidence: Evidence, claim: Claim, published: PublishedLead | None, tested_leads: int
) -> str:
    if evidence.seeds < MIN_SEEDS:
        return f"at least {MIN_SEEDS}"
    for seeds in _SEED_COUNTS:
        if seeds <= evidence.seeds:
            continue
        if decide(evidence.forecast(seeds), claim, published, tested_leads).is_decided:
            return f"about {seeds}"
    return f"over {_SEED_COUNTS[-1]:,}"
