"""An Optuna hyperparameter search that can resume after a crash.

Every suggestion and score is logged to a JSON file, the journal, in the sweep's results folder. To
resume, the log is replayed on a new Optuna study with the same seed, which restores the sampler
exactly. Trials without a score then run again.

`Study` wraps the Optuna study and keeps the journal; `_proposers.trials` proposes its runs.
As in Optuna, "ask" requests the hyperparameters of a new trial, and "tell" passes the trial's final
score back to the study. Within `Study`, `_apply` passes an event to Optuna, `_write` appends it to
the journal, and `_replay` repeats the saved events.
"""

from __future__ import annotations

import json
import math
import random
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Any

import optuna
import pandas as pd

from fedscale.report.search import importance
from fedscale.report.search.study import of_search
from fedscale.report.values.rank import best_first
from fedscale.store.io import files
from fedscale.store.searches import journal
from fedscale.store.searches.journal import SearchJournalError
from fedscale.sweep.execution import paced_writes
from fedscale.sweep.output.counting import counted
from fedscale.sweep.search.suggestions import Point, combinations, points_equal, suggest_value
from fedscale.sweep.tuning import saved_searches
from fedscale.sweep.tuning.saved_searches import DEFAULT_STARTUP

ATTEMPTS = 10
"""Number of attempts to get a point from Optuna that has not been tried yet."""
MAX_UNTRIED = 200
"""The last attempt picks a point at random from at most this many untried ones."""
_STORED_MEDIAN_RULE = True
"""The value with which the journal stores the pruning rule "median"; it stores others by name."""


