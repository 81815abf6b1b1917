"""The two ways to call a run's workers: in this process, or as Ray actors."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

from fedscale.cluster import output
from fedscale.cluster.deaths import Death, describe_death, take_last_output
from fedscale.cluster.gpus import UnusableGpuError, require_device
from fedscale.cluster.node_check import enter_folder, working_folder
from fedscale.cluster.stacks import ActorProcess, output_file, this_process
from fedscale.cluster.unattended import OutputCapture
from fedscale.config import RunConfig
from fedscale.config.exits import exit_as_error
from fedscale.core.lazy import quick_imports
from fedscale.engine import extension
from fedscale.engine.diagnosis import attach, blaming_this_node, diagnose
from fedscale.engine.errors import WORKER_ERRORS, ClientFailedError
from fedscale.engine.shared_arrays import fetch_arrays
from fedscale.models.problem import Problem
from fedscale.models.tf32 import tf32_scope

if TYPE_CHECKING:
    from fedscale.engine.worker import ClientWorker


START_TIMEOUT_S = 180.0
"""The timeout for starting workers, in seconds."""
OUTPUT_TIMEOUT_S = 10.0
"""The timeout for collecting the output of workers that are still busy after a failure."""

_MAX_QUOTED_CHARACTERS = 200
"""A summary quotes this much of a line of Ray's messages, which can be very long."""

Method = str | Callable[..., Any]
"""A worker's method by name, or a module-level function whose first argument is the worker."""


def _dispatch(worker: ClientWorker, method: Method, args: tuple[Any, ...]) -> Any:
    # Setup checks the model with float32 tolerances, and must not inherit the last run's precision.
    uses_tf32 = method != "setup" and worker.uses_tf32
    if method == "setup":
        extension.watch_worker(worker, run=args[0])
    with tf32_scope(uses_tf32), exit_as_error(ClientFailedError):
        if isinstance(method, str):
            return extension.call_watched(worker, getattr(worker, method), *args)
        return extension.call_watched(worker, method, worker, *args)


class WorkerLostError(RuntimeError):
    """A worker process died or its data was lost; the run can resume from its last checkpoint.

    Examples:
        >>> import fedscale as fs
        >>> issubclass(fs.WorkerLostError, RuntimeError)
        True
    """

    _lacked_memory = False


class WorkerStartError(RuntimeError):
    """Workers did not start in time, for example because a lost node was not replaced.

    Examples:
        >>> import fedscale as fs
        >>> issubclass(fs.WorkerStartError, RuntimeError)
        True
    """


def import_worker() -> type[ClientWorker]:
    """Import and return the worker class. This also imports torch, which takes seconds."""
    with quick_imports():
        from fedscale.engine.worker import ClientWorker

    return ClientWorker


class _WatchedPool:
    """What a sweep can observe of either kind of pool."""

    def __init__(self) -> None:
        self._on_progress: Callable[[], None] = lambda: None
        """Called whenever a worker has started or has finished a call."""
        self._processes: dict[int, ActorProcess] = {}
        """The process of each Ray worker that has started, by its index."""
        self._nodes_with_deaths: set[str] = set()
        """The nodes on which the last call of `replace` found dead processes."""


class InlinePool(_WatchedPool):
    """A pool with a single worker in the current process (`workers=0`)."""

    def __init__(self, threads: int, device: str) -> None:
        super().__init__()
        worker_class = import_worker()
        import torch

        require_device(device)
        self.threads_before = torch.get_num_threads()
        self.workers = [worker_class(threads, device)]

    def call(self, index: int, method: Method, *args: Any, returns: int = 1) -> Any:
        """Call a method of worker `index` and return its result (a tuple if `returns` > 1)."""
        result = _dispatch(self.workers[index], method, args)
        self._on_progress()
        return result

    def get(self, answer: Any) -> Any:
        """Return `answer` unchanged, because in-process calls return values instead of futures."""
        return answer

    def wait(self) -> None:
        """Return immediately, because the in-process worker is always ready."""

    def output(self) -> str:
        """Return "", because the in-process worker prints to this process's own streams."""
        return ""

    def replace(self) -> list[int]:
        """Return an empty list of restarted workers; an in-process worker is never restarted."""
        return []

    def close(self) -> None:
        """Release the worker and restore torch's thread count."""
        import torch

        from fedscale.models import passes

        for worker in self.workers:
            worker.prefetcher.close()
        passes.use_threads(1)
        torch.set_num_threads(self.threads_before)
        self.workers = []


