"""The local training loop, which trains a group of clients at once in batched operations.

Every trainable tensor has a leading client dimension, and the result equals training each client
separately. Clients are sorted by decreasing number of mini-batches, so those that are still
training always occupy the first rows.

`train` plans the mini-batches and chooses a loop: `BatchedTraining`, in which all clients take each
step together, or `PlainTraining`, which runs each client on a real `nn.Module`. `_train_sorted`
sorts the clients, runs that loop and restores their order. The tensors are held in a `Payload`, a
dict of tensors with a row per client.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedscale.core import seeds
from fedscale.core.containers.slicing import batch_slices
from fedscale.core.part import Clients
from fedscale.core.payload import BUFFERS, DRAWS, Payload
from fedscale.local.base import Local
from fedscale.local.batch_loading import CohortData, plan_batches
from fedscale.local.batched import BatchedTraining, select_clients
from fedscale.local.batching import BatchSchedule, client_streams
from fedscale.local.custom_loss import CustomLoss
from fedscale.local.optimizers import Optimizer
from fedscale.local.plain import PlainTraining
from fedscale.local.poisson import PoissonSchedule, uses_dp_sgd
from fedscale.local.private_gradients import PrivateGradients
from fedscale.local.sgd import learning_rates, scheduled_optimizer
from fedscale.local.torch_optimizers import TorchOptimizer
from fedscale.local.torch_steps import TorchSteps
from fedscale.models.fast import operators
from fedscale.models.group_loss import GroupLoss
from fedscale.models.learner import Learner, faster_operators
from fedscale.models.seeding import preserve_generators

GradientCorrection = Callable[..., Mapping[str, Tensor]]
"""A gradient correction applied at every step: (grads, params, **aligned) → new gradients."""


@dataclass(frozen=True)
class Fit:
    """The result of local training for C clients.

    Attributes:
        params: the parameters after training.
        loss: (C,) mean mini-batch loss; NaN for a client that took no steps.
        steps: (C,) int64 number of steps taken.
        moments: the optimizer state; its entry `steps` is the cumulative step count.
        buffers: the updated buffers (`sent.buffers.*`), such as BatchNorm statistics.
        start: the parameters before training.
        rates: the learning rate of each parameter.
        effective_steps: (C,) effective number of steps, accounting for momentum.
    """

    params: Payload
    loss: Tensor
    steps: Tensor
    moments: Payload
    buffers: Payload
    start: Payload
    rates: Mapping[str, float]
    effective_steps: Tensor
    _samples: int = field(default=0, kw_only=True, repr=False)  # The total size of all batches

    @property
    def mean_gradient(self) -> Payload:
        """Each client's average gradient, recovered from its parameter change in training.

        It is (start − params) / (effective number of steps · learning rate), or 0 for a client that
        took no steps. With SGD, this equals the mean gradient including any gradient correction;
        with momentum, early gradients weigh more.
        """
        moved = (self.start - self.params) / self.effective_steps
        return Payload({name: value / self.rates[name] for name, value in moved.items()})


def train(
    learner: Learner,
    payload: Mapping[str, Tensor],
    data: CohortData,
    local: Local,
    optimizer: Optimizer,
    *,
    seed: int,
    round: int,
    clients: Sequence[int],
    active: np.ndarray,
    names: Sequence[str] | None = None,
    correct: GradientCorrection | None = None,
    aligned: Mapping[str, Payload | Tensor] | None = None,
    loss: CustomLoss | GroupLoss | None = None,
    memory: Payload | None = None,
    context: Clients | None = None,
    chunk: int | None = None,
    _shuffle: bool = True,
) -> Fit:
    """Train every active client on its own samples. A non-finite loss is returned, not raised.

    Args:
        learner: computes the gradients.
        payload: the state of C clients on the learner's device; it is not modified.
        data, local: the training samples, and the learning rates, epochs and batch size.
        optimizer: the update rule.
        seed, round: together with the client ID, these determine shuffling and dropout.
        clients: the C client IDs.
        active: (C,) bool; inactive clients take no steps.
        names: the parameters to update; None updates all trainable ones.
        correct: modifies the gradients at every step, as `correct(grads, params, **aligned)`.
        aligned: further arguments of `correct` with one row per client, such as SCAFFOLD's control
            variates. They are sorted and sliced together with the gradients, so the rows match.
        loss: a custom loss that replaces the learner's.
        memory: optimizer state to continue from; None starts from scratch.
        context: the group of clients as the calling method sees it, with the run's settings and the
            plan of the round (`context.step`).
        chunk: the largest number of samples per forward pass; None lets the learner choose.
        _shuffle: False keeps the order within the one mini-batch of `regime.mix_after=batch`.
    """
    payload = Payload(payload)
    if names is None:
        names = list(payload.trained)
    start = Payload({name: payload[name] for name in names})
    rates = learning_rates(local, names, round, context)

    if context is not None and uses_dp_sgd(context.run):
        seed = context._privacy_seed
    seed_round = _seed_round(round, context)
    shuffle_generators = client_streams(seed, "batches", seed_round, clients) if _shuffle else None
    schedule, load_batch = plan_batches(data, active, local, shuffle_generators, context)
    padded_batch_size = _padded_batch_size(local, schedule, context)

    if isinstance(loss, GroupLoss):
        loss = replace(loss, places=schedule.order.tolist())
    # A custom loss may use frozen reference models, such as a teacher. `beside` returns their
    # tensors, which are stored beside the trained ones so that they are sorted with the clients.
    elif loss:
        payload |= loss.beside()
    optimizer_state = Payload(memory or optimizer.init(start, context))
    if context is not None:
        optimizer = scheduled_optimizer(optimizer, context.run, context.step)
    torch_steps = None
    if isinstance(optimizer, TorchOptimizer):
        assert context is not None
        torch_steps = TorchSteps(optimizer, rates, _optimizer_seeds(context, schedule))
        if memory or optimizer.carry or context.step.remember:
            torch_steps.keep_state(start, optimizer_state)
    if getattr(learner, "random", False):  # The model draws random numbers, as dropout does.
        payload[DRAWS] = _dropout_seeds(seed, seed_round, clients)

    private_gradients = None
    if isinstance(schedule, PoissonSchedule):
        assert context is not None
        private_gradients = PrivateGradients(context, schedule, names)

    # If the learner trains each client on a real `nn.Module`, its `_plain` provides the modules.
    plain_path = getattr(learner, "_plain", None)
    training: PlainTraining | BatchedTraining
    if plain_path and not private_gradients:
        # This loop normally trains one client after the other, and calls `correct` with one row.
        # A built-in correction allows that, but one that the user wrote may expect the rows of all
        # clients. In that case, the clients take each step together.
        is_built_in_method = context is not None and not context._is_custom
        has_custom_correction = correct is not None and not is_built_in_method
        training = PlainTraining(
            path=plain_path,
            schedule=schedule,
            load_batch=load_batch,
            optimizer=optimizer,
            rates=rates,
            correct=correct,
            loss=loss,
            max_samples_per_pass=chunk,
            in_lockstep=has_custom_correction,
            torch_steps=torch_steps,
        )
    else:
        training = BatchedTraining(
            learner=learner,
            schedule=schedule,
            load_batch=load_batch,
            optimizer=optimizer,
            rates=rates,
            correct=correct,
            loss=loss,
            max_samples_per_pass=chunk,
            padded_batch_size=padded_batch_size,
            private_gradients=private_gradients,
            torch_steps=torch_steps,
        )
    with (
        preserve_generators(learner.device) if torch_steps else nullcontext(),
        operators.replacing(faster_operators(learner, padded_batch_size)),
    ):
        return _train_sorted(training, payload, start, optimizer_state, aligned or {})


def _optimizer_seeds(context: Clients, schedule: BatchSchedule) -> list[int]:
    """Return each client's seed for an optimizer that adds noise, in the order of the schedule."""
    run = context.run
    ids = np.asarray(context.ids)[schedule.order].tolist()
    streams = [
        seeds.component_stream(run.seed, "torch.optim", context.step.seed_round, client)
        for client in ids
    ]
    return [int(stream.integers(2**62)) for stream in streams]