class Study:
    """An Optuna study that logs its events to `<results>/<sweep>/_search.json` so it can resume.

    A "point" is one trial's hyperparameter values, and a trial's `number` is the index of its point
    in `self.points`. Each event is a list [kind, number, value]:

        kind      meaning                            value
        "ask"     a trial was suggested              its point
        "report"  it has an intermediate score       [round, score]
        "tell"    it has finished                    its final score
        "prune"   it was stopped early               its last score
        "fail"    it has no finite score             None
    """

    def __init__(
        self,
        place: files.Place,
        space: Mapping[str, optuna.distributions.BaseDistribution],
        mode: str,
        seed: int,
        about: Mapping[str, Any],
        *,
        fresh: bool = False,
        applies: Callable[[Point, str], bool] = lambda point, key: True,
        prune: str = "",
        rounds: int = 1,
        startup: int = DEFAULT_STARTUP,
        first: Point | None = None,
        reproducible: bool = False,
    ) -> None:
        """Start a search, or resume the saved search that has the same settings.

        Args:
            place: The sweep's results folder.
            space: The Optuna distribution of each hyperparameter.
            mode, seed: The optimization direction ("max" or "min") and the seed of the sampler.
            about: All other settings that affect the results; they identify the search.
            fresh: Replace a saved search instead of resuming it.
            applies: Returns whether to sample a hyperparameter, given the values sampled so far.
            prune: Name of the pruning rule, or "".
            rounds: Number of rounds in a full run.
            startup: Number of initial random trials; a resumed search keeps its saved number.
            first: The hyperparameter values of the first trial; they must be the same on resuming.
            reproducible: Insist on `startup` instead of keeping the saved number, so that the
                result does not depend on earlier commands.

        Raises:
            StoreError: The search log is unreadable or from an incompatible Optuna version.
        """
        self.place = place
        self.applies = applies

        settings = _search_settings(about, space, mode, seed, prune)
        choice = saved_searches.choose(
            place, settings, startup, fresh=fresh, exact_startup=reproducible
        )
        self.others = choice.others
        """Saved searches with other settings, which stay in the journal."""
        self.replaced: list[Point] = choice.replaced_points
        """Points of the saved search that `fresh` discards. The caller deletes their results."""
        self.about: dict[str, Any] = choice.current["about"]
        """The settings of this search, which the journal stores together with its events."""
        saved_events: list[list[Any]] = list(choice.current["events"])
        # The sampler must draw the hyperparameters in the order in which the journal lists them.
        self.space = {key: space[key] for key in self.about["space"]}

        self.startup: int = self.about.get("startup", DEFAULT_STARTUP)
        self._new_study = partial(optuna_study, mode, seed, prune, rounds, self.startup)
        self._first_point = first
        self._reset()

        # Bring the study to the state in which the saved search stopped.
        self._replay(saved_events)
        self.events: list[list[Any]] = saved_events
        """The log of this search, to which `_write` appends."""
        self._unconfirmed = deque[list[Any]]()
        """The rest of the saved log while a failed trial is repeated, from its failure on."""
        self.waiting = self._unscored_trials()
        """The numbers of the suggested trials that have no result and are not running."""
        self.is_exhausted = False
        """Whether every point of a finite space has been suggested."""

    def _reset(self) -> None:
        """Begin with a study that has no trials."""
        self.study = self._new_study()
        if self._first_point:
            self.study.enqueue_trial(self._first_point)
        self.trials: list[optuna.Trial] = []
        self.points: list[Point] = []
        """The suggested points, in order. `trials` has Optuna's trial for each of them."""
        self.told: dict[int, float] = {}
        """The final score that Optuna was told for each finished trial, by trial number.

        A pruned trial has its last score, and a failed trial has an infinitely bad one.
        """
        self.pruned: set[int] = set()
        self.reported: set[tuple[int, int]] = set()
        """The (trial number, round) of each intermediate score."""

    def _unscored_trials(self) -> list[int]:
        return [number for number in range(len(self.points)) if number not in self.told]

    def _reopen(self, failed: Collection[int], abandon: Callable[[list[Point]], None]) -> None:
        """Return to the moment before the first of the `failed` trials ended, to repeat it.

        If it fails again, the saved log still holds up to the next of them. Otherwise, the rest of
        the log is discarded, because it has depended on the failure. `abandon` then receives the
        points of the other trials in that rest.
        """
        self._reopened = set(failed)
        self._abandon = abandon
        self._unconfirmed = deque(self.events)
        self.events = []
        self._reset()
        self._replay_to_next_failure()

    def _replay_to_next_failure(self) -> None:
        while self._unconfirmed:
            kind, number, _ = self._unconfirmed[0]
            if number in self._reopened and kind in ("fail", "tell"):
                self.waiting = [number]
                return
            self.events.append(self._unconfirmed.popleft())
            self._replay(self.events[-1:])
        self.waiting = self._unscored_trials()

    def _discard_unconfirmed(self, repeated: int) -> None:
        self.waiting = [number for number in self._unscored_trials() if number != repeated]
        later_points = [point for kind, _, point in self._unconfirmed if kind == "ask"]
        self._unconfirmed.clear()
        self._abandon([*(self.points[number] for number in self.waiting), *later_points])

    def next(self, busy: Collection[int] = ()) -> int | None:
        """Return the index in `self.points` of the next hyperparameter combination to evaluate.

        Trials that were interrupted come first. Otherwise Optuna suggests a new combination, which
        is saved to the search log. Return None if no trial can start now.

        Args:
            busy: Indices of running trials; a trial with the same values has to wait for them.
        """
        # New points never repeat, but a saved log is replayed as it is, even if two of its trials
        # have the same point. Such trials have the same runs, so they must not run together.
        running = [self.points[number] for number in busy]
        for number in self.waiting:
            if self.points[number] not in running:
                self.waiting.remove(number)
                return number
        if self._unconfirmed:
            return None
        if not self._ask():
            self.is_exhausted = True
            return None
        number = len(self.points) - 1
        self._write("ask", number, self.points[number])
        return number

    def _awaits_startup_results(self, num_running: int) -> bool:
        """Return whether the search must pause until its random start-up trials have finished.

        The sampler draws at random until those trials have their scores. On a large cluster, all
        trials of a small search could start before that, and so all would be random. For example, a
        search of 8 trials has 4 random ones, and starts the fifth only when those 4 have finished.
        """
        startup = self.startup
        is_small_search = startup < DEFAULT_STARTUP  # `startup_trials` gives small searches fewer.
        num_finished = len(self.told)
        num_started = num_finished + num_running
        return is_small_search and num_started >= startup and num_finished < startup

    def _num_prerequisites(self, number: int) -> int:
        """Return how many trials must have ended for trial `number` not to depend on timing."""
        # The first trials are random, so only a pruner makes them depend on earlier scores.
        if number < self.startup and "prune" not in self.about:
            return 0
        return number

    def _can_start_trial(self, budget: int) -> bool:
        """Return whether a trial within the `budget` is left, and its prerequisites have ended."""
        # The interrupted trials in `waiting` are repeated before a new one is suggested.
        upcoming = min(self.waiting, default=len(self.points))
        if upcoming >= budget or self.is_exhausted:
            return False
        return all(earlier in self.told for earlier in range(self._num_prerequisites(upcoming)))

    def tell(self, number: int, value: float) -> None:
        """Record the final score of trial `number`, unless it already has one.

        A NaN or infinite score marks the trial as failed, so that it ranks last.
        """
        if number in self.told:
            return
        score = value if math.isfinite(value) else None
        kind = "fail" if score is None else "tell"
        self._apply(kind, number, score)
        self._write(kind, number, score)

    def stop(self, number: int) -> None:
        """Prune trial `number` at the user's request. Having no score, it ranks last."""
        if number in self.told:
            return
        self._replay([["fail", number, journal.STOPPED]])
        self._write("fail", number, journal.STOPPED)

    def report(self, number: int, step: int, value: float) -> bool:
        """Pass trial `number`'s score at round `step` to Optuna; return True to stop it early."""
        if number in self.told or (number, step) in self.reported or not math.isfinite(value):
            return False
        should_prune = self._apply("report", number, [step, value])
        if not should_prune:
            self._write("report", number, [step, value])
            return False
        # Stopping the trial is a second event, so the journal gets both.
        self._apply("prune", number, value)
        self._write("report", number, [step, value])
        self._write("prune", number, value)
        return True

    def reached(self, number: int) -> int:
        """Return the last round for which trial `number` has reported a score."""
        return max(step for reported_number, step in self.reported if reported_number == number)

    def pruning_reason(self, number: int) -> str:
        """Return a message that explains why trial `number` was stopped early."""
        value = self.told[number]
        if not math.isfinite(value):
            return "`fedscale runs stop` ended its trial"
        metric = self.about["metric"]
        uses_median_rule = self.about["prune"] is _STORED_MEDIAN_RULE
        verdict = "worse than the median" if uses_median_rule else "not among the best"
        return f"round {self.reached(number)}: {metric} {value:.4f} is {verdict}"

    def findings(self, failed: Collection[int] = ()) -> list[str]:
        """Return summary lines with the best hyperparameter values and their importances.

        Args:
            failed: Indices of trials with a failed run. They cannot be the best, even if they were
                scored with a finite penalty.
        """
        metric = self.about["metric"]
        best_number = self._best_number(failed)
        if best_number is None:
            return [f"the search found nothing: no trial completed with a finite {metric}"]
        best_values = ", ".join(
            f"{key}={value:.4g}" if isinstance(value, float) else f"{key}={value}"
            for key, value in self.points[best_number].items()
        )
        lines = [f"best of the search: {best_values} ({metric} {self.told[best_number]:.4f})"]
        lines += self._describe_trials(failed)
        with suppress(files.StoreError):  # The sweep's summary reports unreadable results.
            with_runs = of_search(self.place, {"about": self.about, "events": self.events})
            importances = importance.format_importances(with_runs, metric)
            # A single setting has the importance 1, so only the line on a lack of signal is useful.
            if len(self.space) > 1 or len(importances) == 1:
                lines += importances
        return lines

    def _describe_trials(self, failed: Collection[int] = ()) -> list[str]:
        """Say how many trials have failed or were pruned, and whether any point is left."""
        unscored = [number for number, score in self.told.items() if not math.isfinite(score)]
        all_failed = {*failed, *unscored} - self.pruned
        lines = []
        if all_failed:
            lines.append(f"failed and ranked last: {len(all_failed)} of {len(self.told)}")
        if self.is_exhausted:
            lines.append(f"all {len(self.points)} points were tried")
        if self.pruned:
            lines.append(f"pruned early: {len(self.pruned)} of {len(self.told)}")
        return lines

    def _best_number(self, failed: Collection[int]) -> int | None:
        """Return the best trial that was not pruned and has no failed run."""
        candidates = filter(self._has_completed, sorted(self.told.keys() - failed))
        scores = pd.Series({number: self._sign * self.told[number] for number in candidates})
        return int(best_first(scores)[0]) if len(scores) else None

    def _has_completed(self, number: int) -> bool:
        """Return whether a finished trial has neither failed nor been pruned."""
        return math.isfinite(self.told[number]) and number not in self.pruned

    def restart(self) -> None:
        """Discard all trials, also those that are saved with another number of random ones."""
        self.others = saved_searches.without_search(self.others, self.about)
        self.events = []
        self.waiting = []
        self._reset()

    def forget(self) -> None:
        """Delete this search's saved history, as `--fresh` requires, keeping other searches."""
        journal.write(self.place, self.others)

    # The remaining methods pass events to Optuna and to the journal, and replay saved ones.

    def _write(self, kind: str, number: int, value: Any) -> None:
        """Append an event to this search's log, and rewrite the journal."""
        self.events.append([kind, number, value])
        if self._unconfirmed:
            if self._unconfirmed.popleft() == self.events[-1]:  # The journal has it already.
                self._replay_to_next_failure()
                return
            self._discard_unconfirmed(repeated=number)
        searches = [*self.others, {"about": self.about, "events": list(self.events)}]
        write = partial(journal.write, self.place, searches)
        paced_writes.rewrite(f"{self.place}/{journal.NAME}", write)

    def _apply(self, kind: str, number: int, value: Any) -> bool:
        """Pass an event other than "ask" to Optuna, and return whether to prune the trial.

        Only a "report" event consults the pruner, so all other kinds return False.

        The pruner is also called when a resumed search replays its saved history, because it must
        rebuild its record of which trials survived each pruning stage.
        """
        if kind == "report":
            step, score = value
            self.reported.add((number, step))
            self.trials[number].report(score, step)
            return bool(self.trials[number].should_prune())
        if kind == "fail":
            self._rank_last(number)
            return False
        self.told[number] = value
        if kind == "prune":
            self.pruned.add(number)
            self.study.tell(self.trials[number], state=optuna.trial.TrialState.PRUNED)
        else:
            self.study.tell(self.trials[number], value)
        return False

    @property
    def _sign(self) -> int:
        return 1 if self.about["mode"] == "max" else -1

    @property
    def _worst_score(self) -> float:
        return -self._sign * math.inf

    def _rank_last(self, number: int) -> None:
        """Make Optuna's sampler treat the failed trial `number` as worse than all other trials.

        The TPE sampler ignores failed trials and would keep sampling near them. The hyperparameters
        are therefore added again as a pruned trial without scores, which TPE ranks last and pruners
        ignore.
        """
        trial = self.trials[number]
        states = optuna.trial.TrialState
        self.told[number] = self._worst_score
        self.study.tell(trial, state=states.FAIL)
        self.study.add_trial(
            optuna.trial.create_trial(
                state=states.PRUNED, params=trial.params, distributions=trial.distributions
            )
        )

    def _ask(self) -> bool:
        """Append a point that has not been tried to `self.points`; return False if none is left."""
        for trial, point in self._candidates():
            if point not in self.points:
                self.trials.append(trial)
                self.points.append(point)
                return True
            self._discard(trial)
        return False

    def _candidates(self) -> Iterator[tuple[optuna.Trial, Point]]:
        """Yield up to `ATTEMPTS` new Optuna trials, each with its point.

        Optuna's sampler may keep suggesting points that were already tried. The last trial
        therefore gets a random untried point instead, if one is left.
        """
        for _ in range(ATTEMPTS - 1):
            trial = self.study.ask()
            yield trial, self._sample_point(trial)

        untried = list(islice(self._untried(), MAX_UNTRIED))
        if not untried:
            return
        generator = random.Random(len(self.points))  # A replay makes the same choice.
        self.study.enqueue_trial(generator.choice(untried))  # Optuna's next trial gets this point.
        trial = self.study.ask()
        yield trial, self._sample_point(trial)

    def _sample_point(self, trial: optuna.Trial) -> Point:
        """Draw a trial's value of each hyperparameter that applies, given the earlier values."""
        point = Point()
        for key, distribution in self.space.items():
            if self.applies(point, key):
                point[key] = suggest_value(trial, key, distribution)
        return point

    def _untried(self) -> Iterator[Point]:
        """Yield combinations of integer and categorical hyperparameters not yet tried.

        Continuous hyperparameters are left for Optuna to sample.
        """
        # A combination is incomplete if it still lacks a continuous hyperparameter. Sampling that
        # value gives a new point, so an incomplete combination always counts as untried.
        return (
            point
            for point, is_complete in combinations(self.space, self.applies)
            if not is_complete or point not in self.points
        )

    def _discard(self, trial: optuna.Trial) -> None:
        """End a trial that repeats a point. It is marked as failed, so the sampler ignores it."""
        self.study.tell(trial, state=optuna.trial.TrialState.FAIL)

    def _replay(self, events: Sequence[Any]) -> None:
        """Repeat the saved events, which restores the state of the sampler and the pruner."""
        for kind, number, value in counted(events, "resuming the search", "events"):
            if kind == "ask":
                self._ask_again(saved_point=value)
                # The redrawn point may differ by rounding, so the saved values replace it.
                self.points[number] = value
            else:
                self._apply(kind, number, value)
            if value == journal.STOPPED:
                self.pruned.add(number)

    def _ask_again(self, saved_point: Point) -> None:
        """Repeat the call of `_ask` that gave `saved_point` in the saved search.

        The sampler has the same seed, so it suggests the same candidates as it did then. Any that
        repeat an earlier point are discarded again, and the first new one must be `saved_point`.

        Raises:
            StoreError: The installed Optuna does not reproduce the saved point.
        """
        for trial, point in self._candidates():
            if points_equal(point, saved_point):  # This comparison tolerates rounding errors.
                self.trials.append(trial)
                self.points.append(point)
                return
            if point not in self.points:  # `_ask` would have chosen this point instead.
                raise SearchJournalError(
                    f"{files.display_path(self.place)}: cannot resume the search, because another "
                    f"version of Optuna suggested {saved_point} where the installed version "
                    f"({optuna.__version__}) suggests {point}; remove {journal.NAME} from this "
                    "folder to restart the search (completed runs are kept)"
                )
            self._discard(trial)


