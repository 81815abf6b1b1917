"""A search by Optuna that any kill leaves whole: its journal lies beside the sweep's records.

The journal says in order what was asked and what was answered. It is written whole, before a
suggestion is handed out and when a result is told. A later process repeats it on a new study of the
same seed, after which the sampler stands where it stood: nothing is asked or told twice, and
suggestions without a result are handed out again.
"""

from __future__ import annotations

import json
import math
import random
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import nullcontext, suppress
from itertools import islice
from typing import TYPE_CHECKING, Any

import optuna
from ray.tune.search import Searcher

from fedscale.records import files, journal
from fedscale.records.journal import OtherSearch
from fedscale.report import importance
from fedscale.sweep.suggestions import Point, combinations, same, suggested

if TYPE_CHECKING:
    from fedscale.config import RunConfig

ATTEMPTS = 10
"""How often Optuna is asked for a point that it has not suggested yet."""
MOST_LEFT = 200
"""Points among which the last attempt chooses."""


def pruner(rule: str, rounds: int) -> optuna.pruners.BasePruner:
    """Return what ends points early.

    Args:
        rule: one of `RULES`, or "".
        rounds: of a whole run.
    """
    if rule == "median":
        return optuna.pruners.MedianPruner(n_min_trials=5)
    if rule == "halving":
        return optuna.pruners.SuccessiveHalvingPruner(min_resource=1, reduction_factor=3)
    if rule == "hyperband":
        return optuna.pruners.HyperbandPruner(1, max(rounds, 1), reduction_factor=3)
    return optuna.pruners.NopPruner()


def optuna_study(mode: str, seed: int, rule: str, rounds: int) -> optuna.Study:
    """Return a study without points; mode: "max" or "min", the others as of `pruner`."""
    optuna.logging.set_verbosity(optuna.logging.ERROR)
    return optuna.create_study(
        study_name="search",  # points are dealt out to Hyperband's brackets by it
        sampler=optuna.samplers.TPESampler(seed=seed),
        pruner=pruner(rule, rounds),
        direction="maximize" if mode == "max" else "minimize",
    )


