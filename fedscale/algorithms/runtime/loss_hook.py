"""Find the `client_loss` with which an `Algorithm` trains.

A user's hook is the default loss of all training in `client_update`. That of a built-in method
serves only this method's own `client_update`. In a subclass with another `client_update`,
`client.train(model)` and `fs.Algorithm.client_update` use the task's loss.
"""

from __future__ import annotations

from types import FunctionType

from fedscale.algorithms.runtime.declarations import cached, own_classes, referenced_names
from fedscale.core.introspection.classes import is_builtin_class

LOSS_HOOK = "client_loss"


@cached
def custom_loss(algorithm_class: type) -> FunctionType | None:
    """Return the hook `client_loss` that the user has written, or None if there is none."""
    if not hasattr(algorithm_class, "slot"):  # Any object may borrow an algorithm's method.
        return None
    for cls in own_classes(algorithm_class):
        if LOSS_HOOK in vars(cls):
            return None if is_builtin_class(cls) else vars(cls)[LOSS_HOOK]
    return None


def has_custom_loss(algorithm: object) -> bool:
    """Return whether an algorithm has a hook `client_loss` that the user has written."""
    return custom_loss(type(algorithm)) is not None


def builtin_loss(algorithm_class: type) -> FunctionType | None:
    """Return a built-in method's loss, if the class's `client_update` only trains with it."""
    owner = next(cls for cls in algorithm_class.__mro__ if "client_update" in vars(cls))
    if is_builtin_class(owner) and owner in own_classes(algorithm_class):
        return vars(owner).get(LOSS_HOOK)
    return None


def training_loss(algorithm_class: type) -> FunctionType | None:
    """Return the class's custom or built-in loss, or None if it has only the task's."""
    return custom_loss(algorithm_class) or builtin_loss(algorithm_class)


def calls_own_loss(algorithm_class: type) -> bool:
    """Return whether another method of the class refers to `client_loss`."""
    return LOSS_HOOK in referenced_names(algorithm_class, skip=LOSS_HOOK)


def unused_loss_warnings(algorithm_class: type) -> list[str]:
    """Return the warnings about methods that look like the loss hook, for a class without one."""
    texts = []
    for cls in own_classes(algorithm_class):
        if is_builtin_class(cls):
            continue
        for name, member in vars(cls).items():
            if "loss" not in name or not isinstance(member, FunctionType | staticmethod):
                continue
            method = f"{algorithm_class.__name__}.{name}()"
            if name not in referenced_names(algorithm_class, skip=name):
                texts.append(
                    f"{method} is never called; to train with it, define it as "
                    "client_loss(self, client, outputs, y)"
                )
    return texts
