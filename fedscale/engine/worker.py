"""The worker, which stores a range of clients and runs their training, aggregation and testing.

The orchestrator, the process that directs a run, calls a worker's methods by name. This includes
several private methods that have no caller in this file. The methods are arranged in sections, in
the order in which a run needs them: starting, checkpoints, rounds and evaluation.

The worker mainly holds state. Each kind of protocol, such as server-based training or gossip, has
functions that receive the worker and run a round with its `trainer` and `aggregate` methods.
"""

from __future__ import annotations

import shutil
import socket
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

import numpy as np
import torch

from fedscale.algorithms.runtime import backward
from fedscale.algorithms.runtime.entries import WEIGHTS
from fedscale.config import RunConfig
from fedscale.core import machine
from fedscale.core.part import overrides_hook
from fedscale.core.payload import ClientStats, Payload
from fedscale.core.steps.step import Step
from fedscale.data.checks.run_overlap import overlap_warnings
from fedscale.data.partition.partitioning import Partition
from fedscale.data.sampling import EPOCH_LENGTH
from fedscale.engine import blocks, devices
from fedscale.engine.algorithm import batched_training
from fedscale.engine.algorithm.client_updates import ClientUpdates
from fedscale.engine.algorithm.custom_aggregation import aggregate_updates
from fedscale.engine.algorithm.initial_state import initial_state
from fedscale.engine.algorithm.live_mixing import LiveMixing
from fedscale.engine.algorithm.live_nodes import LiveNodes, Parcel
from fedscale.engine.algorithm.live_training import LiveTraining
from fedscale.engine.algorithm.runner import AlgorithmRunner, Inbox
from fedscale.engine.checkpointing import Inventory
from fedscale.engine.context import NO_STEP, RunContext
from fedscale.engine.device_store import DeviceStore
from fedscale.engine.errors import error_context
from fedscale.engine.evaluation.deployment import ModelReader, model_entries
from fedscale.engine.evaluation.evaluation_reports import PopulationReport, WorkerReport
from fedscale.engine.evaluation.evaluator import Evaluator, Summary
from fedscale.engine.evaluation.validation import Validator
from fedscale.engine.evaluation.weight_averaging import add_round, check_fixed_sizes
from fedscale.engine.footprint import PayloadSizes, spills
from fedscale.engine.hooks.calls import call_hook, seed_hook
from fedscale.engine.initialization import InitialState
from fedscale.engine.problems import Problem, describe_dataset, learner_key, precision_of
from fedscale.engine.rounds.aggregation import aggregate
from fedscale.engine.rounds.exchange import Exchange
from fedscale.engine.rounds.local_result import LocalResult
from fedscale.engine.rounds.training import LocalTrainer
from fedscale.engine.rows import StageReport
from fedscale.engine.warm_start.inherited_weights import describe_source, with_inherited_weights
from fedscale.engine.warm_start.leakage import LeakCheck, trained_samples
from fedscale.local.clients import MOMENTS
from fedscale.local.epochs import tiny_batch_warnings
from fedscale.local.prefetching import Prefetcher
from fedscale.models import memory, passes
from fedscale.models.learner import Learner
from fedscale.store.checkpoints import weight_averages
from fedscale.store.checkpoints.state import Block, ClientStore, Rows, as_rows, assemble
from fedscale.store.checkpoints.trained_samples import TrainedSamples
from fedscale.updates.transform import transforms


