"""The hyperparameter search of `--tune` for one method at one grid point."""

from __future__ import annotations

import hashlib
import json
import math
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import count, islice
from typing import TYPE_CHECKING, Any, ClassVar

from fedscale.config import LAYOUT_KEYS, RunConfig
from fedscale.store.io import files
from fedscale.store.searches import journal
from fedscale.store.searches.tuning import Selection
from fedscale.sweep.axes import setting_value
from fedscale.sweep.migrations import searches
from fedscale.sweep.planning.plan import Plan
from fedscale.sweep.planning.request import Point
from fedscale.sweep.tuning import first_trials
from fedscale.sweep.tuning.tuning_space import TuningSpace

if TYPE_CHECKING:
    from fedscale.sweep.search.optuna_study import Study

FIRST_SEED = 1000
"""Trials use seeds from this one on, skipping those of the test runs."""


def validation_name(final: Plan) -> str:
    """Return the name of the results subfolder for the tuning trials of the sweep `final`."""
    return f"{final.sweep.name}-validation"


@dataclass
class Search:
    """The hyperparameter search for one method at one combination of the sweep's grid values.

    A search builds two kinds of runs from the same hyperparameter values. `runs` returns the
    validation runs of a trial, and `select` returns the test run of the best trial.
    """

    final: Plan
    """The plan of the test runs. `final.sweep` is the sweep's definition, and `final.request` holds
    its command-line options."""
    point: Point
    """The grid point at which the search takes place, such as fedavg with `data.alpha=0.1`. It has
    a `method`, its `overrides`, and a `label` if it is a named baseline."""
    base: RunConfig
    """The configuration of the test runs before tuning."""
    space: TuningSpace
    """The search ranges. `space.run` builds a validation run from one trial's values."""
    _sampler_offset: int = 0
    """A number that is added to the sampler's seed.

    It is normally 0. The module `second_search` sets it to 1 to repeat a search with other values.
    """
    repeat: int = 0
    """The number of this search among the independent repeats, each of which has its own seeds."""
    baseline: Search | Selection | None = field(default=None, repr=False)
    """The search of the method that this one extends, or the stored result of that search."""
    _num_further_seeds: ClassVar[int] = 0

    @property
    def name(self) -> str:
        """The method, or the label of a reference."""
        return self.point.label or self.point.method

    @property
    def condition(self) -> str:
        """Text naming the grid point at which the method is tuned, such as "data.alpha=0.1"."""
        # A case is a named group of settings that the sweep compares.
        case = self.base.case
        phrases = [case] if case else []
        if not self.point.label:  # The overrides of a named baseline are not grid values.
            for key, value in self.point.overrides.items():
                if key in self.final.sweep.axes:
                    phrases.append(f"{key}={self.final.sweep.axes[key]._label_of(value)}")
        return ", ".join(phrases)

    @property
    def title(self) -> str:
        """The name of this search in messages, such as "fedavg, data.alpha=0.1"."""
        repeat = f"repeat {self.repeat + 1}" if self.repeat else ""
        return ", ".join(filter(None, [self.name, self.condition, repeat]))

    @cached_property
    def seeds(self) -> tuple[int, ...]:
        """The random seeds for validation runs, which differ from those of the final test runs."""
        return self._all_seeds[: self.final.sweep.tune_seeds]

    @cached_property
    def _all_seeds(self) -> tuple[int, ...]:
        """The trials' seeds, followed by those of any further validation runs."""
        unused = (seed for seed in count(FIRST_SEED) if seed not in self.final.request.seeds)
        size = self.final.sweep.tune_seeds + self._num_further_seeds
        return tuple(islice(unused, self.repeat * size, (self.repeat + 1) * size))

    @property
    def test_seeds(self) -> tuple[int, ...]:
        """The seeds of the winner's test runs. The sweep's seeds are dealt out to the repeats."""
        request = self.final.request
        return request.seeds[self.repeat - request._first_repeat :: request.tune_repeats]

    @property
    def _num_further_runs(self) -> int:
        """The number of validation runs besides those of the trials."""
        return 0

    @cached_property
    def _sign(self) -> int:
        return 1 if self.final.mode == "max" else -1

    @cached_property
    def trials(self) -> int:
        """The number of trials: the `--tune` budget, or the search space's size if smaller."""
        return self.space.size(self.final.request.tune)

    @property
    def remaining(self) -> int:
        """The number of trials of this hyperparameter search that have not finished yet."""
        return len(self._unfinished_trials)

    @property
    def _num_suggested(self) -> int:
        """The number of trials that come from `study`."""
        return self.trials

    @property
    def _unfinished_trials(self) -> list[int]:
        """The numbers of the study's trials that have no score yet."""
        study = self.study
        # A search ends early if it has tried every combination of values in a finite space.
        total = len(study.points) if study.is_exhausted else self._num_suggested
        return [number for number in range(total) if number not in study.told]

    def _waves(self) -> list[int]:
        """Return the sizes of the groups of remaining runs, each of which waits for the last."""
        trial_counts = Counter(map(self.study._num_prerequisites, self._unfinished_trials))
        return [num_trials * len(self.seeds) for num_trials in trial_counts.values()]

    def _saved_trials(self) -> list[dict[str, Any]]:
        """Return the values of the saved trials that `--fresh` replaces."""
        return self.study.replaced

    def _possible_runs(self, values: Mapping[str, Any]) -> list[RunConfig]:
        """Return all validation runs that a trial with these values may have had."""
        return self.runs(values)

    def _forget(self) -> None:
        """Delete the saved log of this search."""
        self.study.forget()

    def scored_run_ids(self, study: Study) -> set[str]:
        """Return the runs on whose scores a sweep's `study` of this search may depend."""
        return {run.run_id for values in study.points for run in self.runs(values)}

    def restart(self, *, writes: bool) -> None:
        """Discard the trials of this search; with `writes`, also their stored log."""
        folder = files.join(self.final.request.results, validation_name(self.final))
        searches.restart(self.study, folder, writes=writes)

    def _comparable_round(self, run: RunConfig, reached: int) -> int:
        """Return the round in which the untuned run is as far as `run` is in round `reached`."""
        return round(reached * self.space.base.total_steps / run.total_steps)

    def runs(self, point: Mapping[str, Any]) -> list[RunConfig]:
        """Return one validation run per seed for one trial's hyperparameter values.

        The argument holds these values, such as {"local.lr": 0.1}, which Optuna calls a point of
        the search space. The list is empty if they are not a valid combination.
        """
        values = point  # The argument is unrelated to the grid point `self.point`.
        if self.space.error(values):  # `error` returns the reason why the values are invalid.
            return []
        return [self.space.run(values, seed) for seed in self.seeds]

    @property
    def test_space(self) -> TuningSpace:
        """The search space used to build the final test runs, which hold out no validation data."""
        # This space has the same ranges (`axes`) as `self.space`, but its method `run` applies a
        # trial's values to the test run instead of the validation run.
        return TuningSpace({self.base.method: self.base}, self.space.axes)

    @cached_property
    def study(self) -> Study:
        """The Optuna study of this search, resumed from its saved event log if there is one."""
        return self._load_study(validation_name(self.final))

    def _load_study(self, sweep_name: str) -> Study:
        """Return this search's study as the sweep with the given name has stored it."""
        from fedscale.sweep.search.optuna_study import Study

        return Study(startup=self._num_random_trials, **self._study_options(sweep_name))

    def _study_options(self, sweep_name: str) -> dict[str, Any]:
        plan = self.final
        return {
            "place": self._journal_folder(sweep_name),
            "space": self.space.distributions(),
            "mode": plan.mode,
            "seed": self.seeds[0] + self._sampler_offset,
            "about": self._identity(plan.metric),
            "fresh": plan.request.fresh,
            "prune": plan.request.prune,
            "rounds": self.space.base.total_steps,
            "first": self.space.default_point(),  # The first trial has the untuned values.
            "reproducible": True,  # A resumed search must have the same number of random trials.
        }

    def _identity(self, metric: str) -> dict[str, Any]:
        """Return the settings, other than the ranges, that determine this search's results."""
        return {"metric": metric, "seeds": list(self.seeds), **self.space.base.content()}

    def _journal_folder(self, sweep_name: str = "", metric: str = "") -> str:
        """Return the folder of this search's log.

        The log, or journal, records the trials and their scores, so that the search can resume.

        Args:
            sweep_name: The sweep in whose results the log lies. The default is the sweep of this
                search's validation runs.
            metric: The result column that the search optimizes. The default is the plan's.
        """
        settings = self._identity(metric or self.final.metric)
        # The folder is RESULTS/SWEEP/_searches/METHOD-HASH. The hash omits the search ranges, so
        # searches that differ only in their ranges share a folder.
        identity = json.dumps([self.base.run_id, settings], sort_keys=True)
        digest = hashlib.sha256(identity.encode()).hexdigest()[:12]
        return files.join(
            self.final.request.results,
            sweep_name or validation_name(self.final),
            "_searches",
            f"{self.space.base.method}-{digest}",
        )

    def select(self) -> tuple[RunConfig, Selection] | None:
        """Select the hyperparameters with the best validation score.

        Return the configuration to evaluate on the test set and a `Selection` that describes the
        choice, or None if every trial failed. The earliest trial wins a tie, so the default is kept
        unless another trial beats it.
        """
        selected = self._best_trial()
        baseline = self.baseline
        if isinstance(baseline, Search):
            winner = None if baseline.remaining else baseline._best_trial()
            baseline = winner[1] if winner else None
        if not (selected and baseline) or self.final.request.tune_repeats > 1:
            return selected
        run, selection = selected
        check = first_trials.compare(selection, baseline, self.final.mode)
        return run, replace(selection, baseline_check=check)

    def _best_trial(self) -> tuple[RunConfig, Selection] | None:
        trials = enumerate(self._scored_trials())
        scores = {number: self._sign * score for number, (_, score) in trials if score is not None}
        return self._selection(max(scores, key=scores.__getitem__)) if scores else None

    @property
    def _searched_space(self) -> TuningSpace:
        """The ranges at the end of the search."""
        return self.space

    @property
    def _num_random_trials(self) -> int:
        """The number of trials that precede the first one that earlier scores guide."""
        from fedscale.sweep.search.optuna_study import startup_trials

        return startup_trials(self.final.request.tune)

    @property
    def _tries_every_point(self) -> bool:
        """Whether the search space has no more points than the search has trials."""
        return self.space.size(self.trials + 1) <= self.trials

    @property
    def _is_unguided(self) -> bool:
        """Whether the budget suffices neither for a guided trial nor for every point."""
        return self._num_suggested <= self._num_random_trials and not self._tries_every_point

    def _unvaried_keys(self) -> list[str]:
        """Return the tuned settings that had the same value in every trial."""
        first, *others = (values for values, _ in self._scored_trials())
        return [key for key in first if all(other.get(key) == first[key] for other in others)]

    def _selection(self, number: int) -> tuple[RunConfig, Selection]:
        """Return the test configuration of the winning trial, and the record of its choice."""
        trials = self._scored_trials()
        winning_values, _ = trials[number]
        tuned_run = self.test_space.run(winning_values)
        defaults = self._replaced_defaults(tuned_run)
        chosen = dict(winning_values)
        # Tuning can change `rounds` indirectly. In protocols such as SSD-FL, `rounds` counts cycles
        # of several training steps. If the best trial has longer cycles, it gets fewer of them, to
        # keep the total number of steps. The new `rounds` is then reported as a chosen value too.
        if "rounds" in defaults:
            chosen["rounds"] = tuned_run.rounds
        merits = [
            (values, -math.inf if score is None else self._sign * score) for values, score in trials
        ]
        return tuned_run, Selection(
            name=self.name,
            condition=self.condition,
            chosen=chosen,
            at_edge=self._searched_space._keys_rising_at_edge(number, merits),
            metric=self.final.metric,
            best=self._best_so_far([score for _, score in trials]),
            defaults=defaults,
            content=tuned_run.content(),
            ranges=self.space.ranges,
            trial_runs=[run.run_id for values, _ in trials for run in self.runs(values)],
            trial=number,
            repeat=self.repeat - self.final.request._first_repeat,
            seeds=list(self.test_seeds) if self.final.request.tune_repeats > 1 else [],
            unvaried=self._unvaried_keys(),
        )

    def _reproduces(self, selections: Mapping[str, Selection]) -> bool:
        """Return whether this search would repeat its method's search among the stored ones."""
        selection = selections.get(self.point.method)
        if selection is None or selection.tuner != self.final.request._chosen_tuner:
            return False
        return self._begins_like(selection)

    def _begins_like(self, selection: Selection) -> bool:
        """Return whether a stored search had the same ranges and the same first trial.

        These determine a seeded search, because the IDs of the first trial's runs cover the
        experiment, the method and the starting values.
        """
        first_run_ids = [run.run_id for run in self.runs(self.space.default_point())]
        has_same_start = first_run_ids == selection.trial_runs[: len(first_run_ids)]
        # The order of the ranges matters, because the sampler draws values in that order.
        has_same_ranges = list(selection.ranges.items()) == list(self.space.ranges.items())
        return has_same_ranges and has_same_start

    def _scored_trials(self) -> list[tuple[dict[str, Any], float | None]]:
        """Return each trial's values and score, which is None if it has failed or was pruned."""
        study = self.study
        trials = []
        for number, values in enumerate(study.points[: self._num_suggested]):
            score = study.told[number] if study._has_completed(number) else None
            trials.append((values, score))
        return trials

    def _best_so_far(self, scores: Sequence[float | None]) -> list[float | None]:
        """Return the best score after each trial; None until a trial has completed."""
        best: float | None = None
        history = []
        for score in scores:
            if score is not None and (best is None or self._sign * score > self._sign * best):
                best = score
            history.append(best)
        return history

    def _replaced_defaults(self, tuned_run: RunConfig) -> dict[str, Any]:
        """Return the untuned value of each setting that has another value in `tuned_run`."""
        untuned = self.base.flat()  # `flat` returns a run's settings by dotted key.
        # `LAYOUT_KEYS` are the resource settings, such as the number of workers.
        return {
            key: untuned.get(key)
            for key, value in tuned_run.flat().items()
            if value != untuned.get(key) and key not in LAYOUT_KEYS
        }

    def resume_hint(self) -> str:
        """Return the command-line arguments with which a similar stored search would be resumed.

        A stored search is not resumed if it had fewer ranges or another objective. The arguments
        remove these differences. The result is "" if no search is stored, or if one matches as is.
        """
        hints: list[str] = []
        default_metric = self.base.task.main_measure.mean  # such as "accuracy_mean"
        # Each objective has its own log. The current and the default one are tried, once each.
        for metric in dict.fromkeys([self.final.metric, default_metric]):
            with suppress(files.StoreError):  # Resuming reports a damaged log.
                hints += self._hints_for_objective(metric)
        # There is one hint per stored search, and the shortest is the easiest for the user to add.
        # A stored search that already matches needs no arguments, so its hint "" always wins.
        return min(hints, key=len, default="")

    def _hints_for_objective(self, metric: str) -> Iterator[str]:
        """Yield the arguments that would resume each stored search with the objective `metric`.

        For example, if this search tunes `local.lr` and `optimizer.momentum`, and the stored one
        tuned only `local.lr`, the arguments are "optimizer.momentum=0.0", the untuned value.
        """
        folder = self._journal_folder(metric=metric)
        for stored_search in journal.read(folder):
            # `Study` saves the ranges of a search in this entry, by the keys of their settings.
            stored_ranges = stored_search["about"]["space"]
            words = self._fixing_arguments(stored_ranges)
            if metric != self.final.metric:
                words.append(f"--objective {metric}")
            yield " ".join(words)

    def _fixing_arguments(self, stored_keys: Collection[str]) -> list[str]:
        """Return KEY=VALUE arguments that restrict this search to the ranges of `stored_keys`.

        They set every other hyperparameter to its untuned value, which excludes it from tuning.
        """
        words = []
        for key in self.space.axes:
            if key in stored_keys:
                continue
            value = setting_value(self.base, key)
            if value is None:  # The untuned run lacks the whole component.
                component = key.partition(".")[0]
                words.append(f"{component}.name=none")
            else:
                words.append(f"{key}={value}")
        return words
