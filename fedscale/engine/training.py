"""Train a group of clients locally and prepare the updates that they send.

Clients train either with the batched local update `run.local`, or with an `Algorithm`, which is a
method in ordinary PyTorch. Their updates then pass through the run's transforms (privacy,
compression and attacks), and their traffic is counted. A `Block` is a dict of arrays with a row per
client, or a single row that all share. `Entries` may also hold tensors.

`step` is the plan of the round: `cohort` is the mask of the sampled clients, `describe` asks for
the feature statistics of a closed-form head, and `remember` keeps the optimizer state (the
moments).

`LocalTrainer.train` divides the clients into groups. For each group, `LocalTrainer.run` obtains a
`LocalResult`, from `_train` or from the algorithm, and `_send` transforms it and counts its cost.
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

    Attributes:
        changed: the tensors that training changed or added, (C, …), which may be on the GPU.
        loss: (C,), the mean training loss; NaN for a client that took no step.
        notes: the custom metrics that components logged, by result column.
        sent: the names of the tensors that go to the aggregation.
        fits: the number of local training loops, such as 2 for Ditto's two models.
        has_loss: whether an algorithm has measured a loss. If not, NaN does not mean divergence.
        withheld: the tensors in `sent` that are unchanged, and that a real client would not send.
        start: the tensors from which the clients started; they replace those in their state.
        extra_bytes: the size of what a client sends besides its tensors.
        download: (C,), the size of each client's message if it is not the global model.
        not_downloaded: the tensors of the global model that a client does not need.
        steps: the number of optimizer steps of all clients together.
        effort: what batched training has cost; an algorithm reports its effort itself.
        links: the receivers of a single client, if they do not all get the same message.
        counted: the bytes that a single client has sent and received outside of messages.
        on_transformed: receives a single client's update after the run's transforms.
    """

    changed: Entries
    loss: np.ndarray
    notes: dict[str, np.ndarray] = field(default_factory=dict)
    sent: list[str] = field(default_factory=list)
    fits: float | np.ndarray = 0
    has_loss: bool = False
    withheld: set[str] = field(default_factory=set)
    start: Entries = field(default_factory=dict)
    extra_bytes: float | np.ndarray = 0
    download: np.ndarray | None = None
    not_downloaded: set[str] = field(default_factory=set)
    steps: int = 0
    effort: Effort = field(default_factory=Effort)
    links: Links | None = None
    counted: tuple[float, float] | None = None
    on_transformed: Callable[[Outgoing], None] | None = None

    def take_message(self, block: Block) -> Entries:
        """Remove the sent tensors from `changed` and return them; unchanged ones are in `block`."""
        return {
            name: self.changed.pop(name) if name in self.changed else block[name]
            for name in self.sent
        }


Update = Callable[[Step, StageReport, np.ndarray, Block], list[tuple[slice, LocalResult]]]
"""Trains a chunk of clients, or its first ones, and returns the results of consecutive parts."""


