"""The Ray Tune trainable that trains one configuration of a sweep with each of its seeds.

Each call of `step` trains until the next evaluation. Worker processes are reused between trials.
Checkpoints are saved with the sweep's results, so a trial that Tune restarts resumes from its last
saved round.

A single CPU worker runs inside the trial's own actor, which saves a process and every transfer to
it. After a restart it gets an actor of its own, so that code that crashes its process fails only
its run.

A `RoundOrchestrator` executes the rounds of one run on a `Pool` of workers, each of which has one
of the `config.blocks()` of clients. It saves results through a `Sink`, and `committed` is its last
saved round. A `Problem` is a run's loaded data and pretrained weights.
"""

from __future__ import annotations

import math
import os
import traceback
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from fedscale.config import RunConfig
from fedscale.data.custom import loading
from fedscale.data.custom.loading import UserData
from fedscale.engine import pools
from fedscale.engine.errors import ClientFailedError, DivergedError
from fedscale.engine.orchestrator import RUN_ERRORS, RoundOrchestrator, Sink
from fedscale.engine.problems import Problem, load_problem, problem_key
from fedscale.lazy import quick_imports
from fedscale.placement import capacity, output
from fedscale.placement._unattended import OutputCapture
from fedscale.records import _logs, files

with quick_imports():  # Every trial's actor starts by importing this module.
    from ray import tune
    from ray.exceptions import RayError


@dataclass(frozen=True)
class TrialContext:
    """Settings and data common to all trials of a sweep, stored once in Ray's object store."""

    root: str
    """The results folder or URI."""
    sweep: str
    metric: str
    """The result column to report; if empty, each run reports its task's primary score."""
    penalty: float
    """The score reported for a failed or diverged run: the user's `penalty`, otherwise NaN."""
    gpus: float
    """The GPUs, or the fraction of one, that each worker reserves."""
    problems: Mapping[tuple[Any, ...], Any]
    """Object references to the loaded data and weights, by `problem_key`."""
    arrays: Mapping[str, UserData]
    """In-memory datasets, which trials need when the search varies `data.*` settings."""
    axes: tuple[str, ...]
    """The keys that the sweep varies; they appear in run titles."""
    labels: Mapping[str, str]
    """Labels of reference runs, by run ID."""

    def title(self, config: RunConfig) -> str:
        """Return a run's title for progress lines: its method, swept values and seed."""
        flat = config.flat()
        words = [self.labels.get(config.run_id) or config.method]
        for axis in ("case", *self.axes, "seed"):
            key = axis if axis in flat else f"{axis}.name"  # An axis can be a whole component.
            value = flat.get(key, "")
            if isinstance(value, float):
                words.append(f"{key}={value:g}")
            elif value != "":
                words.append(f"{key}={value}")
        return " ".join(words)


def resources(config: RunConfig, gpus: float, memory: int = 0) -> tune.PlacementGroupFactory:
    """Return the Ray placement group that reserves CPUs, GPUs and memory for one trial.

    Each worker gets one resource bundle. The actor that coordinates the workers reserves nothing.
    """
    worker = capacity.worker_bundle(config.cpus, gpus, memory)
    if not config.uses_ray:
        return tune.PlacementGroupFactory([worker])
    orchestrator: dict[str, float] = {}
    workers = [worker] * len(config.blocks())
    return tune.PlacementGroupFactory([orchestrator, *workers], strategy="PACK")


