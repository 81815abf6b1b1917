"""Faster equivalents of a plain training loop, for the models that allow them."""
