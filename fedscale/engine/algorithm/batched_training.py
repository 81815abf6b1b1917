"""Run an algorithm's default `client_update` for many clients at once, on the batched loop.

That is the loop of the built-in FedAvg. It draws the same mini-batches and augmentations as
`client.train`, so the results agree up to rounding. `obstacle` lists the cases in which they would
not. `train_together` also fills in each client's `Activity`, so that the rest of the round treats
the client as if its hook had been called.

Only this loop has DP-SGD, so a run with sample-level privacy always uses it. So does a method with
a local update, such as SCAFFOLD, if the algorithm has no part in local training.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

import numpy as np
import torch
from torch import Tensor

from fedscale.algorithms.runtime import declarations, features
from fedscale.algorithms.runtime.effort import ALL_CONDITIONS, LOSS, Effort
from fedscale.algorithms.runtime.loss_hook import builtin_loss, training_loss
from fedscale.algorithms.runtime.parties import Client
from fedscale.algorithms.runtime.side_effects import possible_side_effect
from fedscale.config import RunConfig
from fedscale.core.containers.mappings import without
from fedscale.core.machine import is_out_of_memory
from fedscale.core.part import has_custom_hook, overrides_hook
from fedscale.core.payload import Payload
from fedscale.core.steps.step import Step
from fedscale.data.sampling import epoch_lengths
from fedscale.engine.algorithm.batched_loss import BatchedLoss, NeedsPlainLoopError
from fedscale.engine.algorithm.runner import AlgorithmRunner
from fedscale.engine.scheduling import ALGORITHM_GROUP_BYTES
from fedscale.local import cohort
from fedscale.local.epochs import epoch_size
from fedscale.local.optimizers import SGD, Adam, AdamW, Optimizer
from fedscale.local.poisson import uses_dp_sgd
from fedscale.local.torch_optimizers import TorchOptimizer
from fedscale.models.group_loss import GroupLoss
from fedscale.regimes.timing.fleet import processed_samples, step_samples


class _SharpnessAwareSGD(SGD):
    """SGD with the gradient at w + ρ g / ‖g‖, which is FedSAM's local step."""

    rho: float

    def perturb(self, params: Payload, grads: Payload) -> Payload:
        """Return the parameters after the ascent step."""
        norms = [grad.reshape(len(grad), -1).norm(dim=1) for grad in grads.values()]
        return params + grads * (self.rho / (torch.stack(norms).norm(dim=0) + 1e-12))


