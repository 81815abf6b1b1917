"""Keep custom components working when their base classes rename or gain members.

A component is a pydantic class whose fields are its settings, and whose `slot`, such as "merge", is
the prefix of their keys. When a user defines a subclass, `legacy_members` handles two problems:

- The class may override a member under its earlier name, such as `serve` for `finalize`. See
  `_link_overrides`.
- The class may have a field whose name fedscale has since given to a method or setting. For
  example, it has the setting `display_name: str`, and all components now have a property of that
  name. The class's own methods must still get the setting, and fedscale must get the property. See
  `_separate_custom_fields`.

`is_neutral_addition` keeps the run IDs of earlier releases valid when a component gains a setting.
"""

from __future__ import annotations

import sys
from itertools import pairwise
from typing import Any

from fedscale._introspection.bytecode import code_objects
from fedscale._introspection.classes import is_builtin_class
from fedscale._introspection.instructions import disassemble, unknown_instruction
from fedscale._introspection.signatures import own_annotations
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

_MISSING = object()


def legacy_members(cls: Definition) -> Definition:
    """Decorate a pydantic base class so that subclasses written for older releases still work.

    A renamed member can be read and overridden under either name, and a custom field that collides
    with a built-in member is kept separate from it (see `CustomField`).
    """
    base: Any = cls
    # `link_builtin_component` gives each renamed member of a built-in class both of its names. For
    # example, the method `ignored_settings` was once called `idle`:
    # - `idle` is added to the class as an alias of the built-in method.
    # - `ignored_settings` becomes a `RenamedMember`. Reading this descriptor returns a subclass's
    #   `idle` if there is one, and the built-in method otherwise.
    link_builtin_component(base)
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
    is_component = hasattr(base, "slot")  # This decorator is also used on `RunConfig`.
    if is_component:
        # This wraps `__getattr__`, so that it also returns the attributes that only older releases
        # had, such as `config.regime.rule`. Any other name reaches the original `__getattr__`.
        base.__getattr__ = backward_compatible("calls.part_attribute")(base.__getattr__)
    return cls


def _link_overrides(cls: Any) -> None:
    """Make a custom class's overrides of renamed members work under either name."""
    for name, earlier_name in earlier_names(cls):
        # fedscale calls most members by their current name, such as `ignored_settings`. An
        # override of the earlier name, `idle`, already works, and needs only a deprecation warning.
        is_called_by_current_name = name not in UNRESERVED
        if is_called_by_current_name:
            if earlier_name in vars(cls):
                warn_once(f"{cls.__name__}.{earlier_name} is now called {name}")
            continue

        # The hooks in `UNRESERVED` have current names that an older custom class may use for
        # something else. fedscale therefore still calls them by their earlier names, such as
        # `serve` for `finalize`. An override of `finalize` has to be copied to `serve`.
        override = _override_of_current_name(cls, name, earlier_name)
        if override is _MISSING:
            continue
        if _is_helper(cls, name):
            warn_once(
                f"{cls.__name__} uses self.{name} itself, so fedscale treats it as a helper; "
                f"rename it, or call it {earlier_name} if it should override the base class's"
            )
        else:
            # `earlier_value` returns a method unchanged. It matters only for the class attribute
            # `target_type`, whose values were renamed too: "multiclass" was once "classes".
            setattr(cls, earlier_name, earlier_value(override))


def _override_of_current_name(cls: Any, name: str, earlier_name: str) -> Any:
    """Return the member that overrides a hook only under its current `name`, or `_MISSING`.

    For example, the result is a custom class's `finalize`, unless that class also defines `serve`.
    """
    # `owner` is the most derived class that defines either name. If it has the earlier name, there
    # is nothing to copy. This includes a built-in `owner`, which has that name as an alias.
    owner = next(base for base in cls.__mro__ if name in vars(base) or earlier_name in vars(base))
    if earlier_name in vars(owner):
        return _MISSING
    if name in cls.model_fields:  # The class uses the name for a setting, not for the hook.
        return _MISSING
    return vars(owner)[name]


def _is_helper(cls: type, name: str) -> bool:
    """Return whether a custom class's member only happens to have the name of a hook.

    A hook is called by fedscale. If the name is a common word and the class uses the member itself,
    as in `self.split(data)`, the member is taken for an unrelated helper.
    """
    is_common_word = name in ("finalize", "split", "target_type")
    return is_common_word and _reads_own_attribute(cls, name)


def _reads_own_attribute(cls: type, name: str) -> bool:
    """Return whether a custom method, other than `name` itself, contains `self.NAME`."""
    library = ("builtins", "pydantic", PACKAGE)
    custom = [base for base in cls.__mro__ if base.__module__.partition(".")[0] not in library]
    other_methods = [code for base in custom for code in code_objects(base, skip=name)]
    if any(name in code.co_names and unknown_instruction(code) for code in other_methods):
        return True
    # In bytecode, `self.NAME` is an instruction that loads `self`, then one that loads NAME.
    return any(
        first.argval == "self" and second.argval == name and second.opname.startswith("LOAD_")
        for code in other_methods
        for first, second in pairwise(disassemble(code))
    )


