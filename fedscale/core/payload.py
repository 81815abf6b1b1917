"""The payload: the named tensors that hold the parameters and state of a batch of clients.

In the shapes, C is the number of clients in the batch, and M the number in the whole run.
"""

from __future__ import annotations

import cmath
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import numpy as np

from fedscale.core.containers.mappings import select_prefix
from fedscale.core.lazy import torch

SENT = "sent."
"""The prefix of state that is communicated but not trained."""
KEPT = "kept."
"""The prefix of state that never leaves its client."""
ROWS = "sent.rows."
"""`sent.rows.NAME` (C,) is each client's number of valid rows in the zero-padded entry NAME."""
PROMPT_COUNTS = f"{ROWS}prompts"
"""The entry with each client's number of prompts, if these numbers can differ."""
BUFFERS = "sent.buffers"
"""The prefix of model buffers, such as BatchNorm statistics, which are averaged but not trained."""
DRAWS = "kept.draws"
"""The entry with each client's seed for the model's next random draw in training, (C,) int64."""
BATCH_NORM = "<BatchNorm>"
"""A name for `Part.not_sent` that matches all parameters and buffers of BatchNorm layers."""
_MKL_BLOCK_ROWS = 4
"""MKL rounds the rows of an incomplete block differently."""
_MKL_MIN_COLUMNS = 16
"""MKL may add the terms of a narrower product in another order."""
SPARSE_PRODUCT = 128
"""Above this many senders and values per sender, mostly zero weights are multiplied sparsely."""

ClientStats = Mapping[str, np.ndarray]
"""Named statistics of all M clients, such as sample counts; each array has a leading axis of M."""


class Payload(dict[str, "torch.Tensor"]):
    """A dict of tensors with one row per client, which supports arithmetic on all tensors at once.

    A key's prefix gives the tensor's role: `sent.` marks state that is communicated but not
    trained, and `kept.` state that never leaves its client. All other keys are trainable
    parameters. The other operand of `+`, `-`, `*` and `/` can be a Payload with the same keys, a
    number, or a tensor with one number per client.

    Examples:
        >>> import fedscale as fs
        >>> import torch
        >>> params = fs.Payload(weight=torch.ones(2, 3))
        >>> (params + params * torch.tensor([0.0, 1.0]))["weight"].tolist()
        [[1.0, 1.0, 1.0], [2.0, 2.0, 2.0]]
        >>> list(params.under("kept.previous"))
        ['kept.previous.weight']
    """

    @property
    def trained(self) -> Payload:
        """The trainable parameters, without the algorithm state named `sent.*` or `kept.*`."""
        return Payload(
            {name: value for name, value in self.items() if not name.startswith((SENT, KEPT))}
        )

    def under(self, prefix: str) -> Payload:
        """Return the same tensors with every key NAME changed to `prefix.NAME`."""
        return Payload({f"{prefix}.{name}": value for name, value in self.items()})

    def inside(self, prefix: str) -> Payload:
        """Select the tensors named `prefix.NAME` and remove the prefix.

        Raises:
            KeyError: no tensor name has the prefix.
        """
        start = f"{prefix}."
        entries = select_prefix(self, start)
        if not entries:
            raise KeyError(
                f"no tensor name starts with {start!r}; call Payload.inside() with a prefix of one "
                f"of the existing names: {', '.join(self) or 'none'}"
            )
        return Payload(entries)

    def only(self, *names: str) -> Payload:
        """Select tensors or modules by their `names`: "head" gives head.weight and head.bias."""
        starts = tuple(f"{name}." for name in names)
        return Payload(
            {key: value for key, value in self.items() if key in names or key.startswith(starts)}
        )

    def at(self, clients: Any) -> Payload:
        """Return every tensor restricted to some clients, by indexing its leading axis.

        `clients` is a slice, a sequence of positions or a boolean mask.
        """
        return Payload({name: value[clients] for name, value in self.items()})

    def _elementwise(self, other: Any, operate: Callable[[Any, Any], torch.Tensor]) -> Payload:
        if isinstance(other, Mapping):
            if other.keys() != self.keys():
                raise ValueError(
                    "arithmetic on two Payload dicts needs the same tensor names, but one has "
                    f"{', '.join(self)} and the other has {', '.join(other)}; select the common "
                    "tensors with Payload.only()"
                )
            return Payload({name: operate(value, other[name]) for name, value in self.items()})
        if isinstance(other, np.ndarray):
            other = torch.as_tensor(other)
        if isinstance(other, torch.Tensor) and other.ndim == 1:
            lengths = {len(value) for value in self.values()}
            if lengths and lengths != {len(other)}:
                # During training, clients are sorted by step count and finished ones are dropped.
                raise ValueError(
                    f"a tensor with values for {len(other)} clients cannot be combined with "
                    f"parameters of {' or '.join(map(str, sorted(lengths)))} clients; if a "
                    "gradient correction uses per-client tensors, pass them to fit() by keyword, "
                    "which selects the clients that are still training"
                )
            return Payload(
                {name: operate(value, per_client(other, value)) for name, value in self.items()}
            )
        return Payload({name: operate(value, other) for name, value in self.items()})

    def __add__(self, other: Any) -> Payload:
        return self._elementwise(other, lambda a, b: a + b)

    def __sub__(self, other: Any) -> Payload:
        return self._elementwise(other, lambda a, b: a - b)

    def __rsub__(self, other: Any) -> Payload:
        return self._elementwise(other, lambda a, b: b - a)

    def __mul__(self, other: Any) -> Payload:
        return self._elementwise(other, lambda a, b: a * b)

    def __truediv__(self, other: Any) -> Payload:
        return self._elementwise(other, lambda a, b: a / b)

    def __neg__(self) -> Payload:
        return self * -1

    __radd__ = __add__
    __rmul__ = __mul__

    def __or__(self, other: Mapping[str, torch.Tensor]) -> Payload:  # type: ignore[override]
        return Payload({**self, **other})

    def __ror__(self, other: Mapping[str, torch.Tensor]) -> Payload:  # type: ignore[override]
        return Payload({**other, **self})


