"""The two ways to call a run's workers: in this process, or as Ray actors."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from fedscale.config import RunConfig
from fedscale.engine.errors import WORKER_ERRORS, ClientFailed
from fedscale.lazy import quick_imports
from fedscale.machine import full_memory
from fedscale.placement import output

if TYPE_CHECKING:
    from fedscale.engine.worker import ClientWorker


START_S = 180.0
"""Seconds that workers are given to start."""


class WorkerLost(RuntimeError):
    """A worker's process, or a block that it held, is gone; the same call may be made again."""


class NotStarted(RuntimeError):
    """Workers did not start in time, for one because a machine was lost and there is no other."""


def load() -> type[ClientWorker]:
    """Import the class of workers, and torch with it; this takes seconds."""
    with quick_imports():
        from fedscale.engine.worker import ClientWorker

    return ClientWorker


class InlinePool:
    """The worker of a run in this process (`workers=0`)."""

    def __init__(self, threads: int, device: str) -> None:
        worker = load()
        import torch

        self.threads_before = torch.get_num_threads()
        self.workers = [worker(threads, device)]

    def call(self, index: int, method: str, *args: Any, returns: int = 1) -> Any:
        """Call a method of worker `index` and return its answer (a tuple if `returns` > 1)."""
        return getattr(self.workers[index], method)(*args)

    def get(self, answer: Any) -> Any:
        """Return the value of an answer."""
        return answer

    def wait(self) -> None:
        """Do nothing: the workers are here."""

    def replace(self) -> list[int]:
        """Return the numbers of the workers that were lost and made anew: none."""
        return []

    def close(self) -> None:
        """Let the worker go, and torch have its threads back."""
        import torch

        from fedscale.models import passes

        passes.use_threads(1)
        torch.set_num_threads(self.threads_before)
        self.workers = []


class ClientWorkerActor:
    """A ClientWorker in a process of its own. torch is loaded there alone, not where it is made."""

    def __init__(self, threads: int, device: str) -> None:
        """Take the worker's arguments."""
        output.settle()
        self.worker = load()(threads, device)

    def ready(self) -> None:
        """Return once the actor has started."""

    def call(self, method: str, *args: Any) -> Any:
        """Call a method of the worker."""
        return getattr(self.worker, method)(*args)


class RayPool:
    """The workers of a run as Ray actors; answers are object references until `get`."""

    def __init__(
        self,
        count: int,
        cpus: int,
        gpus: float,
        timeout_s: float = START_S,
        room_s: float = START_S,
    ) -> None:
        """Start them; timeout_s: given to start, room_s: to find room again after a loss."""
        self.cpus, self.gpus, self.timeout_s, self.room_s = cpus, gpus, timeout_s, room_s
        self.workers: list[Any] = [self._worker() for _ in range(count)]

    def _worker(self) -> Any:
        import ray

        actor = ray.remote(ClientWorkerActor).options(num_cpus=self.cpus, num_gpus=self.gpus)
        return actor.remote(self.cpus, "cuda" if self.gpus > 0 else "cpu")

    def wait(self) -> None:
        """Wait until all workers run; one that dies is lost to whoever calls it.

        Raises:
            NotStarted: they do not start in time; says what they ask for and what there is.
        """
        self._wait(range(len(self.workers)), self.timeout_s)

    def _wait(self, indices: Iterable[int], timeout_s: float) -> None:
        import ray

        ready = [self.workers[index].ready.remote() for index in indices]
        _, waiting = ray.wait(ready, num_returns=len(ready), timeout=timeout_s)
        if waiting:
            count = len(self.workers)
            self.close()
            raise NotStarted(
                f"{len(waiting)} of {count} workers (each {self.cpus} CPUs, {self.gpus:g} GPUs) "
                f"did not start within {timeout_s:.0f} s; the cluster has "
                f"{ray.cluster_resources()}"
            )

    def call(self, index: int, method: str, *args: Any, returns: int = 1) -> Any:
        """Call a method of worker `index`; return a reference (a list if `returns` > 1)."""
        call = self.workers[index].call.options(num_returns=returns, name=f"ClientWorker.{method}")
        return call.remote(method, *args)

    def get(self, answer: Any) -> Any:
        """Wait for the value of a reference; an error of the worker is raised as itself.

        Raises:
            WorkerLost: the worker, or one that it waited for, died.
            ClientFailed: anything else that the worker raised.
        """
        import ray

        try:
            return ray.get(answer)
        except ray.exceptions.RayTaskError as error:
            cause = error.cause
            if isinstance(cause, WORKER_ERRORS):
                raise cause from None
            if isinstance(cause, _losses()):
                raise WorkerLost(first_line(cause)) from None
            raise ClientFailed(f"{error.function_name}: {first_line(cause)}") from None
        except _losses() as error:
            raise WorkerLost(first_line(error)) from None

    def replace(self) -> list[int]:
        """Make lost workers anew; return their numbers.

        A worker that lives still works through calls that nobody waits for any more; they change
        nothing, because its state is then restored from the checkpoint.

        Raises:
            NotStarted: the new ones find no room in time.
        """
        import ray

        lost: list[int] = []
        gone: tuple[type[BaseException], ...] = (*_losses(), ray.exceptions.GetTimeoutError)
        for index, worker in enumerate(self.workers):
            try:
                ray.get(worker.ready.remote(), timeout=self.timeout_s)
            except gone:
                ray.kill(worker)
                self.workers[index] = self._worker()
                lost.append(index)
        self._wait(lost, self.room_s)
        return lost

    def close(self) -> None:
        """End the workers' processes."""
        import ray

        for worker in self.workers:
            ray.kill(worker)
        self.workers = []


Pool = InlinePool | RayPool


def _losses() -> tuple[type[BaseException], ...]:
    """Errors of Ray that mean lost processes, nodes or objects, not faults of a client's work."""
    from ray import exceptions as ray_errors

    return (
        ray_errors.RayActorError,
        ray_errors.ObjectLostError,
        ray_errors.WorkerCrashedError,
        ray_errors.NodeDiedError,
        ray_errors.OutOfMemoryError,
    )


def first_line(error: BaseException) -> str:
    """Return an error of Ray's in a line, with why a process ended if it knows that."""
    if full := full_memory(str(error)):
        return full
    lines = str(error).strip().splitlines() or [""]
    details = (line.partition("exit detail: ")[2] for line in lines)
    why = next((f" ({text[:200]})" for text in details if text), "")
    return f"{type(error).__name__}: {lines[0][:200]}{why}"


def make(config: RunConfig, gpus: float, room_s: float = START_S) -> Pool:
    """Return the workers of a run's layout, each with `gpus` of a GPU; they may still start."""
    if config.uses_ray:
        return RayPool(len(config.blocks()), config.cpus, gpus, room_s=room_s)
    return InlinePool(config.cpus, "cuda" if gpus else "cpu")