def _search_settings(
    other_settings: Mapping[str, Any],
    space: Mapping[str, optuna.distributions.BaseDistribution],
    mode: str,
    seed: int,
    prune: str,
) -> dict[str, Any]:
    """Return the settings that identify a search, in the form in which the journal stores them."""
    to_json = optuna.distributions.distribution_to_json
    distributions = {key: json.loads(to_json(distribution)) for key, distribution in space.items()}
    settings = {**other_settings, "mode": mode, "seed": seed, "space": distributions}
    # The round trip gives the same types as a saved search has, such as lists for tuples.
    stored_settings: dict[str, Any] = json.loads(json.dumps(settings))
    if prune == "median":
        stored_settings["prune"] = _STORED_MEDIAN_RULE
    elif prune:
        stored_settings["prune"] = prune
    return stored_settings


def startup_trials(samples: int) -> int:
    """Return how many of `samples` trials are random before Optuna's TPE sampler takes over."""
    return min(DEFAULT_STARTUP, max(2, samples // 2))


def optuna_study(
    mode: str, seed: int, rule: str, rounds: int, startup: int = DEFAULT_STARTUP
) -> optuna.Study:
    """Create an empty in-memory study with a seeded TPE sampler and the pruner named `rule`."""
    optuna.logging.set_verbosity(optuna.logging.ERROR)
    return optuna.create_study(
        study_name="search",  # fixed, because Hyperband hashes it to assign brackets
        sampler=optuna.samplers.TPESampler(seed=seed, n_startup_trials=startup),
        pruner=pruner(rule, rounds),
        direction="maximize" if mode == "max" else "minimize",
    )


def pruner(rule: str, rounds: int) -> optuna.pruners.BasePruner:
    """Return the Optuna pruner named `rule` ("" for none) for runs of `rounds` rounds."""
    if rule == "median":
        return optuna.pruners.MedianPruner(n_min_trials=5)
    if rule == "halving":
        return optuna.pruners.SuccessiveHalvingPruner(min_resource=1, reduction_factor=3)
    if rule == "hyperband":
        return optuna.pruners.HyperbandPruner(
            min_resource=1, max_resource=max(rounds, 1), reduction_factor=3
        )
    return optuna.pruners.NopPruner()