class LocalTrainer:
    """Trains clients for one round. Their losses and traffic accumulate in `report`."""

    def __init__(
        self,
        context: RunContext,
        step: Step,
        update: Update | None = None,
        private_bytes: int = 0,
    ) -> None:
        """Use an algorithm's `update` instead of `run.local`, if there is one.

        `private_bytes` is the size of the state that such an algorithm keeps for one client.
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
        if self.step.describe:
            row_bytes += statistics_bytes(context.learner)
        if self.update:
            self._train_algorithm(self.update, clients, row_bytes, read, store)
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
        update: Update,
        clients: np.ndarray,
        row_bytes: int,
        read: Callable[[np.ndarray], Block],
        store: Callable[[np.ndarray, Block, LocalResult], None],
    ) -> None:
        """Train the clients of an algorithm. The size of a chunk does not affect the result."""
        if transforms(self.context.run):
            size = 1  # Each client's update is transformed relative to its own start.
        else:
            fitting = scheduling.CHUNK_BYTES["cpu"] // max(1, row_bytes, self.private_bytes)
            size = max(1, min(fitting, MAX_ALGORITHM_CLIENTS))
        while len(clients):
            started = time.perf_counter()
            chunk = clients[:size]
            chunk_state = read(chunk)
            results = update(self.step, self.report, chunk, chunk_state)
            if self.step.train:
                self.report.train_seconds += time.perf_counter() - started

            # `update` stops early if the results are large, and later chunks are then smaller too.
            last_part = results[-1][0]  # Each result is a pair (slice of the chunk, `LocalResult`).
            size = last_part.stop
            clients = clients[size:]
            for part, result in results:
                block = {
                    name: rows if len(rows) == 1 else rows[part]
                    for name, rows in chunk_state.items()
                }
                store(chunk[part], block, self.run(chunk[part], block, result))
            del chunk_state, results, block, result  # Free this chunk before reading the next.

    def _run_if_it_fits(self, ids: np.ndarray, block: Block) -> LocalResult | None:
        """Train a group, or return None if the GPU has too little memory and the group can split.

        The learner, which computes the model's passes, has then already tried its smallest ones.
        """
        try:
            return self.run(ids, block)
        except ClientFailedError as error:
            # `dense` means that all of the worker's clients must be processed at once.
            can_split = len(ids) != 1 and not self.context.dense
            if can_split and is_out_of_memory(error):
                return None
            raise

    def run(self, ids: np.ndarray, block: Block, update: LocalResult | None = None) -> LocalResult:
        """Train the active clients among `ids`, starting from the parameters and state in `block`.

        If an algorithm has already computed their `update`, it is only checked and sent.

        Raises:
            DivergedError: a client's loss or parameters are not finite.
            ClientFailedError: training raised an exception.
        """
        started = time.perf_counter()
        context = self.context
        step = self.step
        try:
            if update:
                result = update
                lacks_loss = np.full(len(ids), not update.has_loss)
                check_finite(context.run, step, ids, result.loss, lacks_loss, result.changed)
            elif step.train:
                result = self._train(step, ids, block)
                self.report.effort.add(result.effort)
            else:
                result = LocalResult(changed={}, loss=np.full(len(ids), np.nan, np.float32))
            if step.describe:
                payload = blocks.tensors(block | result.changed, context.device, len(ids))
                clients = context.view(ids, payload, step, uses_data=True)
                statistics = call_hook(
                    context.run.head, "feature_statistics", clients, adds="beside"
                )
                result.changed |= _detached(statistics)
            result.sent = context.sent_entries(step, block | result.changed)
            if step.update_scales is not None:
                _scale_update(block, result, step.update_scales.at(ids))
            self._send(ids, block, result)
        except WORKER_ERRORS:
            raise
        except Exception as error:
            culprit = ids if is_out_of_memory(error) else self._find_culprit(ids, block)
            raise ClientFailedError(failure_text(f"round {step.round}", culprit, error)) from error
        if step.train or step.describe:
            self.report.train_seconds += time.perf_counter() - started
        return result

    def _send(self, ids: np.ndarray, block: Block, result: LocalResult) -> None:
        """Pass the updates in `result` through the run's transforms, and record their cost."""
        run = self.context.run
        report = self.report
        # `UPLOADS` is the prefix of what an algorithm sends besides the model.
        model_names = [name for name in result.sent if not name.startswith(UPLOADS)]
        transmitted = [name for name in model_names if name not in result.withheld]
        outgoing = self._transform(ids, block, result, transmitted) if transforms(run) else None

        after = broadcast(block | result.changed, len(ids))
        download = result.download
        if download is None:
            downloaded = [name for name in model_names if name not in result.not_downloaded]
            download = download_bytes(run, self.step, after, downloaded)
        traffic = Traffic.of(
            run,
            self.step,
            ids=ids,
            block=after,
            sent=transmitted,
            outgoing=outgoing,
            extra=result.extra_bytes,
            model=download,
            links=result.links,
        )
        report.add_traffic(traffic)
        if result.counted:
            counted_sent, counted_received = result.counted
            report.bytes_sent += counted_sent
            report.bytes_downloaded += counted_received

        report.gradient_steps += result.steps
        report.losses.append(result.loss[~is_faulty(run, ids)])  # Faulty clients are Byzantine.
        report.notes.append(result.notes)
        if result.links is not None:
            # A link is (sender, receiver, bytes). One of 0 bytes to itself marks a client that has
            # chosen its receivers.
            report.links.append((ids[0], ids[0], 0))
        if run.devices is not None:  # The run simulates the clients' hardware.
            self._record_workload(ids, result, traffic)

    def _record_workload(self, ids: np.ndarray, result: LocalResult, traffic: Traffic) -> None:
        """Add the clients' computation and messages to the inputs of the simulated clock."""
        report = self.report
        if result.links is not None and traffic.by_link is not None:
            for receiver, size in zip(result.links.receivers, traffic.by_link, strict=True):
                report.links.append((ids[0], receiver, size))

        upload = traffic.message
        download = traffic.model
        if result.counted:
            counted_sent, counted_received = result.counted
            if self.context.run.regime.server:
                upload = upload + counted_sent
                download = download + counted_received
            else:  # Unlike a message, these bytes do not go to every neighbour.
                # A delay is (client ID, bytes sent, bytes received, operations).
                report.delays.append((ids[0], counted_sent, counted_received, 0))
        loops = np.full(len(ids), result.fits)
        work = np.stack([ids, loops, upload, download])  # one column per client
        is_sampled = self.step.cohort.at(ids)
        report.work.append(work[:, is_sampled])

    def _transform(
        self, ids: np.ndarray, block: Block, result: LocalResult, sent: list[str]
    ) -> Outgoing:
        """Apply the senders' and then the receivers' side of each transform to `result`."""
        context = self.context
        before = blocks.views(block | result.start, context.update_device, len(ids))
        after = blocks.views({**before, **result.changed}, context.update_device, len(ids))
        outgoing = Outgoing(
            clients=context.view(ids, after, self.step),
            before=before,
            after=after,
            sent=sent,
            sent_in=partial(context.sent_entries, entries=after),
            hooks=hooks,
            cache=context.cache,
            warnings=context.warnings,
            altered=np.zeros(len(ids), bool),
        )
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
        if self.update or not self.step.train or not devices.is_usable(self.context.device):
            return ids
        # Each `client` is an array with the ID of one sampled client.
        for client in ids[self.step.cohort.at(ids), None]:
            # The mask `alone` is true for only this client.
            alone = SparseVector(self.step.cohort.size, client, np.ones(1, bool))
            try:
                self._train(self.step.replace(active=alone), ids, block)
            except DivergedError:
                continue
            except Exception:
                return client
        return ids

    def _train(self, step: Step, ids: np.ndarray, block: Block) -> LocalResult:
        """Call the local update of a group of clients."""
        context = self.context
        run = context.run
        is_custom = bool(run.local.origin or run.optimizer.origin)  # `origin` is None if built in.
        # Custom code may write in place, so it gets copies instead of views.
        convert = blocks.tensors if is_custom else blocks.views
        payload = convert(block, context.device, len(ids))
        start: Entries = {}
        if not is_custom and context.update_device == context.device:
            start = dict(payload)  # The transforms can use the tensors that are on the device.

        # `view` bundles the group's tensors and data into the `Clients` object that hooks receive.
        clients = context.view(ids, payload, step, uses_data=True)
        clients.trains = True
        returned = call_hook(run.local, "train", clients)
        changed = clients.buffers | returned
        if not clients.active.all():  # Clients that are not sampled keep their tensors.
            active = torch.from_numpy(clients.active).to(context.device, non_blocking=True)
            for name in changed.keys() & payload.keys():
                mask = active.view(-1, *[1] * (changed[name].ndim - 1))
                changed[name] = torch.where(mask, changed[name], payload[name])
        entries = _detached(changed)
        if is_custom:
            entries |= _modified_in_place(clients, block, changed)

        if clients.fits:  # The results of the hook's calls of `clients.fit`, a training loop
            loss = clients.fits[-1].loss.numpy()
            idle = clients.fits[-1].steps.numpy() == 0
        else:
            loss = np.full(len(ids), np.nan, np.float32)
            idle = np.ones(len(ids), bool)
        check_finite(run, step, ids, loss, idle, entries)
        if step.remember or run.optimizer.carry:  # A later step continues with these moments.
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
    run = clients.run
    if not clients.fits:  # A custom update may have computed gradients in another way.
        is_unknown = run.local.origin is not None and clients.active.any()
        return Effort(np.nan if is_unknown else 0)
    passes = 2 if overrides_hook(run.optimizer, "perturb") else 1  # SAM takes two per step.
    samples = passes * sum(fit._samples for fit in clients.fits)
    num_weights = max(sum(rows[0].numel() for rows in fit.params.values()) for fit in clients.fits)
    # Conditions are the training settings that all methods should apply, such as weight decay.
    return Effort(samples, num_weights, applied=set(ALL_CONDITIONS))


