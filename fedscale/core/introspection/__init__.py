"""Inspect classes, signatures and bytecode alike in every supported Python version."""
