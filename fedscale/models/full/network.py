"""A torch.nn.Module taken apart: what clients hold of it, what all share, how it is called.

Entries of a payload:

- `head.NAME`: of the layer that makes the output; `body.NAME`: of all others
- `lora.NAME.a` (r, …) and `lora.NAME.b` (out, r): a frozen weight W is used as W + b·a (Hu et al.
  2021, arXiv:2106.09685); a is drawn, b starts at 0
- `sent.buffers.NAME`: buffers that change while the network is trained
- `sent.buffers.lora.NAME`, or `sent.buffers.alike.lora.NAME` where all have the same: what a merge
  has added to a frozen weight

All other tensors stay in the module, one for all clients.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from threading import get_ident
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.autograd.graph import disable_saved_tensors_hooks
from torch.func import functional_call
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.nn.modules.batchnorm import _BatchNorm

from fedscale.models.full.custom import Unfit
from fedscale.payload import BUFFERS, Outputs, Payload
from fedscale.tasks.base import Task

Tensors = dict[str, Tensor]
WIDEST = 4096
"""Numbers of a sample that are kept, at most, of what the last layer reads."""

_NOT_ANEW = (
    "torch.utils.checkpoint and other hooks of saved tensors are not possible; turn them off"
)
"""They would compute with the module's own weights when gradients are taken."""


def _check_logits(logits: Any, shape: tuple[int, int], when: str = "") -> None:
    if not isinstance(logits, Tensor) or logits.shape != shape:
        got = tuple(logits.shape) if isinstance(logits, Tensor) else type(logits).__name__
        if shape[1] == 1:
            if got == shape[:1]:
                return
            raise Unfit(f"returns {got}{when}; it must return a number for each of {shape[0]}")
        two = shape[1] == 2 and got in ((shape[0],), (shape[0], 1))
        raise Unfit(
            f"returns {got}{when} for {shape[0]} samples of {shape[1]} classes; it must return "
            f"logits {shape}{', one for each of two classes' * two}"
        )


def _is_layer(module: nn.Module) -> bool:
    """Whether a module has parameters, and they are all its own."""
    parts = [each for each in module.children() if any(True for _ in each.parameters())]
    return not parts and any(True for _ in module.parameters())


def _learns(module: nn.Module) -> bool:
    """Whether a module has no parameters, or one at least that can be trained."""
    return any(p.requires_grad for p in module.parameters()) or not [*module.parameters()]


def _places(module: nn.Module, shared: Mapping[str, str]) -> dict[str, str]:
    """Return one name of each place that holds a parameter → the first name of the parameter."""
    return {
        name: shared[name]
        for start, each in module.named_modules()
        for key, value in each.named_parameters(recurse=False, remove_duplicate=False)
        if value is not None and (name := f"{start}.{key}" if start else key)
    }


@contextmanager
def plain_attention() -> Iterator[None]:
    """Compute attention by operations that can be stacked; the faster kernels cannot."""
    before = torch.backends.mha.get_fastpath_enabled()
    torch.backends.mha.set_fastpath_enabled(False)
    try:
        with sdpa_kernel(SDPBackend.MATH):
            yield
    finally:
        torch.backends.mha.set_fastpath_enabled(before)


