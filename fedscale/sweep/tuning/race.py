"""`--tuner race`: search in batches, and run the best trials again with further seeds.

A single seed favours values at the edge of stability. The finalists therefore run with two more
seeds, and those whose loss spikes rank last. A method that extends a baseline spends its last trial
on that baseline's winner, which is always a finalist. In return, the baseline runs with the
values of the method's winner; see `baseline_check`. That check is skipped if both winners have the
same values, and if the search is repeated.

The inherited trial copies every value that both methods tune, clipped to the method's ranges unless
these can widen. Its other hyperparameters keep their defaults, except for FedProx's `local.mu`,
which takes its lower bound because FedProx is closest to FedAvg there.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from statistics import fmean
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple

from fedscale.config import ConfigError, RunConfig
from fedscale.store.io import files
from fedscale.store.parquet import reading
from fedscale.store.run_ids import search_id
from fedscale.store.searches import journal, stability
from fedscale.store.searches.baseline_check import BaselineCheck
from fedscale.store.searches.tuning import Finalist, Selection
from fedscale.sweep.tuning import baseline_check
from fedscale.sweep.tuning.race_log import RaceLog
from fedscale.sweep.tuning.race_space import RaceSpace
from fedscale.sweep.tuning.search import Search, validation_name

if TYPE_CHECKING:
    from fedscale.sweep.search.optuna_study import Study

FINALISTS = 4
FURTHER_SEEDS = 2
BATCH_SIZE = 8
"""The default number of trials that are suggested together, unless it is over half the budget."""
WIDENED = ", widened to "
"""In the text of a selection's range, this separates the initial range from the final one."""
_WIDENS = "widens"
"""The journal entry with a race's open rates. A journal without it has fixed ranges."""


class _Entrant(NamedTuple):
    """A finalist, with the runs of its trial and those with the further seeds."""

    number: int
    trial_runs: list[RunConfig]
    further_runs: list[RunConfig]


class _Check(NamedTuple):
    """The baseline's runs with the winner's values of `keys`, or the reason why it has none."""

    keys: Sequence[str] = ()
    runs: Sequence[RunConfig] = ()
    error: str = ""


