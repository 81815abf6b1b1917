"""RoundOrchestrator: walks a regime's Steps over the workers and commits what they measured.

It holds references to blocks, not tensors: `train` answers with a reference that `mix` passes
on, so Ray runs the graph as blocks become ready. A commit follows each measured round: records
first, then the state from which a new process would go on.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from threading import Thread
from typing import Any

import numpy as np

from fedscale.config import RunConfig
from fedscale.data import partitioning, show
from fedscale.data.catalogue import Dataset
from fedscale.engine import blocks, problems, rows
from fedscale.engine.blocks import Block
from fedscale.engine.errors import ClientFailed, Diverged
from fedscale.engine.pools import NotStarted, Pool, WorkerLost
from fedscale.engine.steps import regime_asked, steps
from fedscale.engine.worker_group import Crew
from fedscale.graphs.topology import NotConnected
from fedscale.lazy import nx
from fedscale.part import Step
from fedscale.records import checkpoint, files, provenance, reading, schemas, store
from fedscale.records.files import StoreError
from fedscale.records.keys import RUNS

WINDOW = 4
"""Rounds in flight before the orchestrator waits for the oldest."""

ENDS = (Diverged, ClientFailed, WorkerLost, NotStarted, StoreError, NotConnected)
"""What ends a run with a reason that its user can act on."""


@dataclass(frozen=True)
class Sink:
    """Where a run's records go: `<root>/<sweep>/…`; root "" keeps them in memory only."""

    root: str = ""
    sweep: str = RUNS
    label: str = ""