class Outputs(NamedTuple):
    """A model's logits and the features that its last layer reads, each (clients, batch, …).

    A custom loss function receives them without the client axis.
    """

    logits: torch.Tensor
    features: torch.Tensor


def per_client(value: float | torch.Tensor, entry: torch.Tensor) -> float | torch.Tensor:
    """Reshape one number per client, such as a learning rate, to broadcast against `entry`.

    `entry` is a tensor with one row for each of C clients. A tensor `value` is cut to its first C
    elements and reshaped to (C, 1, …, 1). A Python number is returned unchanged.
    """
    if not isinstance(value, torch.Tensor):
        return value
    return value[: len(entry)].to(entry, non_blocking=True).view(-1, *[1] * (entry.ndim - 1))


def mean_merge(weights: torch.Tensor | np.ndarray, received: torch.Tensor) -> torch.Tensor:
    """Return each client's weighted average of the received tensors, `weights @ received`.

    A one-hot row copies its input bit for bit, so idle clients keep their state exactly.

    Args:
        weights: (receivers, senders), with rows summing to 1.
        received: (senders, …), floating point; half precisions are summed in float32.

    Returns:
        (receivers, …), in the dtype and on the device of `received`.

    Raises:
        ValueError: the shapes do not match, a row does not sum to 1, or a client's values are not
            finite. Since 0 · inf is NaN, such values would also reach unconnected clients.
    """
    matrix = torch.as_tensor(weights, dtype=torch.float64)
    if matrix.ndim != 2 or received.ndim < 1 or matrix.shape[1] != received.shape[0]:
        raise ValueError(
            f"aggregation weights of shape {tuple(matrix.shape)} do not match received tensors of "
            f"shape {tuple(received.shape)}; pass the shapes (receivers, senders) and (senders, "
            "...)"
        )
    sums = matrix.sum(dim=1)
    if not all(abs(total - 1) <= 1e-6 for total in sums.tolist()):
        row = int((sums - 1).abs().nan_to_num(nan=torch.inf).argmax())
        raise ValueError(
            f"weights: row {row} sums to {float(matrix[row].sum()):g}, not to 1; "
            "normalize each row of the aggregation weight matrix"
        )
    flat = received.reshape(received.shape[0], -1)
    # A finite sum shows cheaply that all values are finite. An infinite sum may be an overflow.
    if not cmath.isfinite(flat.sum().item()):
        finite = flat.isfinite().all(dim=1)
        if not finite.all():
            raise ValueError(
                f"the update of client {int((~finite).nonzero()[0])} is not finite (NaN or inf) "
                "and cannot be averaged; if training diverged, lower the learning rate"
            )
    sum_dtype = torch.promote_types(received.dtype, torch.float32)
    matrix = matrix.to(received.device, sum_dtype, non_blocking=received.is_cuda)
    is_large = min(flat.shape) > SPARSE_PRODUCT
    if is_large and 10 * int(matrix.count_nonzero()) < matrix.numel():  # under 10 % are nonzero
        mixed = matrix.to_sparse() @ flat.to(sum_dtype)
    else:
        mixed = _padded_product(matrix, flat.to(sum_dtype))
    return mixed.to(received.dtype).reshape(matrix.shape[0], *received.shape[1:])


def _padded_product(left: torch.Tensor, right: torch.Tensor) -> torch.Tensor:
    """Return `left @ right`, padded so that MKL uses the same kernel for any group of clients.

    With a few hundred senders, MKL splits the sum, and the rounding can still depend on the group.
    """
    rows, columns = len(left), right.shape[1]
    left = torch.nn.functional.pad(left, (0, 0, 0, -rows % _MKL_BLOCK_ROWS))
    if columns < _MKL_MIN_COLUMNS:
        right = torch.nn.functional.pad(right, (0, _MKL_MIN_COLUMNS - columns))
    return (left @ right)[:rows, :columns].contiguous()


def find_distinct_models(
    payload: Mapping[str, torch.Tensor | np.ndarray],
) -> tuple[np.ndarray, np.ndarray]:
    """Find the clients whose parameters are identical.

    Returns the position of the first client with each distinct model, and for every client the
    index of its model in that array.
    """
    values = [np.asarray(value) for value in payload.values()]
    index_by_content: dict[bytes, int] = {}
    model_indices = []
    for client in range(len(values[0])):
        content = b"".join(value[client].tobytes() for value in values)
        model_indices.append(index_by_content.setdefault(content, len(index_by_content)))
    _, first_clients = np.unique(model_indices, return_index=True)
    return first_clients, np.array(model_indices)
