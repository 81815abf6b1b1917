"""Plan the hyperparameter searches of `--tune`, which are scored on held-out validation data.

`TuningPlan.of` gives each method a separate `Search` at each point of the sweep's grid. A search
tries hyperparameter values in validation runs, and `Search.select` then picks the best values for
the final runs on the test set.

A tuned sweep thus has two plans: the `TuningPlan` of the validation runs, and the plan `final` of
the test runs. A `Point` is a point of the sweep's grid, and a trial's hyperparameter values are a
dict such as {"local.lr": 0.1}.
"""

from __future__ import annotations

import copy
import hashlib
import json
import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import count, islice
from typing import TYPE_CHECKING, Any, Final

from rich.console import Console

from fedscale.config import LAYOUT_KEYS, ConfigError, RunConfig
from fedscale.identity import fingerprint
from fedscale.records import files, journal
from fedscale.records.tuning import Selection
from fedscale.sweep._tuning.default_ranges import untuned_value
from fedscale.sweep._tuning.validation_split import hold_out
from fedscale.sweep.axes import Axis, label, setting_value
from fedscale.sweep.plan import Plan
from fedscale.sweep.request import Point
from fedscale.sweep.tuning_space import TuningSpace

if TYPE_CHECKING:
    from fedscale.sweep.search import Study

FIRST_SEED = 1000
"""Trials use seeds from this one on, skipping those of the test runs."""


