"""Read the coming batches of a dataset with random transforms in a `DataLoader`'s processes.

A sample depends only on its row and its seed, so it does not matter which process reads it.
Training announces the rows and seeds that it expects, and `draw` uses a prepared result only if
both match. Everything else is read in this process. Threads could not do this work, because
transforms draw from the global generators.
"""

from __future__ import annotations

import gc
import mmap
import multiprocessing
import signal
import time
import warnings
from collections.abc import Iterable, Iterator
from copy import copy
from functools import partial
from itertools import chain, islice, tee
from multiprocessing.context import BaseContext
from multiprocessing.process import BaseProcess
from typing import NamedTuple

import numpy as np
import torch
from torch.utils.data import DataLoader, Dataset

from fedscale.core import inherited_files
from fedscale.core.signals import deferred_interrupt, signal_handlers
from fedscale.data.custom.lazy_samples import Batch, ChangedSampleError, LazySamples

_MAX_PROCESSES = 8
_SECONDS_TO_END = 1.0
_SAMPLES_BEFORE_START = 1000
"""A run that trains on fewer samples does not repay the start of the processes."""
_MIN_TASK_SECONDS = 0.002
"""A task that takes less is not worth sending to another process."""
_MIN_SAMPLES_PER_TASK = 16
"""A step's samples are divided among the processes only while each gets this many."""

_Result = Batch | ChangedSampleError | None
"""The result of a task. None says that the process could not read the samples."""


class Request(NamedTuple):
    """The rows of some samples in a `LazySamples`, and the seed of each one's transforms."""

    rows: np.ndarray
    seeds: np.ndarray


class _Reader(Dataset[_Result]):
    def __init__(self, samples: LazySamples) -> None:
        self.samples = samples

    def __getitem__(self, request: Request) -> _Result:
        # The `DataLoader` would put a traceback into the message of an error that is raised here.
        try:
            return self.samples.draw(*request)
        except ChangedSampleError as error:
            return error
        except Exception, SystemExit:
            return None


class _Tasks:
    """The `DataLoader`'s sampler, whose requests are replaced before each iteration."""

    def __init__(self) -> None:
        self.requests: Iterable[Request] = ()

    def __iter__(self) -> Iterator[Request]:
        return iter(self.requests)


class _Flag:
    """An event that needs no lock. A process that is killed would never release one."""

    def __init__(self) -> None:
        self._memory = mmap.mmap(-1, 1)  # Forked processes share it.

    def set(self) -> None:
        self._memory[0] = 1

    def is_set(self) -> bool:
        return bool(self._memory[0])


def _fork_context() -> BaseContext:
    """Return a context whose processes can be killed without blocking the loader's shutdown."""
    context = copy(multiprocessing.get_context("fork"))
    vars(context)["Event"] = _Flag
    return context


