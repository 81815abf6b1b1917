"""The version, apart from `__init__.py` so that any layer can import it without a cycle."""

__version__ = "0.15.0"