class TuningPlan(Plan):
    """The hyperparameter searches that `--tune` runs on validation data before the final test.

    The validation runs form a sweep of their own, with a separate results folder. This class is the
    `Plan` of that sweep, and inherits the bookkeeping of its runs, such as which are complete.
    """

    def __init__(self, *args: Any, searches: Sequence[Search] = (), **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.searches: Final = list(searches)

    @staticmethod
    def of(final: Plan, *, _sampler_offset: int = 0) -> TuningPlan:
        """Plan a hyperparameter search for each method and grid point, without starting any.

        `final` is the plan of the runs that will be scored on the test set after tuning.

        Raises:
            ConfigError: There is nothing to tune, too little data, or a range is invalid.
        """
        request = final.request
        # An axis has either listed values, which form the grid, or a range, which is tuned.
        user_ranges = {key: axis for key, axis in final.sweep.axes.items() if not axis.values}
        user_ranges |= request.ranges  # These are the ranges given on the command line.
        # Each search combines the user's ranges with the default ranges of its method.
        searches = _plan_searches(final, user_ranges)
        searches = [replace(search, _sampler_offset=_sampler_offset) for search in searches]
        tuned_axes = {key: axis for search in searches for key, axis in search.space.axes.items()}
        _check_axes(final, tuned_axes, user_ranges)

        # The validation runs get a copy of the sweep, whose new name is their results folder.
        sweep = copy.copy(final.sweep)
        sweep.name = validation_name(final)
        sweep.penalty = None  # A failed trial gets no substitute score, so that it cannot win.
        sweep.axes = {**sweep.axes, **tuned_axes}
        # Each search has its own space and runs, so the fields `space` and `grid` stay empty.
        return TuningPlan(
            sweep=sweep,
            request=replace(request, seeds=searches[0].seeds, until=None),
            base=searches[0].space.base,
            space=None,
            address=final.address,
            grid=[],
            attempt=final.attempt,
            searches=searches,
        )

    @property
    def every(self) -> list[RunConfig]:
        """The validation runs of all searches, configured with their untuned hyperparameters.

        They stand in for the actual trials when validating data and estimating resources.
        """
        return [run for search in self.searches for run in search.runs({})]

    @cached_property
    def samples(self) -> int:
        """The total number of trials over all searches, from which `Plan` counts the runs."""
        return sum(search.trials for search in self.searches)

    def clear(self, console: Console) -> None:
        """With `--fresh`, delete the saved searches with their validation runs and test runs.

        The test runs are deleted now, so that resuming an interrupted sweep cannot reuse them.
        """
        if not self.request.fresh:
            return
        for search in self.searches:
            # With `--fresh`, a study starts empty, and lists in `replaced` the hyperparameter
            # values of the saved trials that it has not resumed.
            saved_trials = search.study.replaced
            _delete_test_runs(search, saved_trials)
            self._delete_trials(search, saved_trials)

    def _delete_trials(self, search: Search, saved_trials: Sequence[Mapping[str, Any]]) -> None:
        """With `--fresh`, delete a search's log and the validation runs of its saved trials."""
        validation_runs = [run for values in saved_trials for run in search.runs(values)]
        search.study.forget()  # This deletes the log.
        _delete_results(self, validation_runs, done=self.done)
        # `started` has the IDs of the prepared runs. If a new trial has the same values as a saved
        # one, its runs are thus not prepared a second time.
        self.progress.started |= {run.run_id for run in validation_runs}

    def describe(self) -> Iterator[str]:
        """Yield lines with the tuning budget, validation split, metric and search ranges."""
        seeds = ", ".join(map(str, self.request.seeds))
        num_runs = self.searched  # `Plan` computes this as trials times seeds.
        yield (
            f"tuning: {self.request.tune} trials per method and grid point, {num_runs} "
            f"validation runs in all (data.validation={self.base.data.validation:g}, seed {seeds}),"
            f" to {self.mode}imize {self.metric}"
        )
        # `tune_overrides` has the settings that apply to the trials but not to the test runs.
        if self.sweep.tune_overrides:
            changes = ", ".join(
                f"{key}={value}" for key, value in self.sweep.tune_overrides.items()
            )
            yield f"unlike the test runs, the trials use {changes}"
        if any(search.base.privacy for search in self.searches):
            yield "the reported privacy budget covers one run, not the selection among trials"
        for key, axis in self.sweep.axes.items():
            if key.startswith("attack.") and not axis.values:
                yield f"warning: tuning {key} selects the weakest attack; list its values instead"
        for search in self.searches:
            yield f"  {search.title}: {_describe_ranges(search.space)}"
            if not self.request.fresh and (hint := search.resume_hint()):
                yield (
                    "    a stored search had fewer ranges or another objective and is not resumed; "
                    f"to resume it, add: {hint}"
                )


def validation_name(final: Plan) -> str:
    """Return the name of the results subfolder for the tuning trials of the sweep `final`."""
    return f"{final.sweep.name}-validation"


def _plan_searches(final: Plan, user_ranges: Mapping[str, Axis]) -> list[Search]:
    """Return one search for each distinct baseline and grid point, given the `user_ranges`.

    Raises:
        ConfigError: No method has one of the settings in `tune_overrides`.
    """
    sweep = final.sweep
    request = final.request
    by_run_id: dict[str, Search] = {}
    unused_keys: list[str] = []  # It collects the keys of `tune_overrides` that a method lacks.
    with fingerprint.cache_fingerprints():  # The code of each custom component is hashed only once.
        for point in [*sweep.reference_points(), *sweep.points(request.scale)]:
            # `config` builds the point's untuned test run. A setting that the method lacks is
            # normally an error. If `spare` is a list, the setting is skipped instead, and its key
            # is appended to that list. Here the keys are not needed.
            test_run = sweep.config(request, point, spare=[])
            # `changes` returns all settings that the user has chosen for this point, by key.
            overrides = sweep.changes(request, point)
            if test_run.run_id in by_run_id:  # Another grid point has the same configuration.
                continue
            # A validation run differs from the test run in two ways. It has the `tune_overrides`,
            # such as fewer rounds, and it holds out a part of the training data.
            overrides |= sweep.tune_overrides
            with_tune_overrides = test_run.replace(sweep.tune_overrides, spare=unused_keys)
            validation_run = hold_out(with_tune_overrides, overrides)
            # `around` takes the default ranges of the run's components or benchmark, drops those of
            # the settings in `overrides`, and adds the `user_ranges`.
            space = TuningSpace.around(validation_run, overrides, user_ranges, request.benchmark)
            by_run_id[test_run.run_id] = Search(final, point, base=test_run, space=space)
    _check_tune_overrides(sweep.tune_overrides, unused_keys, num_searches=len(by_run_id))
    return list(by_run_id.values())


def _check_tune_overrides(
    tune_overrides: Mapping[str, Any], unused_keys: Sequence[str], num_searches: int
) -> None:
    """Raise ConfigError if a setting in `tune_overrides` applies to none of the searches.

    Each search has added to `unused_keys` the keys that its method lacks. With three searches, for
    example, a key that is listed three times is lacking in all of them.
    """
    for key, value in tune_overrides.items():
        is_unused_by_all = unused_keys.count(key) >= num_searches
        if is_unused_by_all:
            raise ConfigError(
                f"{key}={value}: no method in this sweep has this setting; check its spelling "
                "or remove it from tune_overrides"
            )


def _check_axes(
    final: Plan, tuned_axes: Mapping[str, Axis], user_ranges: Mapping[str, Axis]
) -> None:
    """Raise ConfigError if no method uses one of the `user_ranges`, or if nothing is tuned."""
    if unused_keys := user_ranges.keys() - tuned_axes.keys():
        key = min(unused_keys)
        raise ConfigError(
            f"{key}={user_ranges[key].text(search=True)}: no method in this sweep has this "
            "setting; check its spelling or remove it"
        )
    if not tuned_axes:
        raise ConfigError(
            f"tune={final.request.tune}: there is nothing to tune, because every hyperparameter of "
            f"{', '.join(final.sweep.methods)} is fixed or has no default search range; give a "
            "range, such as local.lr=0.001..1:log"
        )


def _delete_test_runs(search: Search, saved_trials: Sequence[Mapping[str, Any]]) -> None:
    """With `--fresh`, delete the test runs of all saved trials, because any may have won."""
    final = search.final
    space = search.test_space
    valid = [values for values in saved_trials if not space.error(values)]
    test_runs = [space.run(values, seed) for values in valid for seed in final.request.seeds]
    _delete_results(final, test_runs, done=())


def _delete_results(plan: Plan, runs: Sequence[RunConfig], done: Collection[str]) -> None:
    """With `--fresh`, delete the stored results of some of a plan's runs."""
    # A plan's `ledger` manages its stored results. Its method `ready` prepares runs to start, given
    # the IDs of the completed runs in `done`. With `--fresh`, no run may resume from a checkpoint,
    # so that preparation deletes everything that is stored of the runs.
    plan.ledger.ready(runs, done)


def _describe_ranges(space: TuningSpace) -> str:
    """Describe a search's ranges, and note each default value that lies outside its range."""
    # `default_point` returns the values of the first trial: the defaults, clipped to their ranges.
    texts = []
    for key, first_value in space.default_point().items():
        text = f"{key} = {space.ranges[key]}"
        default = untuned_value(space.base, key)
        if first_value != default:
            text += f" (starts at {first_value}; the default {default} is outside)"
        texts.append(text)
    return "; ".join(texts) or "nothing to tune, so it gets one trial"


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

    @property
    def _untuned_test_run(self) -> RunConfig:
        """The configuration of the test runs before the best trial's values are applied."""
        return self.base

    @property
    def _untuned_validation_run(self) -> RunConfig:
        """The configuration of the validation runs before a trial's values are applied."""
        return self.space.base

    @property
    def condition(self) -> str:
        """Text naming the grid point at which the method is tuned, such as "data.alpha=0.1"."""
        # A case is a named group of settings that the sweep compares.
        case = self._untuned_test_run.case
        phrases = [case] if case else []
        if not self.point.label:  # The overrides of a named baseline are not grid values.
            for key, value in self.point.overrides.items():
                if key in self.final.sweep.axes:
                    phrases.append(f"{key}={label(value)}")
        return ", ".join(phrases)

    @property
    def title(self) -> str:
        """The name of this search in messages, such as "fedavg, data.alpha=0.1"."""
        return ", ".join(filter(None, [self.point.label or self.point.method, self.condition]))

    @cached_property
    def seeds(self) -> tuple[int, ...]:
        """The random seeds for validation runs, which differ from those of the final test runs."""
        unused = (seed for seed in count(FIRST_SEED) if seed not in self.final.request.seeds)
        return tuple(islice(unused, self.final.sweep.tune_seeds))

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
        test_run = self._untuned_test_run
        return TuningSpace({test_run.method: test_run}, self.space.axes)

    @cached_property
    def study(self) -> Study:
        """The Optuna study of this search, resumed from its saved event log if there is one."""
        return self._load_study(validation_name(self.final))

    def _load_study(self, sweep_name: str) -> Study:
        """Return this search's study as the sweep with the given name has stored it."""
        from fedscale.sweep.search import Study, startup_trials

        plan = self.final
        folder, settings = self._journal(plan.metric, sweep_name)
        return Study(
            place=folder,
            space=self.space.distributions(),
            mode=plan.mode,  # "max" or "min"
            seed=self.seeds[0] + self._sampler_offset,
            about=settings,
            fresh=plan.request.fresh,
            prune=plan.request.prune,
            rounds=self._untuned_validation_run.total_steps,
            startup=startup_trials(plan.request.tune),  # the number of initial random trials
            first=self.space.default_point(),  # The first trial has the untuned values.
            reproducible=True,  # A resumed search must have the same number of random trials.
        )

    def _journal(self, metric: str, sweep_name: str = "") -> tuple[str, dict[str, Any]]:
        """Return the folder of this search's log, and the settings that identify the search.

        The log, or journal, records the trials and their scores, so that the search can resume.

        Args:
            metric: The result column that the search optimizes.
            sweep_name: The sweep in whose results the log lies. The default is the sweep of this
                search's validation runs.
        """
        validation_run = self._untuned_validation_run
        # `content()` returns the settings that determine a run's results.
        settings = {"metric": metric, "seeds": list(self.seeds), **validation_run.content()}
        # The folder is RESULTS/SWEEP/_searches/METHOD-HASH. The hash omits the search ranges, so
        # searches that differ only in their ranges share a folder.
        identity = json.dumps([self._untuned_test_run.run_id, settings], sort_keys=True)
        digest = hashlib.sha256(identity.encode()).hexdigest()[:12]
        folder = files.join(
            self.final.request.results,
            sweep_name or validation_name(self.final),
            "_searches",
            f"{validation_run.method}-{digest}",
        )
        return folder, settings

    def select(self) -> tuple[RunConfig, Selection] | None:
        """Select the hyperparameters with the best validation score.

        Return the configuration to evaluate on the test set and a `Selection` that describes the
        choice, or None if every trial failed. The earliest trial wins a tie, so the default is kept
        unless another trial beats it.
        """
        best_number, best_scores = self._best_trial()
        if best_number is None:
            return None

        winning_values = self.study.points[best_number]
        tuned_run = self.test_space.run(winning_values)
        defaults = self._replaced_defaults(tuned_run)
        chosen = dict(winning_values)
        # Tuning can change `rounds` indirectly. In protocols such as SSD-FL, `rounds` counts cycles
        # of several training steps. If the best trial has longer cycles, it gets fewer of them, to
        # keep the total number of steps. The new `rounds` is then reported as a chosen value too.
        if "rounds" in defaults:
            chosen["rounds"] = tuned_run.rounds
        trial_run_ids = self._validation_run_ids(num_trials=len(best_scores))
        return tuned_run, Selection(
            name=self.point.label or self.point.method,
            condition=self.condition,
            chosen=chosen,
            at_edge=self.space.keys_at_edge(winning_values),  # the keys near a bound of their range
            metric=self.final.metric,
            best=best_scores,
            defaults=defaults,
            content=tuned_run.content(),
            ranges=self.space.ranges,
            trial_runs=trial_run_ids,
        )

    def _best_trial(self) -> tuple[int | None, list[float | None]]:
        """Return the best trial's number, and the best score so far after each trial.

        The number is None if no trial has completed. The list holds None for the trials before the
        first completed one.
        """
        study = self.study
        sign = 1 if self.final.mode == "max" else -1
        best_number: int | None = None
        best_scores: list[float | None] = []
        for number in range(min(self.trials, len(study.points))):
            score = study.told[number]
            # A failed trial has an infinite score, and a pruned trial was stopped early.
            is_complete = math.isfinite(score) and number not in study.pruned
            is_better = best_number is None or sign * score > sign * study.told[best_number]
            if is_complete and is_better:
                best_number = number
            best_scores.append(None if best_number is None else study.told[best_number])
        return best_number, best_scores

    def _replaced_defaults(self, tuned_run: RunConfig) -> dict[str, Any]:
        """Return the untuned value of each setting that has another value in `tuned_run`."""
        untuned = self._untuned_test_run.flat()  # `flat` returns a run's settings by dotted key.
        # `LAYOUT_KEYS` are the resource settings, such as the number of workers.
        return {
            key: untuned.get(key)
            for key, value in tuned_run.flat().items()
            if value != untuned.get(key) and key not in LAYOUT_KEYS
        }

    def _validation_run_ids(self, num_trials: int) -> list[str]:
        """Return the IDs of the validation runs of the first `num_trials` trials."""
        trials = self.study.points[:num_trials]
        return [run.run_id for values in trials for run in self.runs(values)]

    def resume_hint(self) -> str:
        """Return the command-line arguments with which a similar stored search would be resumed.

        A stored search is not resumed if it had fewer ranges or another objective. The arguments
        remove these differences. The result is "" if no search is stored, or if one matches as is.
        """
        hints: list[str] = []
        default_metric = self._untuned_test_run.task.main_measure.mean  # such as "accuracy_mean"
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
        folder, _ = self._journal(metric)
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
            value = setting_value(self._untuned_test_run, key)
            if value is None:  # The untuned run lacks the whole component.
                component = key.partition(".")[0]
                words.append(f"{component}.name=none")
            else:
                words.append(f"{key}={value}")
        return words
