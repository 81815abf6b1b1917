"""Control of dropout: reproducible per-client masks in training, and none in evaluation."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.overrides import TorchFunctionMode

_DROPOUTS = (F.dropout, F.dropout1d, F.dropout2d, F.dropout3d)
"""The functions whose masks `ClientDropout` draws."""
_SEED_STRIDE = 0x9E3779B1
"""The difference between the seeds of successive dropout calls in one forward pass.

It is large because the seeds of a client's successive mini-batches differ by only 1.
"""
_MIN_KEEP_PROBABILITY = 1e-30
"""The lower limit of the divisor 1 − p, with which p = 1 gives zeros instead of 0 / 0."""


class _Switch(NamedTuple):
    """The argument of a function that controls its dropout, and the value that turns it off."""

    position: int
    name: str
    off: float


_FUNCTIONAL_DROPOUTS = (*_DROPOUTS, F.alpha_dropout, F.feature_alpha_dropout)
_NATIVE_DROPOUTS = (
    torch.dropout,
    torch.dropout_,
    torch.alpha_dropout,
    torch.alpha_dropout_,
    torch.feature_dropout,
    torch.feature_dropout_,
    torch.feature_alpha_dropout,
    torch.feature_alpha_dropout_,
)
_SWITCHES: dict[Any, _Switch] = {
    **dict.fromkeys(_FUNCTIONAL_DROPOUTS, _Switch(position=2, name="training", off=False)),
    **dict.fromkeys(_NATIVE_DROPOUTS, _Switch(position=2, name="train", off=False)),
    F.scaled_dot_product_attention: _Switch(position=4, name="dropout_p", off=0.0),
    F.multi_head_attention_forward: _Switch(position=13, name="training", off=False),
}
"""The switch of each PyTorch function that can apply dropout."""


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

    One instance serves one forward pass, which has one of three forms:

    - `ClientDropout([7, 8], place=indices)` is for vmap. The model runs for two clients at once,
      with the seeds 7 and 8, and sees the shape of one client's batch.
    - `ClientDropout([7, 8], place=None)` is for a pass without vmap, in which the clients' equally
      large batches are concatenated along dimension 0.
    - `ClientDropout([7], place=None, parts=(10, 4))` is for plain training, in which one client
      trains an ordinary module. Its batch of 10 samples consists of micro-batches of up to 4, which
      must get the same masks whether they run in one forward pass or in separate ones.
    """

    def __init__(
        self, keys: Sequence[int], place: Tensor | None, parts: tuple[int, int] = (0, 0)
    ) -> None:
        """Store the seeds and the layout of the batch.

        Args:
            keys: each client's dropout seed.
            place: under vmap, the current client's index in `keys`, as a scalar tensor over which
                vmap maps. It is None without vmap.
            parts: (batch size, micro-batch size), which only plain training passes. A micro-batch
                size of 0 means that the batch is not divided.
        """
        super().__init__()
        self.keys = keys
        self.place = place
        self.parts = parts
        self.shapes: list[tuple[int, ...]] = []
        """The shape of the mask of each dropout call so far."""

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
        plain_training = batch_size > 0  # The other two forms leave the batch size at 0.
        if plain_training and _is_checkpointed():
            # Checkpointing repeats this call in the backward pass and must get the same mask. It
            # restores only the global generator, so PyTorch's own dropout has to draw the mask.
            return func(*args, **(kwargs or {}))
        shape = tuple(x.shape)
        if func is not F.dropout:
            # `dropout1d`, `dropout2d` and `dropout3d` drop whole channels, so the mask has the
            # shape (batch, channels, 1, …, 1).
            shape = shape[:2] + (1,) * (x.ndim - 2)
        noise = self._noise(shape, x.device)
        keep_probability = max(1 - p, _MIN_KEEP_PROBABILITY)
        if not plain_training:
            return x * (noise >= p) / keep_probability
        # Without vmap, in-place operations give the same result, and save two copies.
        mask = noise.ge_(p).to(x.dtype)
        return (x * mask).div_(keep_probability)

    def _noise(self, shape: tuple[int, ...], device: torch.device) -> Tensor:
        """Draw uniform random numbers of the given shape for the next dropout call.

        They are drawn in pieces, each from its own generator. There is one piece per client, or one
        per micro-batch if plain training divides the batch.
        """
        self.shapes.append(shape)

        # Under vmap, `shape` is that of one client's noise. Without vmap, it covers all clients,
        # each of which has an equal share of dimension 0.
        is_under_vmap = self.place is not None
        client_shape = shape if is_under_vmap else (shape[0] // len(self.keys), *shape[1:])

        batch_size, micro_batch_size = self.parts
        has_micro_batches = 0 < micro_batch_size < batch_size
        pieces: list[tuple[int, tuple[int, ...]]] = []  # the seed and the shape of each piece
        # A tensor can be cut into micro-batches only if its dimension 0 is the batch.
        if has_micro_batches and client_shape[0] == batch_size:
            # When micro-batches run separately, the caller seeds each pass with the client's seed
            # plus the index of its first sample. The same seeds are used here. With the seed 100,
            # 10 samples and micro-batches of 4, the seeds 100, 104 and 108 draw 4, 4 and 2 rows.
            client_seed = self.keys[0]  # Plain training has only one client.
            for start in range(0, batch_size, micro_batch_size):
                samples = min(micro_batch_size, batch_size - start)
                pieces.append((client_seed + start, (samples, *client_shape[1:])))
        else:
            pieces = [(seed, client_shape) for seed in self.keys]

        noise = self._draw(pieces, device)
        if self.place is None:  # Without vmap, the pieces follow each other along dimension 0.
            return torch.cat(noise) if len(noise) > 1 else noise[0]
        return _own_row(torch.stack(noise), self.place)

    def draw_for_all(self, shape: tuple[int, ...], device: torch.device) -> Tensor:
        """Draw the numbers of the next dropout call in advance, with one row for each client."""
        self.shapes.append(shape)
        return torch.stack(self._draw([(seed, shape) for seed in self.keys], device))

    def _draw(
        self, pieces: Sequence[tuple[int, tuple[int, ...]]], device: torch.device
    ) -> list[Tensor]:
        """Draw the latest call's numbers for each pair of a seed and a shape."""
        offset = len(self.shapes) * _SEED_STRIDE
        rng = torch.Generator(device)
        noise = []
        for seed, shape in pieces:
            rng.manual_seed((seed + offset) % 2**63)
            noise.append(torch.rand(shape, generator=rng, device=device))
        return noise


class DrawnDropout(ClientDropout):
    """Dropout with numbers from `draw_for_all`, of which the client at `place` takes its row."""

    place: Tensor

    def __init__(self, noise: Sequence[Tensor], place: Tensor) -> None:
        super().__init__(keys=(), place=place)
        self._remaining_noise = iter(noise)

    def _noise(self, shape: tuple[int, ...], device: torch.device) -> Tensor:
        return _own_row(next(self._remaining_noise), self.place)


def _own_row(noise: Tensor, place: Tensor) -> Tensor:
    """Return `noise[place]`, without reading `place` on the host."""
    return noise.index_select(0, place.view(1))[0]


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
