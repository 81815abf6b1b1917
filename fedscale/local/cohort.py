"""The only training loop: the mini-batches of all clients of a worker as one batch.

Every trainable tensor carries a leading client axis, so clients cannot touch each other's
gradients, and the result is exactly that of one run per client. Cohorts are ragged: clients are
sorted by their number of steps and a prefix of them takes each step. What is trained (prompts on a
frozen backbone, a CNN) is a `Learner`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedscale import seeds
from fedscale.local import custom_loss
from fedscale.local.base import Local
from fedscale.local.custom_loss import OwnLoss
from fedscale.local.ondemand import OnDemand
from fedscale.local.optimizers import Optimizer
from fedscale.models.learner import Learner
from fedscale.part import Clients, writes
from fedscale.payload import BUFFERS, DRAWS, Payload


@dataclass(frozen=True)
class CohortData:
    """Training samples of a block of clients, each image once.

    Attributes:
        inputs: (N, …) from the learner.
        labels: (N,) int64.
        rows: per client, the positions of its samples in inputs and labels.
    """

    inputs: Tensor | OnDemand
    labels: Tensor
    rows: Sequence[np.ndarray]


Correct = Callable[..., Mapping[str, Tensor]]
"""(gradients, params, **aligned) → gradients of every mini-batch, changed."""


Ask = Callable[..., tuple[Payload, Tensor]]
"""(payload, inputs, labels, counts) → gradients and losses."""


@dataclass(frozen=True)
class Fit:
    """What the training loop returns, of C clients.

    Attributes:
        params: what was trained.
        loss: (C,) mean over the client's steps of the loss before each step; NaN without steps.
        steps: (C,) int64 steps taken.
        moments: of the optimizer, and `steps` taken with them.
        buffers: what the network counted meanwhile, `sent.buffers.*`.
        start: the entries of `params` before.
        rates: learning rate of each entry.
        reach: (C,) how many rates the steps move along a constant gradient.
    """

    params: Payload
    loss: Tensor
    steps: Tensor
    moments: Payload
    buffers: Payload
    start: Payload
    rates: Mapping[str, float]
    reach: Tensor

    @property
    def slope(self) -> Payload:
        """(start − params) / (reach · rate), 0 without steps.

        With SGD it is the mean gradient as it was followed, `correct` included. Momentum follows
        the first ones longest, and they weigh more.
        """
        moved = (self.start - self.params) / self.reach
        return Payload({name: value / self.rates[name] for name, value in moved.items()})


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
    """Return one client's mini-batches of a round.

    Every epoch is the next permutation of the stream (seed, "batches", round, client), cut into
    batches of batch_size and a smaller last one. limit: at most so many batches; 0 for all.
    """
    rng = seeds.stream(seed, "batches", round, client)
    cuts: list[np.ndarray] = []
    for _ in range(epochs):
        order = rows[rng.permutation(len(rows))]
        cuts += [order[s : s + batch_size] for s in range(0, len(order), batch_size)]
    return cuts[:limit] if limit else cuts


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
    correct: Correct | None = None,
    aligned: Mapping[str, Payload | Tensor] | None = None,
    loss: OwnLoss | None = None,
    memory: Payload | None = None,
    me: Clients | None = None,
    chunk: int | None = None,
) -> Fit:
    """Train every active client on its own samples.

    Args:
        learner: what is trained.
        payload: C clients' entries on the learner's device; left as it is.
        data: their samples.
        local, optimizer: rates, epochs, batch size (prompts move with prompt_lr), and the rule.
        seed, round: of the run and the step; with the client the key of the batches.
        clients: C global client numbers.
        active: (C,) bool; the others keep their payload and take no step.
        names: entries that move; None = all that are trained.
        correct: changes every mini-batch's gradients; given `aligned` by name, cut like these.
        loss: in place of the learner's.
        memory: the moments of an earlier call, to go on from; None starts anew.
        me: what the optimizer may ask of the clients.
        chunk: images per pass, see `Learner.gradients`.

    A loss that is not finite is reported, not raised.
    """
    payload = Payload(payload)
    names = list(payload.trained) if names is None else names
    start = Payload({name: payload[name] for name in names})
    rates = {name: local.rate(name, (me and me.step.cycle) or round) for name in names}
    how = {"batch_size": local.batch_size, "limit": local.steps, "seed": seed, "round": round}
    plans = [
        batches(rows, client=int(client), epochs=local.epochs if on else 0, **how)
        for rows, client, on in zip(data.rows, clients, active, strict=True)
    ]
    width = min(local.batch_size, max((len(rows) for rows in data.rows), default=0))
    ask: Ask = partial(learner.gradients, pad=width, chunk=chunk)
    if loss is not None:
        payload |= loss.beside()
        ask = partial(custom_loss.gradients, learner, loss)
    moments = memory or optimizer.init(start, me)
    if getattr(learner, "random", False):
        keys = [seeds.stream(seed, "dropout", round, int(c)).integers(2**62) for c in clients]
        payload[DRAWS] = torch.tensor(np.array(keys))
    results = _walk(ask, payload, data, plans, optimizer, moments, rates, correct, aligned or {})
    return Fit(*results, start, rates, optimizer.reach(results[2].clamp(min=1)))


def _of(value: Payload | Tensor, clients: Any) -> Payload | Tensor:
    """Return the part of some clients."""
    return value.at(clients) if isinstance(value, Payload) else value[clients]


def _write_back(*pairs: tuple[Payload, Payload]) -> None:
    """Take over what an optimizer put in the place of entries instead of changing them.

    Args:
        pairs: views of the entries, and the payload that the optimizer had.

    Raises:
        ValueError: an entry that is not held.
    """
    assigned = []
    for entries, updated in pairs:
        for name, value in updated.items():
            if name not in entries:
                raise ValueError(f"update: {name} is new; `init` must return all moments")
            if value is not entries[name]:
                assigned.append((entries[name], value.clone()))  # it may be a view of another entry
    for entry, value in assigned:
        entry.copy_(value)


def _walk(
    ask: Ask,
    payload: Payload,
    data: CohortData,
    plans: Sequence[list[np.ndarray]],
    optimizer: Optimizer,
    moments: Payload,
    rates: Mapping[str, float],
    correct: Correct | None,
    aligned: Mapping[str, Payload | Tensor],
) -> tuple[Payload, Tensor, Tensor, Payload, Payload]:
    """Take the steps of all plans; return the first five of `Fit`."""
    device = next(iter(payload.values())).device
    taken = np.array([len(plan) for plan in plans])
    order = np.argsort(-taken, kind="stable")
    index = torch.from_numpy(order)
    moments = moments.at(index)
    before = moments.pop("steps", torch.zeros(len(plans), dtype=torch.int64)).cpu()
    state = payload.at(index)
    beside = {key: _of(value, index) for key, value in aligned.items()}
    losses = torch.zeros(len(plans), device=device)
    carried, again = bool(before.any()), writes(optimizer, "perturb")
    for step in range(int(taken.max(initial=0))):
        live = int((taken > step).sum())
        picked = [plans[client][step] for client in order[:live]]
        flat = torch.from_numpy(np.concatenate(picked)).to(data.inputs.device, non_blocking=True)
        own = state.at(slice(live))
        batch = (
            data.inputs[flat].to(device),
            data.labels[flat.to(data.labels.device)].to(device),
            [len(part) for part in picked],
        )
        # What the network counts and draws, for a second look at the same batch.
        kept = (k for k in own if again and (k == DRAWS or k.startswith(BUFFERS)))
        same = {name: own[name].clone() for name in kept}
        every, loss = ask(own, *batch)
        moving = Payload({name: own[name] for name in rates})
        grads = Payload({name: every[name] for name in rates})
        perturbed = optimizer.perturb(moving, grads)
        if perturbed is not None:
            every, _ = ask(own | perturbed | same, *batch)
            grads = Payload({name: every[name] for name in rates})
        if correct is not None:
            here = {key: _of(value, slice(live)) for key, value in beside.items()}
            grads = Payload(correct(grads, moving, **here))
        grads = optimizer.decayed(moving, grads)
        count = before[:live] + step + 1 if carried else step + 1
        mine = moments.at(slice(live))
        params, own_moments = Payload(moving), Payload(mine)
        optimizer.update(params, grads, own_moments, rates, count)
        _write_back((moving, params), (mine, own_moments))
        losses[:live] += loss
    back, steps = torch.from_numpy(np.argsort(order)), torch.from_numpy(taken)
    moments = moments.at(back)
    moments["steps"] = before[back] + steps
    params = Payload({name: state[name][back] for name in rates})
    buffers = Payload({k: value[back] for k, value in state.items() if k.startswith(BUFFERS)})
    return params, losses.cpu()[back] / steps, steps, moments, buffers
