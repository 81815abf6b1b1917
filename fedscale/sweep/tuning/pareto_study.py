"""A resumable Optuna search with two objectives."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from statistics import fmean
from typing import Any

import optuna

from fedscale.config import RunConfig
from fedscale.report.values.finals import final_values
from fedscale.store.parquet import reading
from fedscale.sweep.search.optuna_study import Study
from fedscale.sweep.search.suggestions import Point


class ParetoStudy(Study):
    """A study whose TPE sampler ranks the trials by Pareto dominance.

    The journal's "tell" events hold both values of a trial, and `told` holds the first.

    Args:
        objectives: The "min" or "max" of two result columns.
        runs_of: Returns the runs of a trial, one per seed.
        about, **options: The arguments of `Study`.
    """

    def __init__(
        self,
        objectives: Mapping[str, str],
        runs_of: Callable[[Point], Sequence[RunConfig]],
        about: Mapping[str, Any],
        **options: Any,
    ) -> None:
        self._objectives = objectives
        self._runs_of = runs_of
        super().__init__(about={**about, "objectives": list(objectives.items())}, **options)

    def _reset(self) -> None:
        super()._reset()
        modes = self._objectives.values()
        self.study = optuna.create_study(
            sampler=self.study.sampler,
            directions=["maximize" if mode == "max" else "minimize" for mode in modes],
        )

    def tell(self, number: int, value: float) -> None:
        """Record both objectives of a trial. `value` is NaN if one of its runs has failed."""
        if number in self.told:
            return
        values = self._stored_values(number) if math.isfinite(value) else [value]
        if all(map(math.isfinite, values)):
            self._apply("tell", number, values)
            self._write("tell", number, values)
        else:
            super().tell(number, math.nan)

    def _stored_values(self, number: int) -> list[float]:
        """Return a trial's means over its seeds, computed as the report computes them."""
        run_ids = [run.run_id for run in self._runs_of(self.points[number])]
        rounds = reading.load(self.place, "rounds", {"run_id": run_ids})
        try:
            finals = final_values(rounds, self._objectives).reindex(run_ids)
        except KeyError:  # A custom component has declared a column, but has not logged it.
            return [math.nan]
        return [fmean(finals[column]) for column in self._objectives]

    def _apply(self, kind: str, number: int, value: Any) -> bool:
        if kind == "fail":  # Every completed trial dominates these values.
            value = [math.inf if mode == "min" else -math.inf for mode in self._objectives.values()]
        self.told[number] = value[0]
        self.study.tell(self.trials[number], value)
        return False

    def findings(self, failed: Collection[int] = ()) -> list[str]:
        """Return summary lines. There is no best trial, and the report lists the front."""
        return self._describe_trials()
