"""An Optuna study that suggests its trials in batches of a fixed size."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import optuna

from fedscale.sweep.search.optuna_study import Study
from fedscale.sweep.search.suggestions import Point, suggest_value
from fedscale.sweep.tuning import widening
from fedscale.sweep.tuning.race_space import RaceSpace

MIN_RANDOM_TRIALS = 4
"""With fewer results, TPE stays close to the first trial, so small batches remain random."""


class BatchStudy(Study):
    """A study in which each batch depends only on the seed and on the earlier batches' scores.

    A batch has `startup` trials, and the first batch is random. Each batch gets a new Optuna study
    with the earlier trials in order, so neither the cluster's size nor a crash changes it. A
    batch may begin with the probes of `widening`, to which later batches extend their ranges.

    Args:
        race_space: Converts between the trials' values and the sampler's coordinates.
        first: The values of the first trial.
        are_stable: Returns whether each of some finished trials trained without a loss spike.
        **options: The other arguments of `Study`.
    """

    def __init__(
        self,
        race_space: RaceSpace,
        first: Point,
        are_stable: Callable[[Sequence[Point]], list[bool]],
        **options: Any,
    ) -> None:
        self._initial_space = race_space
        self._are_stable = are_stable
        self._first = first
        self._has_sampler = False
        super().__init__(**options)

    def _num_prerequisites(self, number: int) -> int:
        return number - number % self.startup

    def _ask_again(self, saved_point: Point) -> None:
        self.points.append(saved_point)  # `_begin_batch` restores the sampler when it is needed.

    def _apply(self, kind: str, number: int, value: Any) -> bool:
        self.told[number] = self._worst_score if kind == "fail" else value
        return False

    def _ask(self) -> bool:
        if not self.points:
            self.points.append(self._first)
            return True
        start = self._num_prerequisites(len(self.points))
        if start == len(self.points) or not self._has_sampler:
            self._begin_batch(start)
        return self._suggest()

    def _suggest(self) -> bool:
        """Append the batch's next probe, or else a point of its sampler."""
        if not self._probes:
            return super()._ask()
        self.points.append(self._probes.pop(0))
        return True

    def _probes_after(self, points: Sequence[Point]) -> list[Point]:
        space = self._race_space
        if not (points and space.open_rates):
            return []
        results = []
        for number, is_stable in enumerate(self._are_stable(points)):
            score = self.told[number]
            merit = self._sign * score if is_stable and math.isfinite(score) else None
            results.append(widening.Result(space.to_coordinates(points[number]), merit))
        probes = widening.probes(results, {key: space.axes[key] for key in space.open_rates})
        return [space.to_values(coordinates) for coordinates in probes]

    def _begin_batch(self, start: int) -> None:
        """Create the sampler of the batch that begins with the trial `start`."""
        self._race_space = self._initial_space.widened_to(self.points[:start])
        self._distributions = self._race_space.sampled.distributions()
        self._probes = self._probes_after(self.points[:start])
        (seed,) = np.random.SeedSequence([self.about["seed"], start]).generate_state(1)
        # `constant_liar` keeps the suggestions of one batch apart.
        sampler = optuna.samplers.TPESampler(
            seed=int(seed),
            n_startup_trials=max(self.startup, MIN_RANDOM_TRIALS),
            constant_liar=True,
        )
        self.study = optuna.create_study(sampler=sampler, direction=self.study.direction)
        self.study.add_trials(map(self._finished_trial, range(start)))
        self._has_sampler = True

        # After a crash, the sampler repeats the batch's saved suggestions to regain its state.
        saved_points = self.points
        self.points = saved_points[: max(1, start)]
        for _ in saved_points[len(self.points) :]:
            self._suggest()
        self.points = saved_points

    def _finished_trial(self, number: int) -> optuna.trial.FrozenTrial:
        score = self.told[number]
        has_failed = not math.isfinite(score)
        states = optuna.trial.TrialState
        return optuna.trial.create_trial(
            state=states.PRUNED if has_failed else states.COMPLETE,  # See `Study._rank_last`.
            value=None if has_failed else score,
            params=self._race_space.to_coordinates(self.points[number]),
            distributions=self._distributions,
        )

    def _sample_point(self, trial: optuna.Trial) -> Point:
        coordinates = {
            key: suggest_value(trial, key, self._distributions[key]) for key in self.space
        }
        return self._race_space.to_values(coordinates)
