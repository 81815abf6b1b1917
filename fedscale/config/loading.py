"""Parts from outside of the package: found by FILE.py:Class or package.module:Class."""

from __future__ import annotations

import difflib
import hashlib
import importlib
import linecache
import logging
import os
import sys
import types
import warnings
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from fedscale.config.user_errors import where
from fedscale.identity import modules
from fedscale.identity.source_hash import remember_source
from fedscale.part import ConfigError, Origin, Part

# In a notebook Ray and tqdm tell, as they are imported, which widgets are not installed.
logging.getLogger("ray.widgets.util").setLevel(logging.ERROR)
warnings.filterwarnings("ignore", "IProgress not found")

_PROGRAM = 'runs a program when it is read; put what starts it below `if __name__ == "__main__":`'


@dataclass
class _File:
    """A file that was read, as a module, and the modules beside it that it imports."""

    module: types.ModuleType
    beside: dict[str, types.ModuleType] = field(default_factory=dict)
    imported_at_load: tuple[types.ModuleType, ...] = ()

    @property
    def changed(self) -> bool:
        """Whether one of the files is another one by now."""
        files = [vars(each) for each in (self.module, *self.beside.values())]
        return any(modules.digest(each.get("__file__")) != each[modules.HASH] for each in files)


_files: dict[str, _File] = {}
"""Path → what was made of it: a file that did not change is loaded once."""


def load(text: str, base: type[Part]) -> type[Part]:
    """Return the class FILE.py:Class or package.module:Class.

    Args:
        text: where it is.
        base: what it must be a subclass of.

    Raises:
        ConfigError: no such file or class, an error in it, or a class of another kind.
    """
    place, _, name = text.rpartition(":")
    if not place or not name.isidentifier():
        raise ConfigError(f"allowed: FILE.py:{base.__name__} or package.module:{base.__name__}")
    module = _from_file(place) if place.endswith(".py") else _from_package(place)
    kind = getattr(module, name, None)
    if kind is None:
        classes = [
            key
            for key, each in vars(module).items()
            if (_is_part(each, base) and each is not base)
            or (getattr(each, "__module__", "") == module.__name__ and base.class_for(each))
        ]
        known = f"it has {', '.join(classes)}" if classes else f"it has no fs.{base.__name__}"
        raise ConfigError(f"{place} has no {name}; {known}")
    if not _is_part(kind, base):
        kind = base.class_for(kind)
    if kind is None or kind is base:
        also_taken = f", {base.others}" if base.others else ""
        raise ConfigError(f"{name} is no subclass of fs.{base.__name__}{also_taken}")
    if "origin" not in vars(kind):
        check_used(kind)
        kind.origin = Origin(f"{Path(place).name}:{name}")
        file = _files.get(vars(module).get("__file__", "")) if place.endswith(".py") else None
        remember_source(kind, module, *(file.imported_at_load if file else ()))
    return kind


def check_used(kind: type[Part]) -> None:
    """Refuse a class whose functions nobody calls: `merg` in place of `merge`, say.

    Raises:
        ConfigError: names them, and what would be called.
    """
    theirs = [base for base in kind.__mro__ if base.__module__.startswith("fedscale.")]
    written = {
        name: value
        for base in kind.__mro__[: kind.__mro__.index(theirs[0])]
        for name, value in vars(base).items()
        if hasattr(value, "__get__") and not name.startswith(("_", "model_"))
    }
    own = {name for name, value in written.items() if isinstance(value, types.FunctionType)}
    known = {name for base in theirs if issubclass(base, Part) for name in vars(base)}
    if own and not written.keys() & known:
        odd = min(own)
        near = difflib.get_close_matches(odd, known, n=1)
        hint = f"did you mean {near[0]}?" if near else "see docs/components.md for what is called"
        raise ConfigError(
            f"{kind.__name__} has {', '.join(sorted(own))}, which is never called; {hint}"
        )


def _is_part(value: Any, base: type[Part]) -> bool:
    return isinstance(value, type) and issubclass(value, base)


def _from_file(place: str) -> types.ModuleType:
    path = Path(place).expanduser().absolute()
    try:
        content = path.read_bytes()
    except OSError as error:
        raise ConfigError(f"{place}: {error.strerror or error}") from None
    if str(path) in _files and not _files[str(path)].changed:
        return _files[str(path)].module
    code = hashlib.sha256(content).hexdigest()
    module = types.ModuleType(f"{path.stem}_{code[:12]}")
    file = _File(module)
    vars(module).update({"__file__": str(path), modules.BESIDE: file.beside, modules.HASH: code})
    linecache.checkcache(str(path))
    # Annotations are looked up in the table of modules while classes are made.
    sys.modules[module.__name__] = module
    try:
        with modules.beside(str(path.parent), file.beside):
            try:
                exec(compile(content, str(path), "exec", dont_inherit=True), vars(module))
            except NameError:  # of a type, maybe, which is then left as a text
                exec(compile(content, str(path), "exec"), vars(module))
    except SystemExit:
        raise ConfigError(f"{place}: {_PROGRAM}") from None
    except Exception as error:
        raise ConfigError(where(error, str(path)) or f"{place}: {error}") from None
    finally:
        sys.modules.pop(module.__name__, None)
    file.imported_at_load = tuple(file.beside.values())
    _files[str(path)] = file
    return module


def _from_package(place: str) -> types.ModuleType:
    if os.getcwd() not in sys.path:
        sys.path.insert(0, os.getcwd())
    try:
        return importlib.import_module(place)
    except SystemExit:
        raise ConfigError(f"{place}: {_PROGRAM}") from None
    except Exception as error:
        raise ConfigError(f"{place}: {type(error).__name__}: {error}") from None


def seal(kind: type[Part]) -> None:
    """Give a class from outside of the package its origin, if it has none yet.

    Raises:
        ConfigError: its functions are never called.
    """
    if "origin" in vars(kind) or kind.__module__.startswith("fedscale."):
        return
    check_used(kind)
    alone = "source" in vars(kind) or kind.__module__ not in sys.modules
    place = "" if alone or kind.__module__ == "__main__" else f"{kind.__module__}:"
    kind.origin = Origin(f"{place}{kind.__qualname__}")
