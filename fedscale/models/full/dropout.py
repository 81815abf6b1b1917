"""Control of dropout: reproducible per-client masks in training, and none in evaluation."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.overrides import TorchFunctionMode

_DROPOUTS = (F.dropout, F.dropout1d, F.dropout2d, F.dropout3d)
_SEED_STRIDE = 0x9E3779B1
"""Seed offset between dropout calls in one forward pass; successive batches differ by 1."""
_MIN_KEEP_PROBABILITY = 1e-30
"""Makes dropout with p = 1 give zeros instead of 0 / 0."""

_SWITCHES: dict[Any, tuple[int, str, float]] = {
    **dict.fromkeys((*_DROPOUTS, F.alpha_dropout, F.feature_alpha_dropout), (2, "training", False)),
    **{
        getattr(torch, f"{kind}dropout{in_place}"): (2, "train", False)
        for kind in ("", "alpha_", "feature_", "feature_alpha_")
        for in_place in ("", "_")
    },
    F.scaled_dot_product_attention: (4, "dropout_p", 0.0),
    F.multi_head_attention_forward: (13, "training", False),
}
"""For each function with dropout, the position, name and value of the argument that disables it."""


def preserve_rng_state(device: torch.device, needed: bool = True) -> AbstractContextManager[None]:
    """Return a context that restores PyTorch's random state on exit.

    The device is passed explicitly because `fork_rng` would otherwise initialize every GPU.
    """
    gpus = [device] if device.type == "cuda" else []
    return torch.random.fork_rng(devices=gpus, enabled=needed)


def rng_state(device: torch.device) -> bytes:
    """Return the state of PyTorch's global generators for the CPU and the given device."""
    states = [torch.get_rng_state()]
    if device.type == "cuda":
        states.append(torch.cuda.get_rng_state(device))
    return b"".join(state.numpy().tobytes() for state in states)


class NoDropout(TorchFunctionMode):
    """Disables dropout calls that ignore eval mode, such as `F.dropout(x)` without `training`."""

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        """Intercept a PyTorch call and, if the call applies dropout, disable the dropout."""
        args = list(args)
        kwargs = dict(kwargs or {})
        if func in _SWITCHES:
            position, name, off = _SWITCHES[func]
            if position < len(args):
                args[position] = off
            else:
                kwargs[name] = off
        return func(*args, **kwargs)


class ClientDropout(TorchFunctionMode):
    """Replaces PyTorch's dropout with masks that are seeded per client, with or without vmap.

    A mask depends only on the client's seed and the number of earlier dropout calls, not on the
    other clients or on padding at the end of the batch.
    """

    def __init__(
        self, keys: Sequence[int], place: Tensor | None, parts: tuple[int, int] = (0, 0)
    ) -> None:
        """Store the seeds and the layout of the batch.

        Args:
            keys: each client's dropout seed.
            place: under vmap, a batched tensor with each client's index in `keys`. Without vmap it
                is None, and the batch consists of equally many samples of each client in turn.
            parts: (batch size, part size) if a single client trains on an ordinary module (the
                plain path), and otherwise (0, 0). With a nonzero part size, the batch gets the same
                masks as if it were run in separate forward passes of that many samples.
        """
        super().__init__()
        self.keys = keys
        self.place = place
        self.parts = parts
        self.shapes: list[tuple[int, ...]] = []  # Of the masks that have been drawn

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        """Apply the client's mask in dropout calls and run all other functions unchanged."""
        if func not in _DROPOUTS:
            return func(*args, **(kwargs or {}))
        x, p, training = _dropout_arguments(*args, **(kwargs or {}))
        if not training or not p:
            return x
        batch_size, _ = self.parts
        plain_training = batch_size > 0
        if plain_training and _is_checkpointed():
            # Checkpointing repeats this call in the backward pass and must get the same mask. It
            # restores only the global generator, so PyTorch's own dropout has to draw the mask.
            return func(*args, **(kwargs or {}))
        shape = tuple(x.shape)
        if func is not F.dropout:  # The others drop whole channels.
            shape = shape[:2] + (1,) * (x.ndim - 2)
        noise = self._noise(shape, x.device)
        keep_probability = max(1 - p, _MIN_KEEP_PROBABILITY)
        if plain_training:  # Without vmap and the compiler, this saves two copies.
            mask = noise.ge_(p).to(x.dtype)
            return (x * mask).div_(keep_probability)
        return x * (noise >= p) / keep_probability

    def _noise(self, shape: tuple[int, ...], device: torch.device) -> Tensor:
        """Draw the uniform random numbers for the next dropout call.

        Each draw has its own seed: there is one per client, or one per part of a client's batch.
        """
        self.shapes.append(shape)  # `len(self.shapes)` now numbers this call.
        if self.place is None:  # Each client has an equal share of dimension 0.
            shape = (shape[0] // len(self.keys), *shape[1:])
        batch_size, part_size = self.parts
        draws: list[tuple[int, tuple[int, ...]]]  # (key, shape)
        if 0 < part_size < batch_size and shape[0] == batch_size:
            # A separate pass from sample `start` would have the client's key plus `start`.
            draws = []
            for start in range(0, batch_size, part_size):
                samples = min(part_size, batch_size - start)
                draws.append((self.keys[0] + start, (samples, *shape[1:])))
        else:
            draws = [(key, shape) for key in self.keys]
        noise = []
        for key, part_shape in draws:
            seed = (key + len(self.shapes) * _SEED_STRIDE) % 2**63
            rng = torch.Generator(device).manual_seed(seed)
            noise.append(torch.rand(part_shape, generator=rng, device=device))
        if self.place is None:
            return torch.cat(noise) if len(noise) > 1 else noise[0]
        # Under vmap, each client selects its own row.
        return torch.stack(noise).index_select(0, self.place.view(1))[0]


def _is_checkpointed() -> bool:
    """Return whether the caller runs inside `torch.utils.checkpoint`."""
    frame = inspect.currentframe()
    while frame and frame.f_globals.get("__name__") != "torch.utils.checkpoint":
        frame = frame.f_back
    return frame is not None


def _dropout_arguments(
    input: Tensor, p: float = 0.5, training: bool = True, inplace: bool = False
) -> tuple[Tensor, float, bool]:
    """Bind positional and keyword arguments as `F.dropout` does."""
    return input, p, training
