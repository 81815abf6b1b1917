"""The Python entry point that executes a single run, and the result that it returns.

`run` loads the `Problem` (the dataset and pretrained weights) and creates a pool of workers. A
`_Session` then drives the orchestrator, which runs the rounds. The session lives in this process
(`_run_inline`) or in a Ray actor (`_run_on_ray`), and `_drive_session` advances it in both cases.

The session returns a `Run` with the result tables. The clients' final parameters and state (the
payload) are added afterwards, from the in-process worker or from the run's checkpoint.
"""

from __future__ import annotations

import logging
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

import numpy as np

from fedscale.algorithms.runtime.entries import CLIENT, SERVER
from fedscale.cluster import capacity, sessions
from fedscale.cluster.deaths import take_last_output
from fedscale.cluster.node_check import enter_folder
from fedscale.cluster.stacks import ActorProcess, this_process
from fedscale.cluster.unattended import NO_TERMINAL, OutputCapture
from fedscale.config import ConfigError, RunConfig
from fedscale.config.other_pythons import stored_hashes
from fedscale.config.recording import recording
from fedscale.config.rerun import rerun_advice
from fedscale.config.secret_settings import secrets_note
from fedscale.config.subsets import log_note, log_subset, message_writer
from fedscale.core.lazy import with_float32_default
from fedscale.core.payload import ClientStats
from fedscale.data.catalogue import Dataset
from fedscale.data.custom.loading import omit_reported
from fedscale.engine import client_actors
from fedscale.engine.errors import ClientFailedError
from fedscale.engine.orchestrator import RUN_ERRORS, RoundOrchestrator, Sink
from fedscale.engine.preflight import check_model
from fedscale.engine.problems import Problem, check_partition, load_problem
from fedscale.identity import fingerprint
from fedscale.store.checkpoints import checkpoint
from fedscale.store.checkpoints.state import PopulationPayload
from fedscale.store.io import files
from fedscale.store.parquet import packs

if TYPE_CHECKING:
    import pandas as pd

log = logging.getLogger(__name__)

MAX_DEFAULT_CPUS = 8
"""The most CPUs that an in-process run uses by default; more hardly speed it up."""


_OnMeasure = Callable[[dict[str, Any]], None] | None


@dataclass(frozen=True)
class Run:
    """The result of a run: metric tables, the clients' final parameters and state, and a summary.

    With early stopping, the parameters, state and summary are those of the best round.

    Examples:
        >>> import fedscale as fs
        >>> small = {"data.name": "synthetic", "backbone.name": "linear", "data.clients": 4}
        >>> run = fs.run(fs.preset("fedavg", rounds=2, **small))
        >>> run.rounds["round"].tolist(), len(run.payload["head.weight"])
        ([1, 2], 4)
    """

    rounds: pd.DataFrame
    """One row of metrics per round."""
    clients: pd.DataFrame
    """One row of metrics per client and evaluation."""
    clusters: pd.DataFrame
    """The candidate clusterings of a clustered protocol such as SSD-FL; otherwise empty."""
    payload: Mapping[str, np.ndarray] = field(repr=False)
    """The final parameters and state, as arrays with a leading axis of M clients.

    With `weight_averaging`, the evaluated value of the tensor NAME is `kept.<average>.NAME`.
    """
    summary: dict[str, Any]
    config: RunConfig = field(repr=False)
    """The run's configuration."""
    client_stats: ClientStats = field(repr=False)
    """The clients' sample counts `samples` (M,) and label counts `labels` (M, K)."""
    samples: dict[str, Any] = field(default_factory=dict, repr=False)
    """The description of the dataset that `fedscale.load_model` needs to rebuild the model."""

    def client_state(self, client: int) -> dict[Any, Any]:
        """Return the final `client.state` of an `Algorithm` for the ID `client`."""
        return self._state(CLIENT, client)

    def server_state(self, client: int = 0) -> dict[Any, Any]:
        """Return the final `server.state` of an `Algorithm`; without a server, that of `client`."""
        return self._state(SERVER, client)

    def _state(self, name: str, client: int) -> dict[Any, Any]:
        """Decode the state dictionary that the payload entry `name` stores for one client."""
        from fedscale.algorithms.runtime.values import decode  # This imports torch.

        if name not in self.payload or not 0 <= client < self.config.data.clients:
            raise ConfigError(
                f"client={client}: the run has no such state; use a run of an fs.Algorithm, and "
                f"an ID from 0 to {self.config.data.clients - 1}"
            )
        # A small payload is a plain dictionary. A large one may have a `store`, from which one
        # client's row can be read without creating the rows of all other clients.
        store = getattr(self.payload, "store", None)
        row = store.read(np.array([client]), [name])[name] if store else self.payload[name][client]
        return dict(decode(row, {}, "cpu"))


