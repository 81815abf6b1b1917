"""Replace a component's hash by the one under which another version of Python has stored it."""

from __future__ import annotations

from collections.abc import Callable

from fedscale.core.part import Part

_translate: Callable[[type[Part], str], str] | None = None


def translate_hashes(translate: Callable[[type[Part], str], str]) -> None:
    """Let `translate(class, hash)` replace each hash from now on."""
    global _translate
    _translate = translate


def translated(component: type[Part], code: str) -> str:
    """Return the hash that run IDs use for a component whose hash in this Python is `code`."""
    return _translate(component, code) if _translate else code
