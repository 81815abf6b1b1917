"""Reject a custom component's members whose names would make fedscale ignore or misread them."""

from __future__ import annotations

from typing import Any

from fedscale.core.introspection.bytecode import reachable_functions, referenced_names
from fedscale.core.introspection.classes import is_builtin_class
from fedscale.core.introspection.signatures import own_annotations
from fedscale.core.keys import ALWAYS_OMITTED, LATER
from fedscale.core.part import ConfigError, Part, declaring_class
from fedscale.core.reserved_names import reserved_names


def check_member_names(kind: type[Part]) -> None:
    """Raise a ConfigError if a class has a reserved name, or a setting that hides a member."""
    builtin_bases = [base for base in kind.__mro__ if is_builtin_class(base)]
    builtin_members = {
        name: member for base in reversed(builtin_bases) for name, member in vars(base).items()
    }
    _check_reserved_names(kind, builtin_members)

    builtin_settings = {name for base in builtin_bases for name in own_annotations(base)}
    for name in kind.model_fields:
        declarer = declaring_class(kind, name)
        if declarer is None or is_builtin_class(declarer):
            continue
        if name in builtin_members:
            _check_setting_named_like(builtin_members[name], kind, name)
        elif name in builtin_settings:
            _check_redeclared_setting(kind, name)


def _check_reserved_names(kind: type[Part], builtin_members: dict[str, Any]) -> None:
    for name, meant in reserved_names(kind).items():
        # A setting, such as `share: float = 0.1`, cannot be mistaken for a method.
        is_defined = hasattr(kind, name) or (
            name in kind.model_fields and not _is_method_or_property(builtin_members[meant])
        )
        if is_defined:
            raise ConfigError(
                f"{kind.__name__}.{name} has a reserved name, which fedscale never uses; to "
                f"override {meant}, use that name, and otherwise choose another one"
            )


def _check_setting_named_like(member: Any, kind: type[Part], name: str) -> None:
    """Reject a setting with the name of a built-in member, unless it can stand in for that member.

    For example, `personalized: bool = True` can, but `personalized: str = "head"` cannot.
    """
    if _is_method_or_property(member) or not _has_type_of(member, kind, name):
        raise ConfigError(
            f"the setting {kind.__name__}.{name} hides the base class's member of that name; "
            "rename the setting"
        )


def _check_redeclared_setting(kind: type[Part], name: str) -> None:
    """Reject a setting that has the name of an optional built-in feature, but another purpose.

    A class may change the default of `local.warmup_rounds`, for example. If it also implements a
    warm-up with that setting, both warm-ups would apply.
    """
    key = f"{kind.slot}.{name}"
    if key not in LATER:
        return
    is_read_by_class = key not in ALWAYS_OMITTED and _refers_to(kind, name)
    if is_read_by_class or not _has_type_of(LATER[key], kind, name):
        raise ConfigError(
            f"the setting {kind.__name__}.{name} would also act as the built-in setting {key}; "
            "rename it, or only change the built-in default and leave its use to fedscale"
        )


def _refers_to(kind: type[Part], name: str) -> bool:
    """Return whether a class's own methods, or the user's functions that they call, use a name."""
    custom_bases = [
        base for base in kind.__mro__ if not is_builtin_class(base) and base not in Part.__mro__
    ]
    members = [member for base in custom_bases for member in vars(base).values()]
    functions = reachable_functions(members, custom_bases)
    return any(name in referenced_names(function.__code__) for function in functions)


def _is_method_or_property(member: Any) -> bool:
    return hasattr(member, "__get__")


def _has_type_of(value: Any, kind: type[Part], setting: str) -> bool:
    """Return whether a setting has the type of `value`; integers and floats count as one type."""
    field = kind.model_fields[setting]
    setting_type = field.annotation if field.is_required() else type(field.default)
    types = {setting_type, type(value)}
    return len(types) == 1 or types == {int, float}
