"""Plan the hyperparameter searches of `--tune`, which are scored on held-out validation data.

`TuningPlan.of` gives each method a separate `Search` at each point of the sweep's grid. A search
tries hyperparameter values in validation runs, and `Search.select` then picks the best values for
the final runs on the test set.

The validation runs have a results folder of their own, whose plan is the `TuningPlan`. The plan of
the test runs is called `final`.
"""

from __future__ import annotations

import copy
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any

from rich.console import Console

from fedscale.config import ConfigError, RunConfig
from fedscale.config.known_keys import known_keys
from fedscale.config.settings import suggest_keys
from fedscale.identity import fingerprint
from fedscale.store.io import files
from fedscale.store.parquet import reading
from fedscale.store.searches.trials import VALIDATION
from fedscale.sweep.axes import Axis
from fedscale.sweep.migrations import set_aside
from fedscale.sweep.planning.plan import Plan
from fedscale.sweep.planning.request import Request
from fedscale.sweep.planning.resolving import planned_points
from fedscale.sweep.planning.sources import may_be_left_over
from fedscale.sweep.tuning import baselines
from fedscale.sweep.tuning.default_ranges import default_rates, untuned_value
from fedscale.sweep.tuning.race import Race
from fedscale.sweep.tuning.race_space import RaceSpace
from fedscale.sweep.tuning.search import Search, validation_name
from fedscale.sweep.tuning.tuning_space import TuningSpace
from fedscale.sweep.tuning.validation_split import hold_out

_ADVISED_TRIALS = 12


@dataclass
class TuningPlan(Plan):
    """The hyperparameter searches that `--tune` runs on validation data before the final test.

    The validation runs form a sweep of their own, with a separate results folder. This class is the
    `Plan` of that sweep, and inherits the bookkeeping of its runs, such as which are complete.
    """

    searches: list[Search] = field(default_factory=list)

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
        searches = _with_repeats(searches, request)
        tuned_axes = {key: axis for search in searches for key, axis in search.space.axes.items()}
        _check_axes(final, searches, tuned_axes, user_ranges)
        _check_attack_ranges(final, tuned_axes)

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

    @property
    def searched(self) -> int:
        """The number of validation runs of all searches."""
        return super().searched + sum(search._num_further_runs for search in self.searches)

    @property
    def _races(self) -> list[Race]:
        return [search for search in self.searches if isinstance(search, Race)]

    def clear(self, console: Console) -> None:
        """With `--fresh`, delete the saved searches, and mark their runs as outdated.

        The test runs are marked now, so that resuming an interrupted sweep cannot reuse them.
        """
        if not self.request.fresh:
            return
        for search in self.searches:
            search.final._outdate_other_versions()
            saved_trials = search._saved_trials()
            _outdate_test_runs(search, saved_trials)
            self._outdate_trials(search, saved_trials)

    def drop_invalidated(self) -> list[str]:
        """Restart the searches that have invalidated runs, and say why."""
        if not self.ledger.invalidated:
            return []
        causes: dict[str, str] = {}
        for search in self.searches:
            run_ids = search.scored_run_ids(search.study)
            if of_search := self.ledger.causes(run_ids):
                search.restart(writes=self._writes)
                causes |= of_search
        if self._writes:
            self.ledger.set_aside(causes)
        return set_aside.describe(causes, self.folder, trains=self.request.train)

    def _outdate_trials(self, search: Search, saved_trials: Sequence[Mapping[str, Any]]) -> None:
        """With `--fresh`, delete a search's log, and mark its validation runs as outdated."""
        validation_runs = [run for values in saved_trials for run in search._possible_runs(values)]
        search._forget()
        _outdate_results(self, validation_runs)
        # `started` has the IDs of the prepared runs. If a new trial has the same values as a saved
        # one, its runs are thus not prepared a second time.
        self.progress.started |= {run.run_id for run in validation_runs}

    def describe(self) -> Iterator[str]:
        """Yield lines with the tuning budget, validation split, metric and search ranges."""
        seeds = ", ".join(map(str, self.request.seeds))
        may_need_fewer = any(race._max_check_runs for race in self._races)
        num_runs = f"up to {self.searched}" if may_need_fewer else str(self.searched)
        data = self.base.data
        source = f"data.validation={data.validation:g}"
        if data._uses_validation_files:
            source = "the validation set"
        yield (
            f"tuning: {self.request.tune} trials per method and grid point, {num_runs} "
            f"validation runs in all ({source}, seed {seeds}),"
            f" to {self.mode}imize {self.metric}"
        )
        request = self.request
        if request.tune_repeats > 1:
            yield (
                f"each search is repeated {request.tune_repeats} times with other seeds, and each "
                "repeat's winner is tested with its share of the test seeds"
            )
        if any(search._is_unguided for search in self.searches):
            remedy = f"at least {_ADVISED_TRIALS} trials"
            if request.tune_batch:
                remedy += ", and two batches or more"
            yield (
                f"warning: tune={request.tune} is too small for scores to guide the sampler, so "
                f"luck may decide the comparison; use {remedy}"
            )
        # `tune_overrides` has the settings that apply to the trials but not to the test runs.
        if self.sweep.tune_overrides:
            changes = ", ".join(
                f"{key}={value}" for key, value in self.sweep.tune_overrides.items()
            )
            yield f"unlike the test runs, the trials use {changes}"
        if any(search.base.privacy for search in self.searches):
            yield "the reported privacy budget covers one run, not the selection among trials"
        first_repeat = [each for each in self.searches if each.repeat == request._first_repeat]
        yield from _describe_searches(first_repeat)