@with_float32_default
def run(
    config: RunConfig,
    workers: int | None = None,
    address: str | None = None,
    results: str | None = None,
    on_measure: Callable[[dict[str, Any]], None] | None = None,
) -> Run:
    """Train and evaluate one configuration.

    Each of the run's warnings is logged once, and is also kept in `summary["warnings"]`.
    Warnings from reading a dataset are logged only once per process.

    Args:
        config: the configuration, usually from `preset`.
        workers: the number of Ray workers, overriding `config.workers`; 0 runs in this process.
        address: the Ray cluster: "auto" (the default), "local" or "host:port".
        results: a local folder or URI for the results; None keeps them in memory.
        on_measure: a callback that receives the `rounds` row of each evaluated round.

    Returns:
        The result tables, the final state of all clients, and a summary.

    Raises:
        ConfigError: the run does not fit the machine, or its data or weights are missing.
        DivergedError, ClientFailedError: training failed; the message names round and client.
        WorkerLostError: too many workers were lost in a row.
        WorkerStartError: the workers did not start in time.
        NotConnectedError: no connected graph could be sampled for a round.
        StoreError: the results cannot be written.

    Examples:
        >>> import fedscale as fs
        >>> small = {"data.name": "synthetic", "backbone.name": "linear", "data.clients": 4}
        >>> fs.run(fs.preset("fedavg", rounds=2, **small)).summary["status"]
        'completed'
    """
    # The run's ID includes hashes of the code of custom components (`own_parts`), which may have
    # been edited since `config` was created. `replace` builds a new configuration and hashes the
    # code again, so it is called for such a run even if there is nothing to override.
    folder = "" if results is None else files.join(files.absolute_path(results), Sink.sweep)
    with stored_hashes(folder) if folder else nullcontext():
        if workers is not None:
            config = config.replace({"workers": workers})
        elif config.own_parts:
            config = config.replace({})
    cluster_address = sessions.resolve_for_run(config, address or "auto")
    # `preflight` checks that this machine has enough CPUs and GPUs. It returns the number of GPUs
    # that the run uses if it trains in this process.
    gpu_share = sessions.preflight(config, cluster_address)
    # Pinning keeps the hashes of custom code, and thus the run's ID, fixed until the run ends.
    with fingerprint.pin_fingerprints(config.parts):
        return _run(config, cluster_address, gpu_share, results, on_measure)


def _run(
    config: RunConfig, address: str, gpu_share: float, results: str | None, on_measure: _OnMeasure
) -> Run:
    """Load and check the data and the model, then train in this process or on Ray."""
    # These functions import Ray and PyTorch faster than the code that first needs them would.
    if config.uses_ray:
        sessions.import_ray()
    else:
        client_actors.import_worker()
    problem = load_problem(config)
    check_partition(config, problem.dataset)
    # A `Sink` says where results are written. Its `root` is the results folder, or "" to keep them
    # in memory. Checkpoints then go to its temporary folder `scratch`, if it has one.
    sink = Sink() if results is None else Sink(files.absolute_path(results))
    inline_pool = _check_model_and_make_inline_pool(config, problem, gpu_share)
    log_subset(config.data, problem.dataset)  # This reports if only part of the dataset is used.
    log_note(secrets_note([config]))
    with _saving(config, sink):
        if inline_pool is not None:  # The run has no Ray workers.
            return _run_inline(config, problem, inline_pool, sink, on_measure)
        with tempfile.TemporaryDirectory(prefix="fedscale-") as scratch:
            # Ray workers return their state through a checkpoint, which needs a folder even if the
            # results are kept in memory.
            sink = replace(sink, scratch=scratch)
            with sessions.session(address):  # This starts Ray or connects to the cluster.
                result = _run_on_ray(config, problem, address, sink, on_measure)
            return _with_saved_payload(result, sink)


@contextmanager
def _saving(config: RunConfig, sink: Sink) -> Iterator[None]:
    """If the results are saved, record the run's command and code, and finally pack its files."""
    if not sink.root:
        yield
        return
    with recording(files.join(sink.root, sink.sweep), [config], lambda: [config.run_id]):
        try:
            yield
        finally:
            with suppress(files.StoreError):  # If this fails, the original files remain readable.
                packs.pack(sink.root, sink.sweep, [config.run_id], alone=True)


