"""Train a group of clients locally and prepare the updates that they send.

Clients train in one of two ways. The run's `local` component trains a whole group at once, on
tensors with one row per client. Alternatively, an `Algorithm`, which is a method written in
ordinary PyTorch, trains them with its own code. In both cases, their updates then pass through the
run's transforms (privacy, compression and attacks), and their traffic is counted.

`LocalTrainer.train` divides the clients into groups. It reads each group's parameters and state as
a `Block`, a dict of arrays that have either one row per client or a single row that all share. Each
group then takes one of two paths, both of which end in `LocalTrainer.run`:

    trained by     loop over the groups     training
    `local`        `train`                  `run` calls `_train`
    `Algorithm`    `_train_algorithm`       the algorithm trains first, and `run` gets the result

`run` checks the group's `LocalResult`, and has `send_updates` transform it and count its cost.
"""

from __future__ import annotations

import gc
import time
from collections import deque
from collections.abc import Callable

import numpy as np
import torch

from fedscale.algorithms.runtime.effort import ALL_CONDITIONS, Effort
from fedscale.core.machine import is_out_of_memory
from fedscale.core.part import overrides_hook
from fedscale.core.payload import Payload
from fedscale.core.steps.mixing import SparseVector
from fedscale.core.steps.step import Step
from fedscale.engine import blocks, devices, scheduling
from fedscale.engine.blocks import Entries
from fedscale.engine.client_axis import per_row
from fedscale.engine.context import RunContext
from fedscale.engine.errors import (
    WORKER_ERRORS,
    ClientFailedError,
    DivergedError,
    failing_on_exit,
    failure_text,
)
from fedscale.engine.footprint import statistics_bytes
from fedscale.engine.hooks.calls import call_hook
from fedscale.engine.hooks.in_place_edits import modified_in_place
from fedscale.engine.rounds.local_result import (
    LocalResult,
    check_finite,
    detached,
    fetch_with_total,
)
from fedscale.engine.rounds.sending import send_updates
from fedscale.engine.rows import StageReport
from fedscale.local.clients import Clients
from fedscale.local.poisson import uses_dp_sgd
from fedscale.store.checkpoints.state import Block
from fedscale.updates.transform import transforms

MAX_ALGORITHM_CLIENTS = 128
"""The most clients of an `Algorithm` whose state is read and stored together."""


Update = Callable[[Step, StageReport, np.ndarray, Block], list[tuple[slice, LocalResult]]]
"""An algorithm's training function, which takes (step, report, client IDs, their state).

It returns pairs of a slice of the IDs and the result for those clients. The slices are consecutive
and start at 0. They end before the last client if the results would need too much memory.
"""