def _seed_round(round: int, context: Clients | None) -> int:
    """Return the number that seeds the batches and dropout masks, which is normally `round`."""
    # A client can train several times in one round, for example in asynchronous updates.
    # `step.wave` counts these times from 0, and `step.seed_round` differs for each of them.
    if context and context.step.wave:
        return context.step.seed_round
    return round


def _padded_batch_size(local: Local, schedule: BatchSchedule, context: Clients | None) -> int:
    """Return the size to which the learner may pad every mini-batch.

    This is the batch size, unless even the largest client has fewer samples. Padding affects
    rounding, so the largest client of the whole run counts, and not only that of this group.
    """
    # Differential privacy hides that size from the method's own code, but not from `_unrestricted`.
    max_samples_in_run = context._unrestricted.max_samples if context else 0
    max_client_samples = max(schedule.largest, max_samples_in_run)
    return min(local.batch_size, max_client_samples)


def _dropout_seeds(seed: int, round: int, clients: Sequence[int]) -> Tensor:
    """Return each client's seed for the dropout masks of its first step, (C,) int64."""
    # The learner adds 1 to the seeds in every step. Starting below 2**62, they cannot overflow.
    keys = [rng.integers(2**62) for rng in client_streams(seed, "dropout", round, clients)]
    return torch.tensor(np.array(keys))