def _describe_searches(searches: Sequence[Search]) -> Iterator[str]:
    """Yield the lines of each search, but only once for a method's equal ones."""
    groups: dict[tuple[str, ...], list[Search]] = {}
    for search in searches:
        groups.setdefault((search.name, *_describe_search(search)), []).append(search)
    num_points = Counter(search.name for search in searches)
    for (name, ranges, *details), group in groups.items():
        title = "; ".join(search.title for search in group)
        if 1 < len(group) == num_points[name]:
            title = f"{name}, at each of {len(group)} grid points"
        yield f"  {title}: {ranges}"
        yield from (f"    {detail}" for detail in details)


def _describe_search(search: Search) -> Iterator[str]:
    """Yield a search's ranges, and then any lines on its protocol and on stored searches."""
    yield _describe_ranges(search.space)
    if isinstance(search, Race) and (protocol := search.describe()):
        yield protocol
    if not search.final.request.fresh and (hint := search.resume_hint()):
        yield (
            "a stored search had fewer ranges or another objective and is not resumed; to resume "
            f"it, add: {hint}"
        )


def _plan_searches(final: Plan, user_ranges: Mapping[str, Axis]) -> list[Search]:
    """Return one search for each distinct baseline and grid point, given the `user_ranges`.

    Raises:
        ConfigError: No method has one of the settings in `tune_overrides`.
    """
    sweep = final.sweep
    request = final.request
    by_run_id: dict[str, Search] = {}
    unused_keys = set(sweep.tune_overrides)  # the keys that all methods so far have lacked
    with fingerprint.cache_fingerprints():  # The code of each custom component is hashed only once.
        for point in planned_points(sweep, request):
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
            lacking_keys: list[str] = []
            with_tune_overrides = test_run.replace(sweep.tune_overrides, spare=lacking_keys)
            unused_keys &= set(lacking_keys)
            validation_run = hold_out(with_tune_overrides, overrides)
            # `around` takes the default ranges of the run's components or benchmark, drops those of
            # the settings in `overrides`, and adds the `user_ranges`.
            space = TuningSpace.around(validation_run, overrides, user_ranges, request.benchmark)
            if request._chosen_tuner == "race":
                declared = RaceSpace(space.bases, space.axes)
                rates = default_rates(validation_run, request.benchmark)
                opened = declared.with_open_rates(key for key in rates if key not in user_ranges)
                by_run_id[test_run.run_id] = Race(
                    final, point, test_run, opened, declared_space=declared
                )
            else:
                by_run_id[test_run.run_id] = Search(final, point, test_run, space)
    searches = list(by_run_id.values())
    _check_tune_overrides(sweep.tune_overrides, _without_left_over(final, unused_keys), searches)
    return searches


