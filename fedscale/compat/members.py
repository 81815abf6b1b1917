"""Members of classes that have another name today: users' parts define them, programs read them."""

from __future__ import annotations

from typing import Any

from fedscale.compat.decorators import PACKAGE, Definition, backward_compatible, warn_once

RENAMED = {
    "Part": {
        "called": "key",
        "fits": "check_labels",
        "home": "not_sent",
        "idle": "ignored_settings",
        "named": "display_name",
        "unused": "unused_slots",
        "weigh": "message_bytes",
    },
    "Backbone": {"suits": "check_data"},
    "Head": {"describes": "from_statistics"},
    "Regime": {"surveys": "needs_survey", "watches": "survey_each_step"},
    "RunConfig": {"idle": "ignored_settings"},
}
"""Class → earlier name → name of today, also of its subclasses."""


class Member:
    """A member of a class of the package, or what a user's subclass has under its earlier name."""

    def __init__(self, owner: type, before: str, now: str) -> None:
        self.owner, self.before, self.now, self.value = owner, before, now, vars(owner)[now]

    def __get__(self, item: Any, kind: type) -> Any:
        value = self.value
        if not is_ours(kind):
            kinds = kind.__mro__
            # A class of the package that asks `super()` means the package's.
            if next(each for each in kinds if self.now in vars(each)) is self.owner:
                users = (vars(each) for each in kinds[: kinds.index(self.owner)])
                value = next((own[self.before] for own in users if self.before in own), value)
        return value.__get__(item, kind) if hasattr(value, "__get__") else value


def is_ours(kind: type) -> bool:
    """Whether a class is the package's."""
    return kind.__module__.partition(".")[0] == PACKAGE


def legacy_members(kind: Definition) -> Definition:
    """Give a class and its later subclasses the earlier names of what they define."""
    lead_on(kind)
    make = vars(kind).get("__pydantic_init_subclass__")

    def made(subclass: Any, **options: Any) -> None:
        if make is not None:
            make.__func__(subclass, **options)
        lead_on(subclass)

    vars_of: Any = kind
    vars_of.__pydantic_init_subclass__ = classmethod(made)
    if hasattr(kind, "slot"):
        vars_of.__getattr__ = backward_compatible("calls.part_attribute")(vars_of.__getattr__)
    return kind


def lead_on(kind: type) -> None:
    """Let both names of a member lead to it; tell a user who defines an earlier one."""
    names = {b: n for each in kind.__mro__ for b, n in RENAMED.get(each.__name__, {}).items()}
    for before, now in names.items():
        if not is_ours(kind):
            if before in vars(kind):
                warn_once(f"{kind.__name__}.{before} is now called {now}")
        elif now in vars(kind):
            setattr(kind, before, vars(kind)[now])
            if now in (variables := vars(kind).get("__class_vars__", set())):
                variables.add(before)  # else pydantic asks subclasses for a type
            setattr(kind, now, Member(kind, before, now))
