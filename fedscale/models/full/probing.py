"""How a network of a user's may be computed: found out once, on a few samples, before a run."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor

from fedscale import seeds
from fedscale.models.full.custom import Unfit
from fedscale.models.full.dropout import Masks, own_draws
from fedscale.models.side_effects import remembers, unheld
from fedscale.payload import DRAWS, Payload

if TYPE_CHECKING:
    from fedscale.models.full.stacked import Stacked


def tried(learner: Stacked, kept: Tensor, x: Tensor) -> None:
    """Set `alone`, `whole` and `random` of a learner, by two clients with the same few samples.

    Args:
        learner: with its network.
        kept: (B, …) from `inputs`.
        x: the same, as the network is given them.

    Raises:
        Unfit: the network cannot be trained.
    """
    network, count = learner.network, len(x)
    held = network.held(network.module, seeds.stream(0, "weights"))
    arrays = {k: np.stack([v, v * np.float32(0.99)]) for k, v in held.items()}
    payload = Payload({k: torch.tensor(v, device=learner.device) for k, v in arrays.items()})
    if network.half:  # it works; what follows compares exact numbers
        _seeded(learner, payload, x, 0)
        network.half = False
    first = _seeded(learner, payload, x, 0)
    others = torch.cat([x[:1], x[:1].expand_as(x[1:])])
    alike = torch.allclose(first[0], _seeded(learner, payload, others, 0)[0], atol=1e-5)
    learner.uncut_batches = not alike or bool(network.buffers) or network.loss is not None
    lasting = [] if learner.part.pure else _look(learner, payload, x)
    draws = _draws_beside_dropout(learner, payload, x)
    learner.random = draws or not torch.equal(first, _seeded(learner, payload, x, 1))
    y = torch.arange(2 * count, device=learner.device) % learner.classes
    if learner.labels.ndim > 1 or learner.labels.is_floating_point():
        y = torch.cat([learner.labels, learner.labels.flip(0)])
    batch = torch.cat([kept, kept.flip(0)]), y, [count, count]
    found = []
    for learner.one_by_one in (True, False):
        own = payload | {DRAWS: torch.tensor([1, 2]), **payload.at(torch.arange(2))}
        try:
            grads, losses = learner.gradients(own, *batch)
            learner.evaluate(own, kept, y[:count])
        except Exception as error:
            if learner.one_by_one:
                raise
            _slow(learner, str(error).strip().partition("\n")[0])
            return
        found.append({**grads, **{name: own[name] for name in network.buffers}})
        if not losses.isfinite().all():
            raise Unfit("its loss is not finite")
        if learner.part.alone:
            return
        if draws or lasting:
            _slow(learner, "it draws random numbers" if draws else "it keeps values")
            return
    for name, value in found[0].items():
        if (value - found[1][name]).norm() > 1e-2 * value.norm() + 1e-5:
            _slow(learner, "together their results are others")
            return


def _look(learner: Stacked, payload: Payload, x: Tensor) -> list[str]:
    """Note what gives plausible but wrong results; return what is kept from batch to batch."""
    network = learner.network
    if kept := remembers(network.module, partial(_seeded, learner, payload, seed=0), x):
        _note(
            learner,
            f"{', '.join(kept[:3])} changes from batch to batch, so results may depend on the "
            "number of workers; make it a buffer: self.register_buffer(NAME, tensor)",
        )
    if lost := unheld(network.module):
        _note(
            learner,
            f"{', '.join(lost[:3])} is never trained, as torch does not find its weights there; "
            "use nn.ModuleList, nn.ModuleDict or nn.Parameter",
        )
    if idle := _idle(learner, payload, x):
        _note(
            learner,
            f"{', '.join(idle[:3])}{' and others' * (len(idle) > 3)} is never trained: its output "
            "is not used, or computed under torch.no_grad() or detach()",
        )
    if network.loss is None and (like := _after_last(learner, payload, x)):
        numbers = learner.task.takes == "numbers"
        takes = "labels are standardised" if numbers else "the loss takes logits"
        _note(learner, f"its outputs {like}; {takes}, so leave that layer out")
    if not kept and _mixes(learner, payload, x):
        _note(
            learner,
            "what it answers for a sample depends on the others in its batch, also when it is "
            "tested; the first axis is that of samples (recurrent layers: batch_first=True)",
        )
    return kept


def _note(learner: Stacked, text: str) -> None:
    learner.notes += (f"{learner.part.as_setting}: {text}",)


def _after_last(learner: Stacked, payload: Payload, x: Tensor) -> str:
    """Say what follows the last layer, by outputs for very large weights of it, of both signs."""
    own = {name: value[0] for name, value in payload.trained.items()}
    last = [name for name in own if name.startswith("head.")] or [*own]
    found = []
    for size in (1e3, -1e3):
        for name in last:
            large = size * torch.arange(1, own[name].numel() + 1).sin()
            own[name] = large.to(own[name]).view(own[name].shape)
        found.append(_tested(learner, payload, x, own))
    least, most = (float(end) for end in torch.cat(found).aminmax())
    if most - least > 0.5 and max(-least, most) <= 1:
        return "lie between -1 and 1 whatever its weights are, as after softmax or sigmoid"
    return "are never negative, as after ReLU" if least >= 0 and most > 1 else ""


def _idle(learner: Stacked, payload: Payload, x: Tensor) -> list[str]:
    """Return the layers that clients hold but no gradient reaches."""
    network = learner.network
    own = {name: value[0].detach().clone() for name, value in payload.trained.items()}
    buffers = {k: v[0].clone() for k, v in learner.buffers(payload, torch.tensor([0])).items()}
    network.set_mode(True, len(x))
    with own_draws(learner.device), torch.enable_grad():
        values = [value.requires_grad_() for value in own.values()]
        found = network.call(own, buffers, x).logits.square().sum()
        grads = torch.autograd.grad(found, values, allow_unused=True)
    names = [k for k, grad in zip(own, grads, strict=True) if grad is None and k in network.entries]
    return list(dict.fromkeys(f"self.{network.entries[k].rpartition('.')[0]}" for k in names))


def _mixes(learner: Stacked, payload: Payload, x: Tensor) -> bool:
    """Whether samples see each other when the network is tested."""
    own = {name: value[0] for name, value in payload.trained.items()}
    whole, again = (_tested(learner, payload, x, own) for _ in "12")
    rest = _tested(learner, payload, x[1:], own)
    close = partial(torch.allclose, rtol=1e-3, atol=1e-4)
    return close(whole, again) and not close(whole[1:], rest)


def _tested(learner: Stacked, payload: Payload, x: Tensor, own: dict[str, Tensor]) -> Tensor:
    """Return the logits (B, K) for some weights in evaluation."""
    buffers = {k: v[0] for k, v in learner.buffers(payload, torch.tensor([0])).items()}
    learner.network.set_mode(False, len(x))
    with torch.no_grad():
        return learner.network.call(own, buffers, x).logits


def _slow(learner: Stacked, reason: str) -> None:
    learner.one_by_one = True
    _note(learner, f"computed for one client at a time, which is slower ({reason[:150]})")


def _draws_beside_dropout(learner: Stacked, payload: Payload, x: Tensor) -> bool:
    """Return whether a pass in training takes numbers from torch's own generators.

    Rare events (a layer that is left out now and then) may not show in what one pass returns.
    """
    states = [torch.get_rng_state]
    if learner.device.type == "cuda":
        states.append(lambda: torch.cuda.get_rng_state(learner.device))
    with own_draws(learner.device), Masks([0], torch.tensor(0, device=learner.device)):
        before = [state() for state in states]
        _trained(learner, payload, x)
        return not all(map(torch.equal, before, (state() for state in states)))


def _seeded(learner: Stacked, payload: Payload, x: Tensor, seed: int) -> Tensor:
    """Return what `_trained` does for random numbers of a seed."""
    with own_draws(learner.device):
        torch.manual_seed(seed)
        return _trained(learner, payload, x)


def _trained(learner: Stacked, payload: Payload, x: Tensor) -> Tensor:
    """Return the first client's logits (B, K) while it is trained."""
    learner.network.set_mode(True, len(x))
    own = {name: value[0] for name, value in payload.trained.items()}
    buffers = {k: v[0] for k, v in learner.buffers(payload, torch.tensor([0])).items()}
    with torch.enable_grad():
        for value in own.values():
            value.requires_grad_()
        found = learner.network.call(own, buffers, x).logits
    if not found.requires_grad:
        raise Unfit("its output does not depend on what is trained")
    return found.detach()
