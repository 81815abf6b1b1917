"""Read a user's text file, which must be UTF-8 and may be compressed."""

from __future__ import annotations

import bz2
import gzip
import lzma
import os
import zlib
from typing import Any

from fedscale.data.custom.table import BadDataError

DECOMPRESSORS: dict[str, Any] = {".gz": gzip.open, ".bz2": bz2.open, ".xz": lzma.open}
"""The function that opens each supported compression format, by file extension."""
_MAX_NUL_SHARE = 0.01
"""UTF-16 can be valid UTF-8, with a NUL beside each ASCII character. Stray NULs are rarer."""


class NotUtf8Error(ValueError):
    """A text file has another encoding.

    This is not a `BadDataError`, because readers skip some files that raise one, such as a table
    beside images. The dataset would then silently lose its labels or its test set.
    """


def read_text(path: str, name: str = "") -> str:
    """Return a file's text with Unix line endings, and without a byte order mark or NULs.

    Args:
        path: path of the file.
        name: what an error message calls the file; by default, its path.

    Raises:
        BadDataError: the file cannot be read.
        NotUtf8Error: the file is not UTF-8.
    """
    opener = DECOMPRESSORS.get(os.path.splitext(path.lower())[1], open)
    try:
        with opener(path, "rb") as stream:
            text: str = stream.read().decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise _not_utf8(name or path, f"see line {line:,}") from None
    except (OSError, EOFError, lzma.LZMAError, zlib.error) as error:
        raise BadDataError(
            f"the file cannot be read ({error}); check that it is complete and that you have read "
            "permission"
        ) from None
    if text.count("\0") > max(1, _MAX_NUL_SHARE * len(text)):
        raise _not_utf8(name or path, "it has NUL characters, as UTF-16 does")
    return text.replace("\r\n", "\n").replace("\r", "\n").replace("\0", "")


def _not_utf8(name: str, evidence: str) -> NotUtf8Error:
    return NotUtf8Error(
        f'{name} is not UTF-8 text ({evidence}); save it as UTF-8 ("CSV UTF-8" in Excel), or run '
        "`iconv -f ENCODING -t UTF-8 OLD > NEW` with its encoding, such as CP1252 or UTF-16"
    )
