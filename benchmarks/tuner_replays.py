"""Replay the searches of `--tune` on the tabulated problems in `tuning_tables/`.

python benchmarks/tuner_replays.py regret     each tuner's distance from the best values, at 20 runs
python benchmarks/tuner_replays.py placebo    how often a method with an unused setting seems to win

fedscale's own planner and proposers choose every run. A table replaces only the training.
"""

from __future__ import annotations

import json
import math
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cache
from itertools import product
from pathlib import Path
from typing import Any, ClassVar
from unittest import mock

import click
import numpy as np
import pandas as pd
from rich.progress import track

import fedscale as fs
from fedscale.report.notes.lucky_leads import is_explained
from fedscale.report.values.differences import half_width
from fedscale.store.searches.tuning import Selection
from fedscale.sweep import Request
from fedscale.sweep.execution.dispatcher import Dispatcher
from fedscale.sweep.planning.plan import Plan
from fedscale.sweep.tuning import tuning_stage
from fedscale.sweep.tuning.race import Race
from fedscale.sweep.tuning.search import FIRST_SEED, Search
from fedscale.sweep.tuning.tuning_plan import TuningPlan
from fedscale.sweep.tuning.tuning_space import TuningSpace

RATE = "local.lr"
STARTS = {"near": (1, 3), "30 times off": (30, 1.5), "300 times off": (300, 1.5)}
"""The factor between the default rate and the best one, and the random factor around it."""
TUNERS = {"tpe": ("tpe", 20), "race, fixed range": ("race", 12), "race": ("race", 12)}
TEST_SEEDS = 5
REAL_LEAD = 3.0
Settings = Mapping[str, Any]


class Table:
    """A problem's scores by seed and hyperparameters."""

    def __init__(self, file: Path) -> None:
        saved = np.load(file)
        self.name = file.stem
        self.about = json.loads(str(saved["about"]))
        self.keys = [RATE, *self.about["others"]]
        self.diverged = np.isnan(saved["validation"])
        self.validation = np.nan_to_num(saved["validation"].astype(float), nan=self.about["chance"])
        self.spike = saved["spike"]
        self.test = saved["test"].astype(float)

    def indices(self, settings: Settings) -> list[float]:
        """Return the fractional position of a run's settings on each axis."""
        values = {key: settings.get(key, 0.0) for key in self.keys}
        values[RATE] /= 1 - values.get("optimizer.momentum", 0)
        if "server.momentum" in values:
            values[RATE] *= values["server.lr"] / (1 - values["server.momentum"])
        indices = []
        for (key, value), axis in zip(values.items(), self.about["axes"], strict=True):
            position = -math.log(1 - value) if "momentum" in key else math.log(value)
            indices.append(float(np.interp(position, axis, range(len(axis)))))
        return indices


def interpolate(scores: np.ndarray, indices: Sequence[float]) -> np.ndarray:
    """Return each seed's score, linearly interpolated between the grid points."""
    for index in indices:
        share = index % 1
        scores = (1 - share) * scores[:, math.floor(index)] + share * scores[:, math.ceil(index)]
    return scores


class Task:
    """A table with a displaced default rate and its own order of seeds, alike for all tuners."""

    def __init__(self, table: Table, start: str, number: int, default_rate: float) -> None:
        generator = np.random.default_rng([number, *table.name.encode()])
        self.table = table
        self.sampler_offset = int(generator.integers(2**30))
        self.seeds = generator.permutation(len(table.test))
        factor, jitter = STARTS[start]
        displacement = factor ** (-1) ** number * jitter ** generator.uniform(-1, 1)
        self.rate_factor = table.about["centre"] * displacement / default_rate

    def _indices(self, settings: Settings) -> list[float]:
        return self.table.indices({**settings, RATE: settings[RATE] * self.rate_factor})

    def train(self, run: fs.RunConfig) -> tuple[float, bool]:
        """Return a run's validation score, and whether its loss has a spike."""
        table = self.table
        seed = self.seeds[run.seed - FIRST_SEED]
        indices = self._indices(run.flat())
        nearest = tuple(map(round, indices))
        if table.diverged[seed][nearest]:
            return math.nan, True
        # Interpolation would smooth the noise, which therefore comes from the nearest grid point.
        by_seed = table.validation[(slice(None), *nearest)]
        score = interpolate(table.validation, indices).mean() + by_seed[seed] - by_seed.mean()
        cell = tuple(slice(math.floor(index), math.ceil(index) + 1) for index in indices)
        corners = table.validation[seed][cell]
        return float(np.clip(score, corners.min(), corners.max())), bool(table.spike[seed][nearest])

    def test(self, winner: Selection | None) -> np.ndarray:
        """Return a winner's test score for each seed. No winner scores as chance does."""
        if winner is None:
            return np.full(len(self.seeds), float(self.table.about["chance"]))
        return interpolate(self.table.test, self._indices(winner.content))[self.seeds]


class Placebo(fs.Algorithm):
    """FedAvg with a tuned setting that nothing reads."""

    beta: float = 0.1
    search_space: ClassVar[Any] = {"beta": "0.01..1:log"}


@cache
def tables() -> list[Table]:
    """Load all problems."""
    return [*map(Table, sorted(Path(__file__).with_name("tuning_tables").glob("*.npz")))]