class Trial(tune.Trainable):
    """A Ray Tune trainable that runs one configuration with each of its seeds in turn."""

    def setup(self, config: dict[str, Any], shared: TrialContext | None = None) -> None:
        """Initialize the Ray actor with the sweep's shared data and its first trial's runs."""
        assert shared is not None
        output.ignore_write_errors()
        self._use_context(shared)
        self.shared_reference: Any = None
        """Ray's object reference to `shared`, once a later stage of the sweep has replaced it."""
        self.pool: pools.Pool | None = None
        self.pool_key: tuple[Any, ...] = ()
        self.failed = False
        """Whether a run has failed on the current workers."""
        self.capture = OutputCapture()
        self._begin(config)

    def reset(self, *args: Any, **kwargs: Any) -> Any:
        """Switch to another trial, and remove the empty folder that Tune made for the last one."""
        folder = self.logdir
        success = super().reset(*args, **kwargs)
        with suppress(OSError):
            os.rmdir(folder)
        return success

    def reset_config(self, new_config: dict[str, Any]) -> bool:
        """Let Ray Tune reuse this process for another trial; return True to signal success."""
        self._begin(new_config)
        return True

    def _use_context(self, shared: TrialContext) -> None:
        self.shared = shared
        loading.held.update(shared.arrays)  # The data loader looks for in-memory datasets there.

    def _begin(self, config: dict[str, Any]) -> None:
        """Forget the previous trial, and take the runs of the trial with this configuration."""
        import ray

        # `setup` receives the context of the sweep's first stage. Trials of later stages bring a
        # reference to their own.
        reference: Any = config.get("shared")
        if reference != self.shared_reference:
            self.shared_reference = reference
            context: Any = ray.get(reference)
            self._use_context(context)
        self.waiting: list[RunConfig] = list(config["runs"])
        """The trial's unfinished runs. The first is the current one."""
        self.restarted = bool(config.get("restarted"))
        """Whether Tune has restarted this trial after an error."""
        self.scores: list[float] = []
        """The final scores of the trial's finished runs."""
        self.conclusive = True
        """False once the infrastructure, and not the hyperparameters, has made a run fail."""
        self.current: RoundOrchestrator | None = None

    def _start_run(self, config: RunConfig) -> RoundOrchestrator:
        """Return the orchestrator of a run, which resumes from its checkpoint if it has one."""
        import ray

        if self.failed and self.shared.gpus:  # some errors leave a GPU unusable to the process
            self._discard_workers(config.uses_ray)
        needs_actors = len(config.blocks()) > 1 or self.shared.gpus > 0 or self.restarted
        has_actors = config.uses_ray and needs_actors
        pool = self._pool_for(config, has_actors)

        reference = self.shared.problems.get(problem_key(config))
        problem: Problem = self._load(config) if reference is None else ray.get(reference)
        # Workers in other processes fetch the data from Ray's object store themselves.
        problem_or_ref = reference if has_actors and reference is not None else problem
        label = self.shared.labels.get(config.run_id, "")
        sink = Sink(self.shared.root, self.shared.sweep, label)
        return RoundOrchestrator(config, problem_or_ref, problem.dataset, pool, sink, resume=True)

    def _pool_for(self, config: RunConfig, has_actors: bool) -> pools.Pool:
        """Return the previous run's workers if they suit this run, and otherwise replace them."""
        key = (has_actors, len(config.blocks()), config.cpus)
        if self.pool is not None:
            # A pool whose workers did not start is empty.
            if key == self.pool_key and self.pool.workers:
                return self.pool
            self.pool.close()
        gpus = self.shared.gpus
        if has_actors:
            self.pool = pools.make_pool(config, gpus)
        else:
            self.pool = pools.InlinePool(config.cpus, "cuda" if gpus else "cpu")
        self.pool_key = key
        return self.pool

    def _load(self, config: RunConfig) -> Problem:
        """Load a problem that the driver has not shared, because a search chose its data."""
        import ray

        # The weights file of a warm start may exist only on the driver. Take the weights from any
        # shared problem whose `problem_key` contains their checksum.
        for key, reference in self.shared.problems.items():
            if config.warm_start and config.warm_start.sha256 in key:
                shared_problem: Problem = ray.get(reference)
                return load_problem(config, shared_problem.saved_weights)
        return load_problem(config)

    def _discard_workers(self, uses_ray: bool) -> None:
        """Shut down the workers after a failed run, and exit the process if its GPU is unusable.

        Tune then restarts the trial in a new process.
        """
        self.failed = False
        self.cleanup()
        self.pool = None
        # Only a trial without finished runs exits; any other would restart forever.
        if not uses_ray and not self.scores:
            from fedscale.engine import devices

            if not devices.is_usable("cuda"):
                os._exit(1)

    def step(self) -> dict[str, Any]:
        """Train the current run up to its next evaluation and return a result dict for Ray Tune.

        In the dict, `latest` is the run's metric and `score` is the mean over the seeds so far.
        `conclusive` is False after an infrastructure failure, such as a dead worker or a full disk,
        which says nothing about the hyperparameters. Printed output goes to the run's log file.
        """
        config = self.waiting[0]
        self.traceback = ""  # `_advance` sets this if the run fails.
        try:
            with self.capture.active():
                return self._advance(config)
        finally:
            worker_output = self.pool.output() if self.pool else ""
            text = worker_output + self.capture.take() + self.traceback
            if text:
                with suppress(files.StoreError):  # The run reports a full disk itself.
                    folder = files.join(self.shared.root, self.shared.sweep)
                    _logs.append(folder, config.run_id, text)

    def _advance(self, config: RunConfig) -> dict[str, Any]:
        """Train a run up to its next evaluation. An error in the run ends it, but not the trial."""
        seed_index = len(self.scores)
        metric = self.shared.metric or config.task.main_measure.mean  # such as "accuracy_mean"
        status = "running"
        reason = ""
        rounds_before = 0
        reached = config.total_steps  # After an error, the progress bar skips the other rounds.
        try:
            if self.current is None:
                self.current = self._start_run(config)
                self.latest = math.nan  # the current run's most recent score
            run = self.current
            rounds_before = run.committed
            if not run.done:
                run.advance()
            self._update_latest(run, metric)
            reached = run.committed
            if run.done:
                status = "completed"
        except (RayError, pools.WorkerStartError):  # a node was lost; Tune reschedules the trial
            raise
        except RUN_ERRORS as error:  # these have a complete message for the user
            reason = str(error)
            status = "diverged" if isinstance(error, DivergedError) else "failed"
            self.traceback = traceback.format_exc() if status == "failed" else ""
            # The other errors, such as a lost worker, say nothing about the hyperparameters.
            self.conclusive &= isinstance(error, DivergedError | ClientFailedError)
        except Exception as error:  # retrying would raise it again
            self.traceback = traceback.format_exc()
            status = "failed"
            reason = files.describe_error(error)
            self.conclusive &= not isinstance(error, OSError)

        self.failed |= status == "failed"
        value = self.shared.penalty if status in ("failed", "diverged") else self.latest
        scores_so_far = [*self.scores, value]
        has_ended = status != "running"
        if has_ended:
            self.scores.append(value)
            self.current = None
            self.waiting.pop(0)
        return {
            "score": sum(scores_so_far) / len(scores_so_far),
            "metric": metric,
            "latest": value,
            "run_id": config.run_id,
            "title": self.shared.title(config),
            "status": status,
            "reason": reason,
            "conclusive": self.conclusive,
            "rounds_done": reached - rounds_before,  # The rounds since the previous result
            "reached": reached,  # The last finished round, or the total after an error
            "seed_index": seed_index,
            "done": has_ended and not self.waiting,
        }

    def _update_latest(self, run: RoundOrchestrator, metric: str) -> None:
        """Set `latest` to the run's current score, if it has one.

        NaN counts only at the end of the run, so that an undefined final score ranks last.
        """
        score = run.last().get(metric)
        if score is None:
            return
        if not math.isnan(score):
            self.latest = float(score)
        elif run.done:
            self.latest = math.nan

    def cleanup(self) -> None:
        """Shut down the worker processes that train this trial's clients."""
        if self.pool is not None:
            self.pool.close()