def _with_repeats(searches: Sequence[Search], request: Request) -> list[Search]:
    """Return a copy of the searches for each repeat, with each linked to its baseline."""
    sweeps = _validation_sweeps(request.results) if request._chosen_tuner == "race" else []
    repeated = []
    for offset in range(request.tune_repeats):
        copies = [replace(search, repeat=request._first_repeat + offset) for search in searches]
        copies = [each.as_begun(sweeps) if isinstance(each, Race) else each for each in copies]
        if copies:
            baselines.link(copies, request)
        repeated += copies
    return repeated


def _validation_sweeps(results: str) -> list[str]:
    """Return the names of the sweeps from which a search may copy its trials."""
    try:
        return [name for name in reading.sweeps(results) if name.endswith(VALIDATION)]
    except files.StoreError:
        return []


def _without_left_over(final: Plan, unused_keys: Collection[str]) -> set[str]:
    """Omit the keys that a script sets for a component that the command has removed."""
    known = (key for key in unused_keys if key in known_keys(RunConfig))
    left_over = {key for key in known if may_be_left_over(final.sweep, final.request, key)}
    return set(unused_keys) - left_over


def _check_tune_overrides(
    tune_overrides: Mapping[str, Any], unused_keys: Collection[str], searches: Sequence[Search]
) -> None:
    """Raise ConfigError if a setting in `tune_overrides` applies to none of the searches."""
    for key, value in tune_overrides.items():
        if key in unused_keys:
            raise ConfigError(
                f"{key}={value}: no method in this sweep has this setting of tune_overrides; "
                f"{_remedy(key, searches)}"
            )


def _remedy(unused_key: str, searches: Sequence[Search]) -> str:
    """Suggest the nearest keys that the searched methods have, unless the key is spelled right."""
    if unused_key in known_keys(RunConfig):
        return "remove it, or add a method that uses it"
    keys = dict.fromkeys(key for search in searches for key in search.base.flat())
    return suggest_keys(unused_key, list(keys))


def _check_axes(
    final: Plan,
    searches: Sequence[Search],
    tuned_axes: Mapping[str, Axis],
    user_ranges: Mapping[str, Axis],
) -> None:
    """Raise ConfigError if no method uses one of the `user_ranges`, or if nothing is tuned."""
    if unused_keys := _without_left_over(final, user_ranges.keys() - tuned_axes.keys()):
        key = min(unused_keys)
        raise ConfigError(
            f"{key}={user_ranges[key].text(search=True)}: no method in this sweep has this "
            f"setting; {_remedy(key, searches)}"
        )
    if not tuned_axes:
        remedy = "remove --tune"
        if any(search.base.trains for search in searches):
            remedy += ", or give a range, such as local.lr=0.001..1:log"
        raise ConfigError(
            f"tune={final.request.tune}: there is nothing to tune, because every hyperparameter of "
            f"{', '.join(final.sweep.methods)} is fixed or has no default search range; {remedy}"
        )


def _check_attack_ranges(final: Plan, tuned_axes: Mapping[str, Axis]) -> None:
    """Refuse to tune an attack, unless the objective rewards the harm that it does."""
    if final._metric_choice.seeks_worst_value:
        return
    for key, axis in tuned_axes.items():
        if key.startswith("attack."):
            worst = "min" if final.mode == "max" else "max"
            raise ConfigError(
                f"{key}={axis.text(search=True)}: tuning would select the weakest attack; list its "
                "values instead, or fix all other ranges and look for the strongest attack with "
                f"--objective {final.metric}:{worst}"
            )


def _outdate_test_runs(search: Search, saved_trials: Sequence[Mapping[str, Any]]) -> None:
    """With `--fresh`, outdate the test runs of all saved trials, because any may have won."""
    final = search.final
    space = search.test_space
    valid = [values for values in saved_trials if not space.error(values)]
    test_runs = [space.run(values, seed) for values in valid for seed in final.request.seeds]
    _outdate_results(final, test_runs)


def _outdate_results(plan: Plan, runs: Sequence[RunConfig]) -> None:
    """With `--fresh`, outdate the stored results of some of a plan's runs."""
    # A plan's `ledger` manages its stored results, and its method `ready` prepares runs to start.
    # With `--fresh`, no run is complete and none may resume from a checkpoint, so that preparation
    # deletes the unfinished runs, and keeps the completed ones only until they are replaced.
    plan.ledger.ready(runs, done=())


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
