"""Estimate the memory and temporary disk space that a run needs.

`PayloadSizes` measures one client's payload: its parameters, buffers and algorithm state.
`footprint` multiplies these sizes by the number of copies that the workers hold, and returns a
`MemoryEstimate`. The numbers of copies are rough allowances, not exact counts.

Each worker process owns a share of the clients, and normally trains them in small groups, called
chunks. Some custom components need the dense layout instead, in which a worker processes all its
clients at once.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from rich import filesize

from fedscale.config import ConfigError, RunConfig
from fedscale.core.part import has_custom_hook, overrides_hook
from fedscale.engine import blocks, scheduling
from fedscale.engine.rounds.exchange import aggregates_alone
from fedscale.merge.server_optimizers.base import SERVER_STATE
from fedscale.regimes.base import cohort_size
from fedscale.store.checkpoints import state
from fedscale.store.checkpoints.state import Block

if TYPE_CHECKING:
    from fedscale.models.learner import Learner

PROCESS_BYTES = 700 * 2**20
"""A Python process with torch loaded, and the activations of one forward and backward pass."""
MIN_DEGREE = 4
"""The smallest number of neighbours to assume, because a custom graph may not state its own."""
CHUNK_COPIES = 4
"""Copies of the payload of each client in a chunk, the small group that a worker trains at once.

They allow for the parameters, the gradients and the optimizer state.
"""
_SHARED_COPIES = 4
"""The allowance for single models outside a chunk, such as the initial and the global one."""
_STORED_COPIES = 2
"""Copies of a client's own model: one is stored on its worker, and one is offered to its peers."""


def statistics_bytes(learner: Learner) -> int:
    """Return the size of the statistics that one client sends for a closed-form classifier head.

    For a model with d features, they consist of about d² / 2 float64 values.
    """
    num_features = getattr(learner, "width", 0)
    return 4 * num_features**2  # 8 bytes for each of d² / 2 values


@dataclass(frozen=True)
class PayloadSizes:
    """The memory size of one client's parameters, buffers and algorithm state.

    Attributes:
        shapes: the shape of every initial tensor, without the client axis.
        total: the bytes of all tensors.
        sent: the bytes that the client sends.
        private: the bytes that stay on the client between rounds in server-based training.
        _optimizer: the part of `total` and of `private` that is allowed for the optimizer's state.
    """

    shapes: dict[str, tuple[int, ...]]
    total: int
    sent: int
    private: int
    _optimizer: int = 0

    @classmethod
    def of(
        cls, run: RunConfig, initial: Block, sent: Sequence[str], learner: Learner
    ) -> PayloadSizes:
        """Compute one client's state size in bytes from its initial tensors.

        The total includes the optimizer state and feature statistics that are created later.
        """
        # `initial` maps names to one client's arrays, and `sent` names those that the client sends.
        bytes_by_name = {name: value.nbytes for name, value in initial.items()}
        head_statistics_bytes = statistics_bytes(learner) if run.head.from_statistics else 0
        optimizer_bytes = 0
        if run._keeps_optimizer_state:
            parameters = blocks.trained(initial)  # This leaves out buffers and algorithm state.
            parameter_bytes = sum(bytes_by_name[name] for name in parameters)
            optimizer_bytes = 2 * parameter_bytes  # Adam has two moments for each parameter.
        # The server optimizer's state is among the initial arrays, but no client keeps it.
        server_state_bytes = sum(
            size for name, size in bytes_by_name.items() if name.startswith(SERVER_STATE)
        )
        total_bytes = sum(bytes_by_name.values()) + head_statistics_bytes + optimizer_bytes
        message_bytes = sum(bytes_by_name[name] for name in sent) + head_statistics_bytes
        shapes = {name: value.shape[1:] for name, value in initial.items()}
        return cls(
            shapes,
            total_bytes,
            sent=message_bytes,
            private=total_bytes - message_bytes - server_state_bytes,
            _optimizer=optimizer_bytes,
        )


@dataclass(frozen=True)
class MemoryEstimate:
    """The estimated peak resource use of a run.

    Attributes:
        worker_bytes: the main memory of the worker that needs the most.
        total_bytes: the main memory of all workers and the data.
        disk_bytes: the private client state that is kept in temporary files.
        advice: a suggestion of which settings to change to save the most memory.
    """

    worker_bytes: int
    total_bytes: int
    disk_bytes: int
    advice: str

    def require(self, needed: int, available: int, resource: str = "memory") -> None:
        """Raise a ConfigError if the run needs more bytes of memory or disk than are available.

        The message suggests which settings to change.
        """
        if needed > available:
            raise ConfigError(
                f"the run needs about {filesize.decimal(needed)} of {resource}, but only "
                f"{filesize.decimal(available)} are available; {self.advice}"
            )

    def check_machines(self, workers: Sequence[dict[str, Any]]) -> None:
        """Raise a ConfigError if the workers' hosts lack the memory or temporary disk space."""
        # This copy differs only in the advice that its error message gives.
        for_disk = replace(
            self, advice="set TMPDIR to a larger disk, or lower data.clients or rounds"
        )
        # Each worker is described by its host's name, total memory and free disk space.
        workers_on = Counter(worker["host"] for worker in workers)
        for worker in workers:
            share = workers_on[worker["host"]] / len(workers)  # The host's share of the run
            # The host must hold that share, and at least the worker that needs the most memory.
            needed_memory = max(self.worker_bytes, int(share * self.total_bytes))
            self.require(needed_memory, worker["memory"])
            for_disk.require(int(share * self.disk_bytes), worker["disk"], "temporary disk space")


