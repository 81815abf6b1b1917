"""Find the `client_loss` with which an `Algorithm` trains.

A user's hook is the default loss of all training in `client_update`. That of a built-in method
serves only this method's own `client_update`, because a subclass from an earlier release expects
`client.train(model)` and `fs.Algorithm.client_update` to use the task's loss.
"""

from __future__ import annotations

import inspect
import re
from types import FunctionType

from fedscale.algorithms.runtime.declarations import (
    LOSS_HOOK,
    cached,
    own_classes,
    referenced_names,
)
from fedscale.core.introspection import signatures
from fedscale.core.introspection.classes import is_builtin_class

_TENSOR_NAME = re.compile(r"(^|_)(y|out|output|logit|pred|prediction|label|target)s?(_|$)")
_OTHER_NAME = re.compile(
    r"(.*_)?(model|mdl|net|network|module|(data|train|test|val)?loader|dl|dataset|batches|"
    r"message|msg|server|update|weight|param|parameter|state|state_dict|optimizer|criterion)s?"
)
"""The names of arguments that are neither a client, nor a model's outputs, nor their targets."""
_INPUT_NAME = re.compile(r"(.*_)?(x|xb|input|image|data|batch)s?|x_.*")
_OTHER_TYPE = re.compile(r"\b(Module|DataLoader|Dataset|Server|Update)\b")


@cached
def custom_loss(algorithm_class: type) -> FunctionType | None:
    """Return the hook `client_loss` that the user has written, or None if there is none.

    A member of that name is an older class's helper if the class calls it itself, or if it takes
    other arguments. These include `(model, x, y)`, the arguments of a loss for `client.train`.
    """
    if not hasattr(algorithm_class, "slot"):  # Any object may borrow an algorithm's method.
        return None
    for cls in own_classes(algorithm_class):
        method = vars(cls).get(LOSS_HOOK)
        if isinstance(method, FunctionType) and _has_loss_arguments(method):
            is_helper = LOSS_HOOK in referenced_names(algorithm_class, skip=LOSS_HOOK)
            return None if is_helper or is_builtin_class(cls) else method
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


def _has_loss_arguments(method: FunctionType) -> bool:
    """Return whether a method takes `(client, outputs, y)`, possibly under other names."""
    signature = signatures.signature(method)
    try:
        bound = signature.bind("self", "client", "outputs", "y").arguments
    except TypeError:
        return False
    if "model" in signature.parameters:
        return False
    return not any(
        _has_other_role(signature.parameters[name], role, method) for name, role in bound.items()
    )


def _has_other_role(parameter: inspect.Parameter, role: str, method: FunctionType) -> bool:
    """Return whether a parameter's name or type shows that it is not the hook's argument `role`."""
    name = parameter.name.lower()
    if name == role or role not in ("client", "outputs", "y"):
        return False
    if name == "client" or _OTHER_TYPE.search(str(parameter.annotation)):
        return True
    if _TENSOR_NAME.search(name):
        return role == "client"
    if role == "outputs" and _INPUT_NAME.fullmatch(name):
        # PyTorch's losses call the logits `input`, so the name alone does not decide.
        names_used = set(method.__code__.co_names)
        return "model" in names_used and names_used.isdisjoint({"parameters", "named_parameters"})
    return bool(_OTHER_NAME.fullmatch(name))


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
            elif name == LOSS_HOOK and _has_loss_arguments(getattr(cls, name)):
                texts.append(
                    f"{method} is not the default training loss, because the class calls it "
                    "itself; to make it the default, move the shared code to another method"
                )
    return texts