def _detached(payload: Payload) -> Entries:
    return {name: value.detach() for name, value in payload.items()}


def _modified_in_place(clients: Clients, block: Block, returned: Payload) -> Block:
    """Return the client tensors that the `train` hook modified in place without returning them.

    Raises:
        DenseLayoutError: the change may also be meant for clients that were not sampled.
    """
    # Names that start with `KEPT` are state that stays on the client.
    candidates = {
        name: value
        for name, value in clients.payload.items()
        if (name.startswith(KEPT) or name not in returned) and not name.startswith(MOMENTS)
    }
    edits = blocks.modified(candidates, block)
    local = clients.run.local
    step = clients.step
    has_server = step.mixing.row is not None
    skips_clients = has_server and len(step.cohort.ids) < step.cohort.size
    private = [name for name in edits if name.startswith(KEPT)]
    # `chunked` means that the hook has seen only some of the worker's clients, and `cohort_aware`
    # declares that it works on any such subset.
    if private and skips_clients and clients.chunked and not type(local).cohort_aware:
        raise DenseLayoutError(
            f"{local.as_setting} needs all clients in one call because its train() method modifies "
            f"{private[0]} in place, which may also be meant for clients that were not sampled"
        )
    return {name: value for name, value in edits.items() if name not in returned}


