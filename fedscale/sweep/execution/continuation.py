"""Decide whether a run can continue a completed run that differs only in having fewer rounds."""

from __future__ import annotations

from collections.abc import Sequence

from fedscale.config import RunConfig
from fedscale.core.part import Part
from fedscale.engine import extension
from fedscale.models.full.custom import ModuleBackbone
from fedscale.store.checkpoints.checkpoint import Checkpoint


def why_restart(run: RunConfig, length: int) -> str:
    """Return why a run's settings keep it from continuing a run of `length` rounds, or "".

    They do if a fresh run's first rounds could differ from those of the shorter run.
    """
    if run.devices and run.devices.budget:
        return "devices.budget may have ended the shorter run early"
    # `serves` means that the server trains a final model. A remainder means that the protocol adds
    # a communication step after the last round, so that 100 rounds take 101 steps, for example.
    if run.serves or run.total_steps % run.rounds:
        return "the server takes a final step"
    # `own_parts` are the user's components. A plain PyTorch module cannot read `rounds`.
    observed = extension.observed_parts(run)
    custom = [part for part in run.own_parts if not isinstance(part, ModuleBackbone)]
    if unobserved := [part for part in custom if part not in observed]:
        return _blame(unobserved, extension.UNOBSERVED)
    if run._depends_on_length:
        return f"{run.method} depends on the number of rounds"
    if run.compression and run.graph and run.graph.resample:
        return "the compressed messages depend on the graphs of all rounds"
    if run.local and run.local.lr_schedule == "cosine":
        return "the cosine schedule depends on rounds"
    if run.scheduler and run.scheduler.reads_rounds:
        return f"{run.scheduler.as_setting} depends on rounds"
    if run.privacy and (run.privacy.epsilon or run.head.from_statistics):
        return "the privacy accounting depends on rounds"
    if run.privacy and run.privacy.sha256:
        return "the secret noise depends on rounds"
    if length % run.eval_every:
        return f"round {length} is not a multiple of eval_every={run.eval_every}"
    if run.data.eval_size and (run.early_stopping or run.privacy):
        return "the last round cannot be evaluated again on data.eval_size samples"
    return ""


def why_custom_code_restarts(run: RunConfig, shorter: Checkpoint) -> str:
    """Return why a run's custom code keeps it from continuing a shorter run's checkpoint, or ""."""
    parts = extension.observed_parts(run)
    if not parts:
        return ""
    if obstacle := shorter.past.get("extension_obstacle", extension.UNOBSERVED):
        return _blame(parts, obstacle)
    # Building a configuration calls hooks such as `check`, which may keep what they read.
    watcher = extension.CustomCodeWatcher(run)
    watcher.call(run.replace, {"rounds": run.rounds})
    return _blame(parts, extension.READS_ROUNDS) if watcher.has_read_rounds else ""


def _blame(parts: Sequence[Part], obstacle: str) -> str:
    return f"the custom {' or '.join(part.as_setting for part in parts)} {obstacle}"
