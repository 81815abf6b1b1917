"""Train a group of clients locally and prepare the updates that they send.

Clients train in one of two ways. The run's `local` component trains a whole group at once, on
tensors with one row per client. Alternatively, an `Algorithm`, which is a method written in
ordinary PyTorch, trains them with its own code. In both cases, their updates then pass through the
run's transforms (privacy, compression and attacks), and their traffic is counted.

`LocalTrainer.train` divides the clients into groups. It reads each group's parameters and state as
a `Block`, a dict of arrays that have either one row per client or a single row that all share.
`LocalTrainer.run` then obtains the group's `LocalResult`, from `_train` or from the algorithm, and
`_send` transforms it and counts its cost.
"""

from __future__ import annotations

import cmath
import gc
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

import numpy as np
import torch

from fedscale.algorithms._runtime.effort import ALL_CONDITIONS, Effort
from fedscale.algorithms._runtime.entries import UPLOADS
from fedscale.config import RunConfig
from fedscale.engine import blocks, devices, hooks, scheduling
from fedscale.engine.blocks import Entries
from fedscale.engine.context import RunContext
from fedscale.engine.errors import (
    WORKER_ERRORS,
    ClientFailedError,
    DenseLayoutError,
    DivergedError,
    failure_text,
)
from fedscale.engine.footprint import statistics_bytes
from fedscale.engine.hooks import call_hook
from fedscale.engine.rows import StageReport
from fedscale.engine.traffic import Links, Traffic, download_bytes
from fedscale.local.clients import MOMENTS, Clients
from fedscale.machine import is_out_of_memory
from fedscale.part import overrides_hook
from fedscale.payload import KEPT, Payload
from fedscale.records.state import Block, broadcast
from fedscale.steps.mixing import SparseVector
from fedscale.steps.step import Step
from fedscale.updates._transform import Outgoing, is_faulty, transforms

MAX_ALGORITHM_CLIENTS = 128
"""The most clients of an `Algorithm` whose state is read and stored together."""


