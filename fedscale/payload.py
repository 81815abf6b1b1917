"""Payload: what clients hold. Every part is given payloads and returns them."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import numpy as np

from fedscale.lazy import torch

SENT, KEPT = "sent.", "kept."
ROWS = "sent.rows."
"""`sent.rows.NAME` (C,): of an entry whose clients hold different numbers of rows, how many; the
rest are zeros."""
PROMPT_COUNTS = f"{ROWS}prompts"
BUFFERS = "sent.buffers"
"""`sent.buffers.NAME`: what a network counts while it is trained (running statistics); averaged."""
DRAWS = "kept.draws"
"""(C,) int64 during a training loop: the key of a network's next random draw, of each client."""
BATCH_NORM = "<BatchNorm>"
"""A name for `Part.not_sent` that matches all parameters and buffers of BatchNorm layers."""
SPARSE_PRODUCT = 128
"""Above this many senders and values per sender, mostly zero weights are multiplied sparsely."""

Facts = Mapping[str, np.ndarray]
"""What is known of all M clients before round 1, by name; each array has a leading axis of M."""


class Payload(dict[str, "torch.Tensor"]):
    """Entries by name, each with a leading axis of clients.

    `NAME` is trained and sent to others, `sent.NAME` is sent but not trained, `kept.NAME` stays at
    its client. Two payloads of equal names add, subtract and multiply entry by entry; so does a
    payload with a number, or with one number per client, (C,).
    """

    @property
    def trained(self) -> Payload:
        """The entries that clients train: those named neither `sent.` nor `kept.`."""
        return Payload({k: v for k, v in self.items() if not k.startswith((SENT, KEPT))})

    def under(self, prefix: str) -> Payload:
        """Return the entries as `prefix.NAME`."""
        return Payload({f"{prefix}.{name}": value for name, value in self.items()})

    def inside(self, prefix: str) -> Payload:
        """Return the entries `prefix.NAME` as NAME.

        Raises:
            KeyError: there are none.
        """
        start = f"{prefix}."
        entries = {k[len(start) :]: v for k, v in self.items() if k.startswith(start)}
        if not entries:
            raise KeyError(f"no entry {start}*; there are {', '.join(self) or 'none'}")
        return Payload(entries)

    def only(self, *names: str) -> Payload:
        """Return the entries NAME and `NAME.*`: only("head") has head.weight and head.bias."""
        starts = tuple(f"{name}." for name in names)
        return Payload({k: v for k, v in self.items() if k in names or k.startswith(starts)})

    def at(self, clients: Any) -> Payload:
        """Return the entries of some clients: a slice, positions or a (C,) bool tensor."""
        return Payload({name: value[clients] for name, value in self.items()})

    def _with(self, other: Any, operate: Callable[[Any, Any], torch.Tensor]) -> Payload:
        if isinstance(other, Mapping):
            if other.keys() != self.keys():
                raise ValueError(
                    f"payloads of different entries: {', '.join(self)} and {', '.join(other)}"
                )
            return Payload({name: operate(value, other[name]) for name, value in self.items()})
        if isinstance(other, np.ndarray):
            other = torch.as_tensor(other)
        if isinstance(other, torch.Tensor) and other.ndim == 1:
            lengths = {len(value) for value in self.values()}
            if lengths and lengths != {len(other)}:
                # While clients train, those with the most steps come first, and others have ended.
                raise ValueError(
                    f"a number for each of {len(other)} clients, but these are "
                    f"{' or '.join(map(str, sorted(lengths)))}; give the numbers to `fit` by name"
                )
            return Payload({k: operate(v, per_client(other, v)) for k, v in self.items()})
        return Payload({name: operate(value, other) for name, value in self.items()})

    def __add__(self, other: Any) -> Payload:
        return self._with(other, lambda a, b: a + b)

    def __sub__(self, other: Any) -> Payload:
        return self._with(other, lambda a, b: a - b)

    def __rsub__(self, other: Any) -> Payload:
        return self._with(other, lambda a, b: b - a)

    def __mul__(self, other: Any) -> Payload:
        return self._with(other, lambda a, b: a * b)

    def __truediv__(self, other: Any) -> Payload:
        return self._with(other, lambda a, b: a / b)

    def __neg__(self) -> Payload:
        return self * -1

    __radd__, __rmul__ = __add__, __mul__

    def __or__(self, other: Mapping[str, torch.Tensor]) -> Payload:  # type: ignore[override]
        return Payload({**self, **other})

    def __ror__(self, other: Mapping[str, torch.Tensor]) -> Payload:  # type: ignore[override]
        return Payload({**other, **self})


class Outputs(NamedTuple):
    """What models make of samples: logits (C, B, K), features (C, B, d) that the last layer reads.

    A loss of one's own gets them without the axis of clients.
    """

    logits: torch.Tensor
    features: torch.Tensor


def per_client(value: float | torch.Tensor, entry: torch.Tensor) -> float | torch.Tensor:
    """Shape one number per client, of which the leading ones are used, to multiply an entry."""
    if not isinstance(value, torch.Tensor):
        return value
    return value[: len(entry)].to(entry, non_blocking=True).view(-1, *[1] * (entry.ndim - 1))


def mean_merge(weights: torch.Tensor | np.ndarray, received: torch.Tensor) -> torch.Tensor:
    """Return W @ X over the leading client axis.

    A row e_u returns X[u] bit for bit, so idle clients keep their state exactly.

    Args:
        weights: (C, M), rows summing to 1.
        received: (M, …) floating point; half precisions are summed in float32.

    Returns:
        (C, …) in the dtype and on the device of `received`.

    Raises:
        ValueError: shapes that do not fit, rows that do not sum to 1, or a non-finite payload,
            named by its client (0 · inf would spread it to clients that never met it).
    """
    matrix = torch.as_tensor(weights, dtype=torch.float64)
    if matrix.ndim != 2 or received.ndim < 1 or matrix.shape[1] != received.shape[0]:
        raise ValueError(
            f"weights {tuple(matrix.shape)} and received {tuple(received.shape)}: "
            "allowed are (C, M) and (M, ...)"
        )
    error = (matrix.sum(dim=1) - 1).abs().nan_to_num(nan=torch.inf)
    if error.numel() and float(error.max()) > 1e-6:
        row = int(error.argmax())
        raise ValueError(f"weights: row {row} sums to {float(matrix[row].sum()):g}, not to 1")
    flat = received.reshape(received.shape[0], -1)
    if not flat.sum().isfinite() and not (finite := flat.isfinite().all(dim=1)).all():
        raise ValueError(f"received: client {int((~finite).nonzero()[0])} is not finite")
    wide = torch.promote_types(received.dtype, torch.float32)
    matrix = matrix.to(received.device, wide)
    large = min(flat.shape) > SPARSE_PRODUCT
    if large and 10 * int(matrix.count_nonzero()) < matrix.numel():
        matrix = matrix.to_sparse()
    mixed = matrix @ flat.to(wide)
    return mixed.to(received.dtype).reshape(matrix.shape[0], *received.shape[1:])


def distinct(payload: Mapping[str, torch.Tensor | np.ndarray]) -> tuple[np.ndarray, np.ndarray]:
    """Return the first client of each different model, and for every client which one it holds."""
    seen: dict[bytes, int] = {}
    values = [np.asarray(value) for value in payload.values()]
    keys = [b"".join(value[c].tobytes() for value in values) for c in range(len(values[0]))]
    where = np.array([seen.setdefault(key, len(seen)) for key in keys])
    return np.unique(where, return_index=True)[1], where