class ClientWorkerActor:
    """A Ray actor that wraps a ClientWorker, so that only the actor's process imports torch."""

    def __init__(self, threads: int, device: str, folder: str = "") -> None:
        """Create a worker with the given thread count, device and working folder."""
        enter_folder(folder)
        output.ignore_write_errors()
        worker_class = import_worker()
        self.worker = worker_class(threads, device)
        self.capture = OutputCapture(output_file())

    def ready(self) -> ActorProcess:
        """Return the actor's process once it has started, or raise UnusableGpuError."""
        with blaming_this_node():
            require_device(self.worker.device)
        return this_process()

    def call(self, method: Method, *args: Any) -> Any:
        """Call a method of the worker."""
        args = tuple(fetch_arrays(arg) if isinstance(arg, Problem) else arg for arg in args)
        with self.capture.active(), blaming_this_node():
            return _dispatch(self.worker, method, args)

    def output(self) -> str:
        """Return what the worker has printed since the last call."""
        return self.capture.take()


class RayPool(_WatchedPool):
    """A pool of Ray actors; `call` returns object references and `get` resolves them."""

    def __init__(
        self,
        count: int,
        cpus: int,
        gpus: float,
        timeout_s: float = START_TIMEOUT_S,
        room_s: float = START_TIMEOUT_S,
    ) -> None:
        """Start `count` Ray actors, each with the given number of CPUs and GPUs.

        `timeout_s` is the number of seconds to wait for the initial workers to start, and `room_s`
        the number to wait for replacements of lost workers.
        """
        super().__init__()
        self.cpus = cpus
        self.gpus = gpus
        self.timeout_s = timeout_s
        self.room_s = room_s
        self._folder = working_folder()
        self.workers: list[Any] = [self._start_worker() for _ in range(count)]

    def _start_worker(self) -> Any:
        import ray

        actor = ray.remote(ClientWorkerActor).options(num_cpus=self.cpus, num_gpus=self.gpus)
        return actor.remote(self.cpus, "cuda" if self.gpus > 0 else "cpu", self._folder)

    def wait(self) -> None:
        """Wait until all workers have started. A worker that died raises on its next call.

        Raises:
            WorkerStartError: the workers did not start in time.
            UnusableGpuError: PyTorch cannot use a worker's GPU.
        """
        self._wait(range(len(self.workers)), self.timeout_s)

    def _wait(self, indices: Iterable[int], timeout_s: float) -> None:
        import ray

        ready = {self.workers[index].ready.remote(): index for index in indices}
        started, waiting = ray.wait(list(ready), num_returns=len(ready), timeout=timeout_s)
        for answer in started:
            try:
                self._processes[ready[answer]] = self.get(answer)
            except WorkerLostError:
                continue
            except UnusableGpuError:
                self.close()
                raise
        self._on_progress()
        if waiting:
            count = len(self.workers)
            self.close()
            raise WorkerStartError(
                f"{len(waiting)} of {count} workers (each {self.cpus} CPUs, {self.gpus:g} GPUs) "
                f"did not start within {timeout_s:.0f} s; the cluster has "
                f"{ray.cluster_resources()}"
                "; request fewer workers or add nodes"
            )

    def call(self, index: int, method: Method, *args: Any, returns: int = 1) -> Any:
        """Start a method on worker `index`, and return a Ray reference to its future result.

        If `returns` > 1, return a list with one reference per return value.
        """
        name = f"ClientWorker.{getattr(method, '__name__', method)}"
        task = self.workers[index].call.options(num_returns=returns, name=name)
        return task.remote(method, *args)

    def get(self, answer: Any) -> Any:
        """Wait for the result of a call, and re-raise a worker's error with its original type.

        Raises:
            WorkerLostError: the worker, or one that it depends on, died.
            ClientFailedError: the worker raised an unexpected exception.
        """
        import ray

        try:
            result = ray.get(answer)
        except ray.exceptions.RayTaskError as error:
            cause = error.cause
            if isinstance(cause, WORKER_ERRORS):
                raise cause from error  # `error` holds the worker's traceback.
            if isinstance(cause, _loss_errors()):
                raise self._explain_loss(cause) from None
            failure = ClientFailedError(f"a worker failed: {_quote(cause)}")
            raise attach(failure, diagnose(cause)) from error
        except _loss_errors() as error:
            raise self._explain_loss(error) from None
        self._on_progress()
        return result

    def _explain_loss(self, error: BaseException) -> WorkerLostError:
        """Print the dead workers' last output, and return an error that names the cause."""
        # The pending calls fail too, and Ray would print each of their errors.
        os.environ["RAY_IGNORE_UNHANDLED_ERRORS"] = "1"
        answers = [worker.ready.remote() for worker in self.workers]
        _, last_outputs = self._collect(answers)
        print(self._label(last_outputs), end="", file=sys.stderr, flush=True)
        death = _death(error, "\n".join(last_outputs.values()))
        loss = WorkerLostError(death.cause)
        loss._lacked_memory = death.lacked_memory
        return loss

    def output(self) -> str:
        """Return what the workers, including lost ones, have printed since the last call."""
        outputs, last_outputs = self._collect([worker.output.remote() for worker in self.workers])
        return self._label(outputs | last_outputs)

    def _collect(self, answers: list[Any]) -> tuple[dict[int, Any], dict[int, str]]:
        """Return the living workers' `answers` and the dead ones' last output, by their index."""
        import ray

        ray.wait(answers, num_returns=len(answers), timeout=OUTPUT_TIMEOUT_S)
        results = {}
        dead = {}
        for index, answer in enumerate(answers):
            try:
                results[index] = ray.get(answer, timeout=0)
            except ray.exceptions.RayError as error:
                if isinstance(error, _loss_errors()) and index in self._processes:
                    dead[index] = self._processes[index]
        last_outputs = take_last_output(list(dead.values()))
        return results, dict(zip(dead, last_outputs, strict=True))

    def _label(self, outputs: dict[int, str]) -> str:
        """Join the workers' outputs, with the worker's index on each line if there are several."""
        lines = []
        for index, text in sorted(outputs.items()):
            prefix = f"[worker {index}] " if len(self.workers) > 1 else ""
            lines += [f"{prefix}{line}\n" for line in text.splitlines()]
        return "".join(lines)

    def replace(self) -> list[int]:
        """Replace the lost workers and return their indices.

        Surviving workers finish their queued calls. This is harmless, because their state is then
        restored from the checkpoint.

        Raises:
            WorkerStartError: the cluster had no capacity for the replacements in time.
        """
        import ray

        lost: list[int] = []
        gone: tuple[type[BaseException], ...] = (*_loss_errors(), ray.exceptions.GetTimeoutError)
        deaths = (ray.exceptions.ActorDiedError, ray.exceptions.OutOfMemoryError)
        self._nodes_with_deaths = set()
        for index, worker in enumerate(self.workers):
            try:
                ray.get(worker.ready.remote(), timeout=self.timeout_s)
            except gone as error:
                process = self._processes.pop(index, None)
                if process and isinstance(error, deaths):  # Otherwise, it may only be cut off.
                    self._nodes_with_deaths.add(process.node_id)
                ray.kill(worker)
                self.workers[index] = self._start_worker()
                lost.append(index)
        self._wait(lost, self.room_s)
        return lost

    def close(self) -> None:
        """Terminate the worker processes."""
        import ray

        for worker in self.workers:
            ray.kill(worker)
        self.workers = []