@dataclass
class LocalResult:
    """The result of local training for a group of C clients.

    Training fills in the new tensors and the loss. Most other fields serve to count the cost.

    For example, a client trains "body.weight" and "head.weight", but keeps its head private. `sent`
    has both names, because the aggregation is handed the whole model. A real client would not
    upload the head, so "head.weight" is also in `withheld`, and its bytes are not counted.
    """

    changed: Entries
    """What training has changed or added, as a dict of NumPy arrays or tensors of shape (C, …)."""
    loss: np.ndarray
    """Each client's mean training loss, or NaN if it took no step."""
    notes: dict[str, np.ndarray] = field(default_factory=dict)
    """The custom metrics that components have logged, by the name of their result column."""
    sent: list[str] = field(default_factory=list)
    """The names of the tensors that go to the aggregation."""
    fits: float | np.ndarray = 0
    """The number of local training loops, such as 2 for Ditto's two models."""
    has_loss: bool = False
    """Whether an algorithm has measured a loss. If it has not, a NaN does not mean divergence."""
    withheld: set[str] = field(default_factory=set)
    """The names in `sent` that do not count as traffic.

    These tensors are unchanged, so a real client would not send them.
    """
    start: Entries = field(default_factory=dict)
    """The tensors from which training started. A missing one is taken from the stored state."""
    extra_bytes: float | np.ndarray = 0
    """The size of the items besides the model in an algorithm's update, such as a gradient."""
    download: np.ndarray | None = None
    """The bytes that each client has received, or None if it has received the global model."""
    not_downloaded: set[str] = field(default_factory=set)
    """The tensors of the global model that a client does not need, such as FedPer's head."""
    steps: int = 0
    """The number of optimizer steps of all clients together."""
    effort: Effort = field(default_factory=Effort)
    """The numbers of samples and weights that `local` has trained. An algorithm leaves it empty."""

    # Only an algorithm sets the remaining fields, and only in the result of a single client.
    links: Links | None = None
    """The client's receivers and what each of them gets, if they get different messages."""
    counted: tuple[float, float] | None = None
    """The bytes (sent, received) that an algorithm has declared by calling `count_bytes`.

    They stand for communication outside the client's message, which the engine cannot measure.
    """
    on_transformed: Callable[[Outgoing], None] | None = None
    """A function to call with the client's update after the run's transforms."""

    def take_message(self, block: Block) -> Entries:
        """Return the tensors named in `sent`, and remove them from `changed`.

        A tensor that training has not changed is taken from `block`, the state before training.
        """
        return {
            name: self.changed.pop(name) if name in self.changed else block[name]
            for name in self.sent
        }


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
    ) -> None:
        """Prepare a round.

        Args:
            context: the run's configuration (`context.run`), model and data.
            step: the plan of the round. It says which clients are sampled (active), and how they
                aggregate.
            update: the training function of the run's algorithm; None if `local` trains instead.
            private_bytes: the size of the state that the algorithm keeps for one client.
        """
        self.context = context
        self.step = step
        self.update = update
        self.private_bytes = private_bytes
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
            if result := self._run_if_it_fits(ids, block):
                store(ids, block, result)
            else:  # The GPU ran out of memory, so all remaining clients form smaller groups.
                gc.collect()  # Reference cycles may still hold the failed attempt's tensors.
                context.max_clients = len(ids) // 2
                remaining = np.concatenate([ids, *groups])
                groups = deque(context.chunks(remaining, row_bytes))
            del block, result  # Free this group before reading the next.

    def _train_algorithm(
        self,
        train_with_algorithm: Update,
        clients: np.ndarray,
        row_bytes: int,
        read: Callable[[np.ndarray], Block],
        store: Callable[[np.ndarray, Block, LocalResult], None],
    ) -> None:
        """Train the clients of an algorithm in groups, whose size does not affect the result."""
        if transforms(self.context.run):
            group_size = 1  # Each client's update is transformed relative to its own start.
        else:
            memory_budget = scheduling.CHUNK_BYTES["cpu"]
            clients_that_fit = memory_budget // max(1, row_bytes, self.private_bytes)
            group_size = max(1, min(clients_that_fit, MAX_ALGORITHM_CLIENTS))

        while len(clients):
            started = time.perf_counter()
            ids = clients[:group_size]
            group_state = read(ids)
            results = train_with_algorithm(self.step, self.report, ids, group_state)
            if self.step.train:
                self.report.train_seconds += time.perf_counter() - started

            # The algorithm may have trained only the first clients of the group. The others remain
            # in `clients`, and later groups are no larger than the number that it has managed.
            last_slice = results[-1][0]  # Each item is a pair (slice of `ids`, `LocalResult`).
            trained_count = last_slice.stop
            clients = clients[trained_count:]
            group_size = trained_count

            for positions, result in results:
                block = {
                    name: rows if len(rows) == 1 else rows[positions]  # A single row is shared.
                    for name, rows in group_state.items()
                }
                # These clients are already trained. When `self.run` is given their result, it skips
                # the training, and only checks the result, transforms it and counts its cost.
                store(ids[positions], block, self.run(ids[positions], block, update=result))
            del group_state, results, block, result  # Free this group before reading the next.

    def _run_if_it_fits(self, ids: np.ndarray, block: Block) -> LocalResult | None:
        """Train a group, or return None if the GPU runs out of memory and the group can be split.

        Splitting the group is the last resort: before the error arrives here, the model has already
        been tried with its smallest forward passes.
        """
        try:
            return self.run(ids, block)
        except ClientFailedError as error:
            # If `context.dense` is set, the worker must process all its clients in one group.
            can_split = len(ids) != 1 and not self.context.dense
            if can_split and is_out_of_memory(error):
                return None
            raise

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
                result = self._train(step, ids, block)
                self.report.effort.add(result.effort)
            else:  # The clients only communicate in this round.
                result = LocalResult(changed={}, loss=np.full(len(ids), np.nan, np.float32))

            if computes_statistics:
                # A closed-form classifier head is fitted from statistics of the clients' features.
                # `blocks.tensors` copies the arrays to the device, with one row for each client.
                payload = blocks.tensors(block | result.changed, context.device, len(ids))
                # `view` bundles the tensors and the data into the `Clients` object that hooks take.
                clients = context.view(ids, payload, step, uses_data=True)
                # A hook may normally return only tensors that the clients already have. The option
                # `adds="beside"` also allows new state, which is stored beside the model.
                statistics = call_hook(
                    context.run.head, "feature_statistics", clients, adds="beside"
                )
                result.changed |= _detached(statistics)

            # Select the names of the tensors that clients send in this round, and send them.
            result.sent = context.sent_entries(step, block | result.changed)
            if step.update_scales is not None:  # Only push-sum gossip scales the local updates.
                _scale_update(block, result, step.update_scales.at(ids))
            self._send(ids, block, result)
        except WORKER_ERRORS:  # These errors already have a complete message for the user.
            raise
        except Exception as error:
            culprit = ids if is_out_of_memory(error) else self._find_culprit(ids, block)
            raise ClientFailedError(failure_text(f"round {step.round}", culprit, error)) from error
        if step.train or computes_statistics:
            self.report.train_seconds += time.perf_counter() - started
        return result

    def _send(self, ids: np.ndarray, block: Block, result: LocalResult) -> None:
        """Pass the updates in `result` through the run's transforms, and record their cost."""
        config = self.context.run
        report = self.report
        # 1. Select the model tensors that the clients upload, and transform them. An algorithm's
        # other uploads have names that start with `UPLOADS`, and `result.extra_bytes` counts them.
        model_names = [name for name in result.sent if not name.startswith(UPLOADS)]
        uploaded = [name for name in model_names if name not in result.withheld]
        outgoing = self._transform(ids, block, result, uploaded) if transforms(config) else None

        # 2. Count the bytes in both directions. `broadcast` gives every tensor one row per client.
        after = broadcast(block | result.changed, len(ids))
        bytes_from_server = result.download
        if bytes_from_server is None:  # Each client has received the global model.
            downloaded = [name for name in model_names if name not in result.not_downloaded]
            bytes_from_server = download_bytes(config, self.step, after, downloaded)
        # `Traffic.of` computes the size of each client's message, and the totals of the group.
        traffic = Traffic.of(
            config,
            self.step,
            ids=ids,
            block=after,
            sent=uploaded,
            outgoing=outgoing,  # It has the encoded size if the updates were compressed.
            extra=result.extra_bytes,
            model=bytes_from_server,
            links=result.links,
        )
        report.add_traffic(traffic)
        if result.counted:
            declared_sent, declared_received = result.counted
            report.bytes_sent += declared_sent
            report.bytes_downloaded += declared_received

        # 3. Record the optimizer steps, the losses and the logged metrics.
        report.gradient_steps += result.steps
        is_honest = ~is_faulty(config, ids)  # The losses of Byzantine clients are not reported.
        report.losses.append(result.loss[is_honest])
        report.notes.append(result.notes)

        # 4. If a client has chosen its own receivers, list its messages as (sender, receiver,
        # bytes). For a listed sender, they replace the messages that the mixing matrix implies.
        simulates_time = config.devices is not None
        if result.links is not None:
            sender = ids[0]  # A result with `links` belongs to a single client.
            # An empty message to itself lists the client even if it has chosen to send to nobody.
            report.links.append((sender, sender, 0))
            # The individual messages are needed only to simulate how long they take.
            if simulates_time and traffic.by_link is not None:
                for receiver, size in zip(result.links.receivers, traffic.by_link, strict=True):
                    report.links.append((sender, receiver, size))
        if simulates_time:
            self._record_workload(ids, result, traffic)

    def _record_workload(self, ids: np.ndarray, result: LocalResult, traffic: Traffic) -> None:
        """Record the clients' computation and traffic, from which their times are simulated."""
        report = self.report
        upload = traffic.message  # The bytes that each client sends to one receiver
        download = traffic.model  # The bytes that a server sends to each client
        if result.counted:  # Such a result belongs to a single client, which is `ids[0]`.
            declared_sent, declared_received = result.counted
            if self.context.run.regime.server:
                upload = upload + declared_sent
                download = download + declared_received
            else:
                # Without a server, `upload` is counted once per neighbour, but the declared bytes
                # are sent only once. They are therefore recorded in `delays`, the list of further
                # work that takes time after the exchange of messages.
                flops = 0
                report.delays.append((ids[0], declared_sent, declared_received, flops))
        training_loops = np.full(len(ids), result.fits)
        work = np.stack([ids, training_loops, upload, download])  # The shape is (4, clients).
        is_sampled = self.step.cohort.at(ids)  # `cohort` is the sparse mask of the sampled clients.
        report.work.append(work[:, is_sampled])

    def _transform(
        self, ids: np.ndarray, block: Block, result: LocalResult, sent: list[str]
    ) -> Outgoing:
        """Pass the tensors named in `sent` through the run's transforms, and update `result`.

        The returned `Outgoing` is the object on which the transforms have worked. It records the
        tensors that they changed, and the size of any encoding.
        """
        context = self.context
        # A client's update is the difference between its tensors `after` and `before` training.
        # `blocks.views` returns arrays as tensors on the given device, with one row per client. It
        # avoids copies, so the tensors must not be modified.
        before = blocks.views(block | result.start, context.update_device, len(ids))
        after = blocks.views({**before, **result.changed}, context.update_device, len(ids))
        outgoing = Outgoing(
            clients=context.view(ids, after, self.step),
            before=before,
            after=after,
            sent=sent,
            # A transform may call `sent_in(other_step)` to learn which tensors another round sends.
            sent_in=partial(context.sent_entries, entries=after),
            # Transforms call a user's code through the module `engine.hooks`. They belong to a
            # lower layer that may not import the engine, so the module is passed to them.
            hooks=hooks,
            cache=context.cache,  # values that the transforms keep for the whole run
            warnings=context.warnings,
            altered=np.zeros(len(ids), bool),  # Transforms mark the clients that they alter.
        )
        # The senders apply the transforms in order, and the receivers apply their side of each
        # transform in reverse order.
        for transform in transforms(context.run):
            transform._on_send(outgoing)
        for transform in reversed(transforms(context.run)):
            transform._on_arrival(outgoing)
        if result.on_transformed is not None:
            result.on_transformed(outgoing)

        changed = _detached(outgoing.changed)
        result.changed |= changed
        skip_loss = np.ones(len(ids), bool)  # The losses have already been checked.
        check_finite(context.run, self.step, ids, result.loss, skip_loss, changed)
        return outgoing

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
        for client in sampled[:, None]:  # Each `client` is an array with one ID.
            # This mask is true only for `client`. A step takes its cohort from its field `active`,
            # so in the copy of the step below, no other client trains.
            alone = SparseVector(self.step.cohort.size, client, np.ones(1, bool))
            try:
                self._train(self.step.replace(active=alone), ids, block)
            except DivergedError:
                continue
            except Exception:
                return client
        return ids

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
        start: Entries = {}
        if not is_custom and context.update_device == context.device:
            start = dict(payload)

        clients = context.view(ids, payload, step, uses_data=True)
        clients.trains = True  # This allows the hook to call `clients.fit`, the training loop.
        returned = call_hook(config.local, "train", clients)
        # `clients.buffers` has the buffers that training has updated, such as BatchNorm statistics.
        changed = clients.buffers | returned
        # `clients.active` marks the group's sampled clients. The others keep their tensors.
        if not clients.active.all():
            active = torch.from_numpy(clients.active).to(context.device, non_blocking=True)
            for name in changed.keys() & payload.keys():
                # The shape (clients, 1, …, 1) broadcasts over the rest of the tensor.
                mask = active.view(-1, *[1] * (changed[name].ndim - 1))
                changed[name] = torch.where(mask, changed[name], payload[name])
        entries = _detached(changed)
        if is_custom:
            entries |= _modified_in_place(clients, block, changed)

        # `clients.fits` has the result of each call of `fit`. The last one gives the reported loss.
        if clients.fits:
            loss = clients.fits[-1].loss.numpy()
            took_no_step = clients.fits[-1].steps.numpy() == 0
        else:
            loss = np.full(len(ids), np.nan, np.float32)
            took_no_step = np.ones(len(ids), bool)
        check_finite(config, step, ids, loss, took_no_step, entries)
        # The optimizer's state, such as momentum, is normally discarded. The protocol can keep it
        # for the next round (`step.remember`), and the user for all rounds (`optimizer.carry`).
        keeps_optimizer_state = step.remember or config.optimizer.carry
        if keeps_optimizer_state:
            entries |= _detached(clients.moments)
        return LocalResult(
            changed=entries,
            loss=loss,
            notes=clients.notes,
            fits=len(clients.fits),
            start=start,
            steps=sum(int(fit.steps.sum()) for fit in clients.fits),
            effort=_effort_of(clients),
        )