class RoundOrchestrator:
    """One run, round by round; a plain class, made a Ray actor by `run` and by Tune's trial."""

    def __init__(
        self,
        run: RunConfig,
        problem: Any,
        dataset: Dataset,
        pool: Pool,
        sink: Sink = Sink(),
        resume: bool = False,
    ) -> None:
        """Prepare a run.

        Args:
            run: the run.
            problem: the Problem, or a reference to it, handed to the workers as it is.
            dataset: the Problem's dataset (its labels decide the partition).
            pool: the workers, one per block of `run.blocks()`.
            sink: where records go.
            resume: go on from the last committed round if there is one.

        Raises:
            Diverged, ClientFailed: as `advance`.
        """
        self.config, self.pool, self.sink = run, pool, sink
        self.layout = run.blocks()
        self.machine: dict[str, Any] = dict.fromkeys(("device", "threads", "precision"))
        self.past: dict[str, Any] = {"start": provenance.now(), "seconds": 0.0, "notes": []}
        self.since = time.perf_counter()
        self.tables: dict[str, list[dict[str, Any]]] = {
            table: [] for table in schemas.SCHEMAS if table != "runs"
        }
        self.committed = 0
        self.saved: Block | None = None
        """All clients' payload at the last commit; None before the first."""
        self.observer: Any = None
        self.warnings: list[str] = []
        if run.graph is not None:
            Thread(target=getattr, args=(nx, "Graph")).start()  # loads it as images are prepared
        with self._recorded():
            self._divide(problem, dataset)
            setups = self.crew.guarded(lambda: self.crew.all("setup", self.crew.setups))
            self.machine = setups[0]
            self.warnings += rows.warned(setups, self.warnings)
            if len({setup["precision"] for setup in setups}) > 1:
                text = "workers compute at different precisions: set precision=float32 or bfloat16"
                self.warnings.append(text)
            if resume:
                self._go_on()
            self.crew.guarded(self._plan)
            self._rewind()
        self._tick()
        self._record("running")
        if sink.root and self.tables["clusters"]:
            where = (sink.root, sink.sweep, run.run_id)
            store.write_rows(*where, "clusters", self.tables["clusters"])
        if self.done:
            self._record("completed")

    def _divide(self, problem: Any, dataset: Dataset) -> None:
        """Give every client its share of the training images."""
        run, train = self.config, dataset.train
        self.parts, self.facts = problems.shared_out(run, dataset)
        homes = partitioning.home_domains(self.parts, train.domains)
        self.homes = [dataset.domains[home] if home >= 0 else "" for home in homes]
        self.shares = dict(self.facts)
        self.crew = Crew(
            self.pool,
            [
                (run, problem, clients, [self.parts[c] for c in clients], self.shares)
                for clients in self.layout
            ],
        )
        self.warnings += [
            f"{part.as_setting}: called for one client at a time, which is slower"
            for part in run.parts
            if not part.batched
        ]
        self.warnings += show.remarks(run.data, dataset, self.facts["samples"])

    def _go_on(self) -> None:
        """Take up an earlier process's state, if there is one and it was computed as here."""
        saved = checkpoint.resumable(self.sink.root, self.sink.sweep, self.config.run_id)
        if saved is None:
            return
        if saved.round >= self.config.total_steps:
            self.machine["precision"] = saved.past["precision"]
        elif other := self.crew.differs(saved, self.machine["precision"]):
            self.warnings.append(other)
            store.forget(self.sink.root, self.sink.sweep, self.config.run_id)
            return
        self.committed, self.saved = saved.round, saved.payload
        self.past |= saved.past
        if changed := provenance.changed(saved.past.get("versions", provenance.versions())):
            self.past["notes"] = [*self.past["notes"], f"begun by other versions: {changed}"]
        self.warnings += self.past["notes"]

    def _rewind(self) -> None:
        """Go to the state after the last commit."""
        if self.saved is None:
            self.blocks = self.crew.ask("initial", [() for _ in self.layout])
        else:
            self.blocks = [
                {key: value[c.start : c.stop] for key, value in self.saved.items()}
                for c in self.layout
            ]
        self.watched: dict[int, tuple[Any, list[Any]]] = {}
        look = self._look if self.config.regime.survey_each_step else None
        self.steps = steps(self.config, self.facts, self.committed + 1, look)

    def _look(self) -> dict[str, np.ndarray]:
        return self._surveyed(self.crew.ask("survey", [(block,) for block in self.blocks]))

    def _again(self) -> dict[str, Any]:
        """Advance from the last commit, whatever was in flight before."""
        self._rewind()
        return self._advance()

    def _plan(self) -> None:
        """Let the regime see the clients before round 1, and group them."""
        run, regime = self.config, self.config.regime
        facts = dict(self.facts)
        if regime.needs_survey(run):
            first = self.crew.ask("initial", [() for _ in self.layout])
            facts |= self._surveyed(self.crew.ask("survey", [(block,) for block in first]))
        with regime_asked(run, "before round 1"):
            groups = regime.groups(run, facts)
            if groups is not None:
                facts["cluster"] = groups.places(run.data.clients)
        if groups is not None:
            self.tables["clusters"] = groups.rows
            self.warnings += groups.warnings
        self.facts = facts
        if run.diagnostics:
            self.observer = regime.observer(run, facts, groups)

    def _surveyed(self, answers: list[Any]) -> dict[str, np.ndarray]:
        surveys = [self.pool.get(answer) for answer in answers]
        return {key: np.concatenate([survey[key] for survey in surveys]) for key in surveys[0]}

    @property
    def done(self) -> bool:
        """Whether the last round is committed."""
        return self.committed >= self.config.total_steps

    def advance(self) -> dict[str, Any]:
        """Run up to the next measured round, commit it and return its `rounds` record.

        Raises:
            Diverged: a client's loss or payload is no longer finite; recorded as `diverged`.
            ClientFailed: a client's work raised; recorded as `failed` with its reason.
        """
        self.since = time.perf_counter()
        with self._recorded():
            if self.done:
                raise RuntimeError(f"the run is over: round {self.committed}")
            record = self.crew.guarded(self._advance, self._again)
        self._tick()
        if self.done:
            self._record("completed")
        return record

    def _tick(self) -> None:
        """Count the seconds that the run took so far, in all processes."""
        now = time.perf_counter()
        self.past["seconds"] += now - self.since
        self.since = now

    @contextmanager
    def _recorded(self) -> Iterator[None]:
        """Record what ends the run before it is raised; without workers it can only wait."""
        try:
            yield
        except NotStarted:
            raise
        except Diverged as error:
            self._record("diverged", str(error))
            raise
        except Exception as error:
            self._record("failed", f"{type(error).__name__}: {error}")
            raise

    def _advance(self) -> dict[str, Any]:
        in_flight: deque[tuple[Step, list[Any], list[Any]]] = deque()
        records: list[dict[str, Any]] = []
        for step in self.steps:
            in_flight.append((step, *self._submit(step)))
            while len(in_flight) > (0 if step.measure else WINDOW):
                records.append(self._collect(*in_flight.popleft()))
            if step.measure:
                return self._commit(step, records)
        raise RuntimeError(f"the run is over: round {self.committed} of {self.config.total_steps}")

    def _submit(self, step: Step) -> tuple[list[Any], list[Any]]:
        """Start a round's training and mixing; return the references of their statistics."""
        previous = self.blocks
        trained, train_stats = previous, [None for _ in self.layout]
        if step.train or step.describe:
            answers = self.crew.ask("train", [(step, b) for b in previous], returns=2)
            trained = [block for block, _ in answers]
            train_stats = [stats for _, stats in answers]
        needed = [
            [
                bool(step.weights[mine.start : mine.stop, c.start : c.stop].any())
                for c in self.layout
            ]
            for mine in self.layout
        ]
        sent = previous if step.order == "combine" else trained
        arguments = [
            (step, *own, *(block if use else None for block, use in zip(sent, row, strict=True)))
            for *own, row in zip(previous, trained, needed, strict=True)
        ]
        answers = self.crew.ask("mix", arguments, returns=2)
        self.blocks = [block for block, _ in answers]
        if self.observer is not None:
            everyone = (*previous, *self.blocks)
            watched = self.pool.call(0, "watch", self.observer.watch, step, *everyone)
            asked = [(block,) for block in previous] if self.observer.surveys(step) else []
            self.watched[step.round] = watched, self.crew.ask("survey", asked)
        if self.config.serves and step.round == self.config.total_steps:
            served = self.pool.call(0, "serve", step, *trained)
            self.blocks = self.crew.ask("adopt", [(block, served) for block in self.blocks])
        return train_stats, [stats for _, stats in answers]

    def _collect(self, step: Step, train_stats: list[Any], mix_stats: list[Any]) -> dict[str, Any]:
        """Wait for a round and return its record, not yet measured."""
        trained = [self.pool.get(s) for s in train_stats if s is not None]
        row = rows.of_step(step, trained, [self.pool.get(s) for s in mix_stats])
        if self.observer is not None:
            watched, surveyed = self.watched.pop(step.round)
            facts = self._surveyed(surveyed) if surveyed else None
            row |= self.observer.columns(step, self.pool.get(watched), row["rho"], facts)
        return row

    def _commit(self, step: Step, records: list[dict[str, Any]]) -> dict[str, Any]:
        """Measure, write the records since the last commit, then the state."""
        everyone = [tuple(self.blocks) if i == 0 else () for i in range(len(self.layout))]
        reports = self.crew.all(
            "measure",
            [(step.round, b, *rest) for b, rest in zip(self.blocks, everyone, strict=True)],
        )
        self.warnings += rows.warned(reports, self.warnings, records)
        tables = rows.of_commit(step, records, reports, self.homes, self.parts)
        safe = self.payload()
        for table, new in tables.items():
            self.tables[table] += new
        if self.sink.root:
            where = (self.sink.root, self.sink.sweep, self.config.run_id)
            for table, new in tables.items():
                store.write_rows(*where, table, new)
            self._tick()
            here = {"precision": self.machine["precision"], "versions": provenance.versions()}
            past = self.past | here
            about = self.machine["samples"], self.shares
            checkpoint.write(*where, checkpoint.Saved(step.round, safe, past, *about))
        self.committed, self.saved, self.crew.losses = step.round, safe, 0
        return records[-1]

    def last(self) -> dict[str, Any]:
        """Return the `rounds` record of the last committed round (of an earlier process, maybe).

        A run of no rounds gives its chosen partition's `clusters` record.
        """
        if not self.config.total_steps:
            return next(row for row in self.tables["clusters"] if row["chosen"])
        if self.tables["rounds"]:
            return self.tables["rounds"][-1]
        folder = files.join(self.sink.root, self.sink.sweep)
        table = reading.load(folder, "rounds", {"run_id": self.config.run_id})
        return dict(table.iloc[-1])

    def payload(self) -> Block:
        """Return the payload of all M clients, each array with a leading axis of length M."""
        return blocks.join(self.layout, [self.pool.get(block) for block in self.blocks])

    def _record(self, status: str, reason: str = "") -> None:
        self.run_record = {
            "run_id": self.config.run_id,
            "method": self.config.method,
            "label": self.sink.label,
            "seed": self.config.seed,
            "config": self.config.json_text(),
            "status": status,
            "reason": reason,
            "warnings": "; ".join(self.warnings),
            "steps": self.config.total_steps,
            "versions": provenance.versions(),
            "revision": provenance.revision(),
            "device": self.machine["device"],
            "threads": self.machine["threads"],
            "precision": self.machine["precision"],
            "start": self.past["start"],
            "seconds": self.past["seconds"],
        }
        if self.sink.root:
            store.write_run(self.sink.root, self.sink.sweep, self.run_record)
