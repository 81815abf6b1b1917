"""Compare the text that a user typed with the stored value of a setting."""

from __future__ import annotations

import re
from typing import Any

from fedscale.core.rounding import cleaned

_MIN_HASH_PREFIX = 8
"""A shorter word could match the start of a hash by chance."""


def matches(value: Any, word: Any) -> bool:
    """Return whether the user's `word`, such as "1e-2" or "true", stands for a setting's value."""
    text = str(word)
    if isinstance(value, bool):
        return text.lower() in (("true", "yes") if value else ("false", "no"))
    if isinstance(value, int | float):
        try:
            return cleaned(float(text)) == cleaned(value)
        except ValueError:
            return False
    own_name = str(value).rpartition(":")[2]  # "Name" stands for "FILE.py:Name".
    if text in (value, own_name):
        return True
    is_sha256 = re.fullmatch("[0-9a-f]{64}", str(value)) is not None
    return is_sha256 and len(text) >= _MIN_HASH_PREFIX and value.startswith(text)
