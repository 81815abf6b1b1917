"""Limit the nesting of JSON, because parsers recurse and Arrow's can overflow the stack."""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np

from fedscale.data.custom.table import BadDataError

MAX_DEPTH = 100
_OTHER_BYTES = bytes(set(range(256)) - set(b'[]{}"\n'))
"""All bytes but brackets, quotation marks and line breaks."""
_STEPS = np.zeros(256, np.int8)
_STEPS[list(b"[{")] = 1
_STEPS[list(b"]}")] = -1
"""The change in depth that each byte causes."""


def check_nesting(blocks: Iterable[bytes]) -> None:
    """Raise a BadDataError if JSON is nested too deeply. Each block must end at a line's end."""
    depth = 0
    line = 1
    for block in blocks:
        # Without escaped backslashes and quotation marks, every remaining " starts or ends a
        # string.
        unescaped = block.replace(b"\\\\", b"").replace(b'\\"', b"") if b"\\" in block else block
        marks = np.frombuffer(unescaped.translate(None, _OTHER_BYTES), np.uint8)
        in_string = np.logical_xor.accumulate(marks == ord('"'))  # after an odd number of them
        steps = _STEPS[marks] * ~in_string
        is_too_deep = steps.cumsum(dtype=np.int32) > MAX_DEPTH - depth
        is_line_break = marks == ord("\n")
        if is_too_deep.any():
            line += int(np.count_nonzero(is_line_break[: is_too_deep.argmax()]))
            raise BadDataError(
                f"in line {line:,}, lists and objects are nested more than {MAX_DEPTH} levels "
                "deep; check for unclosed brackets, or remove the nested field"
            )
        depth += int(steps.sum())
        line += int(np.count_nonzero(is_line_break))
