"""Trial: Ray Tune's view of an orchestrator, which lives inside the trial's own actor.

One Tune step is one measured round. The workers are actors in the trial's placement group and
die with it; they are kept when Tune reuses the trial's actor for the next configuration. State
lies in the sweep's own store, so a restarted trial goes on from the last committed round.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from ray import tune
from ray.exceptions import RayError

from fedscale.config import RunConfig
from fedscale.data.custom import loading
from fedscale.data.custom.loading import UserData
from fedscale.engine import pools
from fedscale.engine.errors import ClientFailed, Diverged
from fedscale.engine.orchestrator import ENDS, RoundOrchestrator, Sink
from fedscale.engine.problems import Problem, load_problem, problem_key
from fedscale.placement import output
from fedscale.records import files

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class Shared:
    """What all trials of a sweep have in common; put into the object store once."""

    root: str
    sweep: str
    metric: str
    """The column that the sweep follows; "" = of each run the score of its task."""
    penalty: float
    """What a diverged or failed run reports as its metric, so that a search goes on."""
    gpus: float
    tracked: bool
    """Whether results have the measured round and the run's settings."""
    problems: Mapping[tuple[Any, ...], Any]
    """problem_key → reference to a Problem."""
    arrays: Mapping[str, UserData]
    """`brought.held`, where a search asks for other parts of data that were given in Python."""
    axes: tuple[str, ...]
    """Keys that the sweep varies, to name its runs by."""
    labels: Mapping[str, str]
    """run_id → label of reference runs, which a search may suggest again."""

    def called(self, config: RunConfig) -> str:
        """Return how people tell a run from the sweep's others."""
        flat = config.flat()
        keys = [key if key in flat else f"{key}.name" for key in ("case", *self.axes, "seed")]
        values = ((key, flat.get(key, "")) for key in keys)
        settings = [
            f"{k}={v:g}" if isinstance(v, float) else f"{k}={v}" for k, v in values if v != ""
        ]
        return " ".join([self.labels.get(config.run_id) or config.method, *settings])


def resources(config: RunConfig, gpus: float) -> tune.PlacementGroupFactory:
    """Return a trial's placement group: an orchestrator that costs nothing, and its workers."""
    worker = {"CPU": config.cpus} | ({"GPU": gpus} if gpus else {})
    if not config.uses_ray:
        return tune.PlacementGroupFactory([worker])
    return tune.PlacementGroupFactory([{}] + [worker] * len(config.blocks()), strategy="PACK")


class Trial(tune.Trainable):
    """Runs one point of a sweep: its configuration once per seed, one after the other."""

    def setup(self, config: dict[str, Any], shared: Shared | None = None) -> None:
        """Take the runs of a point, one per seed; Tune calls this in the trial's actor."""
        assert shared is not None
        output.settle()
        self.shared = shared
        loading.held.update(shared.arrays)
        self.pool: pools.Pool | None = None
        self.pool_key: tuple[Any, ...] = ()
        self.failed = False
        self._begin(config)

    def reset_config(self, new_config: dict[str, Any]) -> bool:
        """Take the next point in the same actor, with the same workers if the layout is equal."""
        self._begin(new_config)
        return True

    def _begin(self, config: dict[str, Any]) -> None:
        self.waiting: list[RunConfig] = list(config["runs"])
        self.scores: list[float] = []
        self.tells = True
        self.current: RoundOrchestrator | None = None

    def _orchestrator(self, config: RunConfig) -> RoundOrchestrator:
        import ray

        if self.failed and self.shared.gpus:  # some errors leave a GPU unusable to the process
            self._renew(config.uses_ray)
        key = (config.uses_ray, len(config.blocks()), config.cpus)
        # A pool whose workers did not start is empty.
        if self.pool is None or key != self.pool_key or not self.pool.workers:
            if self.pool is not None:
                self.pool.close()
            self.pool = pools.make(config, self.shared.gpus)
            self.pool_key = key
        reference = self.shared.problems.get(problem_key(config))
        problem: Problem = load_problem(config) if reference is None else ray.get(reference)
        handed = problem if reference is None or not config.uses_ray else reference
        sink = Sink(self.shared.root, self.shared.sweep, self.shared.labels.get(config.run_id, ""))
        return RoundOrchestrator(config, handed, problem.dataset, self.pool, sink, resume=True)

    def _renew(self, uses_ray: bool) -> None:
        """Let go of workers that may be unusable; if this process is, Tune starts another."""
        self.failed = False
        self.cleanup()
        self.pool = None
        if not uses_ray and not self.scores:  # else the point would begin anew without end
            from fedscale.engine import devices

            if not devices.answers("cuda"):
                os._exit(1)

    def step(self) -> dict[str, Any]:
        """Run up to the next measured round.

        Returns:
            The score (mean over the seeds so far), its column, the run, its place among the seeds
            and the round it reached, how it ended, whether the point is over, and whether its score
            is worth telling a search: not after losses of processes or full disks, which say
            nothing of the point.
        """
        config = self.waiting[0]
        before, reached, status, reason = 0, config.total_steps, "running", ""
        record: dict[str, Any] = {}
        place, metric = len(self.scores), self.shared.metric or config.task.main_measure.mean
        try:
            if self.current is None:
                self.current, self.latest = self._orchestrator(config), self.shared.penalty
            run = self.current
            before = run.committed
            record = run.advance() if not run.done else run.last()
            # A round may have none: a part of the test set without a client's own samples, say.
            score = record[metric]
            self.latest = self.latest if score is None or score != score else float(score)
            value, over = self.latest, run.done
            reached = run.committed
        except (RayError, pools.NotStarted):  # machines were lost: Tune asks for others
            raise
        except ENDS as error:
            value, over, reason = self.shared.penalty, True, str(error)
            status = "diverged" if isinstance(error, Diverged) else "failed"
            self.tells &= isinstance(error, Diverged | ClientFailed)
        except Exception as error:  # it would raise again
            log.exception("%s failed", config.run_id)
            value, over, status = self.shared.penalty, True, "failed"
            reason = files.cause(error)
            self.tells &= not isinstance(error, OSError)
        self.failed |= status == "failed"
        seen = [*self.scores, value]
        if over:
            self.scores.append(value)
            self.current = None
            self.waiting.pop(0)
        extras = {"row": record, "settings": config.flat()} if self.shared.tracked else {}
        return {
            **extras,
            "score": sum(seen) / len(seen),
            "metric": metric,
            "latest": value,
            "run_id": config.run_id,
            "called": self.shared.called(config),
            "status": "completed" if over and status == "running" else status,
            "reason": reason,
            "tells": self.tells,
            "rounds_done": reached - before,
            "reached": reached,
            "place": place,
            "done": over and not self.waiting,
        }

    def save_checkpoint(self, checkpoint_dir: str) -> dict[str, Any]:
        """Give Tune nothing to keep: each commit already wrote the state to the store."""
        return {}

    def load_checkpoint(self, checkpoint: Any) -> None:
        """Take nothing from Tune: `_orchestrator` resumes from the store."""

    def cleanup(self) -> None:
        """End the workers."""
        if self.pool is not None:
            self.pool.close()