class LocalTrainer:
    """Trains clients for one round. Their losses and traffic accumulate in `report`."""

    def __init__(
        self,
        context: RunContext,
        step: Step,
        update: Update | None = None,
        private_bytes: int = 0,
        batched_clients: int = 0,
        free_memory: Callable[[], bool] = lambda: False,
    ) -> None:
        """Prepare a round.

        Args:
            context: the run's configuration (`context.run`), model and data.
            step: the plan of the round. It says which clients are sampled (active), and how they
                aggregate.
            update: the training function of the run's algorithm; None if `local` trains instead.
            private_bytes: the size of the state that the algorithm keeps for one client.
            batched_clients: how many clients the algorithm trains together; 0 if it is not batched.
            free_memory: moves stored state off the GPU, and returns whether there was any.
        """
        self.context = context
        self.step = step
        self.update = update
        self.private_bytes = private_bytes
        self.batched_clients = batched_clients
        self.free_memory = free_memory
        self.report = StageReport()

    def train(
        self,
        clients: np.ndarray,
        row_bytes: int,
        read: Callable[[np.ndarray], Block],
        store: Callable[[np.ndarray, Block, LocalResult], None],
    ) -> None:
        """Train `clients` in groups that fit in memory. All protocols use this loop.

        Args:
            clients: sorted client IDs; those that the round does not sample stay unchanged.
            row_bytes: the size of one client's state.
            read: returns the parameters and state from which a group of clients starts.
            store: receives the group's IDs, that state and the result.
        """
        context = self.context
        # Some methods fit the classifier head in closed form, from statistics of the clients'
        # features. `step.describe` marks the rounds in which clients compute these statistics.
        computes_statistics = self.step.describe
        if computes_statistics:
            row_bytes += statistics_bytes(context.learner)
        if train_with_algorithm := self.update:
            self._train_algorithm(train_with_algorithm, clients, row_bytes, read, store)
            return
        groups = deque(context.chunks(clients, row_bytes))
        while groups:
            ids = groups.popleft()
            block = read(ids)
            try:
                result = self.run(ids, block)
            except ClientFailedError as error:
                if not is_out_of_memory(error) or not self._make_room(ids):
                    raise
                result = None
            if result:
                store(ids, block, result)
            else:
                gc.collect()  # Reference cycles may still hold the failed attempt's tensors.
                groups = deque(context.chunks(np.concatenate([ids, *groups]), row_bytes))
            del block, result  # Free this group before reading the next.

    def _train_algorithm(
        self,
        train_with_algorithm: Update,
        remaining_ids: np.ndarray,
        row_bytes: int,
        read: Callable[[np.ndarray], Block],
        store: Callable[[np.ndarray, Block, LocalResult], None],
    ) -> None:
        """Train the clients of an algorithm in groups."""
        if self.batched_clients:
            group_size = min(self.batched_clients, MAX_ALGORITHM_CLIENTS)
        elif transforms(self.context.run):
            group_size = 1  # Transformed results cannot be joined, so a group would save no time.
        else:
            memory_budget = self._algorithm_group_bytes()
            clients_that_fit = memory_budget // max(1, row_bytes, self.private_bytes)
            group_size = max(1, min(clients_that_fit, MAX_ALGORITHM_CLIENTS))

        while len(remaining_ids):
            started = time.perf_counter()
            ids = remaining_ids[:group_size]
            group_state = read(ids)
            results = train_with_algorithm(self.step, self.report, ids, group_state)
            if self.step.train:
                self.report.train_seconds += time.perf_counter() - started

            # The algorithm may have trained only the first clients of the group. The others remain
            # to be trained, and later groups are no larger than the number that it has managed.
            last_slice = results[-1][0]  # Each item is a pair (slice of `ids`, `LocalResult`).
            trained_count = last_slice.stop
            remaining_ids = remaining_ids[trained_count:]
            group_size = trained_count

            for positions, result in results:
                block = {
                    name: rows if len(rows) == 1 else rows[positions]  # A single row is shared.
                    for name, rows in group_state.items()
                }
                store(ids[positions], block, self.run(ids[positions], block, update=result))
            del group_state, results, block, result  # Free this group before reading the next.

    def _algorithm_group_bytes(self) -> int:
        """Return the size of the models that a group may have if its clients train one by one."""
        if self.context.device == "cpu":
            return scheduling.CHUNK_BYTES["cpu"]
        return int(scheduling.ALGORITHM_GROUP_BYTES["cuda"] * self.context.memory_scale)

    def _make_room(self, ids: np.ndarray) -> bool:
        """Free the GPU's memory after it has run out, and return whether that was possible.

        Before the error arrives here, the model has been tried with its smallest forward passes.
        The stored state leaves the GPU first, and smaller groups are the last resort.
        """
        if self.free_memory():
            return True
        # If `context.dense` is set, the worker must process all its clients in one group.
        if len(ids) == 1 or self.context.dense:
            return False
        self.context.max_clients = len(ids) // 2
        return True

    def run(self, ids: np.ndarray, block: Block, update: LocalResult | None = None) -> LocalResult:
        """Obtain the training result of a group of clients, send it, and return it.

        Args:
            ids: the group's client IDs. Only those that the round has sampled are trained.
            block: the parameters and state from which the clients start.
            update: the finished result, if an algorithm has already trained the clients. If it is
                None, the run's `local` component trains them now.

        Raises:
            DivergedError: a client's loss or parameters are not finite.
            ClientFailedError: training raised an exception.
        """
        started = time.perf_counter()
        context = self.context
        step = self.step
        computes_statistics = step.describe
        try:
            # Obtain the result of local training.
            if update:  # An algorithm has trained the clients.
                result = update
                skip_loss = np.full(len(ids), not update.has_loss)
                check_finite(context.run, step, ids, result.loss, skip_loss, result.changed)
            elif step.train:
                with failing_on_exit(f"round {step.round}", ids):
                    result = self._train(step, ids, block)
                self.report.effort.add(result.effort)
            else:  # The clients only communicate in this round.
                result = LocalResult(changed={}, loss=np.full(len(ids), np.nan, np.float32))

            if computes_statistics:
                statistics = self._feature_statistics(ids, block | result.changed)
                result.changed |= statistics

            # Select the names of the tensors that clients send in this round, and send them.
            result.sent = context.sent_entries(step, block | result.changed)
            if step.update_scales is not None:  # Only push-sum gossip scales the local updates.
                _scale_update(block, result, step.update_scales.at(ids), context.device)
            send_updates(context, step, ids, block, result, self.report)
        except WORKER_ERRORS:  # These errors already have a complete message for the user.
            raise
        except Exception as error:
            culprit = ids if is_out_of_memory(error) else self._find_culprit(ids, block)
            raise ClientFailedError(failure_text(f"round {step.round}", culprit, error)) from error
        if step.train or computes_statistics:
            self.report.train_seconds += time.perf_counter() - started
        return result

    def _feature_statistics(self, ids: np.ndarray, trained_state: Block) -> Entries:
        """Return the statistics of the clients' features to which a closed-form head is fitted."""
        context = self.context
        payload = blocks.tensors(trained_state, context.device, len(ids))
        # `view` bundles the tensors and the data into the `Clients` object that hooks take.
        clients = context.view(ids, payload, self.step, uses_data=True)
        # `adds="beside"` allows the hook to return new state, which is stored beside the model.
        statistics = call_hook(context.run.head, "feature_statistics", clients, adds="beside")
        return detached(statistics)

    def _train(self, step: Step, ids: np.ndarray, block: Block) -> LocalResult:
        """Train a group of clients at once with the `train` hook of the run's `local` component."""
        context = self.context
        config = context.run
        # `origin` says where a custom component was loaded from, and is None for a built-in one.
        is_custom = bool(config.local.origin or config.optimizer.origin)
        # `payload` is `block` as tensors on the device. `blocks.tensors` copies the arrays, whereas
        # `blocks.views` may share their memory. Custom code may write in place, so it gets copies.
        to_tensors = blocks.tensors if is_custom else blocks.views
        payload = to_tensors(block, context.device, len(ids))
        # The transforms need the tensors from before training. If these stay unmodified and are on
        # the transforms' device (`update_device`), keeping them saves a second transfer.
        start_tensors: Entries = {}
        if not is_custom and context.update_device == context.device:
            start_tensors = dict(payload)

        clients = context.view(ids, payload, step, uses_data=True)
        clients.trains = True  # This allows the hook to call `clients.fit`, the training loop.
        returned = call_hook(config.local, "train", clients)
        # `clients.buffers` has the buffers that training has updated, such as BatchNorm statistics.
        changed = clients.buffers | returned
        if not clients.active.all():
            _restore_unsampled(changed, payload, clients.active, context.device)
        new_state = detached(changed)
        if is_custom:
            new_state |= modified_in_place(clients, block, changed)

        # `clients.fits` has the result of each call of `fit`. The last one gives the reported loss.
        if clients.fits:
            loss, total = fetch_with_total(clients.fits[-1].loss, new_state)
            took_no_step = clients.fits[-1].steps.numpy() == 0
        else:
            loss, total = np.full(len(ids), np.nan, np.float32), None
            took_no_step = np.ones(len(ids), bool)
        # All of a client's Poisson batches may be empty. Divergence then shows in its weights.
        has_no_loss = np.isnan(loss) if uses_dp_sgd(config) else took_no_step
        check_finite(config, step, ids, loss, has_no_loss, new_state, total)
        # The optimizer's state, such as momentum, is normally discarded. The protocol can keep it
        # for the next round (`step.remember`), and the user for all rounds (`optimizer.carry`).
        keeps_optimizer_state = step.remember or config.optimizer.carry
        if keeps_optimizer_state:
            new_state |= detached(clients.moments)
        return LocalResult(
            changed=new_state,
            loss=loss,
            notes=clients.notes,
            fits=len(clients.fits),
            start=start_tensors,
            steps=sum(int(fit.steps.sum()) for fit in clients.fits),
            effort=_effort_of(clients),
        )

    def _find_culprit(self, ids: np.ndarray, block: Block) -> np.ndarray:
        """Identify which client caused a training error by retraining the clients one by one.

        Return an array with the first failing client's ID, or all of `ids` if none is identified.
        """
        # Only training by `local` can be repeated, and only if the error has left the GPU usable.
        has_local_training = not self.update and self.step.train
        if not has_local_training or not devices.is_usable(self.context.device):
            return ids
        # `step.cohort` is the sparse mask of the sampled clients among all clients of the run.
        sampled = ids[self.step.cohort.at(ids)]
        for client_id in sampled[:, None]:  # Each is an array with one ID.
            only_this_client = SparseVector(self.step.cohort.size, client_id, np.ones(1, bool))
            try:
                self._train(self.step.replace(active=only_this_client), ids, block)
            except DivergedError:
                continue
            except Exception:
                return client_id
        return ids