def _check_model_and_make_inline_pool(
    config: RunConfig, problem: Problem, gpu_share: float
) -> client_actors.InlinePool | None:
    """Check the model, and return an in-process pool that reuses it; None if the run uses Ray."""
    learner = check_model(config, problem)
    if config.uses_ray:
        return None
    cpus = config.cpus_per_worker or min(sessions.cpu_count(), MAX_DEFAULT_CPUS)
    pool = client_actors.InlinePool(cpus, "cuda" if gpu_share else "cpu")
    pool.workers[0].reuse_learner(config, learner)
    return pool


def _run_inline(
    config: RunConfig,
    problem: Problem,
    pool: client_actors.InlinePool,
    sink: Sink,
    on_measure: _OnMeasure,
) -> Run:
    """Train in this process, and return the result with the clients' final parameters and state."""
    with ExitStack() as stack:
        stack.callback(pool.close)
        if config.early_stopping:  # Only a checkpoint keeps the models of the best round.
            scratch = stack.enter_context(tempfile.TemporaryDirectory(prefix="fedscale-"))
            sink = replace(sink, scratch=scratch)
        session = _Session(config, (problem,), problem.dataset, pool, sink)
        result = _drive_session(lambda method: getattr(session, method)(), on_measure)
        if config.early_stopping:
            return _with_saved_payload(result, sink)
        # The pool's only worker holds the parameters and state of all clients.
        state = PopulationPayload.from_store(pool.workers[0].saved_state)
        return replace(result, payload=state.load())


def _run_on_ray(
    config: RunConfig, problem: Problem, address: str, sink: Sink, on_measure: _OnMeasure
) -> Run:
    """Train on Ray, and return the result without the trained parameters and state."""
    import ray
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    # `admit` waits until the cluster has room for the workers, and returns the GPUs per worker.
    gpu_share = capacity.admit(config, address)
    strategy = None
    if "://" not in sink.root:  # The orchestrator must run on this node to write to a local folder.
        this_node = ray.get_runtime_context().get_node_id()
        strategy = NodeAffinitySchedulingStrategy(this_node, soft=False)
    actor = ray.remote(_Session).options(num_cpus=0, scheduling_strategy=strategy)
    # The workers start in the background. The pool waits up to `GROWTH_S` seconds for the
    # replacement of a lost worker, since the cluster may have to start a new node.
    pool = client_actors.make_pool(config, gpu_share, capacity.GROWTH_S)
    # If the cluster may have several nodes, `sent` includes the contents of files on this machine.
    problem_ref = ray.put(problem.sent(capacity.max_node_count(address)))
    # `problem.labels` is the dataset without its inputs, which suffices to partition it.
    session: Any = actor.remote(config, (problem_ref,), problem.labels, pool, sink)
    process = session.process.remote()

    def call(method: str) -> Any:
        """Call a method of the actor, unwrap its errors, and print its output in this process."""
        try:
            return ray.get(session.captured.remote(method))
        except ray.exceptions.RayTaskError as error:
            # Custom code has asked for a terminal, which a Ray process does not have.
            if NO_TERMINAL in str(error.cause):
                raise ClientFailedError(f"{error.cause}; {rerun_advice(config)}") from None
            if isinstance(error.cause, (*RUN_ERRORS, ConfigError)):
                raise error.cause from None
            raise
        except ray.exceptions.RayError as error:  # The orchestrator's process died.
            last_output = ""
            with suppress(ray.exceptions.RayError):  # It may have died while it started.
                (last_output,) = take_last_output([ray.get(process)])
            print(last_output, end="", flush=True)
            cause = client_actors.summarize_ray_error(error, last_output)
            raise client_actors.WorkerLostError(f"the run's process died with {cause}") from None
        finally:
            # After Ctrl-C the actor is still training, so a request for its output would block.
            if sys.exc_info()[0] is not KeyboardInterrupt:
                with suppress(ray.exceptions.RayError):
                    print(ray.get(session.output.remote()), end="", flush=True)

    try:
        return _drive_session(call, on_measure)
    finally:
        ray.kill(session)
        pool.close()


