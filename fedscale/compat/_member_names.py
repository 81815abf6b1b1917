"""The earlier names of members and arguments, and the code that keeps them working.

Built-in classes define only the current names, but a custom class may call or override either name.
For example, the method `check_labels` of `Part`, the base class of all components, was once `fits`.

`link_builtin_component` makes both names work on a built-in component. It adds `fits` as an alias,
and replaces `check_labels` by a `RenamedMember`, which returns a subclass's `fits` if there is one.
`with_earlier_names` adds aliases to a dataclass.
"""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from fedscale.compat.decorators import Definition, package_of

EARLIER_NAMES = {
    "Part": {
        "check_labels": "fits",
        "display_name": "named",
        "eval_parameters": "deploy",
        "finalize": "serve",
        "ignored_settings": "idle",
        "key": "called",
        "message_bytes": "weigh",
        "not_sent": "home",
        "unused_slots": "unused",
    },
    "Backbone": {"check_data": "suits", "images_only": "pictures"},
    "Clients": {"client_stats": "facts", "log": "note", "participation_weight": "share"},
    "Data": {"dataset_metadata": "facts", "split": "share"},
    "Fit": {"effective_steps": "reach", "mean_gradient": "slope"},
    "Head": {"feature_statistics": "describe", "from_statistics": "describes"},
    "Near": {"sender_indices": "heard"},
    "Optimizer": {"effective_steps": "reach"},
    "Regime": {
        "collect_client_stats": "survey",
        "needs_survey": "surveys",
        "survey_each_step": "watches",
    },
    "Run": {"client_stats": "facts"},
    "RunConfig": {"ignored_settings": "idle"},
    "Task": {"target_type": "takes"},
}
"""For each class and its subclasses: a member's current name → its earlier name."""

UNRESERVED = {
    name: EARLIER_NAMES[owner][name]
    for owner, name in (
        ("Part", "eval_parameters"),
        ("Part", "finalize"),
        ("Data", "split"),
        ("Head", "feature_statistics"),
        ("Optimizer", "effective_steps"),
        ("Regime", "collect_client_stats"),
        ("Task", "target_type"),
    )
}
"""The hooks that the engine still calls by their earlier names, as current name → earlier name.

A hook is a component's method that the engine calls. The hook `Data.share`, for example, is now
named `split`. But an older custom class may already have an unrelated field or helper named
`split`, which the engine must not call. The current name thus cannot be reserved for the hook, and
the engine keeps calling `share`.

A newer custom class can still override the hook as `split`. When such a class is created,
`compat.members` copies its `split` to `share`, where the engine finds it.

The engine calls all other renamed hooks by their current names, and only the earlier names of those
other hooks are deprecated.
"""

EARLIER_ARGUMENTS = {"clients": "me", "client_stats": "facts", "neighbourhood": "near"}
"""The current name of a hook's argument → its earlier name."""

TARGET_TYPES = {"classes": "multiclass", "numbers": "continuous", "several": "multilabel"}
"""The earlier value of `Task.target_type` → its current value.

This is the only member whose values were renamed together with its name: `takes = "classes"` has
become `target_type = "multiclass"`. Datasets still store the earlier values.
"""


def lookup_name(hook: str) -> str:
    """Return the name under which the engine looks up a hook, given the hook's current name.

    For example, "split" gives "share", and a name that is not in `UNRESERVED` is returned as it is.
    The engine also derives the seed of the hook's random numbers from the result, so that the hooks
    in `UNRESERVED` draw the same numbers as under their earlier names.
    """
    return UNRESERVED.get(hook, hook)


def earlier_names(cls: type) -> Iterator[tuple[str, str]]:
    """Yield (current name, earlier name) for the renamed members of a class."""
    for base in cls.__mro__:
        if base.__module__.startswith("fedscale."):
            yield from EARLIER_NAMES.get(base.__name__, {}).items()


def earlier_value(member: Any) -> Any:
    """Return the earlier spelling of a value of `target_type`; other values are unchanged."""
    earlier_types = {current: earlier for earlier, current in TARGET_TYPES.items()}
    return earlier_types.get(member, member) if isinstance(member, str) else member


def bind(member: Any, instance: Any, cls: type) -> Any:
    """Return a class attribute as `instance` sees it; for example, a function becomes a method."""
    return member.__get__(instance, cls) if hasattr(member, "__get__") else member