def dense_reason(run: RunConfig) -> str:
    """Explain why a server-based run needs the dense layout, with a separate model per client.

    For example, a custom `receive` hook may change the global model differently on each client.
    Return "" if the configuration gives no such reason.
    """
    if not (run.regime.server and run.trains):
        return ""
    # `run.local` is the local update rule. With its default `receive` hook, every client adopts the
    # global model.
    if not overrides_hook(run.local, "receive"):
        return ""
    # The trained parameters are the prompts, if the run has any, and otherwise the backbone's.
    trained_component = run.prompts or run.backbone
    if getattr(trained_component, "init", "") == "per_client":
        return f"{run.local.as_setting} starts from a different model on every client"
    # A user's class declares with `cohort_aware` that its hooks work on a subset of the clients.
    if has_custom_hook(run.local, "receive") and not type(run.local).cohort_aware:
        return f"{run.local.as_setting} has a receive hook"
    return ""


def spills(run: RunConfig, dense: bool) -> bool:
    """Return whether the run may offload per-client state from memory to temporary files.

    This suits server-based runs in which a round reads only the sampled clients' state.
    """
    return _reads_only_sampled_clients(run, dense)


def _reads_only_sampled_clients(run: RunConfig, dense: bool) -> bool:
    """Return whether the clients share a server's model, and only the sampled ones are read."""
    # `run.regime` is the communication protocol. In gossip, for example, no model is shared.
    if not run.regime._shares_one_model():
        return False
    # With `run.serves`, the server trains a final model from all clients' models.
    reads_all_clients = dense or run.serves
    return not reads_all_clients


@dataclass(frozen=True)
class _ClientCost:
    """The bytes that grow with the number of clients, and the advice that reduces them.

    Attributes:
        per_worker_bytes: the main memory of every worker.
        gathered_bytes: the additional main memory of the one worker that collects the clients'
            models, for example to aggregate them.
        disk_bytes: the temporary files of all workers together.
    """

    per_worker_bytes: int
    gathered_bytes: int
    advice: str
    disk_bytes: int = 0


def footprint(
    run: RunConfig, sizes: PayloadSizes, dense: bool, data: int = 0, weights: int = 0
) -> MemoryEstimate:
    """Estimate a run's peak memory and temporary disk space.

    `sizes` describes one client's state; `data` and `weights` are the bytes of the dataset and the
    frozen weights. `dense` means that a worker processes all its clients at once.
    """
    client_ranges = run.blocks()  # one range of client IDs per worker
    num_workers = len(client_ranges)
    clients_per_worker = math.ceil(run.data.clients / num_workers)
    clients_per_chunk = min(scheduling.chunk_size(sizes.total), clients_per_worker)
    if dense:
        client_cost = _dense_cost(run, sizes, clients_per_worker)
    elif _reads_only_sampled_clients(run, dense):
        clients_per_chunk = min(clients_per_chunk, cohort_size(run))  # A round samples a cohort.
        client_cost = _server_cost(run, sizes, clients_per_worker, num_workers)
    else:  # Every client has its own model, as in gossip.
        client_cost = _gossip_cost(run, sizes, clients_per_worker, clients_per_chunk)

    # Every worker holds its process, the models that it is training, and its clients' state. One
    # worker also holds the gathered models.
    model_bytes = (CHUNK_COPIES * clients_per_chunk + _SHARED_COPIES) * sizes.total + weights
    model_bytes += averaged_bytes(run, sizes, clients_per_worker)
    ordinary_worker_bytes = PROCESS_BYTES + model_bytes + client_cost.per_worker_bytes
    return MemoryEstimate(
        worker_bytes=ordinary_worker_bytes + client_cost.gathered_bytes,
        total_bytes=ordinary_worker_bytes * num_workers + client_cost.gathered_bytes + data,
        disk_bytes=client_cost.disk_bytes,
        advice=_best_advice(client_cost, model_bytes, data, num_workers),
    )


def averaged_bytes(run: RunConfig, sizes: PayloadSizes, num_clients: int) -> int:
    """Estimate the size of the averaged weights of `num_clients` clients, if there are any."""
    if run.weight_averaging is None:
        return 0
    num_models = 1 if run.regime._shares_one_model() else num_clients
    return num_models * sizes.sent


