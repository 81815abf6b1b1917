"""Keep custom components working when their base classes rename or gain members.

A component is a pydantic class whose fields are its settings, and whose `slot`, such as "merge", is
the prefix of their keys. When a user defines a subclass, `legacy_members` handles two problems:

- The class may override a member under its earlier name, such as `serve` for `finalize`. See
  `_link_overrides`.
- The class may have a field whose name fedscale has since given to a method or setting. See
  `_separate_custom_fields`.

`LATER` maps the key of each setting added after the first release to the value that gives the
previous behaviour. `ALWAYS_OMITTED` has those of its keys that run IDs omit even for custom
components. `UNRESERVED` has the new hook names that an older custom class may use for its own
purposes; fedscale calls these hooks by their earlier names.
"""

from __future__ import annotations

import dis
import inspect
import sys
from itertools import pairwise
from typing import Any

from fedscale._bytecode import code_objects
from fedscale.compat._member_names import (
    UNRESERVED,
    RenamedMember,
    bind,
    earlier_names,
    earlier_value,
    link_builtin_component,
)
from fedscale.compat.decorators import (
    PACKAGE,
    Definition,
    backward_compatible,
    package_of,
    warn_once,
)
from fedscale.records.keys import ALWAYS_OMITTED, LATER, OPTIONAL_SLOTS

_COMMON_WORDS = {"finalize", "split", "target_type"}
"""Hook names that a class written for an older release may well use for a helper."""

_MISSING = object()


def legacy_members(cls: Definition) -> Definition:
    """Decorate a pydantic base class so that subclasses written for older releases still work.

    A renamed member can be read and overridden under either name, and a custom field that collides
    with a built-in member is kept separate from it (see `CustomField`).
    """
    base: Any = cls
    link_builtin_component(base)  # adds the earlier names of the members that the class defines
    existing_hook = vars(base).get("__pydantic_init_subclass__")

    def on_subclass(subclass: Any, **options: Any) -> None:
        if existing_hook is not None:
            existing_hook.__func__(subclass, **options)
        if is_builtin_class(subclass):
            link_builtin_component(subclass)
        else:
            _link_overrides(subclass)
            _separate_custom_fields(subclass)

    base.__pydantic_init_subclass__ = classmethod(on_subclass)
    if hasattr(base, "slot"):  # A component also answers to its attributes of older releases.
        base.__getattr__ = backward_compatible("calls.part_attribute")(base.__getattr__)
    return cls


def is_builtin_class(kind: type) -> bool:
    """Return whether a class is defined in fedscale."""
    return kind.__module__.partition(".")[0] == PACKAGE


def is_neutral_addition(model: Any, name: str) -> bool:
    """Return whether the setting `name` can be left out of the run ID to keep old IDs valid.

    This holds for a built-in setting that was added after release ad9028a and has the value that
    reproduces that release's behaviour. It never holds for a field that a user's class declares.
    """
    slot = getattr(type(model), "slot", "")
    key = f"{slot}.{name}" if slot else name
    value = vars(model)[name]
    # The optional slots and "overridden" are later `RunConfig` fields, neutral when None.
    is_addition = key in (*LATER, *OPTIONAL_SLOTS, "overridden")
    if key in ALWAYS_OMITTED or not is_addition:
        return False
    owner = next(base for base in type(model).__mro__ if name in inspect.get_annotations(base))
    return is_builtin_class(owner) and bool(value == LATER.get(key))


def _link_overrides(cls: Any) -> None:
    """Make a custom class's overrides effective under both names, and warn about old ones."""
    for name, earlier in earlier_names(cls):
        if name not in UNRESERVED:  # The built-in class finds the override under either name.
            if earlier in vars(cls):
                warn_once(f"{cls.__name__}.{earlier} is now called {name}")
            continue
        # fedscale calls this hook by its earlier name, so an override under the new name must be
        # copied there, unless the class means something else by that name.
        owner = next(base for base in cls.__mro__ if {name, earlier} & vars(base).keys())
        has_earlier_name = earlier in vars(owner)  # Every built-in owner has both names.
        is_setting = name in cls.model_fields
        if has_earlier_name or is_setting:
            continue
        if name in _COMMON_WORDS and _reads_own_attribute(cls, name):
            warn_once(
                f"{cls.__name__} uses self.{name} itself, so fedscale treats it as a helper; "
                f"rename it, or call it {earlier} if it should override the base class's"
            )
        else:
            # `earlier_value` translates the renamed values of `target_type`, and keeps all others.
            setattr(cls, earlier, earlier_value(vars(owner)[name]))


