"""A sweep: methods over the values of any keys, in a notebook, as a script or from typed words."""

from __future__ import annotations

import hashlib
import math
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from fedscale.config import ConfigError, RunConfig, parse_overrides, preset
from fedscale.records import reading, schemas
from fedscale.sweep.axes import Axis, check_name
from fedscale.sweep.options import SAMPLES, run_command, sweep_options
from fedscale.sweep.request import RULES, Point, Request, half_width

if TYPE_CHECKING:
    import pandas as pd
    from matplotlib.figure import Figure

Report = Callable[[str, str], Sequence[str]]
"""(results, sweep) → the files it wrote; prints the table."""


class Sweep:
    """Methods over the values of any keys; every point runs once per seed.

    In a notebook:

        sweep = fs.Sweep("dpsgd_pt", merge=Trimmed(), grid={"merge.trim": [0, 1, 2]}, rounds=5)
        sweep.run()
        sweep.table()

    A script ends with `sweep.main()`, which reads the flags that all sweeps share.

    Attributes:
        methods: names in `methods.METHODS`, one or several.
        axes: `grid`: key → values. Numbers, words, or whole parts: {"merge": ["ot", Trimmed()]}. An
            `Axis` also has the interval of a search. A method that lacks a key runs without it.
        cases: name → overrides that go together (`case` in the records).
        seeds: the seeds, or how many: 3 is (0, 1, 2).
        name: of the records' folder; "" = made of methods and keys.
        overrides: key → value, or slot → part, for all runs. Further arguments join them.
        search: suggestions of an Optuna search; 0 = every point of the grid.
        until: go on with more seeds for each point until its difference is known to so many points
            of accuracy, or until it is "decided": its sign is. None = `seeds` are all.
        references: label → method of runs that the swept ones are set beside, or (method,
            overrides).
        offline, paper, pretrained: overrides at one scale only; paper_cases: the cases at the
            paper's scale, where they are others.
        metric, mode, penalty: the column that a search follows, "" = the score of what is learnt;
            whether "max" or "min" of it is best; and its value for a diverged run.
        labels, colors: what methods, parts, values and keys are called in tables and figures, and
            their colours: {"dfrost": "ours"}, {"dfrost": "tab:red"}. They stay with the records.
        about, advice: what a script says of itself, and what to type next.
        report: table and figures, where they are others than `report.reports` has for the name.
    """

    def __init__(
        self,
        methods: str | Sequence[str],
        *,
        grid: Mapping[str, Any] | None = None,
        cases: Mapping[str, Mapping[str, Any]] | None = None,
        seeds: int | Sequence[int] = 3,
        name: str = "",
        overrides: Mapping[str, Any] | None = None,
        search: int = 0,
        until: float | str | None = None,
        references: Mapping[str, str | tuple[str, Mapping[str, Any]]] | None = None,
        offline: Mapping[str, Any] | None = None,
        paper: Mapping[str, Any] | None = None,
        pretrained: Mapping[str, Any] | None = None,
        paper_cases: Mapping[str, Mapping[str, Any]] | None = None,
        metric: str = "",
        mode: str = "max",
        penalty: float | None = None,
        labels: Mapping[str, str] | None = None,
        colors: Mapping[str, str] | None = None,
        about: str = "",
        advice: str = "",
        report: Report | None = None,
        **more: Any,
    ) -> None:
        self.methods = (methods,) if isinstance(methods, str) else tuple(methods)
        self.axes = {key: Axis.of(values) for key, values in (grid or {}).items()}
        self.cases, self.paper_cases = cases or {}, paper_cases or {}
        self.seeds = tuple(range(seeds)) if isinstance(seeds, int) else tuple(seeds)
        self.name = name or _name(self.methods, [*self.axes])
        self.overrides = {**(overrides or {}), **more}
        self.search, self.until = search, until
        self.references = {
            label: (chosen, {}) if isinstance(chosen, str) else chosen
            for label, chosen in (references or {}).items()
        }
        self.offline, self.paper, self.pretrained = offline or {}, paper or {}, pretrained or {}
        self.metric, self.mode = metric, mode
        self.penalty = math.inf if penalty is None and mode == "min" else penalty
        self.labels, self.colors = labels or {}, colors or {}
        over = f" over {', '.join(self.axes)}" if self.axes else ""
        self.about = about or f"Compare {', '.join(self.methods)}{over}."
        self.advice, self.report = advice, report
        self._plan: Any = None

    def __repr__(self) -> str:
        return f"<Sweep {self.name}>"

    def check(self, request: Request) -> None:
        """Refuse seeds, axes or overrides that no sweep can have.

        Raises:
            ConfigError: says what is allowed.
        """
        check_name(self.name)
        for key, other in (("seed", "seeds=(0, 1)"), ("workers", "run(workers=2)")):
            if key in self.overrides:
                raise ConfigError(f"{key}={self.overrides[key]}: a sweep takes it as {other}")
        if request.colors:
            from fedscale.report import legends

            legends.check(request.colors)
        if request.track:
            from fedscale.sweep import tracking

            tracking.check(request.track, request.results)
        if type(self.search) is not int or self.search < 0:
            raise ConfigError(f"search={self.search!r}: allowed: a number of suggestions, as 20")
        if not request.seeds:
            raise ConfigError("seeds=(): allowed: one or more whole numbers >= 0")
        for key, axis in self.axes.items():
            axis.check(key, request.search != "grid")
        if request.prune not in ("", *RULES):
            raise ConfigError(f"prune={request.prune}: allowed: {', '.join(RULES)}")
        if request.prune and request.search == "grid":
            name = "--prune" if request.typed else "prune=True"
            raise ConfigError(f"{name}: ends points of a search early; a grid runs them all")
        if request.search == "grid":
            return
        if request.until is not None:
            name = "--until" if request.typed else "until"
            raise ConfigError(f"{name}: asks for more seeds of a grid; a search has its own")
        if not self.axes:
            raise ConfigError("search=optuna: this sweep has no axis to search; allowed: grid")
        if self.mode not in ("max", "min"):
            raise ConfigError(f"mode={self.mode!r}: allowed: max, min")
        if self.penalty is not None and not math.isfinite(self.penalty):
            raise ConfigError(
                f"penalty: with mode='min' a diverged run needs a value of {self.metric or 'it'} "
                "that is above all others"
            )

    def config(self, request: Request, point: Point, spare: list[str] | None = None) -> RunConfig:
        """Return the configuration of a point.

        Args:
            request: what is asked.
            point: a method, and what it changes.
            spare: takes the keys that the point's method does not have; None = they are refused.
        """
        changes: dict[str, Any] = {"workers": request.workers, **self.overrides}
        own = {"offline": self.offline, "paper": self.paper, "pretrained": self.pretrained}
        changes |= own.get(request.scale, {})
        return preset(
            point.method, request.scale, {**changes, **request.overrides, **point.overrides}, spare
        )

    def cases_at(self, scale: str) -> Mapping[str, Mapping[str, Any]]:
        """Return the cases at a scale."""
        return self.paper_cases if scale == "paper" and self.paper_cases else self.cases

    def points(self, scale: str) -> list[Point]:
        """Return the grid: every method in every case at every combination of the axes' values."""
        combined: list[dict[str, Any]] = [
            {"case": name, **overrides} for name, overrides in self.cases_at(scale).items()
        ] or [{}]
        for key, axis in self.axes.items():
            combined = [{**point, key: value} for point in combined for value in axis.values]
        return [Point(method, point) for method in self.methods for point in combined]

    def reference_points(self) -> list[Point]:
        """Return the points that the swept ones are compared with."""
        return [Point(*chosen, label) for label, chosen in self.references.items()]

    def run(
        self,
        *,
        scale: str = "offline",
        workers: int = 1,
        address: str = "auto",
        results: str = "results",
        shared_path: bool = False,
        fresh: bool = False,
        dry_run: bool = False,
        prune: bool | str = False,
        track: Sequence[str] = (),
    ) -> None:
        """Make the runs that the records do not have yet, from Python.

        Runs that were stopped go on from their last committed round. Runs that fail are told, and
        the others go on.

        Args:
            scale: "offline", "paper" or "pretrained": data, backbone and budget.
            workers: client workers per run; 0: clients live in the trial's own process.
            address: Ray cluster: "auto" (a running one, else local), "local" or "host:port".
            results: folder or URI of the records.
            shared_path: that folder is on a disk that all nodes of the cluster share.
            fresh: repeat runs that are complete.
            dry_run: print the configuration and the number of runs, and end.
            prune: end a search's bad points early: True, or the name of a rule (`--prune=RULE`).
            track: "tensorboard", "mlflow", "wandb": send them what is recorded.

        Raises:
            ConfigError: bad input, before anything starts.
        """
        from fedscale.sweep import running
        from fedscale.sweep.plan import Plan

        request = Request(
            scale=scale,
            search="optuna" if self.search else "grid",
            num_samples=self.search,
            seeds=self.seeds,
            workers=workers,
            address=address,
            results=results,
            fresh=fresh,
            dry_run=dry_run,
            shared_path=shared_path,
            prune=RULES[0] if prune is True else prune or "",
            track=tuple(track),
            until=half_width(self.until),
            labels=self.labels,
            colors=self.colors,
            typed=False,
        )
        self._plan = Plan.make(self, request)
        if running.run(self._plan) == running.STOPPED and not running.in_notebook():
            raise KeyboardInterrupt  # what follows in a script would take some runs for all

    def table(self) -> pd.DataFrame:
        """Return the points beside each other, means over seeds at the last measured round."""
        from fedscale.report import sequential
        from fedscale.report.tables import sweep_table, varying_keys

        until = sequential.remembered(self._plan.folder) if self._plan else None
        table = sweep_table(self.rounds, varying_keys(self.runs), runs=self.runs, until=until)
        spare = [name for name in ("reference", *schemas.STATUSES) if name in table]
        return table.drop(columns=[name for name in spare if not table[name].any()])

    def figure(self, key: str = "") -> Figure:
        """Return a figure of accuracy and consensus error; a notebook shows it.

        Args:
            key: the horizontal axis: a key, or "round"; "" = the first swept key with numbers, else
                the first one, else the method.
        """
        from fedscale.report import legends
        from fedscale.report.figures import rounds_curve, sweep_curve
        from fedscale.report.report import axis_of
        from fedscale.report.tables import varying_keys

        runs, rounds = self.runs, self.rounds
        assert self._plan is not None
        keys = varying_keys(runs)
        swept = [name for asked in self.axes for name in keys if name.startswith(asked)] or keys
        key = key or axis_of(runs, swept) or "round"
        with legends.used(self._plan.folder, runs):
            if key == "round":
                return rounds_curve(rounds, keys, runs=runs)
            return sweep_curve(rounds, key, runs=runs)

    @property
    def rounds(self) -> pd.DataFrame:
        """Every round of the sweep's runs, as `fedscale.load` returns them."""
        return self._recorded("rounds")

    @property
    def clients(self) -> pd.DataFrame:
        """Every client at every measured round."""
        return self._recorded("clients")

    @property
    def runs(self) -> pd.DataFrame:
        """The runs: settings, status, seconds."""
        return self._recorded("runs")

    def _recorded(self, table: str) -> pd.DataFrame:
        if self._plan is None:
            raise ConfigError("this sweep has not run yet: call run(); complete runs are reused")
        rows = reading.load(self._plan.folder, table)
        return rows[rows["run_id"].isin(self._plan.run_ids)].reset_index(drop=True)

    def main(self) -> None:
        """Read the command line and run the sweep; ends the process (2 = bad input)."""
        swept = list(self.axes) or ["methods and cases"]
        command = sweep_options(
            self.name, self.about, swept, self.seeds, self.search, self.from_flags
        )
        sys.exit(run_command(command))

    def from_flags(self, overrides: Sequence[str], **flags: Any) -> int:
        """Run the sweep as its command line asks; return its exit status.

        Raises:
            ConfigError: bad input, before anything starts; flags or keys that do not go together.
        """
        from fedscale.sweep import running
        from fedscale.sweep.plan import Plan

        return running.run(Plan.make(self, self.request(overrides, **flags)))

    def request(self, overrides: Sequence[str], **flags: Any) -> Request:
        """Return what a command line asks.

        Raises:
            ConfigError: flags or keys that do not go together.
        """
        swept = parse_overrides(overrides)
        cases = self.cases_at(flags["scale"]) if flags["search"] == "grid" else {}
        taken = {*self.axes, *(key for case in cases.values() for key in case), "case"}
        for key in swept:
            if key in taken:
                raise ConfigError(f"{key}={swept[key]}: this sweep sets it; leave it out")
        for key, flag in (("seed", "--seeds"), ("workers", "--workers")):
            if key in swept:
                raise ConfigError(f"{key}={swept[key]}: a sweep takes {flag} {swept[key]}")
        if flags["search"] == "grid" and flags["num_samples"] is not None:
            raise ConfigError(
                f"--num-samples {flags['num_samples']}: counts the suggestions of --search optuna"
            )
        flags["num_samples"] = flags["num_samples"] or self.search or SAMPLES
        asked = flags.get("until")
        flags["until"] = half_width(self.until if asked is None else asked)
        flags["labels"] = {**self.labels, **dict(flags.pop("label", ()))}
        flags["colors"] = {**self.colors, **dict(flags.pop("color", ()))}
        return Request(overrides=swept, **flags)


def _name(methods: Sequence[str], keys: Sequence[str]) -> str:
    """Return a name that is the same for the same question, so that its runs are found again."""
    text = re.sub(r"[^A-Za-z0-9_.-]", "_", "-".join([*methods, *keys]))
    return (
        text if len(text) <= 60 else f"{text[:50]}-{hashlib.sha256(text.encode()).hexdigest()[:8]}"
    )
