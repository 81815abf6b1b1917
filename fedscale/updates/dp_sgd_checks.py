"""Refuse a run in which samples could reach a message other than through DP-SGD's gradients.

The checks list what is known to be covered, so a new local rule or optimizer starts out refused.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from fedscale.core.feature_checks import custom_hooks, require_communication
from fedscale.core.lazy import torch
from fedscale.core.part import ConfigError, Part, has_custom_hook, overrides_hook
from fedscale.core.payload import BUFFERS
from fedscale.local.base import Train
from fedscale.local.fedprox import FedProx
from fedscale.local.optimizers import SGD, Adam, AdamW, Mixed
from fedscale.local.torch_optimizers import TorchOptimizer
from fedscale.merge.mean import RESIDUAL
from fedscale.updates.transform import parameters

_LOCAL_RULES = (Train, FedProx)
_OPTIMIZERS = (SGD, Adam, AdamW, Mixed)
"""These rules and optimizers take one gradient per step, and read no other data."""
_COUPLING_TOLERANCE = 1e-5


def check_components(privacy: Part, run: Any) -> None:
    """Raise a ValueError that names the first component which the guarantee does not cover."""
    require_communication(privacy, run)
    # Later checks assume that the earlier ones have passed, such as that the run trains at all.
    for conflicts in (_message_conflicts, _training_conflicts, _schedule_conflicts, _custom_code):
        if conflict := next(conflicts(run), ""):
            raise ValueError(f"{privacy.as_setting}: {conflict}")


def _message_conflicts(run: Any) -> Iterator[str]:
    if run.head.from_statistics:
        yield (
            f"{run.head.as_setting} sends feature statistics, which get no noise; use a method "
            "with head.name=trained, such as fedavg or dfrost"
        )
    if run.regime.needs_survey(run) or run.regime.survey_each_step:
        yield (
            f"{run.regime.as_setting} collects gradients or samples without noise; use "
            "regime.name=sdfl or pdfl without diagnostics"
        )
    if not run.trains or run.merge._resizes_prompts:
        yield f"the guarantee does not cover {run.merge.as_setting}; use merge.name=mean or ot"
    for part in run.parts:
        if overrides_hook(part, "finalize"):
            yield (
                f"the guarantee does not cover the final training of {part.as_setting}; choose a "
                f"{part.slot}.name without finalize()"
            )


def _training_conflicts(run: Any) -> Iterator[str]:
    if run.algorithm is not None and (hook := run.algorithm._hook_with_client()):
        yield (
            f"the {hook}() of {run.algorithm.as_setting} can read a client's samples and label "
            "counts without noise; use a method that defines only aggregate(), broadcast() or "
            "initialize(), or one such as fedavg, fedprox, dpsgd or dfrost"
        )
    if type(run.local) not in _LOCAL_RULES:
        yield (
            f"the guarantee does not cover what {run.local.as_setting} computes besides the noisy "
            "steps; use local.name=train or fedprox"
        )
    optimizer = run.optimizer
    is_from_pytorch = isinstance(optimizer, TorchOptimizer) and optimizer._is_from_pytorch
    if not (type(optimizer) in _OPTIMIZERS or (is_from_pytorch and not optimizer._takes_closure)):
        yield (
            f"{run.optimizer.as_setting} may use the data outside the noisy gradient; use "
            "optimizer.name=sgd, adam or adamw"
        )
    if run.batch_transform is not None:
        yield (
            f"{run.batch_transform.as_setting} may mix the samples of a batch, so clipping would "
            "not bound the influence of each; set batch_transform.name=none, and transform single "
            "samples with augment"
        )
    if run.prompts is not None and run.prompts.key == "batch_pool":
        yield (
            f"{run.prompts.as_setting} lets the samples of a batch vote, which couples their "
            "gradients; use prompts.name=pool"
        )


def _schedule_conflicts(run: Any) -> Iterator[str]:
    if run.data._has_random_sampler:
        yield (
            "the accountant assumes Poisson batches, not the draws of the DataLoader's sampler; "
            "pass loader.dataset, and set local.steps for shorter rounds"
        )
    if getattr(run.regime, "mix_after", "") == "batch":
        yield (
            "regime.mix_after=batch does not draw Poisson batches; remove it, and set "
            "local.steps=1 to mix after every step"
        )
    if run.devices is not None and run.devices.drops_clients:
        yield (
            "the accountant cannot count the steps of late clients; remove devices.deadline and "
            "devices.over_selection"
        )


def _custom_code(run: Any) -> Iterator[str]:
    if hooks := custom_hooks(run.task, "losses", "padded", "total", "targets"):
        yield (
            f"the custom {hooks[0]}() of {run.task.as_setting} may couple samples or read label "
            "counts; use a built-in task.name"
        )
    if hooks := custom_hooks(run.backbone, "learner", "check_data"):
        yield (
            f"the custom {hooks[0]}() of {run.backbone.as_setting} hides how the model trains; "
            "pass an nn.Module, or a function that returns one, as the backbone"
        )
    for part in run.own_parts:
        if part.slot in ("regime", "prompts", "head", "privacy"):
            yield (
                f"the guarantee does not cover the custom {part.as_setting}; use a built-in "
                f"{part.slot}.name"
            )
        # The engine hides all data from a backbone's `initial`, but not from other components'.
        if part.slot != "backbone" and has_custom_hook(part, "initial"):
            yield (
                f"the custom initial() of {part.as_setting} can read samples without noise; remove "
                "that method"
            )


def check_model(privacy: Part, learner: Any) -> None:
    """Raise a ConfigError if a sample's gradient depends on other samples, or leaves a trace."""
    from fedscale.models.full.stacked import Stacked  # This imports torch.

    # The other learners run fedscale's own models and losses.
    if isinstance(learner, Stacked) and (conflict := next(_model_conflicts(learner), "")):
        raise ConfigError(f"{privacy.as_setting}: {conflict}")


