"""Split clients and samples into forward passes, and run those passes on a thread pool.

Clients are simulated together: their parameters are stacked in a `Payload`, a dict of tensors with
one row per client, and their mini-batches are concatenated along the sample axis. `counts` then
gives each client's batch size, and `chunk` is the largest number of samples in one pass.

The file has three parts, in this order:

1. `parallel_map` and `run_backward_passes` run passes on the thread pool.
2. `score` evaluates clients, in the passes of `plan_evaluation_passes`.
3. `plan_training_passes` and `group_adjacent_batches` divide a training step into passes. The first
   groups any clients with similar batch sizes, which `gather_padded` then pads. The second groups
   only consecutive clients with equal batch sizes, so that nothing is copied or padded.
"""

from __future__ import annotations

import os
import threading
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from functools import lru_cache
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from fedscale.core.containers.slicing import batch_slices
from fedscale.core.payload import Payload
from fedscale.models.client_axis import count_clients
from fedscale.models.fast import operators
from fedscale.models.own_losses import OwnLosses
from fedscale.tasks.base import padding_label

CLIENTS_PER_PASS = 4
"""Default number of clients evaluated in one forward pass."""
UNLIMITED_AHEAD = 1024
"""A value for `ahead` that limits parallel passes only by the number of threads."""

_THREAD_PREFIX = "fedscale-pass"
thread_count = 1


def use_threads(count: int) -> int:
    """Run up to `count` single-threaded passes in parallel, and return the previous count."""
    global thread_count
    torch.set_num_threads(1)
    previous = thread_count
    thread_count = count
    return previous


def parallel_map[Item, Result](
    work: Callable[[Item], Result],
    items: Iterable[Item],
    device: torch.device,
    ahead: int = UNLIMITED_AHEAD,
) -> Iterator[Result]:
    """Apply `work` to the items on the thread pool and yield the results in order.

    Each item runs on one thread, so results do not depend on the thread count. PyTorch's intra-op
    threads would split sums and round differently for each count.

    Args:
        work: the function to apply.
        items: one item per pass.
        device: where the work runs; threads are used only for the CPU.
        ahead: how many items may start before the current one finishes; 0 runs them serially.
    """
    # A call from one of the pool's threads runs serially, because waiting for the pool there could
    # deadlock.
    nested = threading.current_thread().name.startswith(_THREAD_PREFIX)
    if thread_count == 1 or not ahead or nested or device.type != "cpu":
        yield from map(work, items)
        return
    # These two are thread-local, so each pool thread must be given the caller's.
    grad_enabled = torch.is_grad_enabled()
    replacements = operators.active()
    pending: deque[Future[Result]] = deque()

    def like_caller(item: Item) -> Result:
        with torch.set_grad_enabled(grad_enabled), operators.replacing(replacements):
            return work(item)

    def pop_oldest_result() -> Result:
        # Wait while the future is still in `pending`. If Ctrl-C interrupts the wait, the `finally`
        # block below then still finds the future.
        pending[0].result()
        return pending.popleft().result()

    try:
        for item in items:
            pending.append(_pool(os.getpid(), thread_count).submit(like_caller, item))
            if len(pending) > min(ahead, thread_count):
                yield pop_oldest_result()
        while pending:
            yield pop_oldest_result()
    finally:
        # After an error, cancel the items that have not started, and wait for those that have.
        wait([future for future in pending if not future.cancel()])


def run_backward_passes(
    called: Iterable[tuple[Any, Payload, Tensor]], device: torch.device
) -> Iterator[tuple[Any, Payload, Tensor]]:
    """Backpropagate each group of clients' losses; yield (clients, gradients, losses).

    Backward passes run in parallel. Forward passes stay on the calling thread, so stateful or
    random user code runs in a fixed order (except `backward` of a custom autograd.Function).

    Args:
        called: yields (clients, parameters, losses) for each forward pass.
        device: the device of the parameters.
    """

    def backward(item: tuple[Any, Payload, Tensor]) -> tuple[Any, Payload, Tensor]:
        clients, params, losses = item
        grads = torch.autograd.grad(losses.sum(), list(params.values()), materialize_grads=True)
        return clients, Payload(zip(params, grads, strict=True)), losses.detach()

    # A backward pass takes about twice as long as a forward pass, so two of them in parallel keep
    # up with the forward passes.
    return parallel_map(backward, called, device, ahead=2)


@lru_cache(maxsize=1)
def _pool(process: int, threads: int) -> ThreadPoolExecutor:
    """Return the thread pool, cached per process ID because threads do not survive a fork."""
    return ThreadPoolExecutor(
        threads, thread_name_prefix=_THREAD_PREFIX, initializer=torch.set_num_threads, initargs=(1,)
    )