@cache
def plan_of(table: Table, methods: tuple[Any, ...], tuner: str, trials: int) -> TuningPlan:
    """Plan searches of the default range of the learning rate and the table's other ranges."""
    ranges = {
        key: fs.Axis(low=low, high=high, log="momentum" not in key)
        for key, (low, high, _) in table.about["others"].items()
    }
    if table.about["method"] == "fedadam":
        del ranges["server.lr"]  # The table covers its default range.
    settings = {"data.name": "synthetic", "backbone.name": "mlp", "local.steps": 0}
    sweep = fs.Sweep(methods, tune=trials, grid=ranges, overrides=settings)
    with tempfile.TemporaryDirectory() as folder:
        request = Request(results=folder, address="local", tune=trials, tuner=tuner)
        return TuningPlan.of(Plan.make(sweep, request))


def replay(
    plan: TuningPlan, task: Task, adapt: Callable[[Any], Search] = replace
) -> list[Selection | None]:
    """Run new copies of a plan's searches without saving them, and return their winners."""
    searches = [adapt(replace(each, _sampler_offset=task.sampler_offset)) for each in plan.searches]
    for search in searches[1:]:
        search.baseline = searches[0]
    unstable: set[str] = set()
    built: dict[tuple[Any, ...], fs.RunConfig] = {}
    build = TuningSpace.run

    def build_once(space: TuningSpace, point: Settings, seed: int | None = None) -> fs.RunConfig:
        key = (id(space.base), seed, *point.items())
        if key not in built:
            built[key] = build(space, point, seed)
        return built[key]

    with (
        mock.patch.object(TuningSpace, "run", build_once),
        mock.patch("fedscale.store.searches.journal.write", lambda *_: None),
        mock.patch("fedscale.sweep.tuning.race_log.RaceLog.write", lambda *_: None),
        mock.patch("fedscale.store.parquet.reading.load", lambda *_: None),
        mock.patch("fedscale.store.searches.stability.unstable_run_ids", lambda _: unstable),
    ):
        proposers = tuning_stage._proposers(replace(plan, searches=searches), print)
        dispatcher = Dispatcher(proposers, lambda run: None)
        while run := dispatcher.start("trial"):
            score, has_spike = task.train(run)
            if has_spike:
                unstable.add(run.run_id)
            dispatcher.finish("trial", {"done": True, "conclusive": True, "score": score})
        return [selected[1] if (selected := search.select()) else None for search in searches]


def regrets(searches: int, names: Sequence[str]) -> Iterator[dict[str, Any]]:
    """Yield the regret of each search, in points of test accuracy."""
    for table, name, start, number in track([*product(tables(), names, STARTS, range(searches))]):
        plan = plan_of(table, (table.about["method"],), *TUNERS[name])
        task = Task(table, start, number, plan.base.flat()[RATE])
        (winner,) = replay(plan, task, Race.with_fixed_ranges if "fixed" in name else replace)
        yield {
            "tuner": name,
            "default": start,
            "regret": table.test.mean(axis=0).max() - task.test(winner).mean(),
            "rate marked": bool(winner and RATE in winner.at_edge),
        }


def leads(searches: int, tuner: str) -> Iterator[dict[str, Any]]:
    """Yield what a table would say of the placebo, and of a method that is truly better."""
    usable = [table for table in tables() if {*table.keys} <= {RATE, "optimizer.momentum"}]
    for table, trials, number in track([*product(usable, (4, 6, 12), range(searches))]):
        plan = plan_of(table, ("fedavg", Placebo), tuner, trials)
        task = Task(table, "near", number, plan.base.flat()[RATE])
        baseline, method = replay(plan, task)
        by_seed = pd.Series(task.test(method) - task.test(baseline))[:TEST_SEEDS]
        lead = by_seed.mean()
        is_significant = lead > half_width(by_seed, 1)
        check = method.baseline_check if method else None
        # Adding a constant to all scores of a method changes none of its search's choices.
        better = check and {**check, "difference": check["difference"] + REAL_LEAD}
        yield {
            "trials": trials,
            "significant": is_significant,
            "significant and unmarked": is_significant
            and not (check and is_explained(check, lead)),
            "real lead marked": bool(better and is_explained(better, lead + REAL_LEAD)),
        }


@click.group(help=__doc__)
def main() -> None:
    """Run one of the measurements."""


@main.command()
@click.option("--searches", default=10, help="Searches per problem, tuner and default.")
@click.option("--tuner", "names", type=click.Choice([*TUNERS]), multiple=True, default=[*TUNERS])
def regret(searches: int, names: Sequence[str]) -> None:
    """Print the mean regrets with their standard errors, and the share of edge marks."""
    grouped = pd.DataFrame(regrets(searches, names)).groupby(["tuner", "default"], sort=False)
    print(grouped.agg({"regret": ["size", "mean", "sem"], "rate marked": "mean"}).round(2))


@main.command()
@click.option("--searches", default=20, help="Comparisons per problem and number of trials.")
@click.option("--tuner", type=click.Choice(["race", "tpe"]), default="race")
def placebo(searches: int, tuner: str) -> None:
    """Print the percentage of comparisons with each outcome."""
    print((100 * pd.DataFrame(leads(searches, tuner)).groupby("trials").mean()).round(1))


if __name__ == "__main__":
    main()
