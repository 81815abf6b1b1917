"""Errors raised while looking up a model or loading its weights."""


class UnknownModelError(ValueError):
    """The model name is unknown, or the model does not support the requested training mode."""


class WeightsUnavailableError(RuntimeError):
    """A model's weights cannot be downloaded or loaded. The message says how to get them."""
