"""What is asked of a sweep, resolved and checked: its runs, its records, its one writer."""

from __future__ import annotations

import signal
import threading
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import TYPE_CHECKING, Any

from rich.console import Console

from fedscale.config import ConfigError, RunConfig, gpu_share
from fedscale.identity import fingerprint, serialization
from fedscale.placement import sessions
from fedscale.records import files, loading, lock, reading, schemas, store
from fedscale.records.reuse import rename
from fedscale.report import scores
from fedscale.sweep import reuse
from fedscale.sweep.adaptive_seeds import MoreSeeds
from fedscale.sweep.axes import Space
from fedscale.sweep.ledger import Ledger
from fedscale.sweep.request import Request
from fedscale.sweep.resolving import resolved

if TYPE_CHECKING:
    import pandas as pd

    from fedscale.sweep.search import Study
    from fedscale.sweep.sweep import Sweep


WORST = -1e9
"""What a failed run counts with where a score has no least value, as R²."""
EARLY = "the sweep ended early"
"""The name of a reason, among `Plan.reasons`, that is no run's."""


@dataclass
class Plan:
    """The runs of a sweep, checked; nothing has started yet."""

    sweep: Sweep
    request: Request
    base: RunConfig
    space: Space | None
    """Of a search."""
    address: str
    grid: list[tuple[RunConfig, str]]
    """(configuration, label) of every run that is known beforehand."""
    run_ids: set[str] = field(default_factory=set)
    labels: dict[str, str] = field(default_factory=dict)
    """run_id → label of the runs that have one."""
    started: set[str] = field(default_factory=set)
    """Runs that were made ready to start."""
    planned: int = 0
    """Runs that are known beforehand, reused ones included."""
    reasons: dict[str, str] = field(default_factory=dict)
    """Run or trial → why it did not come to its end, where the records may not say it."""
    found: list[str] = field(default_factory=list)
    """What a search found, in words."""
    notes: tuple[str, ...] = ()
    """What a user must know before the runs start, one line each."""
    done: frozenset[str] = frozenset()
    """Runs that the records hold completely and that are not repeated."""
    seeds: MoreSeeds | None = None
    """Where more seeds follow from what the first ones say."""

    @staticmethod
    def make(sweep: Sweep, request: Request) -> Plan:
        """Resolve and check a request.

        Raises:
            ConfigError: a configuration that is not allowed or does not fit this machine.
        """
        # A path as a URI says that it lies on a disk of all machines, as --shared-path does.
        shared = request.shared_path or request.results.startswith("file://")
        try:
            results = files.absolute_path(request.results)
            request = replace(request, results=results, shared_path=shared)
        except files.StoreError as error:
            raise ConfigError(f"results={files.shown(request.results)}: {error}") from None
        sweep.check(request)
        with fingerprint.unchanged():
            points = sweep.reference_points()
            if request.search == "grid":
                points += sweep.points(request.scale)
            base, grid, notes, space = resolved(sweep, request, points)
            address = sessions.resolve(request.address)
            plan = Plan(sweep, request, base, space, address, grid, notes=notes)
            plan._check_metric()
            for config in plan.every:
                sessions.preflight(config, address)
            for used in dict.fromkeys(config.parts for config in plan.every):
                serialization.check(used, far=address != "local")
        plan.run_ids = {config.run_id for config, _ in grid}
        plan.planned = len(plan.run_ids)
        plan.labels = {config.run_id: label for config, label in grid if label}
        if request.until is not None:
            plan.seeds = MoreSeeds(plan, request.until)
        return plan

    def _check_metric(self) -> None:
        """Check that runs record what the sweep follows.

        Raises:
            ConfigError: they do not.
        """
        if not self.metric and self.space:
            several = " and ".join(dict.fromkeys(run.task.as_setting for run in self.every))
            raise ConfigError(f"{several}: a search compares runs of one task; give one")
        noted = (tuple(name for part in run.parts for name in part.columns) for run in self.every)
        tables = ("rounds" if run.total_steps else "clusters" for run in self.every)
        tasks = (run.task.measures for run in self.every)
        for table, columns, names in dict.fromkeys(zip(tables, noted, tasks, strict=True)):
            score, *further = names.split()
            numbers = [f.name for f in schemas.SCHEMAS[table] if str(f.type) in ("double", "int64")]
            allowed = [name.replace("accuracy", score) for name in numbers] + [*further, *columns]
            if self.metric and self.metric not in allowed:
                raise ConfigError(
                    f"metric={self.metric!r}: not measured; allowed: {', '.join(allowed)}"
                )

    @cached_property
    def metric(self) -> str:
        """Column of the records that the sweep follows; "" where its runs learn several tasks."""
        columns = {run.task.main_measure.mean for run in self.every}
        return self.sweep.metric or (columns.pop() if len(columns) == 1 else "")

    @property
    def penalty(self) -> float:
        """What a run that diverges or fails counts with."""
        if self.sweep.penalty is not None:
            return self.sweep.penalty
        return 0.0 if self.sweep.metric or scores.is_percent(self.metric) else WORST

    @property
    def folder(self) -> str:
        """Where the sweep's tables lie."""
        return files.join(self.request.results, self.sweep.name)

    @property
    def every(self) -> list[RunConfig]:
        """The runs that are known beforehand, and one for each kind that a search may try."""
        searched = self.space.examples() if self.space else []
        return [*searched, *(config for config, _ in self.grid)] or [self.base]

    @cached_property
    def widest(self) -> RunConfig:
        """The run with the most workers."""
        return max(self.every, key=lambda run: len(run.blocks()) if run.uses_ray else 0)

    @cached_property
    def ledger(self) -> Ledger:
        """The records of the runs."""
        return Ledger(self.request.results, self.sweep.name, self.request.fresh)

    @cached_property
    def samples(self) -> int:
        """Points that a search will try: no more than there are."""
        return self.space.size(self.request.num_samples) if self.space else 0

    @property
    def searched(self) -> int:
        """Runs that a search will add to the grid."""
        return self.samples * len(self.request.seeds)

    @property
    def count(self) -> int:
        """Runs in all, reused ones included."""
        return self.planned + self.searched

    def describe(self, console: Console) -> None:
        """Print the resolved configuration, the runs and what they will ask for."""
        from fedscale.sweep import duration

        console.print(f"sweep {self.sweep.name} at scale {self.request.scale}")
        search = self.request.search != "grid"
        settings = self.base.flat()
        for key, value in {**settings, **dict.fromkeys(self.sweep.axes, "")}.items():
            if key == "method" and len(self.sweep.methods) > 1:
                continue
            note = ""
            if key in self.sweep.axes:
                value = self.sweep.axes[key].text(search)
                note = "  (searched)" if search else "  (swept)"
            elif key == "seed":
                more = "; then more for each point whose difference is not yet known" * bool(
                    self.seeds
                )
                value, note = ", ".join(map(str, self.request.seeds)), f"  (each run once{more})"
            console.print(f"  {key} = {value}{note}", highlight=False)
        if len(self.sweep.methods) > 1:
            console.print(f"  methods: {', '.join(self.sweep.methods)}", highlight=False)
        cases = {} if search else self.sweep.cases_at(self.request.scale)
        for name, overrides in cases.items():
            changed = ", ".join(f"{k}={v}" for k, v in overrides.items())
            console.print(f"  case {name!r}: {changed}", highlight=False)
        for label, (method, overrides) in self.sweep.references.items():
            changed = "".join(f", {k}={v}" for k, v in overrides.items())
            console.print(f"  reference {label!r}: {method}{changed}", highlight=False)
        share = gpu_share(self.base.gpus_per_worker)
        gpus = "1 or a share of 1 GPU where there are GPUs" if share < 0 else f"{share:g} GPU"
        workers = len(self.widest.blocks()) if self.widest.uses_ray else 1
        bases = self.space.bases.values() if self.space else [self.base]
        rounds = sorted({run.total_steps for run in [*bases, *(run for run, _ in self.grid)]})
        console.print(
            f"runs: {self.count} ({len(self.grid)} of the grid and references, "
            f"{self.searched} searched), {' to '.join(map(str, rounds[:: len(rounds) - 1 or 1]))} "
            "rounds each\n"
            f"each run asks for {workers} worker(s) × {self.base.cpus} CPU and {gpus}; "
            f"Ray at {self.address}; this machine has {sessions.cpu_count()} CPUs",
            highlight=False,
        )
        for note in (*self.notes, *duration.preview(self)):
            console.print(note, highlight=False)
        console.print(f"records would go to {files.shown(self.folder)}", highlight=False)

    def check_storage(self) -> None:
        """Check that records can be written.

        Raises:
            ConfigError: they cannot; says where and why.
        """
        try:
            files.check_writable(self.folder)
        except files.StoreError as error:
            raise ConfigError(f"results={files.shown(self.request.results)}: {error}") from None

    def recorded(self) -> pd.DataFrame:
        """Return the `runs` table; empty where none can be read."""
        try:
            return reading.load(self.folder, "runs")
        except files.StoreError:
            return schemas.SCHEMAS["runs"].empty_table().to_pandas()

    @contextmanager
    def only_writer(self) -> Iterator[None]:
        """Hold the sweep's lock, where there are no locks its mark.

        Raises:
            ConfigError: another sweep has it.
        """
        parts = [part for config in self.every for part in config.parts]
        with fingerprint.running(parts), ExitStack() as stack:
            try:
                stack.enter_context(lock.claimed(self.folder, self._give_way))
            except lock.Claimed as error:
                place = files.shown(self.request.results)
                raise ConfigError(f"results={place}: {error}") from None
            yield

    def _give_way(self) -> None:
        """Stop in order, as Ctrl-C does: another process has taken the folder over."""
        self.ledger.lost = True
        self.reasons["stopped"] = "another sweep writes there now"
        main = threading.main_thread().ident
        if main is not None:
            signal.pthread_kill(main, signal.SIGINT)

    def skip_completed(self, console: Console) -> None:
        """Leave out runs that the records hold completely; gives them the names they have now."""
        if not self.request.fresh:
            self.done = reading.completed(self.request.results, self.sweep.name)
            missing = [config for config, _ in self.grid if config.run_id not in self.done]
            if copied := self.ledger.copy(missing, self.labels):
                place = files.shown(self.request.results)
                console.print(f"{len(copied)} runs are copied from other sweeps in {place}")
            self.done |= copied
        asked, recorded = self.every, self.recorded()
        loading.prefer(self.folder, [config.json_text() for config in asked if config.own_parts])
        reused = len(self.done & self.run_ids)
        if reused:
            console.print(
                f"{reused} of {len(self.run_ids)} runs are complete in "
                f"{files.shown(self.folder)} and are "
                f"reused ({'--fresh' if self.request.typed else 'run(fresh=True)'} repeats them)"
            )
            reused_runs = recorded[recorded["run_id"].isin(self.done & self.run_ids)]
            for line in reuse.older(reused_runs):
                console.print(line)
        complete = [(config, label) for config, label in self.grid if config.run_id in self.done]
        if names := reuse.renamed(complete, recorded):
            rename(self.request.results, self.sweep.name, names)
            console.print(f"{len(names)} of them get the names that they have now")
        self.grid = [(c, label) for c, label in self.grid if c.run_id not in self.done]
        for line in reuse.changed(self.grid, recorded):
            console.print(line)
        for line in reuse.beside(asked, self.sweep.axes, recorded):
            console.print(line)

    def clear(self, console: Console) -> None:
        """Make the grid's runs ready to start: the last thing before they do.

        Only now, with everything checked, records may go: of unfinished runs that cannot go on, and
        with --fresh all.
        """
        runs = [config for config, _ in self.grid]
        if self.request.fresh and self.space is not None:
            runs += [run for point in self.study.replaced for run in self.runs(point)]
            self.study.forget()
        if longer := self.ledger.ready(runs, self.done):
            console.print(f"{longer} runs go on where shorter ones ended")
        self.started |= {run.run_id for run in runs}

    def prepare(self, point: Mapping[str, Any]) -> list[RunConfig]:
        """Make the runs of a search's point ready to start, as the grid's were; return them.

        A point may come again, even while the first of its trials goes on.
        """
        runs, ready = self.runs(point), self.started | self.done
        self.ledger.ready([run for run in runs if run.run_id not in ready], self.done)
        self.started |= {run.run_id for run in runs}
        self.run_ids |= {run.run_id for run in runs}
        return runs

    def runs(self, point: Mapping[str, Any]) -> list[RunConfig]:
        """Return the runs of a search's point, one per seed."""
        assert self.space is not None
        return [self.space.run(point, seed) for seed in self.request.seeds]

    @cached_property
    def study(self) -> Study:
        """The search, begun or taken up.

        Raises:
            OtherSearch: its journal is damaged, or another Optuna made it.
        """
        from fedscale.sweep.search import Study

        space = self.space
        assert space is not None
        about: dict[str, Any] = {
            "metric": self.metric,
            "seeds": list(self.request.seeds),
            **self.base.content(),
        }
        for method, base in list(space.bases.items())[1:]:
            about |= {f"{method}: {key}": value for key, value in base.content().items()}
        # Of parts and data that an axis chooses the names are in the space, not what they hold.
        digests = {
            str(value)
            for run in space.examples()
            for key, value in run.flat().items()
            if key.endswith((".code", ".sha256")) and value
        }
        if chosen := sorted(digests - {*map(str, about.values())}):
            about["chosen"] = chosen
        study = Study(
            self.folder,
            space.distributions(),
            self.sweep.mode,
            self.request.seeds[0],
            about,
            self.request.fresh,
            space.applies,
            self.request.prune,
            self.base.total_steps,
        )
        if study.told:
            self._take_up(study)
        return study

    def _take_up(self, study: Study) -> None:
        """Count the runs of points that have a result, and record an end that a kill left out."""
        runs = self.recorded()
        recorded, unfinished = {*runs["run_id"]}, {*runs.loc[runs["status"] == "running", "run_id"]}
        for number in study.told:
            seeds = 1 if number in study.pruned else None  # of a pruned point the first alone ran
            of_point = {run.run_id for run in self.runs(study.points[number])[:seeds]}
            if number in study.pruned:
                for run_id in of_point & unfinished:
                    where = self.request.results, self.sweep.name
                    store.end(*where, run_id, "pruned", study.why(number))
            self.run_ids |= of_point & recorded  # another search may have removed some