def _scale_update(block: Block, result: LocalResult, scales: np.ndarray) -> None:
    """Scale each client's local update: new = old + scale · (trained − old).

    `block` holds the old parameters and `scales` one factor per client, as push-sum requires. Only
    the parameters that clients send are scaled, and `result` is modified in place.
    """
    result.changed = blocks.arrays(result.changed)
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
    """Raise a DivergedError for the first client whose rows or measured loss are not finite."""
    finite = idle | np.isfinite(loss)  # `idle` marks the clients whose loss is not checked.
    # A finite sum shows that all tensors are finite, and needs only one wait for the GPU. Then only
    # the NumPy arrays remain to be checked.
    total = sum(value.sum() for value in changed.values() if torch.is_tensor(value))
    if cmath.isfinite(total):
        changed = {name: value for name, value in changed.items() if not torch.is_tensor(value)}
    for array in blocks.arrays(changed).values():
        if array.dtype.kind in "fc" and not np.isfinite(array).all():
            finite &= np.isfinite(array).reshape(len(array), -1).all(axis=1)
    if "robust aggregation" in run.merge.offers:
        finite |= is_faulty(run, ids)  # The rule discards their messages.
    if not finite.all():
        first = int(np.argmin(finite))
        raise DivergedError(
            f"round {step.round}, client {ids[first]}: loss {loss[first]:.4g}; local training "
            "diverged (the loss or the parameters are not finite), so try a lower learning rate"
        )
