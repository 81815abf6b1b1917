"""Runnable pandas analyses of a results folder, and re-exports of `fedscale.report`."""

from pkgutil import extend_path

# Modules in a user's `analysis` folder take priority over those of this package.
__path__ = [*extend_path(__path__, __name__)[1:], *__path__]