def _with_saved_payload(result: Run, sink: Sink) -> Run:
    """Return `result` with the clients' final parameters and state loaded from the checkpoint."""
    if not result.config.total_steps:  # Without rounds, `_Session.finish` has added the payload.
        return result
    folder = files.join(sink.root or sink.scratch, sink.sweep)
    saved = checkpoint.read(folder, result.config.run_id)
    if saved is None:
        raise files.StoreError(
            f"{files.display_path(folder)}: the final checkpoint was deleted; run again to "
            "recreate the trained models"
        )
    # `saved.result()` is the best round's checkpoint under early stopping, and otherwise `saved`.
    return replace(result, payload=PopulationPayload.of(saved.result().payload).load())


def _drive_session(call: Callable[[str], Any], on_measure: _OnMeasure) -> Run:
    """Start a run and train it from one evaluation to the next until it is complete.

    `call` invokes a `_Session` method by name, either directly or on a Ray actor.
    """
    done = call("start")
    _log_warnings(call("take_warnings"))
    reported_round = 0
    while not done:
        record, done = call("advance")
        _log_warnings(call("take_warnings"))
        # A run that diverges under early stopping ends with an earlier round.
        if on_measure is not None and record["round"] > reported_round:
            reported_round = record["round"]
            on_measure(record)
    result: Run = call("finish")
    return result


def _log_warnings(warnings: list[str]) -> None:
    write = message_writer(default=log.warning)
    # `omit_reported` drops the warnings that were logged while the dataset was read.
    for text in filter(None, map(omit_reported, warnings)):
        write(f"warning: {text}")


class _Session:
    """A wrapper that starts, advances and finishes one run, in this process or as a Ray actor."""

    def __init__(
        self,
        config: RunConfig,
        problem: tuple[Any],
        dataset: Dataset,
        pool: client_actors.Pool,
        sink: Sink,
    ) -> None:
        self.config = config
        # The tuple holds the `Problem` or a Ray object reference to it. Ray would fetch a reference
        # that is passed directly, but only the workers need the samples and weights.
        (self.problem,) = problem
        self.dataset = dataset
        self.pool = pool
        output_file = ""
        if isinstance(
            pool, client_actors.RayPool
        ):  # This is an actor, which may run on another node.
            enter_folder(pool._folder)
            output_file = this_process().output_file
        self.sink = sink
        self.capture = OutputCapture(output_file)
        self.taken_warnings: set[str] = set()

    def process(self) -> ActorProcess:
        """Return the process of this Ray actor."""
        return this_process()

    def captured(self, method: str) -> Any:
        """Call a method of this Ray actor and capture what it prints."""
        with self.capture.active():
            return getattr(self, method)()

    def output(self) -> str:
        """Return what this Ray actor and the run's workers have printed since the last call."""
        return self.pool.output() + self.capture.take()

    def start(self) -> bool:
        """Set up the run's workers and return whether there are no rounds left to train.

        Setup happens here because Ray hides the type of an exception that `__init__` raises.
        """
        self.orchestrator = RoundOrchestrator(
            self.config, self.problem, self.dataset, self.pool, self.sink
        )
        return self.orchestrator.done

    def advance(self) -> tuple[dict[str, Any], bool]:
        """Train until the next evaluation; return its metrics, and whether the run has ended."""
        record = self.orchestrator.advance()
        return record, self.orchestrator.done

    def take_warnings(self) -> list[str]:
        """Return the run's warnings that no earlier call has returned."""
        warnings = dict.fromkeys(self.orchestrator.warnings)
        new_warnings = [text for text in warnings if text not in self.taken_warnings]
        self.taken_warnings.update(new_warnings)
        return new_warnings

    def finish(self) -> Run:
        """Return the result. The caller adds the clients' state if the run has trained."""
        import pandas as pd  # The import takes a third of a second.

        orchestrator = self.orchestrator
        config = orchestrator.config
        # `run_record` is the run's row of the `runs` table. The summary omits its serialized
        # configuration and its reason for a failure.
        record = {
            column: value
            for column, value in orchestrator.run_record.items()
            if column not in ("config", "reason")
        }
        # These are the tables `rounds`, `clients` and `clusters`.
        frames = {
            name: pd.DataFrame([{"run_id": config.run_id, **row} for row in rows])
            for name, rows in orchestrator.tables.items()
        }
        return Run(
            **frames,
            # A run without rounds has no checkpoint from which the caller could read its state.
            payload={} if config.total_steps else orchestrator.payload(),
            summary=record | orchestrator.last(),  # `last` returns the final round's metrics.
            config=config,
            client_stats=orchestrator._sample_counts,
            samples=orchestrator._dataset_description,
        )
