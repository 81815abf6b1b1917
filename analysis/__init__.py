"""Runnable pandas analyses of a results folder."""

from pathlib import Path
from pkgutil import extend_path

# Modules in a user's `analysis` folder take priority over those of this package.
_folders = extend_path(__path__, __name__)
__path__ = [*(each for each in _folders if not Path(each, "__init__.py").exists()), *__path__]
