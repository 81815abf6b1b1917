"""The size limit of a single text example."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from rich.filesize import decimal

from fedscale.data.custom.table import BadDataError

MAX_EXAMPLE_BYTES = 10_000_000
"""The limit of one example's size. Tokenizers need over 100 bytes of memory per character."""


def check_example_sizes(sizes: Sequence[int] | np.ndarray, first: int = 1) -> None:
    """Raise a BadDataError if one of the examples, numbered from `first`, has too many bytes."""
    if len(sizes) and (size := int(max(sizes))) > MAX_EXAMPLE_BYTES:
        number = first + int(np.argmax(sizes))
        raise BadDataError(
            f"example {number:,} has {decimal(size)} of text, but the limit is "
            f"{decimal(MAX_EXAMPLE_BYTES)}; shorten it or split it into several"
        )
