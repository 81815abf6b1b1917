"""The exception raised for custom models that fedscale cannot train."""


class UnsupportedModelError(ValueError):
    """The model cannot be trained with the given data or settings."""
