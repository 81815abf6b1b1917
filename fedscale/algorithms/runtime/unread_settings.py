"""Find the settings of an `Algorithm` that have no effect, by inspecting its bytecode.

For example, a user may set `algorithm.mu=0.1` although no method of the class reads `self.mu`.
"""

from __future__ import annotations

import inspect
from itertools import pairwise
from types import CodeType
from typing import Any

from fedscale.algorithms.runtime.attribute_watcher import INTERNAL
from fedscale.algorithms.runtime.declarations import own_classes
from fedscale.core.introspection.bytecode import code_objects
from fedscale.core.introspection.instructions import disassemble, unknown_instruction
from fedscale.core.part import Part

_INDIRECT_READS = {"algorithm", "model_dump", "model_copy", "dict", "flat", "__dict__"}
"""Names through which a method can read any setting without naming it.

Examples are `self.model_dump()`, `client.config.algorithm`, which holds the algorithm's settings,
and `client.config.flat()`, which returns all settings of the run.
"""


def unread_settings(algorithm: Part) -> list[str]:
    """Return the changed settings that an algorithm's methods certainly never read.

    The result is empty if a method passes `self` on, or may read it in another indirect way.
    """
    classes = own_classes(type(algorithm))
    # `code_objects` yields the compiled code of a class's methods. Pydantic's generated `__hash__`
    # is skipped, because it reads all settings.
    codes = [code for cls in classes for code in code_objects(cls, skip="__hash__")]
    names = {name for code in codes for name in code.co_names}  # the attributes and globals used
    names.add("exchanges")  # The engine reads this setting, to repeat the hooks within a round.
    unread = [
        name
        for name, field in type(algorithm).model_fields.items()
        if name not in names and vars(algorithm)[name] != field.default
    ]
    if not unread:
        return []
    may_read_indirectly = (
        names & _INDIRECT_READS
        or any(_has_opaque_member(cls) for cls in classes)
        or any(_passes_self_on(code) or unknown_instruction(code) for code in codes)
    )
    return [] if may_read_indirectly else unread


def _has_opaque_member(cls: type) -> bool:
    """Return whether a class has a descriptor, such as a property, that is not a plain method."""
    for name, member in vars(cls).items():
        is_descriptor = not name.startswith(INTERNAL) and hasattr(member, "__get__")
        if is_descriptor and not _is_plain_method(member):
            return True
    return False


def _passes_self_on(code: CodeType) -> bool:
    """Return whether a function uses `self` other than to access one of its attributes."""
    # In bytecode, `self.x` loads `self` and then looks up an attribute; `f(self)` has no lookup.
    for first, second in pairwise(disassemble(code)):
        loads_self = first.opname.startswith(("LOAD_FAST", "LOAD_DEREF")) and first.argval == "self"
        is_access = second.opname.endswith(("_ATTR", "_METHOD"))
        if loads_self and not is_access:
            return True
    return False


def _is_plain_method(member: Any) -> bool:
    """Return whether a class member is a function whose first argument is called `self`."""
    if not inspect.isfunction(member):
        return False
    variables = inspect.unwrap(member).__code__.co_varnames
    return variables[:1] == ("self",)