@torch.no_grad()
def score(
    learner: Any,
    losses: Callable[[Tensor, Tensor], Tensor],
    payload: Mapping[str, Tensor],
    inputs: Tensor,
    labels: Tensor,
    *,
    chunk: int,
    ahead: int = UNLIMITED_AHEAD,
    keep: Tensor | None = None,
    sharing: int = CLIENTS_PER_PASS,
    _own_losses: OwnLosses | None = None,
) -> tuple[Tensor, Tensor]:
    """Evaluate the models of C clients on the same B test samples.

    Return each sample's score, such as whether it is classified correctly, with shape (C, B), and
    each client's mean loss.

    Args:
        learner: provides `logits`, `task` and `device`.
        losses: maps logits (C, B, classes) and labels (C, B) to each client's summed loss.
        payload: the clients' parameters and buffers.
        inputs, labels: the samples.
        chunk: samples per forward pass.
        ahead: how many passes may run ahead in parallel; 0 runs them serially.
        keep: an optional output tensor (C, B, classes) for the logits.
        sharing: clients per forward pass.
    """
    payload = Payload(payload)
    num_clients = count_clients(payload)

    def score_batch(batch: tuple[slice, slice]) -> tuple[slice, slice, Tensor, Tensor]:
        sample_slice, client_slice = batch
        y = labels[sample_slice].to(learner.device)
        # `at` selects the clients' rows, and the logits have the shape (clients, samples, classes).
        logits = learner.logits(payload.at(client_slice), inputs[sample_slice].to(learner.device))
        if keep is not None:
            keep[client_slice, sample_slice] = logits.to(keep)
        if _own_losses:
            _own_losses.add(client_slice.start, sample_slice, logits, y)
        y = y.expand(len(logits), *y.shape)  # All clients get the same labels.
        return sample_slice, client_slice, learner.task.scores(logits, y), losses(logits, y)

    batches = plan_evaluation_passes(len(labels), chunk, num_clients, sharing)
    scored = parallel_map(score_batch, batches, learner.device, ahead)
    return collect_scores(scored, num_clients, len(labels), learner.device)


def plan_evaluation_passes(
    samples: int, chunk: int, clients: int, sharing: int = CLIENTS_PER_PASS
) -> Iterator[tuple[slice, slice]]:
    """Split an evaluation into forward passes; yield the (sample slice, client slice) of each.

    A pass covers at most `chunk` samples and `sharing` clients.
    """
    chunk = max(1, chunk)
    for sample_slice in batch_slices(samples, chunk):
        for client_slice in batch_slices(clients, sharing):
            yield sample_slice, client_slice


def collect_scores(
    scored: Iterable[tuple[slice, slice, Tensor, Tensor]],
    clients: int,
    samples: int,
    device: torch.device,
) -> tuple[Tensor, Tensor]:
    """Assemble the results of evaluation batches into per-sample scores and per-client losses.

    The scores have shape (clients, samples), and the losses are means over the samples.

    Args:
        scored: (sample slice, client slice, scores, summed losses) of each pass. The results keep
            the dtypes of these tensors.
        clients, samples: the total numbers. The losses are NaN if there are no samples.
        device: the device on which the passes ran.
    """
    # The results are preallocated, because keeping many small tensors would fragment the heap and
    # grow the process.
    scores = torch.zeros(clients, samples, dtype=torch.bool, device=device)
    loss = torch.zeros(clients, device=device)
    for sample_slice, client_slice, pass_scores, loss_sums in scored:
        # The first pass reveals the dtypes, and whether the task has several scores per sample, so
        # the results are adapted to it. In later passes, this changes nothing.
        if scores.ndim < pass_scores.ndim:
            scores = pass_scores.new_zeros(
                (clients, samples, *pass_scores.shape[2:]), device=device
            )
        scores = scores.to(pass_scores.dtype)
        loss = loss.to(loss_sums.dtype)
        scores[client_slice, sample_slice] = pass_scores
        loss[client_slice] += loss_sums
    return scores.cpu(), (loss / samples).cpu()


class BatchSlice(NamedTuple):
    """The part of one client's batch that is processed in a single forward pass.

    `start` and `stop` index the concatenated batches of all clients. `before` is the number of
    samples in the client's batch that precede this part.
    """

    client: int
    start: int
    stop: int
    before: int = 0

    @property
    def size(self) -> int:
        """The number of samples in this part of a client's batch."""
        return self.stop - self.start