def _effort_of(clients: Clients) -> Effort:
    """Count the samples and the trainable weights in the calls of `Clients.fit`."""
    config = clients.run
    if not clients.fits:
        # A custom `local` component may have computed gradients without `fit`, which go uncounted.
        is_unknown = config.local.origin is not None and clients.active.any()
        return Effort(samples=np.nan if is_unknown else 0)
    # An optimizer that perturbs the weights, as SAM does, takes two backward passes per step.
    passes = 2 if overrides_hook(config.optimizer, "perturb") else 1
    samples = passes * sum(fit._samples for fit in clients.fits)
    # `fit.params` has the trained tensors with one row per client, so row 0 gives a model's size.
    num_weights = max(sum(rows[0].numel() for rows in fit.params.values()) for fit in clients.fits)
    # Conditions are the training settings that all methods should follow, such as weight decay.
    # `fit` applies all of them.
    return Effort(samples, num_weights, applied=set(ALL_CONDITIONS))


def _detached(payload: Payload) -> Entries:
    return {name: value.detach() for name, value in payload.items()}


def _modified_in_place(clients: Clients, block: Block, returned: Payload) -> Block:
    """Return the client tensors that the `train` hook modified in place without returning them.

    An edit in place reaches only the clients of the current group, which can be too few. Suppose
    that a hook decays its private state with `state *= 0.9`, and means this for all clients. If a
    server samples only some clients, the others may be in no group, and their state would not
    decay. This function detects that case too, because it has to find the edits anyway.

    Raises:
        DenseLayoutError: an edit may have missed the clients that were not sampled. The run catches
            this error, and repeats the work with all of the worker's clients in one group.
    """
    # 1. Find the edits by comparing the tensors with `block`, the state before training.
    candidates = {}
    for name, value in clients.payload.items():
        # Private state is compared even if the hook has returned it, so that step 2 sees it.
        is_compared = name.startswith(KEPT) or name not in returned
        # The optimizer's state, whose names start with `MOMENTS`, is stored separately.
        if is_compared and not name.startswith(MOMENTS):
            candidates[name] = value
    edits = blocks.modified(candidates, block)  # These tensors are new or have other values.

    # 2. Raise the error if private state, whose names start with `KEPT`, has been edited while some
    # clients were left out.
    private_edits = [name for name in edits if name.startswith(KEPT)]
    step = clients.step
    # `mixing.row` exists if all clients aggregate with the same weights, as they do with a server.
    has_server = step.mixing.row is not None
    is_partial_participation = has_server and len(step.cohort.ids) < step.cohort.size
    group_lacks_clients = clients.chunked  # The group has only some of the worker's clients.
    may_miss_clients = private_edits and is_partial_participation and group_lacks_clients
    local = clients.run.local
    # By setting `cohort_aware`, a component declares that it is correct for any group of clients.
    if may_miss_clients and not type(local).cohort_aware:
        raise DenseLayoutError(
            f"{local.as_setting} needs all clients in one call because its train() method modifies "
            f"{private_edits[0]} in place, which may also be meant for clients that were not "
            "sampled"
        )
    return {name: value for name, value in edits.items() if name not in returned}