class Study:
    """Optuna's study of a sweep and its journal `<root>/<sweep>/_search.json`."""

    def __init__(
        self,
        place: files.Place,
        space: Mapping[str, optuna.distributions.BaseDistribution],
        mode: str,
        seed: int,
        about: Mapping[str, Any],
        fresh: bool = False,
        applies: Callable[[Point, str], bool] = lambda point, key: True,
        prune: str = "",
        rounds: int = 1,
    ) -> None:
        """Begin a search, or go on with one.

        Args:
            place: folder of the sweep.
            space: key → distribution.
            mode: "max" or "min".
            seed: of the sampler.
            about: what else decides the results; kept in the journal.
            fresh: begin anew; else the search with the same settings is repeated, if there is one.
            applies: whether a point, as far as it is known, has a key; the others are not asked.
            prune: end points early, see `Request` and `fedscale.sweep.pruning`.
            rounds: of a whole run.

        Raises:
            OtherSearch: the journal is damaged, or of another Optuna.
            StoreError: it cannot be read.
        """
        self.place, self.space, self.applies = place, dict(space), applies
        to_json = optuna.distributions.distribution_to_json
        axes = {key: json.loads(to_json(axis)) for key, axis in space.items()}
        self.about: dict[str, Any] = json.loads(
            json.dumps({**about, "mode": mode, "seed": seed, "space": axes})
        )
        searches: list[dict[str, Any]] = []
        with suppress(OtherSearch) if fresh else nullcontext():
            searches = journal.read(place)
        if prune:
            self.about["prune"] = prune == "median" or prune  # the only one of earlier versions
        self.study = optuna_study(mode, seed, prune, rounds)
        self.events: list[list[Any]] = []
        self.trials: list[optuna.Trial] = []
        self.points: list[Point] = []
        """What was asked, in order."""
        self.told: dict[int, float] = {}
        """Number of a point → its result, of a pruned one the last."""
        self.pruned: set[int] = set()
        self.reported: set[tuple[int, int]] = set()
        self.others: list[dict[str, Any]] = []
        """Searches with other settings."""
        self.replaced: list[Point] = []
        """Points of the search that this one begins anew."""
        for search in searches:
            self._take_up(search, fresh)
        self.waiting = [n for n in range(len(self.points)) if n not in self.told]
        """Numbers of points that were asked for and have no result; nobody works on them."""
        self.is_exhausted = False
        """Whether every point that there is was asked for."""

    def _take_up(self, search: dict[str, Any], fresh: bool) -> None:
        """Go on with a search of the journal if it has the same settings, or replace it."""
        if search["about"] != self.about:
            self.others.append(search)
        elif fresh:
            self.replaced += (point for kind, _, point in search["events"] if kind == "ask")
        else:
            self.about = search["about"]  # the axes in the order in which they were asked
            self.space = {key: self.space[key] for key in self.about["space"]}
            self._repeat(search["events"])

    def forget(self) -> None:
        """Remove from the journal what is replaced.

        Raises:
            StoreError: it cannot be written.
        """
        journal.write(self.place, self.others)

    def _repeat(self, events: Sequence[Any]) -> None:
        for kind, number, value in events:
            if kind == "ask":
                self._ask(value)
                self.points[number] = value
            else:
                self._take(kind, number, value)
        self.events = list(events)

    def _ask(self, before: Point | None = None) -> bool:
        """Add a point that was never asked for; return whether there is one.

        Optuna suggests good points again and again. It is then asked once more, and after some
        times it is given a point that is left.

        Args:
            before: the point that an earlier process got here; an earlier version took some twice.

        Raises:
            OtherSearch: this Optuna suggests another.
        """
        for attempt in range(ATTEMPTS):
            if attempt == ATTEMPTS - 1:
                left = [*islice(self._left(), MOST_LEFT)]
                if not left:
                    return False
                self.study.enqueue_trial(random.Random(len(self.points)).choice(left))
            trial, point = self.study.ask(), Point()
            for key, axis in self.space.items():
                if self.applies(point, key):
                    point[key] = suggested(trial, key, axis)
            is_new = point not in self.points
            if is_new if before is None else same(point, before):
                self.trials.append(trial)
                self.points.append(point)
                return True
            if is_new:
                raise OtherSearch(
                    f"{files.shown(self.place)}: another version of Optuna suggested "
                    f"{before} where this one ({optuna.__version__}) suggests {point}; "
                    f"{journal.ANEW}"
                )
            self.study.tell(trial, state=optuna.trial.TrialState.FAIL)
        return False

    def _left(self) -> Iterator[Point]:
        """Yield points that were never asked for; what is continuous in them is left to Optuna."""
        return (
            point
            for point, is_whole in combinations(self.space, self.applies)
            if not is_whole or point not in self.points
        )

    def next(self, busy: Collection[int] = ()) -> int | None:
        """Return the number of the next point: one that waits, or a new one, which is recorded.

        Args:
            busy: points whose runs are being made; one that is equal waits for them.

        Returns:
            None if there is none now.

        Raises:
            StoreError: the journal cannot be written.
        """
        under_way = [self.points[number] for number in busy]
        for number in self.waiting:
            if self.points[number] not in under_way:
                self.waiting.remove(number)
                return number
        if not self._ask():
            self.is_exhausted = True
            return None
        number = len(self.points) - 1
        self._write("ask", number, self.points[number])
        return number

    def tell(self, number: int, value: float) -> None:
        """Take the result of a point; a second one is left out.

        Raises:
            StoreError: the journal cannot be written.
        """
        if number not in self.told and math.isfinite(value):
            self._take("tell", number, value)
            self._write("tell", number, value)

    def report(self, number: int, step: int, value: float) -> bool:
        """Take a measured round of a point; return whether the point is pruned now.

        Raises:
            StoreError: the journal cannot be written.
        """
        if number in self.told or (number, step) in self.reported or not math.isfinite(value):
            return False
        events: dict[str, Any] = {"report": [step, value]}
        if self._take("report", number, [step, value]):
            events["prune"] = value
            self._take("prune", number, value)
        for kind, content in events.items():
            self._write(kind, number, content)
        return "prune" in events

    def reached(self, number: int) -> int:
        """Return the last round that a point has reported."""
        return max(step for point, step in self.reported if point == number)

    def why(self, number: int) -> str:
        """Say why a point was pruned."""
        value, metric = self.told[number], self.about["metric"]
        less = "worse than the median" if self.about["prune"] is True else "not among the best"
        return f"round {self.reached(number)}: {metric} {value:.4f} is {less}"

    def _take(self, kind: str, number: int, value: Any) -> bool:
        """Hand a result to Optuna; return whether it would end the point now.

        Optuna must be asked in a repetition, too: it notes who has passed which round.
        """
        if kind == "report":
            self.reported.add((number, value[0]))
            self.trials[number].report(value[1], value[0])
            return bool(self.trials[number].should_prune())
        self.told[number] = value
        if kind == "prune":
            self.pruned.add(number)
            self.study.tell(self.trials[number], state=optuna.trial.TrialState.PRUNED)
        else:
            self.study.tell(self.trials[number], value)
        return False

    def findings(self, penalty: float | None = None) -> list[str]:
        """Return in words the best point that was told, and which settings matter.

        Args:
            penalty: what a run that fails counts with.

        Raises:
            ValueError: none was.
        """
        best, metric = self.study.best_trial, self.about["metric"]
        if best.value == penalty:
            return [f"the search found nothing: no point has a better {metric} than a failed run"]
        number = [trial.number for trial in self.trials].index(best.number)
        point = ", ".join(
            f"{key}={value:.4g}" if isinstance(value, float) else f"{key}={value}"
            for key, value in self.points[number].items()
        )
        return [
            f"best of the search: {point} ({metric} {best.value:.4f})",
            *([f"all {len(self.points)} points were tried"] if self.is_exhausted else []),
            *([f"pruned early: {len(self.pruned)} of {len(self.told)}"] if self.pruned else []),
            *importance.in_words(self.study, metric),
        ]

    def _write(self, kind: str, number: int, value: Any) -> None:
        self.events.append([kind, number, value])
        journal.write(self.place, [*self.others, {"about": self.about, "events": self.events}])