def _best_advice(
    client_cost: _ClientCost, model_bytes: int, data_bytes: int, num_workers: int
) -> str:
    """Return the advice that addresses the largest use of memory, summed over all workers."""
    for_models = model_bytes * num_workers
    for_clients = client_cost.per_worker_bytes * num_workers + client_cost.gathered_bytes
    for_extra_processes = PROCESS_BYTES * (num_workers - 1)
    largest = max(for_models, for_clients, data_bytes, for_extra_processes)
    if for_models == largest:
        return (
            "choose a smaller model, or for a timm, Hugging Face or custom model, set "
            "backbone.train=lora or head"
        )
    if for_clients == largest:
        return client_cost.advice
    if data_bytes == largest:
        return "lower data.train_size"
    return "lower workers"


def _dense_cost(run: RunConfig, sizes: PayloadSizes, clients_per_worker: int) -> _ClientCost:
    """Return the cost of training all of a worker's clients at once."""
    state_bytes = (CHUNK_COPIES + _STORED_COPIES) * clients_per_worker * sizes.total
    # Every client of the run may send to this worker. The worker then holds the sender's message,
    # and a mixing weight for each owned client. A weight is kept in both float64 and float32.
    sender_bytes = sizes.sent + (8 + 4) * clients_per_worker
    return _ClientCost(
        per_worker_bytes=state_bytes + run.data.clients * sender_bytes,
        gathered_bytes=_snapshot_bytes(run, sizes),
        advice="lower data.clients, or make the custom component cohort_aware",
    )


def _server_cost(
    run: RunConfig, sizes: PayloadSizes, clients_per_worker: int, num_workers: int
) -> _ClientCost:
    """Return the cost of clients that share one model, and keep only their private state."""
    clients_per_round = cohort_size(run)
    ever_sampled = min(run.data.clients, clients_per_round * run.rounds)
    private_bytes = ever_sampled * sizes.private  # Only these clients ever get a private state.
    # An asynchronous server keeps the older global models from which clients are still training,
    # and a checkpoint copies them. For a synchronous server, their number is 0.
    num_stale_models = run.regime._models_in_flight(run)
    gathered_models = _gathered_models(run, clients_per_round, num_stale_models)
    # A worker keeps at most `MEMORY_BUDGET` bytes of private state in memory. It cannot know which
    # of its clients will be sampled, so it uses temporary files unless all of them would fit.
    uses_disk = clients_per_worker * sizes.private > state.MEMORY_BUDGET
    return _ClientCost(
        per_worker_bytes=min(private_bytes // num_workers, state.MEMORY_BUDGET),
        gathered_bytes=gathered_models * sizes.sent,
        advice="lower regime.concurrency" if num_stale_models else "lower regime.clients_per_round",
        disk_bytes=private_bytes if uses_disk else 0,
    )


def _gathered_models(run: RunConfig, num_updates: int, num_stale_models: int) -> int:
    """Return how many models the server holds at once while it aggregates the updates."""
    copies = 3  # This allows for each gathered model and two temporary copies of it.
    if num_stale_models:  # The server is asynchronous.
        return copies * (num_updates + num_stale_models)
    # A hook may read the individual updates, as an algorithm's own `aggregate` does.
    hook_reads_updates = aggregates_alone(run)
    # `run.merge` is the aggregation rule, and `offers` is a set of texts that name its properties.
    if hook_reads_updates or "robust aggregation" in run.merge.offers:
        return 2 * copies * num_updates  # Such hooks and rules also flatten or copy the updates.
    if overrides_hook(run.merge, "merge"):  # Any rule but the mean needs all updates at once.
        return copies * num_updates
    return 0  # The mean needs only a running sum.


def _gossip_cost(
    run: RunConfig, sizes: PayloadSizes, clients_per_worker: int, clients_per_chunk: int
) -> _ClientCost:
    """Return the cost of clients with their own models, which aggregate in chunks."""
    num_clients = run.data.clients
    degree = math.ceil(run.graph._mean_degree(num_clients)) if run.graph else 0
    # Each client of a chunk needs its own message and those of its neighbours.
    num_senders = min(num_clients, clients_per_chunk * (1 + max(degree, MIN_DEGREE)))
    stored_bytes = _STORED_COPIES * clients_per_worker * sizes.total
    return _ClientCost(
        per_worker_bytes=stored_bytes + num_senders * sizes.sent,
        gathered_bytes=_snapshot_bytes(run, sizes),
        advice="lower data.clients, or spread more workers over more machines",
    )


def _snapshot_bytes(run: RunConfig, sizes: PayloadSizes) -> int:
    """Return the memory for two copies of all clients' payloads, if one worker must collect them.

    The server collects them to train a final model (`run.serves`). In a protocol with cycles, such
    as SSD-FL, the diagnostics collect them to compare the models before and after a round.
    """
    if run.serves or (run.diagnostics and run.regime.cycles):
        return 2 * run.data.clients * sizes.total
    return 0