def _reads_own_attribute(cls: type, name: str) -> bool:
    """Return whether a custom method, other than `name` itself, contains `self.NAME`."""
    library = ("builtins", "pydantic", PACKAGE)
    custom = [base for base in cls.__mro__ if base.__module__.partition(".")[0] not in library]
    # In bytecode, `self.NAME` is an instruction that loads `self`, then one that loads NAME.
    return any(
        first.argval == "self" and second.argval == name and second.opname.startswith("LOAD_")
        for base in custom
        for code in code_objects(base, skip=name)
        for first, second in pairwise(dis.get_instructions(code))
    )


class CustomField:
    """Descriptor that resolves a name clash between a user's field and a built-in attribute.

    Reading the name from user code returns the user's field, and reading it from fedscale returns
    the built-in attribute. Where fedscale needs the field's value, it reads `vars(component)`.
    """

    def __init__(self, name: str) -> None:
        self.name = name

    def __get__(self, instance: Any, cls: Any) -> Any:
        if package_of(sys._getframe(1)) == PACKAGE:  # Frame 1 is the code that reads the name.
            member = _builtin_member(cls, self.name)
            if member is _MISSING:  # The clash is with a later setting, not with a method.
                return LATER[f"{cls.slot}.{self.name}"]
            return bind(member, instance, cls)
        if instance is None or self.name not in vars(instance):
            raise AttributeError(self.name)  # pydantic would take a class attribute as the default
        return vars(instance)[self.name]

    def __set__(self, instance: Any, value: Any) -> None:
        vars(instance)[self.name] = value


def _builtin_member(cls: type, name: str) -> Any:
    """Return the member that a class inherits from fedscale under `name`, or `_MISSING`."""
    members = (
        vars(base)[name] for base in cls.__mro__ if is_builtin_class(base) and name in vars(base)
    )
    member = next(members, _MISSING)
    if isinstance(member, RenamedMember):  # a descriptor that holds the real member as `value`
        return _MISSING if name in UNRESERVED else member.value
    return member


def _separate_custom_fields(cls: Any) -> None:
    """Install a `CustomField` for each field of the class that clashes with a built-in member."""
    for name in cls.model_fields.keys() & inspect.get_annotations(cls).keys():
        if _collides(cls, name):
            setattr(cls, name, CustomField(name))


def _collides(cls: Any, name: str) -> bool:
    """Return whether a user's field clashes by name with an unrelated built-in attribute.

    For example, a field named like a built-in method clashes. A field that only gives a built-in
    setting a new default of the same type does not.
    """
    field = cls.model_fields[name]
    member = _builtin_member(cls, name)
    if member is not _MISSING:
        is_method_or_property = hasattr(member, "__get__")
        return is_method_or_property or not _has_type_of(field, member)
    # Otherwise, the field can clash only with a setting that a built-in base class gained later.
    key = f"{getattr(cls, 'slot', '')}.{name}"
    bases = filter(is_builtin_class, cls.__mro__)
    is_later_setting = key in LATER and any(name in inspect.get_annotations(base) for base in bases)
    if not is_later_setting:
        return False
    # A class that never reads the field can only mean to change the built-in default.
    has_own_meaning = key not in ALWAYS_OMITTED and name in names_used(cls)
    return has_own_meaning or not _has_type_of(field, LATER[key])


def _has_type_of(field: Any, value: Any) -> bool:
    """Return whether a pydantic field has the type of `value`; integers and floats count as one."""
    field_type = field.annotation if field.is_required() else type(field.default)
    types = {field_type, type(value)}
    return len(types) == 1 or types == {int, float}


def names_used(cls: type) -> set[str]:
    """Return the attribute and global names that a class's methods and properties refer to."""
    return {name for code in code_objects(cls) for name in code.co_names}