class Prefetcher:
    """The loader processes of one worker. They start when needed, and last until `close`."""

    def __init__(self, cpus: int = 1) -> None:
        # The processes are forked, since starting them otherwise would run the user's script again.
        may_have_children = not multiprocessing.current_process().daemon
        is_usable = cpus > 1 and may_have_children and inherited_files.can_list_open_files()
        self._num_processes = min(cpus, _MAX_PROCESSES) if is_usable else 0
        self._processes: list[BaseProcess] = []
        self._tasks = _Tasks()
        self._loader: DataLoader[_Result] | None = None
        self._samples: LazySamples | None = None
        self._expected: Iterator[Request] = iter(())
        self._results: Iterator[_Result] = iter(())
        self._is_verified = False
        self._num_announced = 0

    @property
    def is_enabled(self) -> bool:
        """Whether the worker reads ahead at all."""
        return self._num_processes > 0

    def announce(self, samples: LazySamples, steps: Iterable[Request]) -> None:
        """Start to read the samples of the coming steps, in place of those announced earlier."""
        is_new = samples is not self._samples
        if not is_new and self._loader is None:  # Prefetching does not suit these samples.
            return
        tasks = chain.from_iterable(map(self._divide, steps))
        first_tasks = list(islice(tasks, 2))
        if len(first_tasks) < 2:  # Training would only wait for a single task.
            return
        requests, expected, counted = tee(chain(first_tasks, tasks), 3)
        if is_new:
            if not self._repays_start(counted):
                return
            self.close()
            self._samples = samples
            # The faster of two reads counts, since the first one also warms up the code.
            if min(_seconds_to_read(samples, task) for task in first_tasks) < _MIN_TASK_SECONDS:
                return
        self._tasks.requests = requests
        self._expected = expected
        if self._loader is None:
            self._start(samples)
        else:
            self._results = iter(self._loader)

    def draw(self, samples: LazySamples, rows: np.ndarray, seeds: np.ndarray) -> Batch:
        """Return the same as `samples.draw(rows, seeds)`."""
        parts = []
        start = 0
        while start < len(rows):
            rest = Request(rows[start:], seeds[start:])
            part = self._take(rest) if samples is self._samples else None
            parts.append(part or _read_here(samples, rest))
            start += len(parts[-1].samples)
        if len(parts) == 1:
            return parts[0]
        masks = [part.masks for part in parts if part.masks is not None]
        inputs = np.concatenate([part.samples for part in parts])
        return Batch(inputs, np.concatenate(masks) if masks else None)

    def close(self) -> None:
        """End the processes, even if they are in the middle of a read."""
        # PyTorch's handler of SIGCHLD raises an error for a process that a signal has ended.
        ignored = {signal.SIGCHLD: signal.SIG_DFL} if self._processes else {}
        with deferred_interrupt(), signal_handlers(ignored):
            for process in self._processes:
                process.terminate()
            for process in self._processes:
                process.join(_SECONDS_TO_END)
                # One that was only starting may have handled SIGTERM as its parent would.
                if process.is_alive():
                    process.kill()
                    process.join()
            self._processes = []
            self._tasks = _Tasks()
            self._loader = self._samples = None
            self._expected = self._results = iter(())
            self._is_verified = False
            self._num_announced = 0

    def _repays_start(self, tasks: Iterable[Request]) -> bool:
        for task in tasks:
            self._num_announced += len(task.rows)
            if self._num_announced >= _SAMPLES_BEFORE_START:
                return True
        return False

    def _divide(self, step: Request) -> Iterator[Request]:
        if not len(step.rows):
            return
        count = np.clip(len(step.rows) // _MIN_SAMPLES_PER_TASK, 1, self._num_processes)
        yield from map(Request, np.array_split(step.rows, count), np.array_split(step.seeds, count))

    def _start(self, samples: LazySamples) -> None:
        others = set(multiprocessing.active_children())
        try:
            with deferred_interrupt(), warnings.catch_warnings():
                warnings.filterwarnings("ignore", "This DataLoader will create|.*use of fork")
                self._loader = DataLoader(
                    _Reader(samples),
                    batch_size=None,
                    sampler=self._tasks,
                    num_workers=self._num_processes,
                    collate_fn=lambda result: result,  # Tensors would need shared memory.
                    worker_init_fn=partial(_prepare_process, inherited_files.open_files()),
                    multiprocessing_context=_fork_context(),
                    generator=torch.Generator(),  # It would otherwise draw from the global one.
                    persistent_workers=True,
                )
                try:
                    self._results = iter(self._loader)
                finally:
                    self._processes = [*set(multiprocessing.active_children()) - others]
        except OSError:  # The system has no room for more processes.
            self._stop_prefetching()

    def _take(self, wanted: Request) -> Batch | None:
        """Return the next prepared samples if they are the first ones of `wanted`."""
        task = next(self._expected, None)
        if task is None:
            return None
        size = len(task.rows)
        has_same_rows = np.array_equal(task.rows, wanted.rows[:size])
        if not (has_same_rows and np.array_equal(task.seeds, wanted.seeds[:size])):
            self._expected = iter(())
            return None
        result = next(self._results)
        if isinstance(result, ChangedSampleError) and self._is_verified:
            raise result
        if not isinstance(result, Batch) or not self._agrees(task, result):
            self._stop_prefetching()
            return None
        return result

    def _agrees(self, task: Request, result: Batch) -> bool:
        """Compare the first result with this process's, as a dataset may use `get_worker_info`."""
        if self._is_verified:
            return True
        assert self._samples is not None
        own = _read_here(self._samples, task)
        self._is_verified = own.samples.tobytes() == result.samples.tobytes()
        return self._is_verified

    def _stop_prefetching(self) -> None:
        samples = self._samples
        self.close()
        self._samples = samples


def _read_here(samples: LazySamples, request: Request) -> Batch:
    """Read with one thread, as a loader process does, so that sums are rounded alike."""
    threads = torch.get_num_threads()
    if threads == 1:
        return samples.draw(*request)
    torch.set_num_threads(1)
    try:
        return samples.draw(*request)
    finally:
        torch.set_num_threads(threads)


def _seconds_to_read(samples: LazySamples, request: Request) -> float:
    started = time.perf_counter()
    _read_here(samples, request)
    return time.perf_counter() - started


def _prepare_process(files: list[inherited_files.OpenFile], worker_id: int) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # The parent reacts to Ctrl-C.
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})  # A Ray worker may block it.
    signal.set_wakeup_fd(-1)
    gc.freeze()  # The parent's garbage may hold resources that only the parent can release.
    inherited_files.detach(files)
