"""Keep custom components working when their base classes rename or gain members.

A component is a pydantic class whose fields are its settings, and whose `slot`, such as "merge", is
the prefix of their keys. When a user defines a subclass, `legacy_members` handles two problems:

- The class may override a member under its earlier name, such as `serve` for `finalize`. See
  `_link_overrides`.
- The class may have a field whose name fedscale has since given to a method or setting. See
  `_separate_custom_fields`.

`is_neutral_addition` keeps the run IDs of earlier releases valid when a component gains a setting.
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

    # Pydantic calls this hook for each new subclass, once that class's fields are known.
    def on_subclass(subclass: Any, **options: Any) -> None:
        if existing_hook is not None:
            existing_hook.__func__(subclass, **options)
        if is_builtin_class(subclass):
            link_builtin_component(subclass)
        else:
            _link_overrides(subclass)
            _separate_custom_fields(subclass)

    base.__pydantic_init_subclass__ = classmethod(on_subclass)
    if hasattr(base, "slot"):
        # Wrap `__getattr__` in `compat.calls.part_attribute`, which supplies the attributes that
        # only the components of older releases had.
        base.__getattr__ = backward_compatible("calls.part_attribute")(base.__getattr__)
    return cls


def is_builtin_class(kind: type) -> bool:
    """Return whether a class is defined in fedscale."""
    return kind.__module__.partition(".")[0] == PACKAGE


def is_neutral_addition(model: Any, name: str) -> bool:
    """Return whether the setting `name` can be left out of the run ID to keep old IDs valid.

    This holds for a built-in setting that was added after the first release (ad9028a) and has the
    value that reproduces that release's behaviour. It never holds for a field that a user's class
    declares. `model` is a component or a `RunConfig`.
    """
    slot = getattr(type(model), "slot", "")
    key = f"{slot}.{name}" if slot else name
    value = vars(model)[name]
    if key in ALWAYS_OMITTED:  # Run IDs omit these few settings by a separate rule.
        return False
    # `LATER` maps the key of each added setting to its neutral value. The optional slots and
    # "overridden" are added fields of `RunConfig`, whose neutral value is None.
    is_addition = key in (*LATER, *OPTIONAL_SLOTS, "overridden")
    if not is_addition:
        return False
    neutral_value = LATER.get(key)
    declarer = next(base for base in type(model).__mro__ if name in inspect.get_annotations(base))
    return is_builtin_class(declarer) and bool(value == neutral_value)


def _link_overrides(cls: Any) -> None:
    """Make a custom class's overrides of renamed members work under either name.

    There are two kinds of renamed members:

    - For most, the built-in class already finds an override under either name, so it only remains
      to warn that the earlier name is deprecated.
    - The hooks in `UNRESERVED` have a current name, such as `finalize`, that an older custom class
      may use for something else. fedscale therefore calls them by their earlier name, such as
      `serve`, and a real override of `finalize` must be copied to `serve`.
    """
    for name, earlier in earlier_names(cls):  # the current and earlier name of each renamed member
        if name not in UNRESERVED:
            if earlier in vars(cls):
                warn_once(f"{cls.__name__}.{earlier} is now called {name}")
            continue

        # `owner` is the most derived class that defines either name. If it has the earlier one, as
        # all built-in classes do, fedscale already calls the right member.
        owner = next(base for base in cls.__mro__ if name in vars(base) or earlier in vars(base))
        if earlier in vars(owner):
            continue
        if name in cls.model_fields:  # The class uses the name for a setting, not for the hook.
            continue
        if name in _COMMON_WORDS and _reads_own_attribute(cls, name):
            warn_once(
                f"{cls.__name__} uses self.{name} itself, so fedscale treats it as a helper; "
                f"rename it, or call it {earlier} if it should override the base class's"
            )
        else:
            # `earlier_value` returns a method unchanged. It only translates the values of the
            # attribute `target_type`, such as "multiclass" to the earlier "classes".
            setattr(cls, earlier, earlier_value(vars(owner)[name]))


def _reads_own_attribute(cls: type, name: str) -> bool:
    """Return whether a custom method, other than `name` itself, contains `self.NAME`."""
    library = ("builtins", "pydantic", PACKAGE)
    custom = [base for base in cls.__mro__ if base.__module__.partition(".")[0] not in library]
    # In bytecode, `self.NAME` is an instruction that loads `self`, then one that loads NAME.
    return any(
        first.argval == "self" and second.argval == name and second.opname.startswith("LOAD_")
        for base in custom
        for code in code_objects(base, skip=name)  # the code of the class's other methods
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
            if member is _MISSING:
                # The clash is with a built-in setting that was added later. `LATER` has the value
                # with which fedscale behaves as it did before that setting existed.
                return LATER[f"{cls.slot}.{self.name}"]
            return bind(member, instance, cls)  # This binds a method, or evaluates a property.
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
    if not isinstance(member, RenamedMember):
        return member
    if name in UNRESERVED:  # fedscale calls this hook by its earlier name, so `name` is free.
        return _MISSING
    return member.value  # A `RenamedMember` is a descriptor that wraps the real member.


def _separate_custom_fields(cls: Any) -> None:
    """Install a `CustomField` for each field of the class that clashes with a built-in member."""
    # `model_fields` includes inherited fields. Intersecting it with the class's own annotations
    # leaves the fields that this class declares.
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
    # If the class's methods read the field, it has a meaning of its own. Otherwise, the class can
    # only mean to change the built-in default. The few settings in `ALWAYS_OMITTED` count as the
    # built-in ones even if the class reads them.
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
