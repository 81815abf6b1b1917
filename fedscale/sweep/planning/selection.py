"""Let `method=NAME` and `case=NAME` on the command line select a part of a sweep script."""

from __future__ import annotations

from collections.abc import Collection

from fedscale.config import ConfigError
from fedscale.config.overrides import normalize_value


def select(key: str, text: str, names: Collection[str]) -> list[str]:
    """Return those of a sweep's methods or cases, the `names`, that `text` lists, in their order.

    A name may itself contain commas, as "mild, same SGD" does, so the longest match counts.

    Raises:
        ConfigError: `text` has another name.
    """
    by_words = {_words(name): name for name in names}
    remaining = _words(text)
    chosen = set()
    while remaining:
        matches = [words for words in by_words if remaining[: len(words)] == words]
        if not matches:
            remedy = (
                f"choose from {', '.join(map(repr, names))}" if names else "remove the argument"
            )
            raise ConfigError(f"{key}={text}: this sweep has no {key} {remaining[0]!r}; {remedy}")
        longest = max(matches, key=len)
        chosen.add(by_words[longest])
        remaining = remaining[len(longest) :]
    return [name for name in names if name in chosen]


def _words(text: str) -> tuple[str, ...]:
    return tuple(word.strip() for word in normalize_value(text).split(","))