@dataclass
class Race(Search):
    """The search of one method at one grid point, with the race of its finalists."""

    space: RaceSpace
    baseline: Race | Selection | None = field(default=None, repr=False)
    """The search whose winner this one also tries, or the stored result of that search."""
    _num_further_seeds: ClassVar[int] = FURTHER_SEEDS
    declared_space: RaceSpace | None = field(default=None, repr=False)
    """The space with the declared ranges, or None if this race searches only those."""

    # Races whose saved journal has fixed ranges

    @property
    def has_fixed_ranges(self) -> bool:
        """Whether the race keeps its declared ranges and does not check its baseline."""
        return self.declared_space is None

    def with_fixed_ranges(self) -> Race:
        """Return this race with its declared ranges, and without a check of its baseline."""
        return replace(self, space=self.declared_space or self.space, declared_space=None)

    def as_begun(self, other_sweeps: Sequence[str]) -> Race:
        """Return the race under the protocol with which this sweep, or another, has begun it."""
        if self.final.request.fresh:
            return self
        fixed = self.with_fixed_ranges()
        for sweep_name in dict.fromkeys([validation_name(self.final), *other_sweeps]):
            with suppress(files.StoreError):  # Resuming reports a damaged journal.
                folder = self._journal_folder(sweep_name)
                for race in (self, fixed) if journal.read(folder) else ():
                    if race._load_study(sweep_name).events:
                        return race
        return self

    # The trials

    @property
    def batch_size(self) -> int:
        """The number of trials that are suggested, and can run, at the same time."""
        request = self.final.request
        return request.tune_batch or min(BATCH_SIZE, math.ceil(request.tune / 2))

    @property
    def _num_suggested(self) -> int:
        return self.trials - 1 if self.baseline else self.trials

    def _identity(self, metric: str) -> dict[str, Any]:
        return {
            **super()._identity(metric),
            "tuner": "race",
            "race_seeds": list(self._further_seeds),
        }

    def _load_study(self, sweep_name: str) -> Study:
        from fedscale.sweep.tuning.batch_study import BatchStudy

        options = self._study_options(sweep_name)
        if not self.has_fixed_ranges:
            options["about"][_WIDENS] = self.space.open_rates
        return BatchStudy(
            self.space, startup=self.batch_size, are_stable=self._are_stable, **options
        )

    def _are_stable(self, trials: Sequence[Mapping[str, Any]]) -> list[bool]:
        runs = [self.runs(values) for values in trials]
        self._look_for_spikes([run for trial_runs in runs for run in trial_runs])
        self._log.write(self._folder)  # A resumed batch must not depend on the stored runs.
        return [not self._count_unstable(trial_runs) for trial_runs in runs]

    @property
    def _num_random_trials(self) -> int:
        from fedscale.sweep.tuning.batch_study import MIN_RANDOM_TRIALS

        return self.batch_size * math.ceil(MIN_RANDOM_TRIALS / self.batch_size)

    @property
    def _searched_space(self) -> RaceSpace:
        return self.space.widened_to([values for values, _ in self._scored_trials()])

    @cached_property
    def _folder(self) -> str:
        return self._journal_folder()

    @cached_property
    def _log(self) -> RaceLog:
        return RaceLog() if self.final.request.fresh else RaceLog.read(self._folder)

    @property
    def _can_inherit(self) -> bool:
        """Whether this search has a baseline whose own search has ended."""
        if isinstance(self.baseline, Race):
            return self.baseline._is_decided
        return self.baseline is not None

    @cached_property
    def _baseline_winner(self) -> Selection | None:
        """The result of the baseline's search, once `_can_inherit`; None if it has no winner."""
        if not isinstance(self.baseline, Race):
            return self.baseline
        selected = self.baseline._winner
        return selected[1] if selected else None

    @cached_property
    def _inherited_values(self) -> dict[str, Any]:
        """The values of the last trial, once `_can_inherit`."""
        winner = self._baseline_winner
        return self.space.nearest_to(winner) if winner else self.space.default_point()

    def _scored_trials(self) -> list[tuple[dict[str, Any], float | None]]:
        trials = super()._scored_trials()
        if self.baseline:
            scores = [self._log.scores[run.run_id] for run in self._inherited.trial_runs]
            trials.append((self._inherited_values, _mean_if_complete(scores)))
        return trials

    # The finalists

    @property
    def _further_seeds(self) -> tuple[int, ...]:
        return self._all_seeds[len(self.seeds) :]

    @cached_property
    def _raised_rates(self) -> list[str]:
        """The learning rates that the further seeds raise to anticipate the test runs.

        The test runs also train on the validation data, so their epochs have more steps. A rate
        that is higher by the same factor reveals the values that would not survive this. A fixed
        rate is not raised, nor one whose steps `local.steps` limits. The winner keeps its own rate.
        """
        local = self.space.base.local
        if local is None or local.steps:
            return []
        if self.space.base.data._uses_validation_files and not self.has_fixed_ranges:
            return []  # The trials already train on the samples of the test runs.
        return [key for key in ("local.lr", "local.prompt_lr") if self.space.has_range(key)]

    @property
    def _rate_factor(self) -> float:
        return 1 / (1 - self.space.base.data.validation)

    def _further_runs(self, values: Mapping[str, Any]) -> list[RunConfig]:
        if self.space.error(values):
            return []
        raised = {**values, **{key: values[key] * self._rate_factor for key in self._raised_rates}}
        valid = values if self.space.error(raised) else raised
        return [self.space.run(valid, seed) for seed in self._further_seeds]

    @property
    def _num_finalists(self) -> int:
        return min(FINALISTS, self.trials) if self.trials > 1 else 0

    @property
    def _num_further_runs(self) -> int:
        return self._num_finalists * FURTHER_SEEDS + self._max_check_runs

    @property
    def _num_qualifying(self) -> int:
        """The number of finalists that come from the study."""
        return self._num_finalists - 1 if self.baseline else self._num_finalists

    @cached_property
    def _qualified(self) -> list[_Entrant]:
        """The best of the study's trials, stable ones first, once all of them have ended."""
        trials = super()._scored_trials()
        scores = {number: score for number, (_, score) in enumerate(trials) if score is not None}
        runs = {number: self.runs(self.study.points[number]) for number in scores}
        self._look_for_spikes([run for trial_runs in runs.values() for run in trial_runs])
        ranked = sorted(
            scores,
            key=lambda number: (self._count_unstable(runs[number]), -self._sign * scores[number]),
        )
        return [
            _Entrant(number, runs[number], self._further_runs(self.study.points[number]))
            for number in sorted(ranked[: self._num_qualifying])
        ]

    @cached_property
    def _inherited(self) -> _Entrant:
        values = self._inherited_values
        if values not in self._log.inherited:
            self._log.inherited.append(values)
        return _Entrant(self._num_suggested, self.runs(values), self._further_runs(values))

    def _look_for_spikes(self, runs: Sequence[RunConfig]) -> None:
        """Read the stored losses of the ended `runs` that the log does not cover yet."""
        run_ids = [run.run_id for run in runs if run.run_id not in self._log.spikes]
        if not run_ids:
            return
        folder = files.join(self.final.request.results, validation_name(self.final))
        unstable = stability.unstable_run_ids(reading.load(folder, "rounds", {"run_id": run_ids}))
        self._log.spikes.update({run_id: run_id in unstable for run_id in run_ids})

    def _count_unstable(self, runs: Sequence[RunConfig]) -> int:
        return sum(self._log.spikes[run.run_id] for run in runs)

    # The check of the baseline

    @property
    def _max_check_runs(self) -> int:
        """The size of the check. Repeated searches need none, as their intervals include luck."""
        is_repeated = self.final.request.tune_repeats > 1
        return (
            len(self._all_seeds)
            if self.baseline and not (self.has_fixed_ranges or is_repeated)
            else 0
        )

    @cached_property
    def _check(self) -> _Check:
        """The check, once the race `_is_decided`. It is empty if both winners' values agree."""
        if not (self._max_check_runs and self._winner and (rival := self._baseline_winner)):
            return _Check()
        shared_keys = [key for key in self.space.axes if key in rival.chosen]
        try:
            if isinstance(self.baseline, Race):
                trial = self.baseline._winning_trial
            else:
                trial = baseline_check.restored_trial(rival, self)
            changes = baseline_check.shared_values(self._winning_trial, trial, shared_keys)
            if not changes:
                return _Check()
            trial = trial.replace(changes)
            rates = {key: trial.flat().get(key) for key in self._raised_rates}
            raised = {key: float(rate) * self._rate_factor for key, rate in rates.items() if rate}
            runs = [trial.replace({"seed": seed}) for seed in self.seeds]
            runs += [trial.replace({**raised, "seed": seed}) for seed in self._further_seeds]
        except ConfigError as error:
            return _Check(error=str(error))
        return _Check(list(changes), runs)

    @property
    def _winning_trial(self) -> RunConfig:
        assert self._winner is not None
        _, selection = self._winner
        return self.space.run({key: selection.chosen[key] for key in self.space.axes})

    def _check_result(self, winner: Selection) -> BaselineCheck | None:
        """Compare the winner with the check's runs, on the seeds that the winner has completed."""
        if not (self._check.runs and self._baseline_winner):
            return None
        entrant = next(each for each in self._entrants if each.number == winner.trial)
        differences = []
        for score, run in zip(self._scores(entrant), self._check.runs, strict=True):
            baseline_score = self._log.scores[run.run_id]
            if score is None:
                continue
            if baseline_score is None:  # The baseline cannot train with these values.
                return None
            differences.append(score - baseline_score)
        return BaselineCheck(
            search=search_id(self._baseline_winner),
            keys=list(self._check.keys),
            difference=fmean(differences),
            mode=self.final.mode,
        )

    # The runs that follow the study's trials

    def race_runs(self) -> list[RunConfig]:
        """Return the runs besides the study's trials that the results so far have determined."""
        return [*self._finalist_runs(), *(self._check.runs if self._is_decided else ())]

    @property
    def _is_decided(self) -> bool:
        """Whether all trials and finalists have ended."""
        if self._unfinished_trials or (self.baseline and not self._can_inherit):
            return False
        return all(run.run_id in self._log.scores for run in self._finalist_runs())

    def _finalist_runs(self) -> list[RunConfig]:
        runs: list[RunConfig] = []
        if not self._unfinished_trials:
            runs += [run for entrant in self._qualified for run in entrant.further_runs]
        if self._can_inherit:
            runs += [*self._inherited.trial_runs, *self._inherited.further_runs]
        return list({run.run_id: run for run in runs}.values())

    def pending_runs(self) -> list[RunConfig]:
        """Return those of the `race_runs` that have no score yet."""
        return [run for run in self.race_runs() if run.run_id not in self._log.scores]

    @property
    def num_pending_runs(self) -> int:
        """The number of `pending_runs`, including those that later results will determine."""
        count = len(self.pending_runs())
        if self._unfinished_trials:
            count += self._num_qualifying * FURTHER_SEEDS
        if self.baseline and not self._can_inherit:
            count += len(self._all_seeds)
        return count + self._num_future_check_runs

    @property
    def _num_future_check_runs(self) -> int:
        return 0 if self._is_decided else self._max_check_runs

    def tell(self, run: RunConfig, score: float | None) -> None:
        """Save the score of one of the `race_runs`; None or NaN stands for a failed run."""
        self._log.scores[run.run_id] = score if score is not None and math.isfinite(score) else None
        for number, trial_runs, further_runs in self._entrants:
            for own_run in (*trial_runs, *further_runs):
                self._log.trials[own_run.run_id] = number
        if self._is_decided:  # The choice then no longer depends on the stored runs.
            self._look_for_spikes(self._finalist_runs())
            if self._log.scores[run.run_id] is None and self._winner:
                # A failed check counts for the winning trial, so that tables report the failure.
                self._log.trials.setdefault(run.run_id, self._winner[1].trial or 0)
        self._log.write(self._folder)

    @property
    def remaining(self) -> int:
        """The number of unfinished trials, which is at least 1 until the race has ended."""
        if unfinished := self._unfinished_trials:
            return len(unfinished) + self.trials - self._num_suggested
        return min(1, self.num_pending_runs)

    def _waves(self) -> list[int]:
        last_wave = self._num_future_check_runs
        return [*super()._waves(), self.num_pending_runs - last_wave, last_wave]

    def _saved_trials(self) -> list[dict[str, Any]]:
        inherited = RaceLog.read(self._folder).inherited
        matching = [values for values in inherited if self.space.contains(values)]
        return [*super()._saved_trials(), *self.with_fixed_ranges().study.replaced, *matching]

    def _possible_runs(self, values: Mapping[str, Any]) -> list[RunConfig]:
        return [*self.runs(values), *self._further_runs(values)]

    def scored_run_ids(self, study: Study) -> set[str]:
        """Add the finalists and the check of the baseline."""
        return super().scored_run_ids(study) | RaceLog.read(str(study.place)).scores.keys()

    def restart(self, *, writes: bool) -> None:
        """Also discard the scores of the finalists."""
        self._log = RaceLog()
        if writes:
            self._log.write(self._folder)
        super().restart(writes=writes)

    def _forget(self) -> None:
        # A race with fixed ranges must go too, or a crash before the first trial would resume it.
        self.with_fixed_ranges().study.forget()
        self.study.others = self._load_study(validation_name(self.final)).others
        super()._forget()
        RaceLog().write(self._folder)

    # The result

    def select(self) -> tuple[RunConfig, Selection] | None:
        """Select the finalist with the fewest unstable runs, and then the best mean score."""
        if self._winner is None:
            return None
        run, selection = self._winner
        return run, replace(selection, baseline_check=self._check_result(selection))

    @property
    def _entrants(self) -> list[_Entrant]:
        """The finalists that the results so far have determined."""
        entrants = [] if self._unfinished_trials else list(self._qualified)
        if self._can_inherit:
            entrants.append(self._inherited)
        return entrants

    def _scores(self, entrant: _Entrant) -> list[float | None]:
        """Return a finalist's score for each seed; those of its trial share their mean."""
        _, trial_score = self._scored_trials()[entrant.number]
        further_scores = [self._log.scores[run.run_id] for run in entrant.further_runs]
        return [trial_score] * len(entrant.trial_runs) + further_scores

    @cached_property
    def _winner(self) -> tuple[RunConfig, Selection] | None:
        """The result of `select` without the check, once the race `_is_decided`."""
        self._look_for_spikes(self._finalist_runs())
        trials = self._scored_trials()
        finalists = []
        ranks = {}
        for entrant in self._entrants:
            number, trial_runs, further_runs = entrant
            _, trial_score = trials[number]
            scores = self._scores(entrant)
            completed = [score for score in scores if score is not None]
            num_failed = len(scores) - len(completed)
            num_spikes = self._count_unstable([*trial_runs, *further_runs])
            mean = _mean_if_complete(scores)
            finalists.append(
                Finalist(trial=number, score=mean, stable=mean is not None and not num_spikes)
            )
            if trial_score is not None:
                ranks[number] = (num_failed, num_spikes, -self._sign * fmean(completed))

        selected = (
            self._selection(min(ranks, key=ranks.__getitem__)) if ranks else self._best_trial()
        )
        if selected is None:
            return None
        winner, selection = selected
        run_ids = [*selection.trial_runs, *(run.run_id for run in self._finalist_runs())]
        ranges = dict(selection.ranges)
        for key, axis in self._searched_space.axes.items():
            if axis != self.space.axes[key]:
                ranges[key] += f"{WIDENED}{axis.low:.3g} … {axis.high:.3g}"
        return winner, replace(
            selection,
            tuner="race",
            ranges=ranges,
            finalists=finalists,
            inherited_from=self.baseline.name if self.baseline else "",
            trial_runs=list(dict.fromkeys(run_ids)),
        )

    def _reproduces(self, selections: Mapping[str, Selection]) -> bool:
        if isinstance(self.baseline, Race) and not self.baseline._reproduces(selections):
            return False  # This race would inherit another winner.
        return super()._reproduces(selections)

    def _begins_like(self, selection: Selection) -> bool:
        """Compare the ranges before any widening, under this protocol and that before 0.9."""
        initial_ranges = {key: text.partition(WIDENED)[0] for key, text in selection.ranges.items()}
        initial = replace(selection, ranges=initial_ranges)
        return any(Search._begins_like(race, initial) for race in (self, self.with_fixed_ranges()))

    def describe(self) -> str:
        """Say what follows this search's trials."""
        if not self._num_finalists:
            return ""
        text = f"batches of {self.batch_size}"
        if self.baseline:
            text += f", then the winner of {self.baseline.name}"
        text += f"; {self._num_finalists} finalists run with {FURTHER_SEEDS} more seeds"
        if self._raised_rates:
            text += f", at {self._rate_factor:.3g} times their learning rate"
        if self.space.open_rates:
            text += f"; the range of {' and '.join(self.space.open_rates)} widens if needed"
        if self.baseline and self._max_check_runs:
            text += f"; {self.baseline.name} then tries the winner's values"
        if self.has_fixed_ranges:
            text += "; this race was begun with fixed ranges, which stay until --fresh"
        return text


def _mean_if_complete(scores: Sequence[float | None]) -> float | None:
    completed = [score for score in scores if score is not None]
    return fmean(completed) if completed and len(completed) == len(scores) else None