def _scale_update(block: Block, result: LocalResult, scales: np.ndarray) -> None:
    """Scale each client's local update: new = old + scale · (trained − old).

    `block` holds the old parameters and `scales` one factor per client, as push-sum requires. Only
    the parameters that clients send are scaled, and `result` is modified in place.
    """
    result.changed = blocks.arrays(result.changed)  # This converts tensors to NumPy arrays.
    # `blocks.trained` selects the trainable parameters, without buffers and algorithm state.
    for name in blocks.trained(result.changed).keys() & result.sent:
        update = result.changed[name] - block[name]
        update *= scales.reshape(-1, *[1] * (update.ndim - 1))
        result.changed[name] = block[name] + update


def check_finite(
    run: RunConfig,
    step: Step,
    ids: np.ndarray,
    loss: np.ndarray,
    idle: np.ndarray,
    changed: Entries,
) -> None:
    """Raise a DivergedError for the first client whose loss or tensors are not finite.

    The mask `idle` marks the clients whose loss is skipped, for example because they took no step.
    `changed` may hold both PyTorch tensors and NumPy arrays, with one row per client.
    """
    finite = idle | np.isfinite(loss)
    # One NaN or infinity would spread to the sum of all PyTorch tensors, and reading that sum waits
    # for the GPU only once. If it is finite, only the NumPy arrays remain to be checked.
    total = sum(value.sum() for value in changed.values() if torch.is_tensor(value))
    if cmath.isfinite(total):  # Unlike `math`, `cmath` also accepts complex numbers.
        changed = {name: value for name, value in changed.items() if not torch.is_tensor(value)}
    for array in blocks.arrays(changed).values():
        # Only floating-point ("f") and complex ("c") arrays can hold such values.
        if array.dtype.kind in "fc" and not np.isfinite(array).all():
            finite &= np.isfinite(array).reshape(len(array), -1).all(axis=1)
    # `run.merge` is the aggregation rule, and `offers` is the set of capabilities that it declares.
    # A robust rule discards the non-finite messages of Byzantine clients, so these are no error.
    if "robust aggregation" in run.merge.offers:
        finite |= is_faulty(run, ids)
    if not finite.all():
        first = int(np.argmin(finite))
        raise DivergedError(
            f"round {step.round}, client {ids[first]}: loss {loss[first]:.4g}; local training "
            "diverged (the loss or the parameters are not finite), so try a lower learning rate"
        )