def plan_training_passes(
    counts: Sequence[int], chunk: int, whole: bool
) -> Iterator[list[BatchSlice]]:
    """Group the clients' batches into forward passes, largest batches first.

    Args:
        counts: each client's batch size.
        chunk: maximum samples per pass, including padding.
        whole: never split or pad a batch, so that only batches of equal size share a pass.
    """
    # First cut the batches into slices, which have at most `chunk` samples unless `whole` is set.
    # For example, counts=[10, 3] and chunk=8 give the slices 0:8 and 8:10 of the first client, and
    # 10:13 of the second.
    by_size: defaultdict[int, list[BatchSlice]] = defaultdict(list)
    boundaries = accumulate(counts, initial=0)
    for client, (start, stop) in enumerate(pairwise(boundaries)):
        offset = start
        while not whole and stop - offset > chunk:
            by_size[chunk].append(BatchSlice(client, offset, offset + chunk, before=offset - start))
            offset += chunk
        if offset < stop:
            by_size[stop - offset].append(BatchSlice(client, offset, stop, before=offset - start))

    # Then fill each pass with slices of similar size. In the example, the slice of 8 samples fills
    # one pass, and the slices of 3 and 2 samples share another.
    group: list[BatchSlice] = []
    padded_size = 0  # the size of the group's first and largest slice
    for size in sorted(by_size, reverse=True):
        for batch_slice in by_size[size]:
            # A whole batch must have exactly the padded size. Any other slice must have more than
            # half of it, so that it consists mostly of samples after padding.
            is_similar = (size == padded_size) if whole else (2 * size > padded_size)
            has_room = (len(group) + 1) * padded_size <= chunk
            if group and not (is_similar and has_room):
                yield group
                group = []
            if not group:
                padded_size = size
            group.append(batch_slice)
    if group:
        yield group


def gather_padded(
    inputs: Tensor, labels: Tensor, group: Sequence[BatchSlice]
) -> tuple[Tensor, Tensor]:
    """Stack several clients' mini-batches into inputs and labels of shape (clients, batch, …).

    Short batches repeat their last sample with a label that the loss ignores. Zero padding would
    be unsafe: a model may turn an all-zero sample into NaN, and NaN · 0 is NaN.
    """
    padded_size = max(batch_slice.size for batch_slice in group)
    samples = slice(group[0].start, group[-1].stop)
    are_adjacent = all(first.stop == second.start for first, second in pairwise(group))
    if are_adjacent and samples.stop - samples.start == len(group) * padded_size:
        shape = len(group), padded_size
        return inputs[samples].unflatten(0, shape), labels[samples].unflatten(0, shape)
    # For example, the slices 0:3 and 3:5 give rows = [[0, 1, 2], [3, 4, 5]], last = [[2], [4]] and
    # index = [0, 1, 2, 3, 4, 4]. The second slice is padded by repeating its last sample, 4.
    rows = np.array([batch_slice.start for batch_slice in group])[:, None] + np.arange(padded_size)
    last = np.array([batch_slice.stop - 1 for batch_slice in group])[:, None]
    index = np.minimum(rows, last).ravel()
    x, y = (
        values.index_select(0, to_device(index, values.device)).unflatten(0, rows.shape)
        for values in (inputs, labels)
    )
    # The mask is (clients, padded size, 1, …), so that it broadcasts over a label's dimensions.
    padding = (rows > last).reshape(*rows.shape, *[1] * (labels.ndim - 1))
    return x, y.masked_fill(to_device(padding, y.device), padding_label(y))


def to_device(values: Sequence[float] | np.ndarray, device: torch.device) -> Tensor:
    """Return the values as a tensor on the device, without waiting for queued GPU work."""
    return torch.from_numpy(np.asarray(values)).to(device, non_blocking=True)


class AdjacentBatches(NamedTuple):
    """One forward pass over the batches of consecutive clients, without padding.

    The pass has either whole batches, which all have the same size, or a part of one client's
    batch. In both cases, all of its clients have the same entry in `counts`.
    """

    clients: slice
    samples: slice
    """The rows of the concatenated batches that the pass covers."""
    samples_per_client: int


def group_adjacent_batches(counts: Sequence[int], chunk: int) -> Iterator[AdjacentBatches]:
    """Group consecutive clients that have equal batch sizes into shared forward passes.

    `counts` gives each client's batch size. Yield (client slice, sample slice, samples per client)
    for each pass. For example, counts=[2, 2, 7] and chunk=4 give (0:2, 0:4, 2), (2:3, 4:8, 4) and
    (2:3, 8:11, 3).
    """
    first_client = 0
    first_sample = 0
    while first_client < len(counts):
        # Add the following clients to the group while their batches fit into the same pass.
        batch_size = counts[first_client]
        stop_client = first_client + 1
        while (
            stop_client < len(counts)
            and counts[stop_client] == batch_size
            and (stop_client + 1 - first_client) * batch_size <= chunk
        ):
            stop_client += 1
        num_clients = stop_client - first_client
        stop_sample = first_sample + num_clients * batch_size

        # A group of several clients fits into one pass, so this loop runs once for it. The batch of
        # a single client may exceed `chunk`, and is then split into several passes.
        for start in range(first_sample, stop_sample, chunk):
            stop = min(start + chunk, stop_sample)
            samples_per_client = (stop - start) // num_clients
            yield AdjacentBatches(
                slice(first_client, stop_client), slice(start, stop), samples_per_client
            )
        first_client = stop_client
        first_sample = stop_sample
