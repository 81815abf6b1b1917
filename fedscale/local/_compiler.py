"""Apply the `compile` setting to a learner."""

from __future__ import annotations

from fedscale.models.learner import Learner
from fedscale.part import RunSettings


def configure_compiler(learner: Learner, run: RunSettings, max_samples: int) -> list[str]:
    """Apply the run's `compile` setting to a learner, and return a warning if that fails."""
    wanted = run.compile and run.trains
    size = min(run.local.batch_size, max_samples) if wanted and run.algorithm is None else 0
    obstacle = (learner._compile if isinstance(learner, Learner) else Learner()._compile)(size)
    if wanted and run.algorithm is not None:
        obstacle = "an fs.Algorithm runs its own training code"
    return [f"compile=true: the model runs uncompiled ({obstacle})"] if obstacle else []
