"""`--until`: add seeds to the configurations whose comparison is statistically inconclusive.

After each batch of runs, `AdaptiveSeeds.next` tests every configuration against its baseline. Where
a test needs more data, it returns runs of both with further seeds.

A run is passed as a (configuration, label) pair. The label is the display name of a named baseline,
which the user has declared in the sweep's `references`, and is "" for all other runs.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import count, islice, product
from typing import TYPE_CHECKING

from fedscale.config import RunConfig
from fedscale.sweep.planning.plan import Plan

if TYPE_CHECKING:
    import pandas as pd


class AdaptiveSeeds:
    """Implements `--until`: repeats a sweep's configurations with more random seeds as needed.

    A configuration gets more seeds until the confidence interval of its score difference from the
    baseline is conclusive.
    """

    def __init__(self, plan: Plan, within: float) -> None:
        """Prepare to add random seeds beyond those with which the sweep was planned.

        Args:
            plan: The sweep's plan.
            within: Target confidence-interval half-width in percentage points; with 0, seeds are
                added until the sign of each score difference is known.
        """
        from fedscale.report.values.sequential import MAX_SEEDS

        self.plan = plan
        self.within = within
        self.runs = {config.run_id: (config, label) for config, label in plan.full_grid}
        """The configuration and label of each planned run, by run ID."""
        initial_seeds = plan.request.seeds
        unused_seeds = (seed for seed in count() if seed not in initial_seeds)
        num_added = max(0, MAX_SEEDS - len(initial_seeds))
        self.seeds = [*initial_seeds, *islice(unused_seeds, num_added)]
        """All seeds that a configuration can get, in the order in which they are used."""
        if plan.labels:
            self._label_future_runs()

    def _label_future_runs(self) -> None:
        """Add the runs of the named baselines, with every possible seed, to `plan.labels`.

        `plan.labels` maps run IDs to labels. It is handed to the processes that execute the runs
        only once, so it must already cover the runs that may be added later.
        """
        first_seed = self.plan.request.seeds[0]
        for config, label in self.plan.full_grid:
            # `full_grid` lists a configuration once per seed, and one of these entries is enough.
            if label and config.seed == first_seed:
                run_ids = [config.replace({"seed": seed}).run_id for seed in self.seeds]
                self.plan.progress.labels |= dict.fromkeys(run_ids, label)
        self.plan._declare_swept_references()

    def next(self, at_once: int = 1) -> list[tuple[RunConfig, str]]:
        """Return the next batch of runs, which repeat inconclusive comparisons with new seeds.

        Each item is a (configuration, label) pair; the label is "" unless the run is a named
        baseline. The list is empty once no comparison needs more seeds.

        Args:
            at_once: How many runs the cluster executes in parallel. A configuration gets several
                seeds in one batch if resources would otherwise be idle.
        """
        # `plan.run_ids` has the IDs of all planned runs, and `plan.done` those with stored results.
        # If all chosen runs are already done, the tests are repeated at once with their results.
        while chosen := self._choose(at_once):
            self.plan.progress.add_seeds(config for config, _ in chosen)
            missing = [
                (config, label) for config, label in chosen if config.run_id not in self.plan.done
            ]
            if missing:
                return missing
        return []

    def _choose(self, at_once: int) -> list[tuple[RunConfig, str]]:
        """Choose more seeds for configurations whose difference from their baseline is unclear.

        Return the new runs of those configurations and of their baselines.
        """
        from fedscale.report.options import DEFAULTS
        from fedscale.report.tables import compared_runs, setting_keys
        from fedscale.report.values import objective, sequential

        rounds = self._load_planned("rounds")
        runs = self._load_planned("runs")
        # Runs are compared by the metric that is saved with the sweep.
        options = objective.with_saved(DEFAULTS, self.plan.folder)
        compared_table, varying_keys = compared_runs(rounds, (), runs, options)
        # A standing is the statistical test of one configuration against its baseline. Its verdict
        # is "open" if it needs more seeds.
        half_width = self.within / 100  # `within` is in percentage points.
        standings = sequential.standings(compared_table, setting_keys(varying_keys), half_width)
        undecided_tests = [standing for standing in standings if standing.verdict.word == "open"]
        if not undecided_tests:
            return []

        # A seed costs two runs per comparison and fold: the configuration's and its baseline's.
        num_folds = len({config.data._fold for config, _ in self.plan.full_grid})
        num_added_seeds = max(1, at_once // (2 * num_folds * len(undecided_tests)))
        chosen: dict[str, tuple[RunConfig, str]] = {}
        for standing in undecided_tests:
            configuration_runs = standing.runs
            baseline_runs = standing.others
            num_used_seeds = configuration_runs["seed"].nunique()
            wanted_seeds = self.seeds[: num_used_seeds + num_added_seeds]
            for side in (configuration_runs, baseline_runs):
                chosen |= self._unplanned_runs(list(side["run_id"]), wanted_seeds)
        return list(chosen.values())

    def _load_planned(self, table: str) -> pd.DataFrame:
        """Return the rows of the planned runs in one of the sweep's result tables."""
        from fedscale.report.search import tuning
        from fedscale.store.current import load

        # In a tuned sweep, `as_grid` keeps only the runs with the selected hyperparameters, and
        # resets their columns so that they do not count as swept settings.
        rows = tuning.as_grid(self.plan.folder, load(self.plan.folder, table))
        return rows[rows["run_id"].isin(self.plan.run_ids)]

    def _unplanned_runs(
        self, run_ids: Sequence[str], wanted_seeds: Sequence[int]
    ) -> dict[str, tuple[RunConfig, str]]:
        """Create one configuration's runs for the `wanted_seeds` that are not yet planned.

        `run_ids` identifies the configuration's existing runs. The result maps each new run ID to a
        (configuration, baseline label) pair.
        """
        existing = [self.runs[run_id] for run_id in run_ids]
        # In a cross-validation, a seed needs all folds, each of which has its own tuned values.
        by_fold = {config.data._fold: (config, label) for config, label in existing}
        new_runs = {}
        for seed, (config, label) in product(wanted_seeds, by_fold.values()):
            run = config.replace({"seed": seed})
            if run.run_id not in self.plan.run_ids:
                self.runs[run.run_id] = (run, label)
                new_runs[run.run_id] = (run, label)
        return new_runs