Pool = InlinePool | RayPool


def _loss_errors() -> tuple[type[BaseException], ...]:
    """Return the Ray exception types that indicate a lost process, node or object."""
    from ray import exceptions as ray_errors

    return (
        ray_errors.RayActorError,
        ray_errors.ObjectLostError,
        ray_errors.WorkerCrashedError,
        ray_errors.NodeDiedError,
        ray_errors.OutOfMemoryError,
    )


def summarize_ray_error(error: BaseException, _last_output: str = "") -> str:
    """Say in one line why a process died, given Ray's error and what it printed last."""
    return _death(error, _last_output).cause


def _death(error: BaseException, last_output: str) -> Death:
    return describe_death(str(error), last_output) or Death(_quote(error))


def _quote(error: BaseException) -> str:
    """Return an error's type and first line, and the exit reason of a process if it has one."""
    lines = str(error).strip().splitlines() or [""]
    summary = f"{type(error).__name__}: {lines[0][:_MAX_QUOTED_CHARACTERS]}"
    for line in lines:
        _, _, exit_detail = line.partition("exit detail: ")
        if exit_detail:
            return f"{summary} ({exit_detail[:_MAX_QUOTED_CHARACTERS]})"
    return summary


def make_pool(config: RunConfig, gpus: float, room_s: float = START_TIMEOUT_S) -> Pool:
    """Create a run's worker pool with `gpus` GPUs per worker, without waiting for it to start."""
    if config.uses_ray:
        return RayPool(len(config.blocks()), config.cpus, gpus, room_s=room_s)
    return InlinePool(config.cpus, "cuda" if gpus else "cpu")
