"""Files of a user's own that have the name of one of Python's modules: `random.py`, `types.py`.

Python looks beside the script first. So does every library that the script loads, and gets the
user's file in place of Python's own module. Here libraries get what they mean.
"""

from __future__ import annotations

import sys
from importlib.machinery import PathFinder

TYPE_CHECKING = False  # `typing` would load `types` and `random` already
if TYPE_CHECKING:
    from collections.abc import Sequence
    from importlib.machinery import ModuleSpec
    from types import ModuleType

HOME = str(sys.modules["os"].__file__).rpartition("/")[0]
"""Where Python's own modules lie."""
PACKAGES = ("/site-packages/", "/dist-packages/", f"{__file__.rpartition('/identity/')[0]}/")


class Own:
    """Finds Python's own modules for libraries, whatever lies beside the script."""

    @staticmethod
    def find_spec(
        name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return the module of Python where a library asks and a user's file would answer."""
        if path or name not in sys.stdlib_module_names or name in sys.builtin_module_names:
            return None
        usual = PathFinder.find_spec(name)
        if usual is None or not usual.origin or is_library(usual.origin) or not asked_by_library():
            return None
        own = PathFinder.find_spec(name, [place for place in sys.path if place.startswith(HOME)])
        if own is None:
            return None
        print(
            f"note: {usual.origin} has the name of a module of Python's own, {name}; libraries get "
            "Python's. Rename the file",
            file=sys.stderr,
        )
        return own


def is_library(file: str) -> bool:
    """Whether a file belongs to Python or to an installed package."""
    return file.startswith((HOME, "<frozen")) or any(place in file for place in PACKAGES)


def asked_by_library() -> bool:
    """Whether the import that goes on is a library's."""
    frame = sys._getframe(2)
    while frame.f_back and "importlib" in frame.f_code.co_filename:
        frame = frame.f_back
    return is_library(frame.f_code.co_filename)


if Own not in sys.meta_path:
    sys.meta_path.insert(0, Own)