def group_size(runner: AlgorithmRunner) -> int:
    """Return how many clients train together.

    Groups affect rounding, so their size must not depend on anything that changes during a run.
    """
    model_bytes = sum(rows[0].nbytes for rows in runner.models.initial.values())
    if runner.local_update:
        model_bytes += runner.local_update.state_bytes
    device_type = "cpu" if runner.context.device == "cpu" else "cuda"
    return int(ALGORITHM_GROUP_BYTES[device_type] * runner.context.memory_scale // model_bytes)


def is_always_batched(run: RunConfig) -> bool:
    """Return whether a run takes this loop for any model, and stores its optimizer's state."""
    if uses_dp_sgd(run):
        return True
    algorithm = run.algorithm
    assert algorithm is not None
    if not features.has_local_update(run) or not run.backbone._has_plain_path:
        return False
    if overrides_hook(algorithm, "client_update") or training_loss(type(algorithm)):
        return False
    optimizer = run.optimizer
    is_from_torch = isinstance(optimizer, TorchOptimizer) and not optimizer._takes_closure
    has_one_pass = is_from_torch or type(optimizer) in (SGD, Adam, AdamW)
    return has_one_pass and declarations.exchanges(algorithm) == 1


def obstacle(runner: AlgorithmRunner, step: Step, has_live_nodes: bool = False) -> str:
    """Return why the clients of `step` must train one at a time, or "" if they need not."""
    if is_always_batched(runner.run):
        return ""
    if reason := configuration_obstacle(runner.run):
        return reason
    optimizer = runner.run.optimizer
    # The two loops store the optimizer's state in different forms. Live nodes convert momentum.
    can_continue = isinstance(optimizer, SGD) and (has_live_nodes or not optimizer.momentum)
    if (step.remember or optimizer.carry) and not can_continue:
        return "the optimizer keeps its state between calls"
    learner = runner.context.learner
    if learner._plain:
        return f"the model runs as a {learner._describe_path()}"
    if learner.random:  # The two loops draw their masks from different generators.
        return "the model has dropout"
    if group_size(runner) < 2:
        return "the model is too large to gain from batching"
    # A module's own `loss` may read its weights, which `client.loss` finds only on the plain loop.
    network = getattr(learner, "network", None)
    if getattr(network, "loss", None) and runner.environment.loss_hook:
        return "the model defines its own loss"
    return ""


def configuration_obstacle(run: RunConfig) -> str:
    """Return the part of `obstacle` that is known without building the model."""
    assert run.algorithm is not None
    algorithm_class: type = type(run.algorithm)
    loss = training_loss(algorithm_class)
    is_sam = _sam_radius(run) is not None and not loss
    has_batched_form = is_sam or builtin_loss(algorithm_class)
    if overrides_hook(run.algorithm, "client_update") and not has_batched_form:
        return "it defines client_update()"
    if not run.fast_paths:
        return "fast_paths=false"
    if not run.backbone._has_plain_path:
        return "the backbone has its own training code"
    if type(run.optimizer) not in ((SGD,) if is_sam else (SGD, Adam, AdamW)):
        return run.optimizer.as_setting
    if declarations.exchanges(run.algorithm) > 1:
        return "a round has several exchanges"
    if run.devices is not None and not run.devices.sample_flops:
        return "simulated time counts each client's operations"
    if loss and (effect := possible_side_effect(loss, algorithm_class)):
        return f"client_loss() {effect}"
    return ""


def _sam_radius(run: RunConfig) -> float | None:
    """Return ρ if the run has FedSAM's `client_update`; a copy of it may have been edited."""
    assert run.algorithm is not None
    if has_custom_hook(run.algorithm, "client_update"):
        return None
    owner = next(cls for cls in type(run.algorithm).__mro__ if "client_update" in vars(cls))
    return vars(run.algorithm)["rho"] if getattr(owner, "key", "") == "fedsam" else None


def train_together(
    runner: AlgorithmRunner,
    step: Step,
    clients: Sequence[Client],
    start: Mapping[str, Tensor],
    optimizer_state: Payload | None = None,
) -> tuple[Payload, Payload]:
    """Train `clients` from the entries `start`; return the new entries and optimizer state.

    The entries are the model and any state of the method's local update. All tensors have one row
    per client, and the given ones are not modified.

    Raises:
        NeedsPlainLoopError: the attempt has failed, and `clients` must be discarded.
    """
    run = runner.run
    models = runner.models
    optimizer: Optimizer = run.optimizer
    if (rho := _sam_radius(run)) is not None:
        optimizer = _SharpnessAwareSGD.model_construct(**vars(optimizer), rho=rho)
    local_update = runner.local_update
    state = Payload(local_update.state_in(start) if local_update else {})
    payload = Payload(without(start, *state))
    frozen_keys = runner.environment.fixed  # the parameters that `initialize` has frozen
    names = [name for name in payload.trained if models.factory.keys[name] not in frozen_keys]
    if not names:
        raise NeedsPlainLoopError("all parameters are frozen")
    hook = runner.environment.loss_hook
    loss = BatchedLoss(hook, clients) if hook else None
    ids = np.array([client.id for client in clients])
    if step.step_limits is not None and not step.step_limits.at(ids).all():
        raise NeedsPlainLoopError("only client.train() takes a step limit of 0 as no limit")
    try:
        view = runner.context.view(ids, payload, step, uses_data=True)
        params = Payload({name: payload[name] for name in names})
        if optimizer_state and is_always_batched(run):
            optimizer_state = view._with_initial_moments(optimizer_state, params)
        correct, aligned = None, None
        if local_update:
            correct, aligned = local_update.correction(view, params, state)
        fit = cohort.train(
            view.model,
            payload,
            view.data.stored,
            run.local,
            optimizer,
            seed=run.seed,
            round=step.round,
            clients=view.ids,
            active=np.ones(len(ids), bool),
            names=names,
            correct=correct,
            aligned=aligned,
            loss=GroupLoss(loss) if loss else None,
            memory=optimizer_state,
            context=view,
            _shuffle=not step._position.batch,
        )
    except NeedsPlainLoopError:
        raise
    except Exception as error:
        if is_out_of_memory(error):
            raise NeedsPlainLoopError("the GPU ran out of memory") from error
        if loss:  # If the loss is at fault, the plain loop reports the client, file and line.
            raise NeedsPlainLoopError(f"batched training raises {error!r}") from error
        raise
    if loss:
        loss.check_generators()
        runner.hooks.check_shared_values("client_loss")
        _check_finite(fit)

    samples = _trained_samples(runner, step, ids, fit)
    _record_training(clients, fit, samples.tolist(), passes_per_step=1 if rho is None else 2)
    if uses_dp_sgd(run):
        _record_poisson_batches(clients, fit, expected_samples=int(samples.sum()))
    if local_update:
        state |= local_update.new_state(view, state, fit)
    return payload | fit.params | fit.buffers | state, fit.moments


def _trained_samples(
    runner: AlgorithmRunner, step: Step, ids: np.ndarray, fit: cohort.Fit
) -> np.ndarray:
    """Return the total size of each client's mini-batches."""
    local = runner.run.local
    lengths = epoch_lengths(runner.context.client_stats)[ids]
    sizes = epoch_size(local, lengths, runner.context.learner)
    if step._position.batch:
        return step_samples(local, step, ids, sizes)
    return processed_samples(local, sizes, fit.steps.numpy())


def _check_finite(fit: cohort.Fit) -> None:
    """Leave it to the plain loop to decide whether training with a custom loss diverges.

    `torch.vmap` replaces some operators by others that treat infinities differently. For example,
    `cross_entropy` then multiplies the gradient by the weights of classes that the batch lacks.
    """
    total = torch.stack([rows.sum() for rows in fit.params.values()]).sum()
    if not math.isfinite(total + fit.loss.sum()):
        raise NeedsPlainLoopError("client_loss() or its gradient is not finite")


def prepare_mistake_checks(
    runner: AlgorithmRunner, client: Client, trained_weights: Mapping[str, Tensor]
) -> None:
    """Give the first client of each round the trained module that the checks for mistakes read."""
    if runner.outcomes.claim_mistake_checks(client.round):
        client._activity.checks_mistakes = True
        client.model = runner.models.copy(trained_weights)


def _record_training(
    clients: Sequence[Client], fit: cohort.Fit, samples: list[int], passes_per_step: int
) -> None:
    """Leave in each client's `Activity` what `client.train` would have recorded."""
    num_weights = sum(rows[0].numel() for rows in fit.params.values())
    applied = set(ALL_CONDITIONS)
    if clients[0]._environment.loss_hook:  # If the hook calls `client.loss`, that records it.
        applied.remove(LOSS)
    results = zip(clients, fit.loss, fit.steps.tolist(), samples, strict=True)
    for client, loss, steps, num_samples in results:
        activity = client._activity
        activity.losses.append(activity.as_number(loss))
        activity.samples = num_samples
        activity.steps = activity.train_steps = activity.batches = steps
        activity.meter.passes = passes_per_step * steps
        activity.used_loss_hook = True
        effort = Effort(passes_per_step * num_samples, num_weights, applied=applied)
        activity.effort.add(effort)


def _record_poisson_batches(
    clients: Sequence[Client], fit: cohort.Fit, expected_samples: int
) -> None:
    """Correct the record for DP-SGD, whose batches have random sizes and may all be empty."""
    clients[0]._activity.effort.samples += fit._samples - expected_samples  # Only the sum counts.
    for client, loss in zip(clients, fit.loss.tolist(), strict=True):
        if math.isnan(loss):
            client._activity.losses.clear()
