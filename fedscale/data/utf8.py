"""Read a user's text file, which must be UTF-8 and may be compressed."""

from __future__ import annotations

import bz2
import gzip
import lzma
import math
import os
import zlib
from codecs import BOM_UTF8
from typing import Any, BinaryIO

from rich.filesize import decimal

from fedscale.data.custom.table import BadDataError
from fedscale.data.process_memory import process_memory

DECOMPRESSORS: dict[str, Any] = {".gz": gzip.open, ".bz2": bz2.open, ".xz": lzma.open}
"""The function that opens each supported compression format, by file extension."""
MEMORY_PER_BYTE = 3
"""Every reader holds at least this many copies of a file's text."""
_BLOCK_BYTES = 2**20
_MAX_NUL_SHARE = 0.01
"""UTF-16 can be valid UTF-8, with a NUL beside each ASCII character. Stray NULs are rarer."""


class NotUtf8Error(ValueError):
    """A text file has another encoding.

    This is not a `BadDataError`, because readers skip some files that raise one, such as a table
    beside images. The dataset would then silently lose its labels or its test set.
    """


def read_text(
    path: str, name: str = "", max_bytes: float = math.inf, max_line_bytes: float = math.inf
) -> str:
    """Return the text of `read_content` as a string."""
    return read_content(path, name, max_bytes, max_line_bytes).decode()


def read_content(
    path: str, name: str = "", max_bytes: float = math.inf, max_line_bytes: float = math.inf
) -> bytearray:
    """Return a file's UTF-8 text with Unix line endings, and without a byte order mark or NULs.

    Args:
        path: path of the file.
        name: what an error message calls the file; by default, its path.
        max_bytes: the limit on the text's size, which must also fit into memory.
        max_line_bytes: the limit on a line's size. Lines below `_BLOCK_BYTES` are always accepted.

    Raises:
        BadDataError: the file cannot be read, or exceeds a limit.
        NotUtf8Error: the file is not UTF-8.
    """
    opener = DECOMPRESSORS.get(os.path.splitext(path.lower())[1], open)
    try:
        with opener(path, "rb") as stream:
            known_size = os.path.getsize(path) if opener is open else 0
            content = _read_bytes(stream, known_size, max_bytes, max_line_bytes)
        if content.startswith(BOM_UTF8):
            del content[: len(BOM_UTF8)]
        length = len(content) if content.isascii() else len(content.decode())
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise _not_utf8(name or path, f"see line {line:,}") from None
    except (OSError, EOFError, lzma.LZMAError, zlib.error) as error:
        raise BadDataError(
            f"the file cannot be read ({error}); check that it is complete and that you have read "
            "permission"
        ) from None
    # Finding one byte is many times faster than counting or replacing it.
    has_nuls = b"\0" in content
    if has_nuls and content.count(b"\0") > max(1, _MAX_NUL_SHARE * length):
        raise _not_utf8(name or path, "it has NUL characters, as UTF-16 does")
    if b"\r" in content:
        content = content.replace(b"\r\n", b"\n")
    if b"\r" in content:
        content = content.replace(b"\r", b"\n")
    return content.replace(b"\0", b"") if has_nuls else content


def _read_bytes(
    stream: BinaryIO, known_size: int, max_bytes: float, max_line_bytes: float
) -> bytearray:
    """Read a stream block by block, so that a limit stops even an endless decompression."""
    content = bytearray(stream.read(_BLOCK_BYTES))
    if len(content) < _BLOCK_BYTES:
        return content
    max_bytes_in_memory = process_memory() // MEMORY_PER_BYTE
    line_start = _after_last_break(content, 0)
    while block := stream.read(_BLOCK_BYTES):
        block_start = len(content)
        content += block
        _check_size(max(known_size, len(content)), max_bytes, max_bytes_in_memory)
        breaks = [position for position in map(block.find, b"\r\n") if position >= 0]
        line_end = block_start + min(breaks, default=len(block))
        if line_end - line_start > max_line_bytes:
            raise _long_line(content, line_start, max_line_bytes)
        if breaks:
            line_start = _after_last_break(content, block_start)
    return content


def _after_last_break(content: bytearray, start: int) -> int:
    """Return the position after the last line break from `start` on, or 0 if there is none."""
    last_newline = content.rfind(b"\n", start)
    return max(last_newline, content.rfind(b"\r", max(start, last_newline))) + 1


def _check_size(size: int, max_bytes: float, max_bytes_in_memory: int) -> None:
    if size > max_bytes:
        raise BadDataError(
            f"the file has more than {decimal(int(max_bytes))} of text, which is the limit; use a "
            "smaller file"
        )
    if size > max_bytes_in_memory:
        raise BadDataError(
            f"the file has more than {decimal(max_bytes_in_memory)} of text, which is the limit "
            f"because reading takes {MEMORY_PER_BYTE} times as much memory; use a smaller file, "
            "Parquet for a table, or a machine with more memory"
        )


def _long_line(content: bytearray, start: int, max_line_bytes: float) -> BadDataError:
    number = max(content.count(b"\n", 0, start), content.count(b"\r", 0, start)) + 1
    beginning = content[start : start + 40].decode("utf-8", "replace")
    return BadDataError(
        f"line {number:,} ({beginning!r}) is longer than the limit of "
        f"{decimal(int(max_line_bytes))}; write one row per line, and shorten any huge cell"
    )


def _not_utf8(name: str, evidence: str) -> NotUtf8Error:
    return NotUtf8Error(
        f'{name} is not UTF-8 text ({evidence}); save it as UTF-8 ("CSV UTF-8" in Excel), or run '
        "`iconv -f ENCODING -t UTF-8 OLD > NEW` with its encoding, such as CP1252 or UTF-16"
    )