class Suggestions(Searcher):
    """Tune's view of a Study: asks for a trial's point, tells what the finished trial reported."""

    def __init__(
        self, study: Study, mode: str, prepare: Callable[[Point], list[RunConfig]]
    ) -> None:
        """Take a study.

        Args:
            study: asked and told by this process alone.
            mode: "max" or "min".
            prepare: called with each point before it is handed out; returns its runs.
        """
        super().__init__(metric="score", mode=mode)
        self.study, self.prepare = study, prepare
        self.numbers: dict[str, int] = {}
        """Trial that goes on → number of its point."""

    def __getstate__(self) -> dict[str, Any]:
        """Give Tune's own state nothing of the study: the journal has it."""
        return {}

    def set_search_properties(self, *_: Any, **__: Any) -> bool:
        """Accept Tune's metric and mode, which are those of the study."""
        return True

    def suggest(self, trial_id: str) -> Any:
        """Return the runs of a trial's point; None = ask again later, FINISHED = never."""
        number = self.study.next(self.numbers.values())
        if number is None:
            is_over = self.study.is_exhausted and not self.study.waiting
            return self.FINISHED if is_over else None
        self.numbers[trial_id] = number
        return {"runs": self.prepare(self.study.points[number])}

    def on_trial_complete(
        self, trial_id: str, result: dict[str, Any] | None = None, error: bool = False
    ) -> None:
        """Tell the result of a trial that came to its end; others are handed out on resume."""
        number = self.numbers.pop(trial_id, None)  # Tune may say it twice
        if number is not None and result and result.get("done") and result["tells"] and not error:
            self.study.tell(number, float(result["score"]))

    def save(self, checkpoint_path: str) -> None:
        """Write nothing: the journal is written as things happen."""

    def restore(self, checkpoint_path: str) -> None:
        """Read nothing: a Study reads its journal."""