def _restore_unsampled(
    changed: Payload, before: Payload, is_sampled: np.ndarray, device: str
) -> None:
    """Give the clients that were not sampled their tensors from `before` again, in `changed`."""
    sampled = torch.from_numpy(is_sampled).to(device, non_blocking=True)
    for name in changed.keys() & before.keys():
        mask = per_row(sampled, changed[name])
        changed[name] = torch.where(mask, changed[name], before[name])


def _effort_of(clients: Clients) -> Effort:
    """Count the samples and the trainable weights in the calls of `Clients.fit`."""
    config = clients.run
    if not clients.fits:
        # A custom `local` component may have computed gradients without `fit`, which go uncounted.
        is_unknown = config.local.origin is not None and clients.active.any()
        return Effort(samples=np.nan if is_unknown else 0)
    # An optimizer that perturbs the weights, as SAM does, takes two backward passes per step.
    passes_per_step = 2 if overrides_hook(config.optimizer, "perturb") else 1
    num_samples: float = passes_per_step * sum(fit._samples for fit in clients.fits)
    if config.optimizer._takes_closure:  # Its steps take any number of backward passes.
        num_samples = np.nan
    # `fit.params` has the trained tensors with one row per client, so row 0 gives a model's size.
    num_weights = max(sum(rows[0].numel() for rows in fit.params.values()) for fit in clients.fits)
    # Conditions are the training settings that all methods should follow, such as weight decay.
    # `fit` applies all of them.
    return Effort(num_samples, num_weights, applied=set(ALL_CONDITIONS))


def _scale_update(block: Block, result: LocalResult, scales: np.ndarray, device: str) -> None:
    """Scale each client's local update: new = old + scale · (trained − old).

    `block` holds the old parameters and `scales` one factor per client, as push-sum requires. Only
    the parameters that clients send are scaled, and `result` is modified in place.
    """
    # `blocks.trained` selects the trainable parameters, without buffers and algorithm state.
    names = blocks.trained(result.changed).keys() & result.sent
    before = blocks.views({name: block[name] for name in names}, device)
    after = blocks.views({name: result.changed[name] for name in names}, device)
    factors = torch.tensor(scales).to(device, non_blocking=True)
    for name in names:
        update = after[name] - before[name]
        update *= per_row(factors, update)
        result.changed[name] = before[name] + update