class Network:
    """A module whose tensors are replaced at every call.

    Attributes:
        module: the network; what is not trained lies there.
        entries: name in the payload → name of the parameter.
        low: name of a frozen weight → its name in the payload, `lora.NAME`.
        buffers: name in the payload → name of the buffer.
        added: name in the payload of what a merge adds to a frozen weight → the weight's in `low`.
        shared: each name of a parameter → its first: layers may share one.
        head: name of the layer that makes the output; None = there is none.
        values: numbers that the layers put out for one sample.
        half: whether it computes in bfloat16 what torch's autocast does.
        task: what is learnt.
        loss: the module's own, or None.
        deep: whether it is called with what its last layer reads, in place of samples.
        batch_norms: its batch norms, and whether each counts while the network is trained.
        spoils: whether it changes the samples that it is given, in place.
    """

    def __init__(
        self, module: nn.Module, train: str, rank: int, x: Tensor, classes: int, task: Task
    ) -> None:
        """Take a module apart, after a look at how it treats samples x (B, …).

        Raises:
            Unfit: it cannot be trained so.
        """
        self.module, self.train, self.rank, self.task = module, train, rank, task
        self.loss = getattr(module, "loss", None)
        norms = [each for each in module.modules() if isinstance(each, _BatchNorm)]
        if any(each.running_mean is None for each in norms):
            raise Unfit("has batch norm without running statistics; allowed: with, or GroupNorm")
        self.batch_norms = {each: _learns(each) for each in norms}
        self.mode: tuple[bool, bool] | None = None
        self.half, self.deep = False, False
        self.head, self.values = self._look(x, classes)
        if self.head is None and train != "all":
            raise Unfit(f"backbone.train={train}: no layer makes the output; allowed: all")
        first = {id(value): name for name, value in reversed([*module.named_parameters()])}
        everywhere = module.named_parameters(remove_duplicate=False)
        self.shared = {name: first[id(value)] for name, value in everywhere}
        self.places = _places(module, self.shared)
        own = {name: p for name, p in module.named_parameters() if p.requires_grad}
        start = f"{self.head}." if self.head else ""
        heads = [name for name in own if self.head is not None and name.startswith(start)]
        self.entries = {f"head.{name.removeprefix(start)}": name for name in heads}
        self.low: dict[str, str] = {}
        if train == "all":
            self.entries = {f"body.{k}": k for k in own if k not in heads} | self.entries
        elif train == "lora":
            self.low = {
                name: f"lora.{name}"
                for name, value in own.items()
                if name not in heads and value.ndim > 1 and name.endswith("weight")
            }
        starts = f"{BUFFERS}.", f"{BUFFERS}.alike."
        self.added = {f"{start}{low}": low for start in starts for low in self.low.values()}
        module.requires_grad_(False)
        self.buffers = self._changing(x, classes)

    def _look(self, x: Tensor, classes: int) -> tuple[str | None, int]:
        """Return the layer that makes the output, and how many numbers a sample makes in all."""
        seen: list[tuple[str, Any]] = []
        hooks = [
            each.register_forward_hook(lambda _m, _i, out, name=name: seen.append((name, out)))
            for name, each in self.module.named_modules()
            if name and _is_layer(each)
        ]
        try:
            self.set_mode(False, len(x))
            copied = x.clone()
            with torch.no_grad():
                out = self.module(copied)
        finally:
            for hook in hooks:
                hook.remove()
        self.spoils = not torch.equal(copied, x)
        _check_logits(out, (len(x), classes))
        if not out.isfinite().all():
            raise Unfit("its output is not finite")
        name, last = seen[-1] if seen else ("", None)
        is_head = isinstance(last, Tensor) and last.shape == out.shape
        total = sum(each.numel() for _, each in seen if isinstance(each, Tensor))
        return name if is_head else None, max(1, total // len(x))

    def _changing(self, x: Tensor, classes: int) -> dict[str, str]:
        """Return the buffers that a pass in training changes."""
        before = {name: value.clone() for name, value in self.module.named_buffers()}
        self.set_mode(True, len(x))
        with torch.no_grad():
            _check_logits(self.module(x.clone()), (len(x), classes), " while it is trained")
        changed = {}
        for name, value in self.module.named_buffers():
            if not torch.equal(before[name], value):
                changed[f"{BUFFERS}.{name}"] = name
                value.copy_(before[name])
        return changed

    def set_mode(self, training: bool, batch: int) -> None:
        """Set dropout and batch norm.

        What is frozen stays as in evaluation; one sample alone is normalised by the running
        statistics, having none of its own.
        """
        counts = training and self.train == "all" and batch > 1
        if self.mode == (training, counts):
            return
        self.module.train(training and self.train != "head")
        for each, learns in self.batch_norms.items():
            each.train(counts and learns and each.training)  # its owner may have frozen it
        self.mode = training, counts

    def held(self, module: nn.Module, rng: np.random.Generator) -> dict[str, np.ndarray]:
        """Return what one client holds of a module like this one, by names of the payload."""
        parameters = dict(module.named_parameters())
        entries = {}
        for weight, low in self.low.items():
            rows, *others = parameters[weight].shape
            v = float(np.prod(others)) ** -0.5
            entries[f"{low}.a"] = rng.uniform(-v, v, (self.rank, *others)).astype(np.float32)
            entries[f"{low}.b"] = np.zeros((rows, self.rank), np.float32)
        entries |= {name: parameters[k].detach().cpu().numpy() for name, k in self.entries.items()}
        buffers = dict(module.named_buffers())
        for name, k in self.buffers.items():
            entries[name] = buffers[k].cpu().numpy().astype(np.float32)
        return entries

    def call(self, own: Mapping[str, Tensor], buffers: Mapping[str, Tensor], x: Tensor) -> Outputs:
        """Return the logits (B, K) of one client, and what its last layer reads.

        Args:
            own: its entries that are trained.
            buffers: its buffers, by name of the buffer, changed in place; beside them what was
                added to frozen weights.
            x: (B, …); if `deep`, as `features` returns them.
        """
        if self.deep:
            return self._from(own, x)
        tensors = {k: own[name] for name, k in self.entries.items()}
        for weight, low in self.low.items():
            a, b = own[f"{low}.a"], own[f"{low}.b"]
            fixed: Tensor = self.module.get_parameter(weight)
            fixed = fixed + buffers[low] if low in buffers else fixed
            tensors[weight] = fixed + (b @ a.flatten(1)).view(fixed.shape)
        buffers = {name: value for name, value in buffers.items() if name not in self.low.values()}
        tensors = {name: tensors[k] for name, k in self.places.items() if k in tensors}
        state = {**tensors, **buffers}
        with (
            self._reading() as read,
            torch.autocast(x.device.type, torch.bfloat16, self.half),
            disable_saved_tensors_hooks(_NOT_ANEW),
        ):
            x = x.clone() if self.spoils else x
            logits: Tensor = functional_call(self.module, state, (x,), tie_weights=False)
        for name, value in buffers.items():
            if state[name] is not value:  # the network put another tensor in its place
                value.copy_(state[name].detach())
        logits = logits.view(len(x), -1).float()  # it may have squeezed a single sample
        return Outputs(logits, read[-1] if read else logits)

    def _from(self, own: Mapping[str, Tensor], read: Tensor) -> Outputs:
        """Do what `call` does, by the last layer alone, of what it reads."""
        last = {k.removeprefix(f"{self.head}."): own[name] for name, k in self.entries.items()}
        with torch.autocast(read.device.type, torch.bfloat16, self.half):
            return Outputs(functional_call(self._last, last, (read,)).float(), read)

    @contextmanager
    def _reading(self) -> Iterator[list[Tensor]]:
        """Collect what the last layer reads inside; nothing where no layer makes the output."""
        read: list[Tensor] = []
        if self.head is None:
            yield read
            return
        mine = get_ident()  # other threads may call the module now

        def note(_: nn.Module, inputs: Any) -> None:
            read.extend(x for x in inputs[:1] if isinstance(x, Tensor) and get_ident() == mine)

        hook = self._last.register_forward_pre_hook(note)
        try:
            yield read
        finally:
            hook.remove()

    @property
    def _last(self) -> nn.Module:
        return self.module.get_submodule(self.head or "")

    def deepen(self, x: Tensor) -> Tensor | None:
        """Become `deep` if clients train the last layer alone, and what it reads never changes.

        Args:
            x: (B, …), a few samples, with which this is tried.

        Returns:
            What it reads of them; None where it stays as it is.
        """
        trained = {*self.entries.values()}
        places = [place for place, first in self.places.items() if first in trained]
        if self.train != "head" or not all(p.startswith(f"{self.head}.") for p in places):
            return None
        # Weights large enough to show whatever follows the last layer.
        own = {}
        for name, k in self.entries.items():
            v = self.module.get_parameter(k).detach()
            own[name] = 3 * torch.arange(v.numel()).to(v).sin().view(v.shape)
        try:
            with torch.no_grad():
                features, again, alone = map(self.read, (x, x, x[:1]))
                whole, last = self.call(own, {}, x).logits, self._from(own, features).logits
        except Exception:  # a layer that is called in another way, which is no fault
            return None
        close = partial(torch.allclose, rtol=1e-3, atol=1e-4)
        if not (
            last.shape == whole.shape
            and close(last, whole)
            and torch.equal(features, again)
            and close(alone, features[:1])
            and features[0].numel() <= WIDEST
        ):
            return None
        self.deep, self.values = True, features[0].numel() + last[0].numel()
        return features

    @property
    def width(self) -> int:
        """Size d of what a linear last layer reads.

        Raises:
            Unfit: the last layer is another, which no classifier in closed form can replace.
        """
        last = self._last if self.head else None
        if not isinstance(last, nn.Linear) or last.bias is None:
            kind = type(last).__name__ if self.head else "unknown"
            raise Unfit(f"its last layer is {kind}; it must be a torch.nn.Linear with a bias")
        return last.in_features

    def features(self, x: Tensor) -> Tensor:
        """Return what the last layer reads of samples x, (B, d), as in use."""
        return x if self.deep else self.read(x)

    @torch.no_grad()
    def read(self, x: Tensor) -> Tensor:
        """Compute what the last layer reads of samples x."""
        self.set_mode(False, len(x))
        with self._reading() as read, torch.autocast(x.device.type, torch.bfloat16, self.half):
            self.module(x.clone() if self.spoils else x)
        return read[-1].float()

    def losses(self, logits: Tensor, labels: Tensor, sizes: Sequence[int] = ()) -> Tensor:
        """Return the sums of the losses of each client's first samples, (C,); (): of all."""
        if self.loss is None:
            each = self.task.padded(logits.flatten(0, 1), labels.flatten(0, 1))
            return each.view(len(labels), -1).sum(1)
        sizes = sizes or [labels.shape[1]] * len(labels)
        losses = [self.loss(z[:n], y[:n]) for z, y, n in zip(logits, labels, sizes, strict=True)]
        for each in losses:
            if not isinstance(each, Tensor) or not each.is_floating_point():
                raise Unfit(f"loss returns {type(each).__name__}, not a tensor of numbers")
        return torch.stack([each.mean() * n for each, n in zip(losses, sizes, strict=True)])

    def state(self, payload: Payload) -> Tensors:
        """Return the state dict of one client's network; payload: with a leading axis of 1."""
        own = {name: value[0] for name, value in payload.items()}
        state = dict(self.module.state_dict())
        state |= {k: own[name] for name, k in self.entries.items()}
        for weight, low in self.low.items():
            change = own[f"{low}.b"] @ own[f"{low}.a"].flatten(1)
            state[weight] = state[weight] + change.view(state[weight].shape)
        for name, low in self.added.items():
            if name in own:
                weight = low.removeprefix("lora.")
                state[weight] = state[weight] + own[name]
        for name, k in self.buffers.items():
            if name in own and k in state:
                state[k] = own[name].to(state[k].dtype)
        return state | {name: state[k] for name, k in self.shared.items()}
