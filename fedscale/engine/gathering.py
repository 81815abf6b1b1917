"""Join the rows of clients from several sources, as `assemble` does, but also on a GPU."""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from typing import Any

import numpy as np

from fedscale.core.lazy import torch
from fedscale.engine import blocks
from fedscale.engine.blocks import Entries
from fedscale.store.checkpoints.state import Rows, assemble


@lru_cache(maxsize=64)
def _uploaded(positions: bytes, device: torch.device) -> torch.Tensor:
    return torch.from_numpy(np.frombuffer(positions, np.int64).copy()).to(device, non_blocking=True)


def device_index(positions: np.ndarray, device: torch.device) -> torch.Tensor:
    """Return positions on a device. All tensors of a model share one upload."""
    return _uploaded(positions.astype(np.int64).tobytes(), device)


def gather(shared: Entries, ids: np.ndarray, sources: Sequence[Rows]) -> Entries:
    """Return the result of `assemble` for entries of which some may be tensors on a GPU."""
    block: Entries = {}
    for name in dict.fromkeys([*shared, *(name for rows in sources for name in rows)]):
        pieces = [rows[name] for rows in sources if name in rows]
        default = shared.get(name)
        tensors = [rows for _, rows in pieces if blocks.is_on_gpu(rows)]
        is_complete = len(pieces) == 1 and np.array_equal(pieces[0][0], ids)
        if not pieces or is_complete:
            block[name] = pieces[0][1] if pieces else default
        elif tensors or blocks.is_on_gpu(default):
            block[name] = _gather_tensors(default, ids, pieces, like=(*tensors, default)[0])
        else:
            block |= assemble(shared, ids, sources, [name])
    return block


def _gather_tensors(
    default: Any, ids: np.ndarray, pieces: list[tuple[np.ndarray, Any]], like: Any
) -> Any:
    """Return one row per client of `ids`, from the last piece that has one or else `default`."""
    candidates = [torch.zeros_like(like[:1]) if default is None else default]
    candidates += [rows for _, rows in pieces]
    by_number = {str(number): rows for number, rows in enumerate(candidates)}
    if len({tuple(rows.shape[1:]) for rows in candidates}) > 1:  # `assemble` pads such rows.
        default, *arrays = blocks.arrays(by_number).values()
        sources = [{"": (own, rows)} for (own, _), rows in zip(pieces, arrays, strict=True)]
        return assemble({"": default}, ids, sources)[""]
    # `assemble` chooses among the numbers that the rows have in their concatenation.
    starts = np.cumsum([len(rows) for rows in candidates])
    numbers = [
        {"": (own, start + np.arange(len(own)))}
        for (own, _), start in zip(pieces, starts, strict=False)
    ]
    chosen = assemble({"": np.zeros(1, np.int64)}, ids, numbers)[""]
    concatenated = torch.cat([*blocks.views(by_number, str(like.device)).values()])
    return concatenated[device_index(chosen, like.device)]