class RenamedMember:
    """Descriptor for a member of a built-in component that a subclass may override by either name.

    It is stored under the current name. If a custom subclass of `Part` defines `fits`, for example,
    reading `check_labels` returns that method instead of the built-in one.

    Attributes:
        owner: the built-in class that defines the member.
        name, earlier: the member's current and earlier name.
        value: the owner's own definition of the member.
    """

    def __init__(self, owner: type, name: str, earlier: str) -> None:
        self.owner = owner
        self.name = name
        self.earlier = earlier
        self.value = vars(owner)[name]

    def __get__(self, instance: Any, cls: Any) -> Any:
        # An unreserved name, such as `split`, must stay free for the fields of custom classes.
        # Components are pydantic models, and pydantic objects to a new field if it can read an
        # attribute of that name from a base class. The attribute is therefore hidden from pydantic.
        if self.name in UNRESERVED:
            reading_package = package_of(sys._getframe(1))  # Frame 1 is the code that reads it.
            if reading_package == "pydantic":
                raise AttributeError(self.name)

        # `subclasses` has the classes from `cls` up to, but not including, the built-in owner. With
        # `class A(Part)`, `class B(A)` and `class C(B)`, it is (C, B, A) for an instance of C.
        subclasses = cls.__mro__[: cls.__mro__.index(self.owner)]

        # The search starts with the built-in definition, and visits A, B and C in that order. Each
        # override of the earlier name replaces the result, so that the most derived one wins.
        member = self.value
        for subclass in reversed(subclasses):
            # Suppose that B defines the current name, `check_labels`. Python finds that method
            # before this descriptor, so the present call must come from `super().check_labels()`
            # in B. That call must get what B inherits, such as `A.fits`, and never `C.fits`.
            defines_current_name = self.name in vars(subclass)
            if defines_current_name:
                break
            # A pydantic field with the earlier name is a setting, not an override.
            is_override = self.earlier in vars(subclass) and self.earlier not in cls.model_fields
            if is_override:
                member = vars(subclass)[self.earlier]

        # A subclass may have set `takes = "classes"`, with the earlier name and the earlier value.
        # Reading the current name, `target_type`, must give the current value, "multiclass".
        if self.name == "target_type" and isinstance(member, str):
            return TARGET_TYPES.get(member, member)
        return bind(member, instance, cls)


def link_builtin_component(cls: type) -> None:
    """Add the earlier names of the members and arguments that a built-in component defines."""
    for name, member in list(vars(cls).items()):
        is_public_method = inspect.isfunction(member) and not name.startswith("_")
        if is_public_method:
            setattr(cls, name, _with_earlier_keywords(member, EARLIER_ARGUMENTS))
    for name, earlier in earlier_names(cls):
        if name in vars(cls):  # An inherited member is linked in the class that defines it.
            _link_member(cls, name, earlier)


def _link_member(cls: type, name: str, earlier: str) -> None:
    """Let subclasses of `cls` read and override its member `name` under the name `earlier` too."""
    # The earlier name becomes an alias of the built-in definition.
    member = vars(cls)[name]
    if name == "target_type":
        # Code that reads the earlier name, `takes`, expects an earlier value, such as "classes".
        setattr(cls, earlier, earlier_value(member))
    else:
        setattr(cls, earlier, member)
    # pydantic lists a class's `ClassVar` attributes in this set. Unless the alias is listed too,
    # pydantic rejects a subclass that assigns a value to it without a type annotation.
    class_vars = vars(cls).get("__class_vars__", set())
    if name in class_vars:
        class_vars.add(earlier)
    # The current name becomes a descriptor that finds overrides of the alias.
    setattr(cls, name, RenamedMember(cls, name, earlier))


def with_earlier_names(cls: Definition) -> Definition:
    """Decorate a dataclass so that it also has the earlier names of its members and arguments."""
    # `Definition` is a type variable, for which mypy would not allow replacing `__init__`.
    untyped: Any = cls
    earlier_name_of = dict(earlier_names(untyped))
    for name, earlier in earlier_name_of.items():
        member = vars(untyped).get(name)
        # A method simply gets a second name, whereas a field needs a property that forwards to it.
        alias = member if inspect.isfunction(member) else _forwarding_property(name)
        setattr(untyped, earlier, alias)
    untyped.__init__ = _with_earlier_keywords(untyped.__init__, earlier_name_of)
    return cls


def _forwarding_property(name: str) -> property:
    """Return a property that reads and writes the attribute `name`."""
    return property(
        lambda self: getattr(self, name), lambda self, value: setattr(self, name, value)
    )


def _with_earlier_keywords(function: Any, earlier_name_of: Mapping[str, str]) -> Callable[..., Any]:
    """Wrap a function so that it accepts the earlier names of its arguments, if it has any."""
    # A code object lists the names of the function's arguments before those of its other locals.
    arguments = function.__code__.co_varnames[: function.__code__.co_argcount]
    current_name_of = {earlier_name_of[name]: name for name in arguments if name in earlier_name_of}
    if not current_name_of:
        return function

    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        for earlier in current_name_of.keys() & kwargs.keys():
            kwargs[current_name_of[earlier]] = kwargs.pop(earlier)
        return function(*args, **kwargs)

    # The signature shows only the current names, so the compatibility tests read this attribute.
    vars(call)["_earlier_keywords"] = {name: earlier for earlier, name in current_name_of.items()}
    return call
