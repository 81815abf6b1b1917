"""Apply the `compile` setting to a learner.

A `Learner` computes a model's outputs and gradients. The setting makes it use `torch.compile` for
training batches of one size. `max_samples` is the number of samples of the largest client.
"""

from __future__ import annotations

from fedscale.core.part import RunSettings
from fedscale.local.poisson import uses_dp_sgd
from fedscale.models.learner import Learner


def configure_compiler(learner: Learner, run: RunSettings, max_samples: int) -> list[str]:
    """Apply the run's `compile` setting to a learner, and return a warning if that fails."""
    wanted = run.compile and run.trains
    batch_size = 0  # Size 0 turns the compiler off.
    if wanted and run.algorithm is None and not uses_dp_sgd(run):
        batch_size = min(run.local.batch_size, max_samples)
    if not isinstance(learner, Learner):
        learner = Learner()  # A custom learner without this base class gets its default answer.
    # The result says why the model is not compiled, and is "" on success.
    obstacle = learner._compile(batch_size)
    if wanted and run.algorithm is not None:
        obstacle = "an fs.Algorithm runs its own training code"
    if wanted and uses_dp_sgd(run):
        obstacle = "DP-SGD needs per-sample gradients"
    if obstacle:
        return [f"compile=true: the model runs uncompiled ({obstacle})"]
    return []