class ClientWorker:
    """Simulates a range of clients on one CPU or GPU, in this process or inside a Ray actor.

    Every worker has a copy of the state that all clients share, such as the global model, and the
    individual state of its own clients. State is passed around in two forms:

    - A `Block` is {tensor name: array}. An array has one row per client, or one row that all share.
    - `Rows` is {tensor name: (client IDs, array)}, and so also says whose rows the array holds.
    """

    context: RunContext
    """The current run's configuration, model and data, and this worker's range of clients."""
    state: DeviceStore
    """The current parameters and algorithm state of the worker's clients.

    `state.shared` is a block with a single row. A client has these values, except for the tensors
    for which the store holds an individual row.
    """
    outbox: DeviceStore
    """The state that the clients offer to their neighbours in a gossip round; otherwise empty.

    The gossip protocol's training function, in the module `gossip`, fills it.
    """

    def __init__(self, threads: int = 1, device: str = "cpu") -> None:
        """Create a worker on `device` with `threads` CPU threads.

        A worker that only checks or loads a saved model passes `threads=0`. It then leaves the
        thread count and the memory settings of its process alone.
        """
        self._trains = bool(threads)
        if self._trains:
            passes.use_threads(threads)
        self.threads = threads if device == "cpu" else 1
        self.prefetcher = Prefetcher(threads)
        devices.configure_process(device)
        self.device = device
        # `setup` sets this for the run. The worker pool applies it to each later call of a method.
        self.uses_tf32 = False

        # The learner computes the model's outputs and gradients. `key` holds the settings from
        # which it was built. A later run with an equal key reuses it and the preprocessed test set.
        self.learner: Any = None
        self.key: tuple[Any, ...] | None = None
        self.test_inputs: Any = None
        # This describes the clients' state before round 1. `probe` sets it, and `reset` uses it.
        self.initial: InitialState | None = None

        # In gossip, training and aggregation are separate calls to functions of `gossip`. The
        # training call sets the next two attributes, and the later calls of that round read them.
        # `step` is the plan of the round: who trains, and with which weights models are averaged.
        self.step = NO_STEP
        # `sent` maps the name of each tensor in a message to its name in `outbox`. The two names
        # are equal unless, for example, compression sends an estimate in place of the tensor.
        self.sent: dict[str, str] = {}

        # With `weight_averaging`, this has the averages of the models in `state` over the rounds.
        self.averages = DeviceStore(range(0))

        # A GPU's only worker keeps its upload here from `train_cohort` until `update_server`.
        self.upload: Any = None

        # An `Algorithm` is a method written in plain PyTorch. If the run has one, this object calls
        # its hooks. Otherwise, the run's components train and aggregate many clients at once.
        self.algorithm: AlgorithmRunner | None = None
        # These are the clients of a gossip `Algorithm`, if they stay on the device during a round.
        self.nodes: LiveNodes | None = None

        # Early stopping reports these rounds through `_note_stopping`. Until then, they are 0.
        self._best_round = 0
        self._last_round = 0

    # Starting a run. The orchestrator calls `setup`, `probe` and `reset`, in this order.

    def reuse_learner(self, run: RunConfig, learner: Learner) -> None:
        """Keep a learner that was built for `run` on the CPU, so that `setup` need not build it."""
        if self.device == "cpu" and isinstance(learner, Learner):
            self.key = learner_key(run, precision_of(run, "cpu"))
            self.learner = learner

    def setup(
        self,
        run: RunConfig,
        problem: Problem,
        clients: range,
        rows: Sequence[np.ndarray],
        client_stats: ClientStats,
    ) -> dict[str, Any]:
        """Build the model of a run, or reuse that of the previous run.

        Args:
            run: the configuration.
            problem: the data and the frozen weights.
            clients: the clients whose individual state this worker stores.
            rows: for each of the run's M clients, the indices of its samples in the training set.
            client_stats: the sample counts (M,) and label counts (M, classes).

        Returns:
            The device, threads, precision, warnings, data description, and the host's capacity.
        """
        # `error_context` adds the stage and the clients to the message of any error.
        with error_context("before round 1", clients):
            precision = precision_of(run, self.device)
            self.uses_tf32 = precision == "tf32"
            if self._trains:
                devices.configure_memory(self.device)
            self._forget_run()
            problem.dataset._check_readable()
            self._build_learner(run, problem, precision)
            partition = Partition.of(rows)
            self.context = RunContext(
                run=run,
                problem=problem,
                learner=self.learner,
                device=self.device,
                clients=clients,
                partition=partition,
                client_stats=client_stats,
                prefetcher=self.prefetcher,
            )
        if run.trains:
            lengths = client_stats.get(EPOCH_LENGTH, partition.sizes)
            is_pooled = "pooled data" in run.regime.offers
            sizes = lengths.sum(keepdims=True) if is_pooled else lengths
            self.context.warnings.update(tiny_batch_warnings(run.local, sizes, self.learner))
        if run.precision == "tf32" and precision != "tf32":
            self.context.warnings.add("precision=tf32: this device has no TF32, so float32 is used")
        return {
            "device": devices.device_name(self.device),
            "threads": self.threads,
            "precision": precision,
            "warnings": getattr(self.learner, "notes", ()),
            "samples": describe_dataset(run, problem) | describe_source(run, problem, self.learner),
            "host": socket.gethostname(),
            "memory": machine.total_memory(),
            "disk": shutil.disk_usage(tempfile.gettempdir()).free,
        }

    def _trained_samples(self) -> TrainedSamples:
        """Return the hashes of all clients' training samples, and those of a warm start."""
        return trained_samples(self.context)

    def _forget_run(self) -> None:
        """Free the previous run's data and client state before those of the next are created."""
        vars(self).pop("context", None)
        self.state = self.averages = self.outbox = DeviceStore(range(0))  # a store without clients
        self.prefetcher.close()
        self.discard_nodes()
        self.initial = None
        self.algorithm = None
        self.upload = None
        self._best_round = 0
        self._last_round = 0

    def _build_learner(self, run: RunConfig, problem: Problem, precision: str) -> None:
        """Build the run's model, unless the worker already has it."""
        key = learner_key(run, precision)
        if key == self.key:
            return
        # The old model is freed first, and a failed build leaves nothing to reuse.
        self.key = None
        self.learner = None
        self.test_inputs = None
        devices.release_cache(self.device)
        dtype = "float32" if precision == "tf32" else precision
        problem = with_inherited_weights(run, problem)
        self.learner = run.backbone.learner(run, problem, dtype, self.device)
        self.key = key

    def probe(self, dense: bool) -> PayloadSizes:
        """Prepare the initial model and return the size in bytes of one client's state.

        A worker normally processes its clients in small groups. The orchestrator passes `dense` if
        a custom component needs all of them at once.
        """
        context = self.context
        with error_context("before round 1", context.clients):
            context.dense = dense
            # This initializes a few clients to find the tensors that start out equal for all.
            self.initial = InitialState.probe(context)
            starting_weights = context._starting_weights  # None unless this is a warm start
            if starting_weights:
                context.warnings.update(starting_weights.warnings())
                if 0 in context.clients:  # One worker's check covers all clients.
                    context.warnings.update(LeakCheck(starting_weights).check())
            if 0 in context.clients:
                dataset = context.problem.dataset
                is_tuning = bool(context.run.data.validation)
                context.warnings.update(overlap_warnings(dataset, context.partition, is_tuning))
            initial_tensors = self.initial.shared  # those of client 0, the default for all clients
            check_fixed_sizes(context.run, initial_tensors)
            sent_names = self._sent_names(initial_tensors)
            # `model_entries` keeps the parameters and buffers, and drops the algorithm state.
            context.initial_model = model_entries(initial_tensors)
            # Transforms are the run's privacy, compression and attack components. Each one raises
            # an error here if it cannot act on the tensors that clients send.
            for transform in transforms(context.run):
                transform._check_message(context.run, sent_names)
            if context.run.algorithm is not None:
                self.algorithm = AlgorithmRunner(context, context.initial_model)
            return PayloadSizes.of(context.run, initial_tensors, sent_names, self.learner)

    def _sent_names(self, tensors: Block) -> list[str]:
        """Return the names of those `tensors` that clients send, omitting personal layers."""
        # The answer depends on the plan of a round, and no round has been planned yet. A plan with
        # uniform server averaging stands in for the real ones.
        num_clients = self.context.run.data.clients
        example_step = Step(round=1, weights=np.full(num_clients, 1 / num_clients))
        return self.context.sent_entries(example_step, tensors)

    def reset(self, shared: Block | None) -> None:
        """Discard all client state and give every client the checkpoint's tensors in `shared`.

        If `shared` is None, initialize the clients as at the start of a run.
        """
        context = self.context
        with error_context("before round 1", context.clients):
            self.discard_nodes()
            self.outbox = DeviceStore(range(0))
            # If a round reads only the sampled clients, the store may move the clients' individual
            # state to temporary files, which is called spilling.
            may_spill = spills(context.run, context.dense)
            budget = devices.state_budget(self.device)
            state, averages = weight_averages.split(shared or {})
            self.state = DeviceStore(
                context.clients, state, may_spill, self.device, budget, is_alone=context.is_alone
            )
            self.averages = DeviceStore(context.clients, averages, may_spill, self.device, budget)
            if self.test_inputs is None:
                self._preprocess_test_set()
            # Reading this cached property preprocesses the training samples now, so that this does
            # not count as training time.
            _ = context.cached_data
            if shared is None:
                self._initialize_clients()
            if self.algorithm is not None:
                # The state records which parameters the algorithm's `initialize` hook has frozen.
                self.algorithm.restore(self.state.shared)

    def _preprocess_test_set(self) -> None:
        context = self.context
        dataset = context.problem.dataset
        self.test_labels = torch.as_tensor(context.run.task.targets(dataset.test, dataset).copy())
        self.test_inputs = context.inputs(dataset.test, np.arange(len(dataset.test)))

    def _initialize_clients(self) -> None:
        """Fill the empty `state` with the parameters and state from which a run starts."""
        initial = self.initial or InitialState.probe(self.context)
        initial.fill(self.context, self.state)
        if self.algorithm is not None:
            # `initial_state` calls the algorithm's `initialize` hook, and `share` gives the
            # resulting tensors to all clients.
            self.state.share(initial_state(self.algorithm, self.state.shared))

    # Checkpoints. The orchestrator saves and restores the clients' state through these methods.

    @property
    def saved_state(self) -> ClientStore:
        """All that a checkpoint stores of the clients: their state and their averaged weights."""
        return weight_averages.joined(self.state, self.averages)

    def read_for_checkpoint(self, ids: np.ndarray) -> Rows:
        """Return the result of `read`, and the averaged weights that are these clients' own."""
        return self.saved_state.rows(ids)

    def write(self, rows: Rows) -> None:
        """Store per-client parameters and state that were read from a checkpoint."""
        state, averages = weight_averages.split(rows)
        self.state.write(state)
        self.averages.write(averages)

    def shared(self, names: Sequence[str]) -> Block:
        """Return the named arrays of the state that clients share, such as the global model.

        A client uses these values unless individual values are stored for it.
        """
        return self.saved_state.shared_arrays(names)

    def inventory(self, saving: bool) -> Inventory:
        """Return a summary of this worker's client state, to decide what a checkpoint writes.

        If `saving` is True, also mark the state of all clients as saved.
        """
        inventory = Inventory.of(self.state, self.averages)
        if saving:
            self.state.mark_saved()
            self.averages.mark_saved()
        return inventory

    # Rounds. A round trains the clients, aggregates their models, and ends with `finish_step`.

    def read(self, ids: np.ndarray) -> Rows:
        """Return the state stored individually for clients `ids`, with one array row per client."""
        return self.state.rows(ids)

    def collect_client_stats(self) -> list[Block]:
        """Measure what is needed to sample or cluster this worker's clients, such as their losses.

        Return the results of the communication protocol's `collect_client_stats` method, one dict
        per group of clients.
        """
        context = self.context
        results = []
        # `chunks` splits the worker's clients into groups whose state fits in memory.
        for ids in context.chunks(context.ids, self.state.row_bytes):
            with error_context("collect_client_stats", ids):
                # `blocks.tensors` copies a block to the device, and `blocks.arrays` converts back.
                payload = blocks.tensors(self.state.load(ids), self.device, len(ids))
                # `view` bundles the group's tensors and data into the object that hooks receive.
                clients = context.view(ids, payload, uses_data=True)
                # With `adds="any"`, the hook may return tensors under any new names.
                stats = call_hook(context.run.regime, "collect_client_stats", clients, adds="any")
                results.append(blocks.arrays(stats))
        return results

    def _enter_round(self, round: int) -> None:
        """Switch to the training data of `round`, which changes when an attack begins or ends."""
        with error_context(f"round {round}", self.context.clients):
            self.context._enter_round(round)

    def trainer(
        self, step: Step, inbox: Inbox | None = None, *, stores_results: bool = False
    ) -> LocalTrainer:
        """Return the object that trains this worker's clients in `step`.

        The trainer's method `train` splits the clients into groups that fit in memory, and trains
        one group after another. If the run has an `Algorithm`, `inbox` holds the message that its
        server has broadcast to each client. `stores_results` promises that the clients' new state
        goes straight to `state`, which may therefore keep their nested values on the GPU.
        """
        if self.algorithm is None:
            return LocalTrainer(self.context, step, free_memory=self._leave_device)
        # For each group of clients, the trainer calls `train_group` in place of built-in training.
        # It limits the size of the groups by the bytes of one client's individual state.
        store = self.state if stores_results else None
        train_group = partial(_call_client_update, self.algorithm, inbox, store)
        is_batched = not batched_training.obstacle(self.algorithm, step)
        batched_clients = batched_training.group_size(self.algorithm) if is_batched else 0
        private_bytes = self.state.private_row_bytes
        return LocalTrainer(self.context, step, train_group, private_bytes, batched_clients)

    def _leave_device(self) -> bool:
        """Move the clients' state to main memory, and return whether that has freed any memory."""
        had_state = [store.leave_device() for store in (self.state, self.averages, self.outbox)]
        return any(had_state)

    def aggregate(
        self, step: Step, exchange: Exchange, report: StageReport, *, stores_results: bool = False
    ) -> blocks.Entries:
        """Aggregate models, and return the receivers' new parameters and state.

        Args:
            step: the plan of the round, which has the aggregation weights.
            exchange: the receivers' own state and the models that they have received. The receivers
                are a group of gossip clients, or the server.
            report: collects the values that the aggregation adds to the round's results.
            stores_results: has the same meaning as in `trainer`.
        """
        # The imported function `aggregate` does the work. Its last argument is a function that
        # replaces the run's aggregation rule, or None to use that rule.
        if not self.algorithm:
            return aggregate(self.context, step, exchange, report, None)
        # `aggregate_updates` calls the algorithm's own `aggregate` hook if there is one, and
        # otherwise the run's aggregation rule.
        store = self.state if stores_results else None
        algorithm_rule = partial(aggregate_updates, self.algorithm, report, store)
        return aggregate(self.context, step, exchange, report, algorithm_rule)

    # Live nodes. This section is a faster alternative to `trainer` and `aggregate` for an
    # `Algorithm` whose gossip clients exchange messages many times in a round. Reading the clients
    # from `state` for each exchange would be slow, so they stay on the device for the whole round.
    # Such clients are called live nodes. The orchestrator calls these methods in this order:
    #
    # 1. once per run: `prepare_nodes`
    # 2. at the start of each round: `load_nodes`
    # 3. for each exchange: `train_nodes`, `send_messages` and `mix_nodes`
    # 4. at the end of each round: `save_nodes`

    def prepare_nodes(self) -> bool:
        """Create the live nodes if the model allows it, and return whether it does."""
        assert self.algorithm is not None
        self.nodes = LiveNodes.if_possible(self.algorithm, self.state)
        return self.nodes is not None

    @property
    def _live(self) -> LiveNodes:
        """The live nodes, which `prepare_nodes` must have created."""
        assert self.nodes is not None
        return self.nodes

    def load_nodes(self) -> None:
        """Move the nodes' weights to the device, before a round's first exchange."""
        with error_context("loading the nodes", self.context.clients):
            self._live.load()

    def train_nodes(self, step: Step) -> StageReport:
        """Call `client_update` for the live nodes."""
        return LiveTraining(self._live, step).run()

    def send_messages(self, ids: np.ndarray) -> Parcel:
        """Pack the messages of the live nodes `ids` into a parcel for another worker."""
        return self._live.send(ids)

    def mix_nodes(self, step: Step, *parcels: Parcel) -> StageReport:
        """Let each live node aggregate its neighbours' messages.

        `parcels` has the messages of the neighbours that are on other workers.
        """
        report = StageReport()  # Its context `merging` measures the time of the aggregation.
        activity = f"round {step.round}, aggregation"
        with error_context(activity, self.context.clients), report.merging():
            LiveMixing(self._live, step, self._live.messages(parcels), report).run()
        return report

    def save_nodes(self) -> None:
        """Write the live nodes to `state`, after a round's last exchange."""
        with error_context("storing the nodes", self.context.clients):
            self._live.save()

    def discard_nodes(self) -> None:
        """Drop the live nodes without storing them, after an error or before another run."""
        if self.nodes is not None:
            self.nodes.release()
        self.nodes = None

    # The end of a round

    def finish_step(self, drop_moments: bool, shared: Block, *returned: list[Rows]) -> None:
        """End a round by storing the new global model `shared` on this worker.

        For load balancing, other workers may have trained some of this worker's clients. `returned`
        holds the new state of those clients, as lists with one `Rows` per trained group.

        With `drop_moments`, also discard the clients' optimizer state, such as Adam's moments.
        """
        self.step = NO_STEP
        self.outbox = DeviceStore(range(0))
        for groups in returned:
            for rows in groups:
                self.state.write(rows)
        self.state.share(shared)
        if drop_moments:
            self.state.remove(f"{MOMENTS}.")  # The names of the optimizer state have this prefix.
        self.state.end_exchange()

    def update_averages(self, round: int) -> None:
        """Add the clients' models after `round` to their averages."""
        add_round(self.context, self.state, self.averages, round)

    def _end_exchanges(self) -> None:
        """Discard the clients' copies of their models after the last exchange of a round.

        If an `Algorithm`'s clients exchange several messages with the server in a round, the later
        messages may lack the model. Each client therefore keeps a copy until the round ends.
        """
        self.state.remove(WEIGHTS)  # `WEIGHTS` is the name under which `state` holds these copies.
        self.state.end_exchange()

    # Computations on all clients' models. The orchestrator takes a `snapshot` of every worker, and
    # passes the snapshots to `watch` or `finalize` on worker 0.

    def snapshot(self) -> Rows:
        """Return the latest parameters and state of this worker's clients, with their IDs."""
        store = self.outbox if self._has_newer_models_in_outbox() else self.state
        return as_rows(store.read(self.context.ids), self.context.ids)

    def _has_newer_models_in_outbox(self) -> bool:
        """Return whether gossip clients have trained models that are not yet in `state`."""
        # Outside a gossip round, the outbox is empty, and so has no shared tensors either.
        is_in_gossip_round = bool(self.outbox.shared)
        if not is_in_gossip_round:
            return False
        # In the usual order, "adapt", clients train first and send the trained models, which are
        # only in the outbox until the aggregation. In the order "combine", clients send their old
        # models, and training writes directly to `state`.
        return self.step.order == "adapt"

    def _join(self, snapshots: Sequence[Rows]) -> Block:
        """Combine one snapshot from each worker into a block with a row for every client."""
        all_ids = np.arange(self.context.run.data.clients)
        return assemble(shared={}, ids=all_ids, sources=snapshots)

    def watch(
        self, measure: Callable[..., dict[str, Any]], step: Step, *snapshots: Rows
    ) -> dict[str, Any]:
        """Compute diagnostics from all clients' parameters before and after a round.

        Args:
            measure: the communication protocol's function that computes the diagnostics.
            step: the plan of the round.
            snapshots: one snapshot per worker from before the round, and then one per worker from
                after it.
        """
        num_workers = len(snapshots) // 2
        before = self._join(snapshots[:num_workers])
        after = self._join(snapshots[num_workers:])
        # `blocks.trained` selects the trainable parameters.
        return measure(step, blocks.trained(before), blocks.trained(after))

    def finalize(self, *snapshots: Rows) -> Block:
        """Build the final global model from all clients' models, for example by distillation.

        The components' `finalize` hooks do the work. `snapshots` holds each worker's client state.
        """
        ids = np.arange(self.context.run.data.clients)
        final_model = Payload()  # A payload is a dict of tensors.
        with error_context(f"round {self.step.round}, server", ids):
            payload = blocks.tensors(self._join(snapshots), self.device)
            clients = self.context.view(ids, payload)
            for component in self.context.run.parts:
                if overrides_hook(component, "finalize"):
                    with seed_hook(component, "finalize", clients):  # It seeds the random draws.
                        final_model |= component.finalize(clients)
            return blocks.arrays(final_model)

    def _finalize_measured(self, *snapshots: Rows) -> tuple[Block, StageReport]:
        """Return the result of `finalize`, and a report of the backward passes that it took."""
        report = StageReport()
        meter = backward.BackwardMeter(report.effort)
        run = self.context.run
        finalizing = [part for part in run.parts if overrides_hook(part, "finalize")]
        if run.trains and all(part.origin is None for part in finalizing):
            meter.declared_batch_size = run.local.batch_size  # Built-in generators use this size.
            meter.is_functional = True  # Their teachers continue the generator's batch.
        with backward.measuring():
            backward.use_meter(meter)
            return self.finalize(*snapshots), report

    # Evaluation. Every worker runs `evaluate`, and one worker then runs `summarize`.

    def evaluator(self, round: int) -> Evaluator:
        """Return an `Evaluator` that tests the current models of this worker's clients."""
        reader = ModelReader(self.context, weight_averages.evaluated(self.saved_state))
        # With `data.eval_size`, an evaluation normally uses a subset of the test set. The evaluator
        # uses the whole set in the run's final round. Early stopping changes this in two ways: the
        # best round also gets the whole set, and the round at which the run stops counts as final.
        is_best_round = round == self._best_round
        is_stopping_round = round == self._last_round
        return Evaluator(
            reader,
            self.test_inputs,
            self.test_labels,
            round,
            self.algorithm,
            uses_all_samples=is_best_round,
            stops=is_stopping_round,
        )

    def _hook_session(self) -> AbstractContextManager[None]:
        """Return a context that restores the random generators after an `Algorithm`'s hooks."""
        if self.algorithm:
            return self.algorithm.hooks.session()
        return nullcontext()

    def _validate(self, round: int, ids: np.ndarray) -> np.ndarray:
        """Evaluate this worker's clients `ids` on their validation samples, for early stopping.

        The result has the shape (3, clients): each client's value of the monitored metric, its
        loss, and its weight in the mean.
        """
        session = self._hook_session()
        with error_context(f"round {round}, validation", self.context.clients), session:
            store = weight_averages.evaluated(self.saved_state)
            return Validator(self.context, store, round, self.algorithm).monitored(ids)

    def _note_stopping(self, best_round: int, last_round: int) -> None:
        """Note the rounds that early stopping has chosen, which are evaluated in full."""
        self._best_round = best_round
        self._last_round = last_round

    def evaluate(self, round: int, ids: np.ndarray) -> tuple[WorkerReport, Summary]:
        """Evaluate the models of this worker's clients `ids` on the test data.

        From the returned summary, `summarize` computes the metrics over all clients.
        """
        started = time.perf_counter()
        context = self.context
        session = self._hook_session()
        with error_context(f"round {round}, evaluation", context.clients), session:
            group_reports, summary = self.evaluator(round).clients(ids)
        # When the GPU runs out of memory, the engine retries with fewer clients at a time, which
        # sets `max_clients`, or with fewer samples at a time, which `was_reduced` reports.
        if self.device != "cpu" and (context.max_clients or memory.was_reduced()):
            context.warnings.add("the GPU ran out of memory, so the run used smaller passes")
        # `remarks` warns about custom components that keep state in their own variables, which
        # workers do not share and checkpoints do not save.
        warnings = sorted(context.warnings) + context.side_effects.remarks(context.run.parts)
        seconds = time.perf_counter() - started
        return WorkerReport(chunks=group_reports, warnings=warnings, seconds=seconds), summary

    def summarize(self, round: int, ids: np.ndarray, *summaries: Summary) -> PopulationReport:
        """Combine the workers' evaluation summaries into metrics over all clients.

        These include the average model's score and the disagreement between the clients' models.
        """
        started = time.perf_counter()
        with error_context(f"round {round}, evaluation", ids):
            result = self.evaluator(round).population(ids, summaries)
        return result | {"seconds": time.perf_counter() - started}


def _call_client_update(
    runner: AlgorithmRunner,
    inbox: Inbox | None,
    store: DeviceStore | None,
    step: Step,
    report: StageReport,
    ids: np.ndarray,
    block: Block,
) -> list[tuple[slice, LocalResult]]:
    """Call an algorithm's hook `client_update` for the clients `ids`, whose state is `block`.

    Each item of the result is a slice of `ids` with those clients' new tensors and losses.
    """
    return ClientUpdates(runner, inbox, step, report, ids, block, store).results()
