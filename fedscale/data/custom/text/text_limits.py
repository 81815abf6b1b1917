"""The size limit of a single text example."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from fedscale.data.custom.table import BadDataError

MAX_EXAMPLE_BYTES = 10_000_000
"""The limit of one example's size. Tokenizers need over 100 bytes of memory per character."""


def check_example_sizes(sizes: Sequence[int] | np.ndarray, first: int = 1) -> None:
    """Raise a BadDataError if one of the examples, numbered from `first`, has too many bytes."""
    if len(sizes) and (size := max(sizes)) > MAX_EXAMPLE_BYTES:
        number = first + int(np.argmax(sizes))
        raise BadDataError(
            f"example {number:,} has {size / 1e6:,.1f} MB of text, but the limit is "
            f"{MAX_EXAMPLE_BYTES / 1e6:g} MB; shorten it or split it into several"
        )