def _separate_custom_fields(cls: Any) -> None:
    """Install a `CustomField` for each field of the class that clashes with a built-in member."""
    # `model_fields` includes inherited fields. Intersecting it with the class's own annotations
    # leaves the fields that this class declares.
    for name in cls.model_fields.keys() & own_annotations(cls).keys():
        if _collides(cls, name):
            setattr(cls, name, CustomField(name))


class CustomField:
    """Descriptor that resolves a name clash between a user's field and a built-in attribute.

    Reading the name from user code returns the user's field, and reading it from fedscale returns
    the built-in attribute. Where fedscale needs the field's value, it reads `vars(component)`.
    """

    def __init__(self, name: str) -> None:
        self.name = name

    def __get__(self, instance: Any, cls: Any) -> Any:
        is_read_by_user = package_of(sys._getframe(1)) != PACKAGE  # Frame 1 is the caller.
        if is_read_by_user:  # Any code outside fedscale gets the field's value.
            if instance is None or self.name not in vars(instance):
                # The class itself must appear to lack the attribute, because pydantic would take
                # it for the field's default.
                raise AttributeError(self.name)
            return vars(instance)[self.name]

        # fedscale gets what it would get without the user's field. If the name is that of a
        # built-in method, property or class attribute, that member is returned.
        member = _builtin_member(cls, self.name)
        if member is not _MISSING:
            return bind(member, instance, cls)  # This binds a method, or evaluates a property.
        # Otherwise, the name is that of a built-in setting that a later release has added. `LATER`
        # has the value that turns such a setting off, such as 0 for "local.warmup_rounds".
        return LATER[f"{cls.slot}.{self.name}"]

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
    # fedscale calls a hook in `UNRESERVED` by its earlier name, such as `serve`. A user's field
    # with the current name, `finalize`, therefore clashes with nothing.
    if name in UNRESERVED:
        return _MISSING
    return member.value  # This is the method or attribute that the descriptor wraps.


def _collides(cls: Any, name: str) -> bool:
    """Return whether a user's field clashes by name with an unrelated built-in attribute.

    For example, a field named like a built-in method clashes. A field that only gives a built-in
    setting a new default of the same type does not.
    """
    member = _builtin_member(cls, name)
    if member is _MISSING:
        return _collides_with_added_setting(cls, name)
    is_method_or_property = hasattr(member, "__get__")
    if is_method_or_property:
        return True
    # The member is a plain class attribute, which a field of the same type simply overrides.
    return not _has_type_of(cls.model_fields[name], member)


def _collides_with_added_setting(cls: Any, name: str) -> bool:
    """Return whether a user's field is unrelated to a newer built-in setting of the same name.

    For example, `local.warmup_rounds` was added after the first release. A subclass that declares
    `warmup_rounds: int = 5` and never reads it can only mean to change the built-in default. If its
    methods read the field, it implements a warm-up of its own, and the built-in one must stay off.
    """
    key = f"{getattr(cls, 'slot', '')}.{name}"
    bases = filter(is_builtin_class, cls.__mro__)
    is_added_setting = key in LATER and any(name in own_annotations(base) for base in bases)
    if not is_added_setting:
        return False
    # The oldest additions, such as `optimizer.weight_decay`, are listed in `ALWAYS_OMITTED`. They
    # remain the built-in setting even if the class's methods read them.
    is_recent_addition = key not in ALWAYS_OMITTED
    if is_recent_addition and name in names_used(cls):
        return True
    # A field of another type, such as a string in place of a number, cannot be the same setting.
    return not _has_type_of(cls.model_fields[name], LATER[key])


def _has_type_of(field: Any, value: Any) -> bool:
    """Return whether a pydantic field has the type of `value`; integers and floats count as one."""
    field_type = field.annotation if field.is_required() else type(field.default)
    types = {field_type, type(value)}
    return len(types) == 1 or types == {int, float}


def names_used(cls: type) -> set[str]:
    """Return the attribute and global names that a class's methods and properties refer to."""
    return {name for code in code_objects(cls) for name in code.co_names}


def is_neutral_addition(model: Any, name: str) -> bool:
    """Return whether the setting `name` can be left out of the run ID to keep old IDs valid.

    This holds for a built-in setting that was added after release 0.1c and has the value that
    reproduces that release's behaviour, as `local.warmup_rounds=0` does. It never holds for a field
    that a user's class declares. `model` is a component or a `RunConfig`.
    """
    slot = getattr(type(model), "slot", "")
    key = f"{slot}.{name}" if slot else name
    value = vars(model)[name]
    # The settings in `ALWAYS_OMITTED` already existed in release 0.1c. `RunConfig` itself leaves
    # them out of the run ID at their neutral values, even if a user's class declares them.
    if key in ALWAYS_OMITTED:
        return False
    # The additions are the settings in `LATER` and some fields of `RunConfig`: its optional
    # components, such as "privacy", and "overridden", which lists the changes to a benchmark.
    is_addition = key in (*LATER, *OPTIONAL_SLOTS, "overridden")
    if not is_addition:
        return False
    neutral_value = LATER.get(key)  # This is None for those fields of `RunConfig`.
    declarer = next(base for base in type(model).__mro__ if name in own_annotations(base))
    return is_builtin_class(declarer) and bool(value == neutral_value)
