"""Helpers for Python's containers: mappings, sequences and context variables."""
