"""Check that each run of a sweep accepts its data and weights, before any training starts.

Large sweeps have many runs that differ only in settings on which a check does not depend. Each
check therefore has a key with the settings that matter, and is made once per distinct key.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from fedscale.config import RunConfig
from fedscale.engine.client_actors import import_worker
from fedscale.engine.preflight import check_model
from fedscale.engine.problems import Problem, check_partition, problem_key
from fedscale.sweep.output.counting import counted


def check(runs: Sequence[RunConfig], problems: Mapping[tuple[Any, ...], Problem]) -> None:
    """Raise ConfigError if a run cannot partition its data, or its model or metric rejects it.

    `problems` has the runs' loaded datasets and pretrained weights, by their `problem_key`.
    """
    partitions = {_partition_check_key(run): run for run in runs}
    for config in counted(partitions.values(), "checking", "partitions"):
        check_partition(config, problems[problem_key(config)].dataset)

    models = {_model_check_key(run): run for run in runs}
    # The checks need PyTorch. `import_worker` imports it faster, with garbage collection paused.
    import_worker()
    warm_starts = {_warm_start_check_key(run): run for run in runs if run.warm_start}
    for config in counted([*models.values(), *warm_starts.values()], "checking", "models"):
        check_model(config, problems[problem_key(config)])


def _partition_check_key(run: RunConfig) -> tuple[object, ...]:
    """Return the settings that decide whether a run accepts the partition of its data."""
    return (
        run.data,
        run.seed,
        type(run.head),  # A kind of classifier head may reject the clients' label counts.
        run.early_stopping,  # Early stopping needs clients with validation samples.
        run.augment,  # A transform must suit the images.
        run.privacy and run.privacy._is_noise_stated,  # A mechanism may refuse to add no noise.
    )


def _model_check_key(run: RunConfig) -> tuple[object, ...]:
    """Return the settings that decide whether a run's model and metric accept its data."""
    return (
        run.data,
        run.backbone,
        run.merge.head,
        run.head.from_statistics,
        run.metric,
        type(run.algorithm),
        type(run.privacy),  # DP-SGD refuses some models.
        run.batch_transform and (run.batch_transform, run.local.drop_last),
        run.loss,
    )


def _warm_start_check_key(run: RunConfig) -> tuple[object, ...]:
    """Return the settings that decide whether a run's saved weights fit its model."""
    return (
        run.warm_start,
        run.data,
        run.seed,
        run.backbone,
        run.prompts,
        run.lora,
        run.head,
        not run.privacy,  # Privacy forbids weights that were trained on the same data.
    )
