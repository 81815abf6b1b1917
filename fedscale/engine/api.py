"""What scripts and notebooks call: one run from start to end, in this process or on Ray."""

from __future__ import annotations

import tempfile
import warnings
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from threading import Thread
from typing import TYPE_CHECKING, Any

from fedscale.config import ConfigError, RunConfig, from_json
from fedscale.config.recorded import changed_components
from fedscale.data.catalogue import Dataset
from fedscale.engine import pools
from fedscale.engine.orchestrator import ENDS, RoundOrchestrator, Sink
from fedscale.engine.problems import check, check_data, load_problem
from fedscale.identity import fingerprint
from fedscale.lazy import plain_floats
from fedscale.payload import Facts
from fedscale.placement import capacity, sessions
from fedscale.records import checkpoint, files, packs, provenance, reading, schemas
from fedscale.records.state import PopulationPayload

if TYPE_CHECKING:
    import numpy as np
    import pandas as pd


MOST_CPUS = 8
"""CPUs that a run in this process takes unasked; more hardly help one run."""


@dataclass(frozen=True)
class Run:
    """What a run left: its tables, the payload of all clients after the last round, a summary."""

    rounds: pd.DataFrame
    clients: pd.DataFrame
    clusters: pd.DataFrame
    """Partitions that a run in cycles chose from; empty for the others."""
    payload: Mapping[str, np.ndarray] = field(repr=False)
    """Arrays with a leading axis of M clients."""
    summary: dict[str, Any]
    config: RunConfig = field(repr=False)
    facts: Facts = field(repr=False)
    """What is known of all clients: samples (M,), labels (M, K)."""
    samples: dict[str, Any] = field(default_factory=dict, repr=False)
    """What a network must know of the data; `fedscale.load_model` makes modules of a run."""


class _Session:
    """A RoundOrchestrator in an object that can be a Ray actor."""

    def __init__(
        self, config: RunConfig, problem: tuple[Any], dataset: Dataset, pool: pools.Pool, sink: Sink
    ) -> None:
        self.arguments = config, problem[0], dataset, pool, sink

    def start(self) -> bool:
        """Prepare the run; return whether it is over. (A constructor's error loses its type.)"""
        self.run = RoundOrchestrator(*self.arguments)
        return self.run.done

    def advance(self) -> tuple[dict[str, Any], bool]:
        return self.run.advance(), self.run.done

    def finish(self) -> Run:
        import pandas as pd  # takes a third of a second to load

        run, tables = self.run, self.run.tables
        record = {k: v for k, v in run.run_record.items() if k not in ("config", "reason")}
        frames = {
            name: pd.DataFrame([{"run_id": run.config.run_id, **row} for row in rows])
            for name, rows in tables.items()
        }
        return Run(
            **frames,
            payload={} if run.config.total_steps else run.payload(),
            summary={**record, **run.last()},
            config=run.config,
            facts=run.shares,
            samples=run.machine["samples"],
        )


@plain_floats
def run(
    config: RunConfig,
    workers: int | None = None,
    address: str | None = None,
    results: str | None = None,
    on_measure: Callable[[dict[str, Any]], None] | None = None,
) -> Run:
    """Run one configuration to its end.

    Args:
        config: what to run.
        workers: number of ClientWorkers, in place of `config.workers`; 0 = no Ray.
        address: Ray cluster: "auto" (the default), "local" or "host:port".
        results: folder of this machine or URI of the records; None keeps them in memory.
        on_measure: called with the `rounds` record of each measured round.

    Returns:
        The tables, the final payload (arrays with a leading axis of M clients) and a summary.

    Raises:
        ConfigError: a layout that does not fit the machine; data or weights that are missing.
        Diverged, ClientFailed: with round, client and cause.
        WorkerLost: too many losses of workers in a row.
        NotStarted: workers did not start in time.
        NotConnected: a round's graph cannot be drawn connected.
        StoreError: the records cannot be written.
    """
    if workers is not None or config.own_parts:  # their code may be another one by now
        config = config.replace({} if workers is None else {"workers": workers})
    place = sessions.place(config, address or "auto")
    share = sessions.preflight(config, place)
    with fingerprint.running(config.parts):
        return _run(config, place, share, results, on_measure)


def _run(config: RunConfig, place: str, share: float, results: str | None, on_measure: Any) -> Run:
    Thread(target=sessions.load if config.uses_ray else pools.load).start()  # as data are loaded
    problem = load_problem(config)
    check(config, problem.dataset)
    check_data(config, problem)
    sink = Sink() if results is None else Sink(files.absolute_path(results))
    try:
        if not config.uses_ray:
            cpus = config.cpus_per_worker or min(sessions.cpu_count(), MOST_CPUS)
            pool = pools.InlinePool(cpus, "cuda" if share else "cpu")
            try:
                session = _Session(config, (problem,), problem.dataset, pool, sink)
                result = _walk(lambda method: getattr(session, method)(), on_measure)
                state = PopulationPayload.from_store(pool.workers[0].state)
                return replace(result, payload=state.load())
            finally:
                pool.close()
        else:
            with tempfile.TemporaryDirectory(prefix="fedscale-") as scratch:
                sink = replace(sink, scratch=scratch)
                with sessions.session(place):
                    result = _run_on_ray(config, problem, place, sink, on_measure)
                return _with_saved_payload(result, sink)
    finally:
        if sink.root:
            with suppress(files.StoreError):  # its records stay where they are, and are read there
                packs.pack(sink.root, sink.sweep, [config.run_id], alone=True)


