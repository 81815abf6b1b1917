"""`--until`: more seeds for the points that the first ones have not decided."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import count, islice
from typing import TYPE_CHECKING

from fedscale.config import RunConfig

if TYPE_CHECKING:
    from fedscale.sweep.plan import Plan


class MoreSeeds:
    """Chooses the runs that a sweep goes on with."""

    def __init__(self, plan: Plan, within: float) -> None:
        """Take a plan whose runs of the first seeds are known.

        Args:
            plan: of the sweep.
            within: as `request.half_width` returns it.
        """
        from fedscale.report.sequential import LAST

        self.plan, self.within = plan, within
        self.runs = {config.run_id: (config, label) for config, label in plan.grid}
        first = plan.request.seeds
        unused = (seed for seed in count() if seed not in first)
        self.seeds = [*first, *islice(unused, max(0, LAST - len(first)))]
        for config, label in plan.grid if plan.labels else ():
            if label and config.seed == first[0]:
                names = (config.replace({"seed": seed}).run_id for seed in self.seeds)
                plan.labels |= dict.fromkeys(names, label)

    def next(self, at_once: int = 1) -> list[tuple[RunConfig, str]]:
        """Return the runs to make now, with their labels; none when every point is decided.

        Args:
            at_once: runs that the machines can make at a time; a point takes several seeds where
                they would idle.
        """
        while chosen := self._choose(at_once):
            self.plan.run_ids |= {config.run_id for config, _ in chosen}
            self.plan.planned = len(self.plan.run_ids)
            if missing := [run for run in chosen if run[0].run_id not in self.plan.done]:
                return missing
        return []

    def _choose(self, at_once: int) -> list[tuple[RunConfig, str]]:
        """Return runs of the next seeds of each open point, and of what it is set beside."""
        from fedscale.records.loading import load
        from fedscale.report import sequential
        from fedscale.report.tables import compared_runs, setting_keys

        folder, run_ids = self.plan.folder, self.plan.run_ids
        rounds, runs = load(folder), load(folder, "runs")
        rounds, runs = (table[table["run_id"].isin(run_ids)] for table in (rounds, runs))
        every, keys = compared_runs(rounds, (), runs)
        standings = sequential.standings(every, setting_keys(keys), self.within / 100)
        left = [standing for standing in standings if standing.verdict.word == "open"]
        more = max(1, at_once // (2 * len(left))) if left else 0
        chosen: dict[str, tuple[RunConfig, str]] = {}
        for standing in left:
            wanted = self.seeds[: standing.runs["seed"].nunique() + more]
            for setting in (standing.runs, standing.others):
                chosen |= self._missing([*setting["run_id"]], wanted)
        return [*chosen.values()]

    def _missing(
        self, run_ids: Sequence[str], wanted: Sequence[int]
    ) -> dict[str, tuple[RunConfig, str]]:
        """Return the runs of a setting at seeds that it lacks."""
        config, label = self.runs[next(iter(run_ids))]
        missing = {}
        for seed in wanted:
            run = config.replace({"seed": seed})
            if run.run_id not in self.plan.run_ids:
                missing[run.run_id] = self.runs[run.run_id] = run, label
        return missing
