"""The local training loop, which trains a group of clients at once in batched operations.

Every trainable tensor has a leading client dimension, and the result equals training each client
separately. Clients are sorted by decreasing number of mini-batches, so those that are still
training always occupy the first rows.

`train` plans the mini-batches, sorts the clients, runs the loop of `local.loop`, and restores their
order. The tensors are held in a `Payload`, a dict of tensors with a row per client.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from functools import cache, partial
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedscale.core import seeds
from fedscale.core.containers.slicing import batch_slices
from fedscale.core.part import Clients
from fedscale.core.payload import BUFFERS, DRAWS, Payload
from fedscale.data.sampling import EPOCH_LENGTH
from fedscale.local.base import Local
from fedscale.local.batch_loading import CohortData, plan_batches
from fedscale.local.batched import BatchedSteps, FusedSteps
from fedscale.local.batching import BatchSchedule, client_streams
from fedscale.local.criterion import Criterion, criterion_of
from fedscale.local.custom_loss import CustomLoss
from fedscale.local.group_schedules import RoundSchedule
from fedscale.local.loop import Steps, Tile, Training, take_steps
from fedscale.local.optimizers import Optimizer
from fedscale.local.plain import PlainSteps
from fedscale.local.poisson import PoissonSchedule, uses_dp_sgd
from fedscale.local.private_gradients import PrivateGradients
from fedscale.local.sgd import learning_rates
from fedscale.local.torch_optimizers import TorchOptimizer
from fedscale.local.torch_steps import TorchSteps
from fedscale.models.fast import operators
from fedscale.models.group_loss import GroupLoss
from fedscale.models.learner import Learner, faster_operators
from fedscale.models.passes import to_device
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
        loss: a custom loss that replaces the learner's and that of the setting `loss`.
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

    criterion = _criterion(context, loss)
    if criterion and not loss:
        loss = GroupLoss(criterion.of_clients)
    if isinstance(loss, GroupLoss):
        loss = replace(loss, places=schedule.order.tolist())
    # A custom loss may use frozen reference models, such as a teacher. `beside` returns their
    # tensors, which are stored beside the trained ones so that they are sorted with the clients.
    elif loss:
        payload |= loss.beside()
    optimizer_state = Payload(memory or optimizer.init(start, context))
    round_schedule = None if context is None else _round_schedule(context, round)
    if round_schedule and round_schedule.run.scheduler:
        optimizer = round_schedule.optimizer()
    torch_steps = None
    if isinstance(optimizer, TorchOptimizer):
        assert context is not None
        assert round_schedule is not None
        optimizer_seeds = _optimizer_seeds(context, schedule)
        torch_steps = TorchSteps(optimizer, rates, optimizer_seeds, round_schedule)
        if memory or optimizer.carry or context.step.remember:
            torch_steps.keep_state(payload, optimizer_state, getattr(learner, "_plain", None))
    if getattr(learner, "random", False):  # The model draws random numbers, as dropout does.
        payload[DRAWS] = _dropout_seeds(seed, seed_round, clients)

    private_gradients = None
    if isinstance(schedule, PoissonSchedule):
        assert context is not None
        private_gradients = PrivateGradients(context, schedule, names, criterion)

    training = Training(
        learner=learner,
        optimizer=optimizer,
        rates=rates,
        correct=correct,
        loss=loss,
        max_samples_per_pass=chunk,
        padded_batch_size=padded_batch_size,
        private_gradients=private_gradients,
        torch_steps=torch_steps,
        schedule=round_schedule if round_schedule and round_schedule.varies else None,
        num_steps=schedule.steps[schedule.order].tolist(),
    )
    seeds_global_generators = torch_steps or getattr(learner, "_plain", None)
    with (
        preserve_generators(learner.device) if seeds_global_generators else nullcontext(),
        operators.replacing(faster_operators(learner, padded_batch_size)),
    ):
        sorted_group = _sorted(schedule, payload, optimizer_state, aligned or {})
        steps = _choose_steps(training, sorted_group, context)
        loss_sums = take_steps(steps, sorted_group, schedule, load_batch, learner.device)
    return _result(training, schedule, sorted_group, loss_sums, start)


def _criterion(context: Clients | None, loss: CustomLoss | GroupLoss | None) -> Criterion | None:
    """Return the criterion of the setting `loss`; refuse a local update that would ignore it."""
    if context is None or context.run.loss is None:
        return None
    if isinstance(loss, CustomLoss):
        raise ValueError(
            f"clients.fit() has its own loss, so {context.run.loss.as_setting} would have no "
            "effect; remove that setting, and call the criterion in your loss"
        )
    return criterion_of(context.run, context._unrestricted.dataset, context.model.device)


def _choose_steps(training: Training, group: Tile, context: Clients | None) -> Steps:
    """Return the fastest way to take the steps that the model and the method allow."""
    plain_path = getattr(training.learner, "_plain", None)  # A custom learner may lack it.
    if plain_path and not training.private_gradients:
        # A correction that the user wrote may expect the rows of all clients.
        is_built_in_method = context is not None and not context._is_custom
        in_lockstep = training.correct is not None and not is_built_in_method
        return PlainSteps(training, group, plain_path, in_lockstep)
    return FusedSteps.if_possible(training, group) or BatchedSteps(training, group)


def _round_schedule(context: Clients, round: int) -> RoundSchedule:
    run = context.run
    number = context.step._position.batch
    total = run.regime._batches_per_round(run, _longest_epoch(context)) if number else 0
    return RoundSchedule(run, context.step.cycle or round, batch=(number, total))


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
    longest_in_run = _longest_epoch(context) if context else 0
    return min(local.batch_size, max(schedule.largest, longest_in_run))


def _longest_epoch(context: Clients) -> int:
    """Return the most samples that any client of the run draws in an epoch."""
    # Differential privacy hides the sizes from the method's own code, but not from `_unrestricted`.
    clients = context._unrestricted
    lengths = clients.client_stats.get(EPOCH_LENGTH)
    return clients.max_samples if lengths is None else int(lengths.max())


def _dropout_seeds(seed: int, round: int, clients: Sequence[int]) -> Tensor:
    """Return each client's seed for the dropout masks of its first step, (C,) int64."""
    # The learner adds 1 to the seeds in every step. Starting below 2**62, they cannot overflow.
    keys = [rng.integers(2**62) for rng in client_streams(seed, "dropout", round, clients)]
    return torch.tensor(np.array(keys))


