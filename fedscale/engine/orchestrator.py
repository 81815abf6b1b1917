"""The orchestrator, which runs the training rounds on the workers and saves the results.

It passes Ray references between workers and never holds the state of all clients. After each
evaluated round, it writes the metrics first and then the checkpoint.

The constructor calls `_partition`, `_set_up_workers` and `_start`. Each call of `advance` then
trains up to an evaluation (`_advance`) and saves its results (`_commit`). If a worker is lost,
`_restore` returns to the last saved round. A round is committed once its results are saved.
"""

from __future__ import annotations

import math
import socket
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from itertools import islice
from typing import Any, cast

import numpy as np

from fedscale.algorithms.runtime.effort import Effort, condition_warnings
from fedscale.config import RunConfig
from fedscale.config.early_stopping import Best
from fedscale.config.exits import exit_as_error
from fedscale.core.keys import RUNS
from fedscale.core.part import has_custom_hook, overrides_hook
from fedscale.core.steps.step import Step
from fedscale.data import show
from fedscale.data.catalogue import Dataset
from fedscale.data.checks.unused_samples import unused_sample_warnings
from fedscale.data.partition import partitioning
from fedscale.data.partition.client_names import MAX_SAVED_NAMES, with_names
from fedscale.data.partition.client_splits import client_names
from fedscale.data.partition.split_checks import achieved_split_warnings
from fedscale.data.sampling import epoch_lengths
from fedscale.engine import blocks, extension, privacy_budget, problems, rows, scheduling
from fedscale.engine.checkpointing import Checkpointer
from fedscale.engine.client_actors import InlinePool, Pool, WorkerLostError, WorkerStartError
from fedscale.engine.errors import (
    ClientFailedError,
    DenseLayoutError,
    DivergedError,
    RunStoppedError,
)
from fedscale.engine.evaluation.evaluation_reports import PopulationReport, WorkerReport
from fedscale.engine.evaluation.stopping import (
    START_EXCLUDED,
    best_round_warnings,
    reason_to_exclude_start,
    split_warnings,
    start_row,
)
from fedscale.engine.footprint import dense_reason, footprint
from fedscale.engine.history import (
    History,
    HistoryUpdate,
    list_ignored_conditions,
    new_history,
    record_effort,
    recorded_effort,
    saved_history,
)
from fedscale.engine.rounds.execution import PendingStep, StepExecutor
from fedscale.engine.rounds.simulation import TimedExecutor
from fedscale.engine.rounds.steps import protocol_error_context, steps
from fedscale.engine.warm_start import privacy_history
from fedscale.engine.worker_group import WorkerGroup
from fedscale.local.poisson import uses_dp_sgd
from fedscale.regimes.graphs.rounds import topology_warnings
from fedscale.regimes.graphs.topology import NotConnectedError
from fedscale.regimes.timing.clocks import timing_warnings
from fedscale.regimes.timing.devices import effective_devices
from fedscale.regimes.timing.fleet import SimulationError
from fedscale.store import warning_kinds
from fedscale.store.answers import write_answers
from fedscale.store.checkpoints import checkpoint, trained_samples
from fedscale.store.checkpoints.state import PopulationPayload
from fedscale.store.history import provenance
from fedscale.store.io import files
from fedscale.store.io.files import StoreError
from fedscale.store.live_progress import LiveProgress, ProgressWriter
from fedscale.store.parquet import reading, schemas
from fedscale.store.parquet.attempt import Attempt
from fedscale.tasks.measures import BEST_ROUND, VALIDATION_VALUE

WINDOW = 4
"""The number of submitted rounds after which the orchestrator waits for the oldest."""
DENSE_WARNING_BYTES = 2**27
"""A run that processes all clients at once warns if their state and mixing weights exceed this."""

RUN_ERRORS = (
    DivergedError,
    ClientFailedError,
    WorkerLostError,
    WorkerStartError,
    StoreError,
    NotConnectedError,
    SimulationError,
)
"""The errors that end a run with a message that the user can act on."""

_Tables = dict[str, list[dict[str, Any]]]


@dataclass(frozen=True)
class Sink:
    """Where a run writes its results.

    Attributes:
        root: the results folder; "" keeps the results in memory only.
        sweep: the subfolder.
        label: the run's name in tables and figures.
        scratch: a temporary folder for checkpoints if there is no `root`.
        outdated_attempt: if the run replaces stored results, the ID of their last attempt.
    """

    root: str = ""
    sweep: str = RUNS
    label: str = ""
    scratch: str = ""
    outdated_attempt: str | None = None