def _with_saved_payload(result: Run, sink: Sink) -> Run:
    """Read the final state from the checkpoint, so that the orchestrator never has to hold it."""
    if not result.config.total_steps:
        return result
    folder = files.join(sink.root or sink.scratch, sink.sweep)
    saved = checkpoint.read(folder, result.config.run_id)
    if saved is None:
        raise files.StoreError(
            f"{files.shown(folder)}: the final checkpoint was deleted; run again"
        )
    return replace(result, payload=PopulationPayload.of(saved.payload).load())


def load_run(folder: str | Path, run_id: str, *, changed: bool = False, **own: Any) -> Run:
    """Return a run of a sweep, as `run` returned it; `load_model` and `save_model` take it.

    Args:
        folder: of the sweep (`results/dfrost_eps`, or a URI).
        run_id: its name in the tables.
        changed: also with a network whose code is another now, but computes the same.
        own: parts of your own that it had, by slot: `backbone="net.py:make"`. Records hold no code.

    Raises:
        ConfigError: no such run, or no round of it was measured; a part of your own is missing, or
            the network's code has changed.
        StoreError: the records cannot be read.
    """
    saved = checkpoint.read(folder, run_id)  # first: tables are never behind it
    tables = {name: reading.load(folder, name, {"run_id": run_id}) for name in schemas.SCHEMAS}
    if not saved or not saved.samples or saved.round not in {*tables["rounds"]["round"]}:
        raise ConfigError(f"{files.shown(folder)}: has no model of a run {run_id!r}")
    record = tables["runs"].to_dict("records")[0]
    config = from_json(record["config"], **own)
    if config.run_id != run_id and (slots := changed_components(config, record["config"])):
        changed_parts = {
            part.slot: f"{part.slot}={part.display_name}"
            for part in config.own_parts
            if part.slot in slots
        }
        text = f"{run_id}: {' and '.join(changed_parts.values()) or 'fedscale'} changed since"
        # Another Python has other names for the same code.
        if (
            "backbone" in changed_parts
            and not changed
            and not provenance.changed(record["versions"])
        ):
            raise ConfigError(
                f"{text}: other code may answer otherwise with the same weights; give the code of "
                "then, or changed=True if it computes the same"
            )
        warnings.warn(f"{text}; its models may answer otherwise", stacklevel=2)
    frames = {
        name: table[[c for c in table if c not in record or c == "run_id"]]
        for name, table in tables.items()
        if name != "runs"
    }
    for name, frame in frames.items():
        if "round" in frame:
            frames[name] = frame[frame["round"] <= saved.round]
    known = [name for name in schemas.SCHEMAS["runs"].names if name not in ("config", "reason")]
    return Run(
        **frames,
        payload=PopulationPayload.of(saved.payload).load(),
        summary={name: record[name] for name in known}
        | frames["rounds"].tail(1).to_dict("records")[0],
        config=config,
        facts=saved.facts,
        samples=dict(saved.samples),
    )


def _run_on_ray(config: RunConfig, problem: Any, place: str, sink: Sink, on_measure: Any) -> Run:
    import ray
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    share = capacity.admit(config, place)
    here = None  # a folder of this machine needs the orchestrator on it
    if "://" not in sink.root:
        here = NodeAffinitySchedulingStrategy(ray.get_runtime_context().get_node_id(), soft=False)
    actor = ray.remote(_Session).options(num_cpus=0, scheduling_strategy=here)
    pool = pools.make(config, share, capacity.GROWTH_S)  # they start while the orchestrator does
    # Inside a tuple a reference stays one: the workers, not the orchestrator, load the weights.
    handed = ray.put(problem.sent(capacity.most_machines(place)))
    session: Any = actor.remote(config, (handed,), problem.labels, pool, sink)

    def call(method: str) -> Any:
        try:
            return ray.get(getattr(session, method).remote())
        except ray.exceptions.RayTaskError as error:
            if isinstance(error.cause, (*ENDS, ConfigError)):
                raise error.cause from None
            raise
        except ray.exceptions.RayError as error:  # the process of the run itself
            raise pools.WorkerLost(pools.first_line(error)) from None

    try:
        return _walk(call, on_measure)
    finally:
        ray.kill(session)
        pool.close()


def _walk(call: Callable[[str], Any], on_measure: Callable[[dict[str, Any]], None] | None) -> Run:
    """Run a session to its end; call: has it do what a method of `_Session` does."""
    over = call("start")
    while not over:
        record, over = call("advance")
        if on_measure is not None:
            on_measure(record)
    result: Run = call("finish")
    return result