class _Permutation:
    """Reorders the clients of tensors, with one upload of the order per device."""

    def __init__(self, order: np.ndarray) -> None:
        self._order = order
        self.is_identity = bool((np.diff(order) > 0).all())
        self._index = cache(partial(to_device, order))

    def copy(self, value: Any) -> Any:
        """Return a reordered copy of a tensor, an array or a `Payload`."""
        if isinstance(value, Payload):
            return Payload({name: self.copy(entry) for name, entry in value.items()})
        if not isinstance(value, Tensor):
            return np.asarray(value)[self._order]
        if self.is_identity:
            return value.clone(memory_format=torch.contiguous_format)
        return value[self._index(value.device)]

    def __call__(self, value: Any) -> Any:
        """Return a value with its clients reordered, and without a copy if they stay in place."""
        return value if self.is_identity else self.copy(value)


def _sorted(
    schedule: BatchSchedule,
    payload: Payload,
    optimizer_state: Payload,
    correction_args: Mapping[str, Payload | Tensor],
) -> Tile:
    """Copy the clients' state in the order of the schedule; `optimizer_state` is overwritten."""
    sort = _Permutation(schedule.order)
    num_clients = len(schedule.order)
    state = sort.copy(payload)
    # The optimizer's tensors are replaced one by one, so that each original can be freed at once.
    for name in optimizer_state:
        optimizer_state[name] = sort.copy(optimizer_state[name])
    # A continued optimizer state has the entry "steps", each client's step count so far.
    previous_steps = optimizer_state.pop("steps", torch.zeros(num_clients, dtype=torch.int64))
    arguments = {name: sort.copy(value) for name, value in correction_args.items()}
    return Tile(range(num_clients), state, optimizer_state, arguments, previous_steps.cpu())


def _result(
    training: Training, schedule: BatchSchedule, group: Tile, loss_sums: Tensor, start: Payload
) -> Fit:
    """Return what the sorted `group` has learned, in the clients' original order."""
    unsort = _Permutation(schedule.order.argsort())
    steps = torch.from_numpy(schedule.steps)
    state = group.state
    return Fit(
        # Only the trained parameters have a learning rate.
        params=Payload({name: unsort(state[name]) for name in training.rates}),
        loss=unsort(loss_sums) / to_device(schedule.steps, loss_sums.device),
        steps=steps,
        moments=unsort(group.optimizer_state) | {"steps": unsort(group.previous_steps) + steps},
        buffers=Payload({name: unsort(state[name]) for name in state if name.startswith(BUFFERS)}),
        start=start,
        rates=training.rates,
        # `mean_gradient` divides by this number.
        effective_steps=(training.schedule or training.optimizer).effective_steps(
            steps.clamp(min=1)
        ),
        _samples=schedule.samples,
    )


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