class RoundOrchestrator:
    """Coordinates the workers through one run's training, evaluation and checkpointing.

    In sweeps and in runs with Ray workers, the orchestrator itself runs in a Ray actor.
    """

    def __init__(
        self,
        run: RunConfig,
        problem: Any,
        dataset: Dataset,
        pool: Pool,
        sink: Sink = Sink(),
        resume: bool = False,
    ) -> None:
        """Partition the data, set up the workers and initialize or restore their state.

        Args:
            run: the configuration.
            problem: the dataset and pretrained weights for the workers, or a Ray reference to them.
            dataset: the dataset to partition; only its labels are used.
            pool: the workers, each of which stores a range of clients.
            sink: where to write the results.
            resume: whether to continue from an existing checkpoint.

        Raises:
            ConfigError: the run does not fit into the workers' memory.
            DivergedError, ClientFailedError: a client's computation diverged or failed.
        """
        self.config = run
        self.pool = pool
        self.sink = sink
        self.layout = run.blocks()  # For each worker, the range of clients whose state it stores
        # This describes the first worker's hardware for the `runs` table. The values stay None
        # until `_set_up_workers` replaces the dict.
        self.machine: dict[str, Any] = dict.fromkeys(("device", "threads", "precision"))
        self.past = new_history(dense_reason(run))
        self.since = time.perf_counter()  # The history counts the seconds up to this moment.
        # For each result table, the rows that have been recorded since the run started or resumed.
        self.tables: dict[str, list[dict[str, Any]]] = {
            table: [] for table in schemas.SCHEMAS if table != "runs"
        }
        self.committed = 0  # The last round whose results have been recorded
        self._latest_rows: list[dict[str, Any]] = []  # The rounds of the latest call of `_advance`
        # This is the pattern of file paths by which a data folder was read, such as {label}/*. It
        # is only copied to the `runs` table.
        self.data_layout = dataset.layout
        self._images_sha256 = dataset._images_sha256
        self.warnings: list[str] = []
        self.client_names: list[str] = []  # This stays empty if the clients have only numbers.
        self.location = (sink.root or sink.scratch, sink.sweep, run.run_id)
        self.machines: list[dict[str, Any]] = []
        self.is_stop_requested: Callable[[], bool] = lambda: False  # It is asked before each round.
        self._progress = ProgressWriter(files.join(sink.root, sink.sweep), run.run_id)
        self._custom_code = extension.CustomCodeWatcher(run)
        self._begin_attempt(resume)

        with self._record_failure():
            # This sets the attributes that describe the clients.
            self._custom_code.call(self._partition, dataset)
            self._set_up_workers(problem)  # This sets `self.workers`.
            # `_start` sets `self.executor`, which runs rounds on the workers, and `self.steps`,
            # which yields the plan of each round.
            self._with_recovery(self._start, retry=self._start)
        self._count_seconds()
        self._record("running")  # This writes the run's status to the `runs` table.
        if self.tables["clusters"]:  # `_start` has clustered the clients.
            self._attempt.write_rows("clusters", self.tables["clusters"])
        if self.done:  # The run has no rounds, or has resumed after its last one.
            self._complete()

    def _begin_attempt(self, resume: bool) -> None:
        """Start writing to files of its own, which no earlier orchestrator of the run can alter."""
        sink = self.sink
        run_id = self.config.run_id
        self._attempt = Attempt(sink.root, sink.sweep, run_id, resume, after=sink.outdated_attempt)
        self.checkpoints = Checkpointer(self.pool, self.layout, self.location, self._attempt.id)

    @property
    def _history(self) -> History:
        """The facts about the run so far that a checkpoint stores."""
        return self.past

    @property
    def _client_partition(self) -> partitioning.Partition:
        """The indices of each client's training samples."""
        return self.parts

    @property
    def _sample_counts(self) -> dict[str, np.ndarray]:
        """Each client's number of "samples", and its count of each of the "labels"."""
        return self.shares

    def _partition(self, dataset: Dataset) -> None:
        """Partition the training data and choose the clients to evaluate."""
        run = self.config
        partition, counts = problems.partition_data(run, dataset)
        self.parts = partition
        # The counts are kept twice, because `_form_clusters` may add further measurements to
        # `client_stats`, with which the communication protocol plans.
        self.client_stats = counts
        self.shares = dict(counts)
        self.client_names = client_names(run.data, dataset, partition)
        self.evaluated = problems.evaluated_clients(run)  # an array of client IDs
        self.client_columns = self._describe_clients(dataset)
        self._add_initial_warnings(dataset)
        # These are the simulated devices of the clients, not those on which the workers compute.
        self.devices = None
        if run.devices:
            self.devices = effective_devices(run)._for_dataset(run, dataset)

    def _describe_clients(self, dataset: Dataset) -> list[dict[str, Any]]:
        """Return the columns of each evaluated client that are the same in every round."""
        # A domain is a source dataset. A client without samples gets the domain index -1.
        domains = partitioning.majority_domains(
            self._client_partition[self.evaluated], dataset.train.domains
        )
        descriptions = []
        for client, domain in zip(self.evaluated.tolist(), domains, strict=True):
            name = self.client_names[client] if self.client_names else ""
            descriptions.append(
                {
                    "client": client,
                    "client_name": name or None,
                    "domain": dataset.domains[domain] if domain >= 0 else "",
                    "samples": int(self.client_stats["samples"][client]),
                }
            )
        return descriptions

    def _add_initial_warnings(self, dataset: Dataset) -> None:
        """Add the warnings that follow from the configuration and the partition."""
        run = self.config
        self.warnings += show.partition_warnings(run.data, dataset, self.client_stats["samples"])
        self.warnings += achieved_split_warnings(run.data, dataset, self._client_partition)
        self.warnings += unused_sample_warnings(
            run.data, dataset, self._client_partition, run.seed, run.personalized
        )
        self.warnings += [with_names(text, self.client_names) for text in topology_warnings(run)]
        self.warnings += timing_warnings(run)
        self.warnings += split_warnings(run, self._client_partition)
        for component in run.parts:
            self.warnings += component._warnings(run, dataset)

    def _set_up_workers(self, problem: Any) -> None:
        """Have each worker build the model, and collect the workers' descriptions and warnings."""
        setups = [
            (self.config, problem, owned, self._client_partition, self._sample_counts)
            for owned in self.layout
        ]
        self.workers = WorkerGroup(self.pool, setups)
        # `all` calls the named method of every worker, each with its own arguments. `guarded`
        # replaces any worker that dies meanwhile, and then retries.
        self.machines = self.workers.guarded(lambda: self.workers.all("setup", setups))
        # Each worker has returned a dict that describes its hardware, its warnings and the dataset.
        self.machine = self.machines[0]
        if 0 < len(self.client_names) <= MAX_SAVED_NAMES:
            # Every checkpoint stores the dataset's description, so the names are added to it.
            self._dataset_description["client_names"] = self.client_names
        self._fresh_seed: int | None = None
        if self.config.privacy or self.config.warm_start:
            trainings, self._fresh_seed = self.workers.guarded(
                lambda: self.pool.get(self.pool.call(0, privacy_budget.describe_privacy))
            )
            self._dataset_description[privacy_history.ENTRY] = privacy_history.to_entry(trainings)
        self.warnings += rows.new_warnings(self.machines, self.warnings)
        if len({machine["precision"] for machine in self.machines}) > 1:
            self._warn("workers compute at different precisions; set precision=float32 or bfloat16")

    @property
    def _dataset_description(self) -> dict[str, Any]:
        """The dataset's metadata, such as its class names, as the first worker has reported it."""
        description: dict[str, Any] = self.machine["samples"]
        return description

    def _warn(self, *texts: str) -> None:
        self.warnings += [text for text in texts if text not in self.warnings]

    def _with_recovery[Result](
        self, work: Callable[[], Result], retry: Callable[[], Result]
    ) -> Result:
        """Call `work` and return its result, falling back to `retry` after a recoverable error."""
        try:
            # The first recoverable error is the death of a worker. `guarded` handles it by
            # replacing the worker and calling `retry`, several times if needed.
            return self._custom_code.call(self.workers.guarded, work, retry)
        except DenseLayoutError as error:
            # The second recoverable error comes from a custom hook that got a group of clients, but
            # needs all of them at once. `retry` calls `_create_executor`, which reads the reason
            # that is stored here and makes the run dense.
            self._history["dense"] = str(error)
        return self._custom_code.call(self.workers.guarded, retry)

    def _start(self) -> None:
        """Give the workers their initial state, or that of the checkpoint if the run resumes."""
        saved = self.checkpoints.latest() if self._attempt.resumes else None
        if self._attempt.resumes and saved is None:  # The checkpoint has just been deleted.
            self._begin_attempt(resume=False)
        if saved and (why_dense := saved_history(saved).get("dense")):
            self._history["dense"] = why_dense
        self._create_executor()
        if saved:
            saved = self._accept_checkpoint(saved)  # None if the run must restart instead
        self._form_clusters()
        self._restore(saved)
        if self.sink.root and not saved:
            self._record_for_warm_starts()
        if self._history.pop("ends_shorter_run", False) and self.config.data.eval_size:
            self._evaluate_again()

    def _evaluate_again(self) -> None:
        """Score a shorter run's last round on `data.eval_size` samples, like any other round."""
        row = {"round": self.committed, "loss": None, "gradient_samples": None}
        reports, overall_metrics = self._evaluate(self.committed, [row])
        del row["loss"], row["gradient_samples"]  # The stored values of training stay.
        self._attempt.amend_last_round("rounds", [row])
        metric_name = overall_metrics["measure"]
        client_rows = rows.client_rows(self.committed, reports, metric_name, self.client_columns)
        self._attempt.amend_last_round("clients", client_rows)

    def _record_for_warm_starts(self) -> None:
        """Add to the history what a later run must know if it starts from this one's weights."""
        run = self.config
        builds_models = bool(run.algorithm and run.algorithm._evaluates_separately)
        replaces_weights = any(overrides_hook(part, "eval_parameters") for part in run.parts)
        self._history["evaluates_other_models"] = builds_models or replaces_weights
        if run.total_steps and not run.privacy:  # The hashes would reveal the private samples.
            samples = self.pool.get(self.pool.call(0, "_trained_samples"))
            folder = files.join(self.sink.root, self.sink.sweep)
            self._history.update(cast(HistoryUpdate, trained_samples.write(folder, samples)))

    def _create_executor(self) -> None:
        """Check that the run fits in memory, and create the executor, which submits its rounds."""
        run = self.config
        why_dense = self._history["dense"]
        is_dense = bool(why_dense)
        # Every worker prepares the initial model and returns the sizes of one client's state.
        self.sizes = self.workers.all("probe", [(is_dense,)] * len(self.layout))[0]
        memory_estimate = footprint(run, self.sizes, is_dense)
        if is_dense:
            text = f"{why_dense}, so every round processes all {run.data.clients:,} clients at once"
            memory_estimate = replace(memory_estimate, advice=f"{text}; {memory_estimate.advice}")
            mixing_row_bytes = 8 * run.data.clients  # One float64 weight per sender
            if run.data.clients * (self.sizes.total + mixing_row_bytes) > DENSE_WARNING_BYTES:
                self._warn(f"{text}; see cohort_aware in docs/reference/scaling.md")
        memory_estimate.check_machines(self.machines)  # Raises ConfigError if the run is too large.

        # `TimedExecutor` also simulates the time that the rounds take on the clients' devices.
        executor_class = StepExecutor if run.devices is None else TimedExecutor
        self.executor = executor_class(
            run,
            self.pool,
            samples=self._sample_counts["samples"],
            epoch_lengths=epoch_lengths(self._sample_counts),
            chunk=scheduling.chunk_size(self.sizes.total),  # the number of clients in a group
            dense=is_dense,
        )

    def _accept_checkpoint(self, saved: checkpoint.Checkpoint) -> checkpoint.Checkpoint | None:
        """Restore the run's history from a compatible checkpoint and return the checkpoint.

        If the checkpoint has a different precision or model shapes, begin another attempt and
        return None. This can happen under the same run ID when an installed package or a file that
        custom code reads has changed.
        """
        payload = PopulationPayload.of(saved.payload)  # all clients' saved tensors, by name
        saved = replace(saved, payload=payload)
        history = saved_history(saved)
        is_complete = saved.round >= history.get("last_round", self.config.total_steps)
        if is_complete:  # Nothing is left to compute, so nothing can conflict.
            self.machine["precision"] = history["precision"]
        elif conflict := self._checkpoint_conflict(history["precision"], payload):
            self._warn(conflict)
            self._begin_attempt(resume=False)
            return None

        self.committed = saved.round
        # Adopt the saved history, except for "dense", for which the executor is already set up.
        history["dense"] = self._history["dense"]
        if self._custom_code.is_active:
            history.setdefault("extension_obstacle", extension.UNOBSERVED)
        self._history.update(history)
        saved_versions = history.get("versions", provenance.versions())
        if changed := provenance.changed_versions(saved_versions):
            note = f"{provenance.OTHER_VERSIONS}: {changed}"
            self._history["notes"] = [*self._history["notes"], note]
        self._warn(*self._history["notes"])
        return saved

    def _checkpoint_conflict(self, saved_precision: str, payload: PopulationPayload) -> str:
        """Return the warning that says why the run cannot continue from a checkpoint, or ""."""
        precision = self.machine["precision"]
        if saved_precision != precision:
            return (
                f"the checkpoint used {saved_precision}, so the run restarted in {precision} "
                f"(precision={self.config.precision})"
            )
        # `payload.shared` has every tensor, with a leading client axis of length 1.
        saved_shapes = {name: value.shape[1:] for name, value in payload.shared.items()}
        if mismatch := blocks.describe_shape_mismatch(self.sizes.shapes, saved_shapes):
            return f"the checkpoint has a different model, so the run restarted ({mismatch})"
        return ""

    def _form_clusters(self) -> None:
        """Group the clients into clusters before training, if the protocol uses clusters.

        Any measurements that the clustering needs, such as the clients' gradients, are collected
        first.
        """
        run = self.config
        protocol = run.regime
        client_stats = dict(self._sample_counts)
        if protocol.needs_survey(run):  # The protocol wants measurements from every client.
            self.checkpoints.restore(None)  # None gives the workers their initial state.
            client_stats |= self.executor.collect_client_stats()
        with protocol_error_context(run, "before round 1"):
            clusters = protocol.groups(run, client_stats)  # None if it does not use clusters
            if clusters is not None:
                # `places` gives the index of each client's cluster.
                client_stats["cluster"] = clusters.places(run.data.clients)
        if clusters is not None:
            self.tables["clusters"] = clusters.rows
            self._warn(*clusters.warnings)
        self.client_stats = client_stats
        # The observer computes the protocol's convergence diagnostics.
        self.observer = protocol.observer(run, client_stats, clusters) if run.diagnostics else None

    def _restore(self, saved: checkpoint.Checkpoint | None) -> None:
        """Restore the workers' state to the last round whose results were recorded.

        That round is `self.committed`. If it is 10 and the checkpoint `saved` is from round 8, for
        example, the workers load the checkpoint and repeat the rounds 9 and 10.
        """
        # A checkpoint from after `self.committed` would skip rounds whose results are missing.
        # The workers then start from their initial state, as they do without a checkpoint.
        if saved and saved.round > self.committed:
            saved = None
        restored_round = saved.round if saved else 0
        # An attack may change the training data in some rounds, so the workers get this round's.
        self.executor._enter_round(max(1, restored_round))
        self.checkpoints.restore(saved)
        self.executor.observer = self.observer

        self.clock = None  # Only a run that simulates the time on the clients' devices has a clock.
        if isinstance(self.executor, TimedExecutor):
            self.executor.restore(self.client_stats, saved, self.devices)
            self.clock = self.executor.clock
        self._replay_after(restored_round)

    def _replay_after(self, restored_round: int) -> None:
        """Plan the rounds after `restored_round`, and repeat those that are already recorded."""
        # `steps` yields the protocol's plan (a `Step`) for each remaining round. Before each plan,
        # it calls the function `look`, if there is one, to get new measurements from the clients.
        # Some protocols need these, for example to sample the clients with the highest losses.
        needs_measurements = self.config.regime.survey_each_step
        run = self.config
        clock = self.clock
        if self._fresh_seed is not None and run.privacy and run.privacy.is_central(run):
            # Central privacy needs fresh cohorts too. Its clock never changes a round's plan.
            run = run.model_copy(update={"seed": self._fresh_seed})
            clock = None
        self.steps = steps(
            run,
            self.client_stats,
            start=restored_round + 1,
            look=self.executor.collect_client_stats if needs_measurements else None,
            clock=clock,
        )
        # The results of the repeated rounds are discarded, because they are already recorded.
        for step in islice(self.steps, self.committed - restored_round):
            self.executor.collect(self.executor.submit(step))

    @property
    def last_round(self) -> int:
        """The run's final round: the planned one, unless its time or patience has run out."""
        return int(self._history.get("last_round", self.config.total_steps))

    @property
    def done(self) -> bool:
        """Whether the final round has been evaluated and its results recorded."""
        return self.committed >= self.last_round

    def advance(self) -> dict[str, Any]:
        """Train until the next evaluation, save the results and return that round's metrics.

        Raises:
            DivergedError: a client's loss or model is not finite; the status becomes `diverged`.
                Once early stopping has a best round, the run completes with that round instead.
            ClientFailedError: a worker raised an exception; the status becomes `failed`.
            RunStoppedError: `is_stop_requested` has returned True; the status becomes `stopped`.
        """
        self.since = time.perf_counter()
        with self._record_failure():
            try:
                last_row = self._with_recovery(self._advance, retry=self._restore_and_advance)
            except DivergedError as error:
                if not self.committed or math.isnan(self._best.value):
                    self._save_unevaluated_rounds()
                    raise
                self._name_clients(error)
                self._warn(f"early_stopping: training diverged after the best round ({error})")
                self._history["last_round"] = self.committed
                last_row = self.last()
            finally:
                self._progress.pause()
        self._count_seconds()
        if self.done:
            self._complete()
        return last_row

    def _save_unevaluated_rounds(self) -> None:
        """Save the rounds between the last evaluation and a divergence, which show how it began."""
        unsaved = [row for row in self._latest_rows if row["round"] > self.committed]
        if unsaved:
            self._attempt.write_rows("rounds", unsaved)

    @property
    def _best(self) -> Best:
        """The best round of early stopping so far. Its value is NaN if there is none."""
        return self._history.get("best", Best())

    def _complete(self) -> None:
        if "best" in self._history:
            self._warn(*best_round_warnings(self._best))
        with self._record_failure():
            self.checkpoints._finalize()
        self._record("completed")

    def _restore_and_advance(self) -> dict[str, Any]:
        """Return to the last recorded round after a recoverable error, and train from there."""
        self._create_executor()
        self._restore(self.checkpoints.latest() if self.committed else None)
        return self._advance()

    def _advance(self) -> dict[str, Any]:
        """Run the rounds up to the next evaluation, and return the last one's metrics."""
        start_tables = {} if self.committed else self._evaluate_start()
        in_flight: deque[PendingStep] = deque()
        round_rows = self._latest_rows = []
        # `submit` starts a round on the workers, and `collect` waits for it and returns its row of
        # the `rounds` table. Up to `window` rounds may be running when the next one is submitted.
        # A worker in this process trains during `submit`, so it gains nothing from a window.
        window = 0 if self._plans_from_results() or isinstance(self.pool, InlinePool) else WINDOW
        for step in self.steps:
            if self.is_stop_requested():
                round_rows += map(self._collect, in_flight)  # The next run gets idle workers.
                raise RunStoppedError(f"`fedscale runs stop` ended it after round {step.round - 1}")
            in_flight.append(self.executor.submit(step))
            is_evaluated = step.measure
            max_in_flight = 0 if is_evaluated else window  # An evaluation waits for all rounds.
            while len(in_flight) > max_in_flight:
                round_rows.append(self._collect(in_flight.popleft()))
            if is_evaluated or (self.clock and self.clock.out_of_time):
                return self._commit(step, round_rows, start_tables)
        raise RuntimeError(
            f"the run has already ended at round {self.committed}"
            "; start a run with more rounds to train longer"
        )

    def _collect(self, pending: PendingStep) -> dict[str, Any]:
        """Wait for a round, publish the run's progress, and return the round's row."""
        row = self.executor.collect(pending)
        if self.sink.root:
            self._progress.update(LiveProgress(row["round"], row["loss"]))
        return row

    def _evaluate_start(self) -> _Tables:
        """Make a warm start's model the first best round of early stopping, and return its rows."""
        run = self.config
        if not (run.warm_start and run.early_stopping):
            return {}
        self._history.pop("best", None)  # An interrupted attempt may have left it.
        row = start_row(run)
        reason = reason_to_exclude_start(run)
        if not reason:
            try:
                history_update = self._validate(row)
                reports, overall_metrics = self._evaluate(0, [row])
            except (ClientFailedError, DivergedError) as error:
                # A method may evaluate its models with state that only its first round creates.
                reason = f"the method cannot evaluate it ({error})"
        if reason:
            note = START_EXCLUDED.format(reason)
            self._history["notes"] = [*self._history["notes"], note]
            self._warn(note)
            return {}
        if self.sink.root or self.sink.scratch:
            self._save_checkpoint(0, history_update, is_best=True)
        self._history.update(history_update)
        clients = rows.client_rows(0, reports, overall_metrics["measure"], self.client_columns)
        return {"rounds": [row], "clients": [client | {BEST_ROUND: 0} for client in clients]}

    def _plans_from_results(self) -> bool:
        """Return whether a round must have ended before the next one can be planned."""
        algorithm = self.config.algorithm
        # An algorithm's `select` hook chooses the clients of each round.
        has_select_hook = algorithm is not None and algorithm._selects
        return bool(self.config.regime.survey_each_step or self.clock or has_select_hook)

    def _commit(
        self, step: Step, round_rows: list[dict[str, Any]], start_tables: _Tables
    ) -> dict[str, Any]:
        """Evaluate the models, save the metrics of all unsaved rounds, then save a checkpoint.

        `round_rows` has a row of the `rounds` table for each unsaved round. The last is that of
        `step`; it receives the evaluation's metrics and is returned. `start_tables` has the unsaved
        rows of round 0, which are kept only if that round can still become the run's result.
        """
        last_row = round_rows[-1]
        is_out_of_time = bool(self.clock and self.clock.out_of_time)

        # 1. Decide whether the run ends here. `history_update` is added to the history in step 4.
        history_update: HistoryUpdate = {"last_round": step.round} if is_out_of_time else {}
        history_update |= self._validate(last_row)  # Early stopping may add further entries.
        best_round = history_update["best"].round if "best" in history_update else None
        ends_early = "last_round" in history_update
        is_last = ends_early or step.round == self.config.total_steps

        # 2. Evaluate the models. The workers may use only a subset of the test data, but use all of
        # it in the planned last round. A run that is out of simulated time needs that full
        # evaluation now, so it passes the number of that round in place of the current one.
        round_for_workers = self.config.total_steps if is_out_of_time else step.round
        reports, overall_metrics = self._evaluate(round_for_workers, round_rows)
        self._note_conditions(round_rows, is_last)
        metric_name = overall_metrics["measure"]  # such as "accuracy"
        client_rows = rows.client_rows(step.round, reports, metric_name, self.client_columns)
        if best_round is not None:
            client_rows = [row | {BEST_ROUND: best_round} for row in client_rows]
        history_update |= self._add_privacy_budget(round_rows, client_rows)
        if is_last:
            for component in self.config.parts:
                self._warn(*component._final_warnings(self.config, client_rows))

        # 3. Save the metrics, and then the checkpoint.
        new_tables = {"rounds": round_rows, "clients": client_rows}
        if best_round == 0:
            for table, start_rows in start_tables.items():
                new_tables[table] = start_rows + new_tables[table]
        if self.sink.root:
            for table, new_rows in new_tables.items():
                self._attempt.write_rows(table, new_rows)
            # These are the texts that a language model has generated.
            write_answers(*self.location, [dict(report) for report in reports], self._attempt.id)
        if self.sink.root or self.sink.scratch:
            self._save_checkpoint(step.round, history_update, is_best=best_round == step.round)

        # 4. Count the rounds as recorded. This comes last, because the rounds are repeated if a
        # worker dies while the checkpoint is saved.
        for table, new_rows in new_tables.items():
            self.tables[table] += new_rows
        self._history.update(history_update)
        self.committed = step.round
        # A run fails if it loses too many workers between two checkpoints, so their count restarts.
        self.workers.losses = 0
        return last_row

    def _evaluate(
        self, round: int, round_rows: list[dict[str, Any]]
    ) -> tuple[list[WorkerReport], PopulationReport]:
        """Evaluate the models, and add a summary of the metrics to the last of `round_rows`.

        Return each worker's report of per-client metrics, and the metrics of all clients together,
        such as the averaged model's score.
        """
        last_row = round_rows[-1]
        reports, overall_metrics = self.executor.evaluate(round, self.evaluated)
        # `new_warnings` returns the workers' warnings, plus one if the training loss has exploded.
        self.warnings += rows.new_warnings([*reports, overall_metrics], self.warnings, round_rows)
        last_row |= rows.finetuning_columns(reports, last_row)  # the cost of any fine-tuning
        logged = {column for row in round_rows for column in row}
        last_row |= rows.evaluation_columns(reports, overall_metrics, logged)
        may_be_result = round in (self.config.total_steps, last_row.get(BEST_ROUND))
        if may_be_result:
            task = self.config.task
            names = task.measures.split() if has_custom_hook(task, "pooled_measures") else []
            names += self.config.metric.columns if self.config.metric else ()
            self._warn(*rows.undefined_site_warnings(reports, names))
        return reports, overall_metrics

    def _add_privacy_budget(
        self, round_rows: list[dict[str, Any]], client_rows: list[dict[str, Any]]
    ) -> HistoryUpdate:
        """Write the largest ε of any client to the rows, and return any entry for the history."""
        if uses_dp_sgd(self.config):
            privacy_budget.add_sample_level_budget(self.pool, round_rows, client_rows)
        if self.config.privacy is not None:
            return {}
        earlier = self._history.get("logged_epsilon")
        largest = privacy_budget.accumulate_logged_budget(earlier, round_rows, client_rows)
        if largest is None:
            return {}
        self._warn(privacy_budget.UNVERIFIED)
        return {"logged_epsilon": largest}

    def _save_checkpoint(self, round: int, history_update: HistoryUpdate, is_best: bool) -> None:
        """Save the workers' state, together with the history plus `history_update`."""
        is_final = round == history_update.get("last_round", self.config.total_steps)
        if self.sink.root and self._custom_code.is_active:
            self._note_extension_obstacle(is_final)
        self._count_seconds()
        history = self._history.copy()
        history["precision"] = self.machine["precision"]
        history["versions"] = provenance.versions()
        history.update(history_update)
        simulation = self.executor.state() if isinstance(self.executor, TimedExecutor) else {}
        self.checkpoints.save(
            round,
            past=history,
            samples=self._dataset_description,
            client_stats=self._sample_counts,
            simulation=simulation,
            is_best=is_best,
            is_final=is_final,
        )

    def _note_extension_obstacle(self, is_final: bool) -> None:
        """Record in the history whether custom code keeps a longer run from continuing this one."""
        workers = range(len(self.layout))
        answers = [self.pool.call(index, extension.obstacle_on, is_final) for index in workers]
        obstacles = [
            self._history.get("extension_obstacle", ""),
            self._custom_code.obstacle(is_final),
            *map(self.pool.get, answers),
        ]
        self._history["extension_obstacle"] = next(filter(None, obstacles), "")

    def _validate(self, last_row: dict[str, Any]) -> HistoryUpdate:
        """Validate the models for early stopping, and add the result to the round's row `last_row`.

        Return the new entries of the history.
        """
        stopping = self.config.early_stopping
        if stopping is None:
            return {}
        round = last_row["round"]
        value, loss = self.executor._validation_means(round, self.evaluated)
        if math.isnan(value):
            self._warn(f"early_stopping.monitor={stopping.monitor} was undefined in some rounds")
        best = stopping._updated(self.config, self._best, round, value, loss)
        last_row |= {VALIDATION_VALUE: value, BEST_ROUND: best.round}
        stops = stopping._stops(best)  # True once the patience has run out
        last_round = round if stops else self.config.total_steps
        # The workers evaluate the best and the last round in full, so they must know both.
        self.workers.all("_note_stopping", [(best.round, last_round)] * len(self.layout))
        if stops:
            return {"best": best, "last_round": round}
        return {"best": best}

    def _note_conditions(self, round_rows: list[dict[str, Any]], is_last: bool) -> None:
        """Record in the history whether local training has followed the run's training settings.

        The last round (`is_last`) warns about the settings that were not followed.
        """
        # This column is None in rounds whose local training is absent or was not observed.
        if all(row["trained_weights"] is None for row in round_rows):
            return
        # The executor has what the workers have observed since the run was started or resumed.
        effort = Effort.total([recorded_effort(self._history), self.executor.effort])
        record_effort(self._history, effort)
        if is_last and self._history["has_trained"] and self.config.algorithm is not None:
            self._warn(*condition_warnings(self.config, effort))

    def _count_seconds(self) -> None:
        """Add the time since the last call to the run's total duration."""
        now = time.perf_counter()
        self._history["seconds"] += now - self.since
        self.since = now

    @contextmanager
    def _record_failure(self) -> Iterator[None]:
        """Record the status `diverged`, `stopped` or `failed` if the block raises, and re-raise.

        If workers could not start, the status is left unchanged.
        """
        try:
            with exit_as_error(ClientFailedError):
                yield
        except WorkerStartError:
            raise
        except RunStoppedError as error:
            self._record("stopped", str(error))
            raise
        except DivergedError as error:
            self._name_clients(error)
            self._record("diverged", str(error))
            raise
        except Exception as error:
            self._name_clients(error)
            self._record("failed", f"{type(error).__name__}: {error}")
            raise

    def _name_clients(self, error: Exception) -> None:
        """Add the clients' names to an error's message, because workers know only their numbers."""
        mentions_clients = isinstance(error, DivergedError | ClientFailedError | SimulationError)
        if self.client_names and mentions_clients:
            error.args = (with_names(str(error), self.client_names),)

    def last(self) -> dict[str, Any]:
        """Return the metrics of the latest round, or of the best one once early stopping is done.

        A run with `rounds=0` does not train, so the result describes its client clustering instead.
        """
        if not self.config.total_steps:
            # The table has a row for each clustering that was tried, one of which was chosen.
            return next(row for row in self.tables["clusters"] if row["chosen"])
        round = self.committed
        if self.done and "best" in self._history:
            round = self._best.round
        for row in reversed(self.tables["rounds"]):
            if row["round"] == round:
                return row
        # The round was recorded before the run resumed.
        folder = files.join(self.sink.root, self.sink.sweep)
        table = reading.load(folder, "rounds", {"run_id": self.config.run_id, "round": round})
        return dict(table.iloc[-1])

    def payload(self) -> Mapping[str, np.ndarray]:
        """Return a copy of all clients' parameters and state, with one array row per client."""
        return self.checkpoints.payload().load()

    def _record(self, status: str, reason: str = "") -> None:
        """Record the run's status, by updating its row of the `runs` table."""
        hosts = dict.fromkeys(machine["host"] for machine in self.machines)
        self.run_record = {
            "run_id": self.config.run_id,
            "method": self.config.method,
            "label": self.sink.label,
            "seed": self.config.seed,
            "config": self.config.json_text(),
            "status": status,
            "reason": reason,
            "warnings": "; ".join(self.warnings),
            warning_kinds.COLUMN: warning_kinds.to_text(self.warnings),
            "ignored_conditions": list_ignored_conditions(self.config, self._history),
            "data_layout": self.data_layout,
            "images_sha256": self._images_sha256,
            "steps": self.last_round,
            "versions": provenance.versions(),
            "revision": provenance.revision(),
            "device": self.machine["device"],
            "host": ",".join(hosts) or socket.gethostname(),
            "threads": self.machine["threads"],
            "precision": self.machine["precision"],
            "start": self._history["start"],
            "seconds": self._history["seconds"],
        }
        self._attempt.write_record(self.run_record)
        if status != "running":
            self._progress.close()