def _model_conflicts(learner: Any) -> Iterator[str]:
    from fedscale.models.inspection.spectral_norm import (
        singular_vector_paths,  # This imports torch.
    )

    network = learner.network
    if learner._trains_batch_norm:
        yield (
            "BatchNorm mixes the samples of a batch; use GroupNorm or LayerNorm, or freeze it with "
            "backbone.train=head or lora"
        )
    for path in sorted({*network._buffer_paths.values()} - singular_vector_paths(network.module)):
        yield f"training changes the model's {path} without noise; use a model with fixed buffers"
    if network.loss is not None:
        yield (
            "the model's own loss may couple samples or use label counts; remove it to train with "
            "the task's loss"
        )
    if learner.plain_reason and _mixes_samples(learner):
        yield (
            "the model's output for a sample depends on the rest of its batch; normalize each "
            "sample separately, as GroupNorm and LayerNorm do"
        )


def _mixes_samples(learner: Any) -> bool:
    """Return whether a sample's logits change when the rest of its batch is replaced.

    The guarantee does not rest on this test, because the model trains on one sample at a time. The
    test finds models that would then learn something other than their authors intend.
    """

    def second_logits(x: torch.Tensor) -> torch.Tensor:
        payload = learner.initial([0], init="shared")  # A pass may update its buffers.
        logits: torch.Tensor = learner.outputs(payload, x[None], training=True).logits
        return logits[0, 1]

    batch = learner.examples
    with torch.no_grad():
        mixed = second_logits(batch)
        alone = second_logits(batch[[1] * len(batch)])
    return not torch.allclose(mixed, alone, rtol=_COUPLING_TOLERANCE, atol=_COUPLING_TOLERANCE)


def check_message(privacy: Part, sent: Sequence[str]) -> None:
    """Raise a ConfigError if clients send more than parameters and what follows from them.

    That is FedEx-LoRA's residuals and the singular vectors of spectral normalization.
    """
    for name in sorted({*sent} - {*parameters(sent)}):
        is_singular_vector = name.startswith(BUFFERS) and name.endswith(("_u", "_v"))
        if not (name.startswith(RESIDUAL) or is_singular_vector):
            raise ConfigError(
                f"{privacy.as_setting}: {name} would leave the clients without noise; use a model "
                "and a method that send only trained parameters"
            )