def _train_sorted(
    training: PlainTraining | BatchedTraining,
    payload: Payload,
    start: Payload,
    optimizer_state: Payload,
    correction_args: Mapping[str, Payload | Tensor],
) -> Fit:
    """Copy the clients' state in the order of the schedule, train it, and restore their order.

    The arguments and the result are in the clients' original order, whereas the variables named
    `sorted_*` are in the order of the schedule. The dict `optimizer_state` is overwritten.
    """
    schedule = training.schedule
    steps = torch.from_numpy(schedule.steps)
    # `order` lists the clients' positions by decreasing step count, and indexing with `unsort`
    # undoes it. For example, the steps [2, 5, 3] give order = [1, 2, 0] and unsort = [2, 0, 1].
    sorted_copy: Callable[[Any], Any]
    unsort: Tensor | slice
    is_already_sorted = (np.diff(schedule.order) > 0).all()
    if is_already_sorted:
        sorted_copy = _copy
        unsort = slice(None)
    else:
        order = torch.from_numpy(schedule.order)
        sorted_copy = partial(select_clients, clients=order)  # Indexing with a tensor makes a copy.
        unsort = order.argsort()

    sorted_state = sorted_copy(payload)
    # The optimizer's tensors are replaced one by one, so that each original can be freed at once.
    sorted_optimizer_state = optimizer_state
    for name in optimizer_state:
        sorted_optimizer_state[name] = sorted_copy(optimizer_state[name])
    sorted_correction_args = {name: sorted_copy(value) for name, value in correction_args.items()}
    # A continued optimizer state has the entry "steps", each client's step count so far.
    sorted_previous_steps = sorted_optimizer_state.pop("steps", torch.zeros_like(steps)).cpu()

    # This updates the state and the optimizer state in place.
    sorted_loss_sums = training.run(
        sorted_state, sorted_optimizer_state, sorted_correction_args, sorted_previous_steps
    )

    trained_names = training.rates.keys()  # Only the trained parameters have a learning rate.
    buffer_names = [name for name in sorted_state if name.startswith(BUFFERS)]
    total_steps = sorted_previous_steps[unsort] + steps
    to_effective_steps = training.optimizer.effective_steps
    return Fit(
        params=Payload({name: sorted_state[name][unsort] for name in trained_names}),
        loss=sorted_loss_sums.cpu()[unsort] / steps,
        steps=steps,
        # `at` indexes the client axis of every tensor.
        moments=sorted_optimizer_state.at(unsort) | {"steps": total_steps},
        buffers=Payload({name: sorted_state[name][unsort] for name in buffer_names}),
        start=start,
        rates=training.rates,
        effective_steps=to_effective_steps(steps.clamp(min=1)),  # `mean_gradient` divides by it.
        _samples=schedule.samples,
    )


def _copy(value: Any) -> Any:
    """Return a copy of a tensor, an array or a `Payload`."""
    if isinstance(value, Payload):
        return Payload({name: _copy(entry) for name, entry in value.items()})
    if isinstance(value, Tensor):
        return value.clone(memory_format=torch.contiguous_format)
    return np.array(value)


def batches(
    rows: np.ndarray,
    *,
    batch_size: int,
    epochs: int,
    seed: int,
    round: int,
    client: int,
    limit: int = 0,
) -> list[np.ndarray]:
    """Return the sample indices of one client's mini-batches in a round.

    Each epoch is a new permutation from the random stream (seed, "batches", round, client), and its
    last batch may be smaller. `limit` caps the number of batches; 0 means no limit.
    """
    # `train` does not call this function. Its `BatchSchedule` gives the same batches, but plans
    # them for all clients at once.
    rng = seeds.stream(seed, "batches", round, client)
    result = []
    for _ in range(epochs):
        order = rows[rng.permutation(len(rows))]
        for batch in batch_slices(len(order), batch_size):
            result.append(order[batch])
    return result[:limit] if limit else result
