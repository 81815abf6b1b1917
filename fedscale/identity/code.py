"""Normalize a function's bytecode, ignoring comments, line numbers and file paths.

No source file is needed, so this also works in notebooks, for code created by `exec`, and for
functions deserialized in another process.
"""

from __future__ import annotations

import dis
import linecache
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import pairwise, takewhile
from types import CodeType
from typing import Any, NamedTuple

NO_OPS = {"CACHE", "EXTENDED_ARG", "NOP", "NOT_TAKEN", "PRECALL", "PUSH_NULL", "RESUME"}
"""Instructions without an effect. Whether they appear can depend on line breaks."""
EQUIVALENT_OPCODES = {"LOAD_METHOD": "LOAD_ATTR", "CALL_METHOD": "CALL_FUNCTION"}
"""Equivalent instructions. The compiler picks one depending on where a module was imported."""
SOURCE_ATTRIBUTES = {"__doc__", "__firstlineno__", "__static_attributes__"}
"""Class attributes that the compiler derives from the source text."""
SIGNATURE_FLAGS = 0x2AC  # *args, **kwargs, a generator, a coroutine, an asynchronous generator
FUTURE = 0x1FF0000  # from __future__ import …
IMPORTS = ("import_module", "__import__")


class Reference(NamedTuple):
    """A reference from a function to a global variable or an imported module."""

    name: str
    """Name of the global variable or module."""
    attributes: tuple[str, ...] = ()
    """The chain of attributes accessed on it. Empty if the object itself is used."""
    level: int = -1
    """Number of leading dots of an import, or -1 for a global variable."""
    top: bool = False
    """Whether the statement binds the top-level package, as `import a.b` binds `a`."""


@dataclass(frozen=True)
class Code:
    """A function's bytecode without line numbers or file paths, for hashing into run IDs.

    Attributes:
        text: the instructions, one per line.
        constants: the constants they load, in order.
        reads: the distinct globals and imports they use, in order.
    """

    text: str
    constants: tuple[Any, ...]
    reads: tuple[Reference, ...]


class Instruction(NamedTuple):
    """One bytecode instruction and its argument."""

    name: str
    value: Any


_UNCONDITIONAL_JUMPS = {
    "JUMP_FORWARD",
    "JUMP_BACKWARD",
    "JUMP_ABSOLUTE",
    "JUMP_BACKWARD_NO_INTERRUPT",
}
_cache: dict[int, tuple[CodeType, Code]] = {}


def normalize_bytecode(code: CodeType) -> Code:
    """Return a function's bytecode without line numbers or file paths, for hashing into run IDs."""
    if id(code) not in _cache:
        lines: list[str] = []
        constants: list[Any] = []
        bodies: list[list[Instruction]] = []
        _add(_with_assertions(code), lines, constants, bodies)
        bound = {name: read for steps in bodies for name, read in _imported(steps)}
        reads = dict.fromkeys(read for steps in bodies for read in _reads(steps, bound))
        _cache[id(code)] = code, Code("\n".join(lines), tuple(constants), tuple(reads))
    return _cache[id(code)][1]


def _add(
    code: CodeType, lines: list[str], constants: list[Any], bodies: list[list[Instruction]]
) -> None:
    """Collect the bytecode of a function and its nested functions for hashing.

    Append the instructions as text to `lines`, the constants that they load to `constants`, and
    each function's instruction list to `bodies`.
    """
    count = code.co_argcount + code.co_kwonlyargcount + bin(code.co_flags & 0x0C).count("1")
    shape = code.co_argcount, code.co_posonlyargcount, code.co_flags & SIGNATURE_FLAGS
    lines.append(f"code {shape} {code.co_varnames[:count]}")
    steps, tries = _steps(code)
    bodies.append(steps)
    for name, value in steps:
        if isinstance(value, CodeType):
            lines.append(name)
            _add(value, lines, constants, bodies)
        elif name in ("LOAD_CONST", "RETURN_CONST", "LOAD_SMALL_INT", "KW_NAMES"):
            lines.append("LOAD_CONST" if name == "LOAD_SMALL_INT" else name)
            constants.append(value)
        else:
            lines.append(f"{name} {value}")
    lines.append(f"end {tries}")


def _steps(code: CodeType) -> tuple[list[Instruction], list[Any]]:
    """Disassemble a code object into its bytecode instructions and its exception table.

    Jump targets are given as instruction indices rather than byte offsets.
    """
    instructions = list(dis.get_instructions(code))
    kept = [i for i, each in enumerate(instructions) if each.opname not in NO_OPS]
    skipped = {
        i
        for i, after in pairwise(kept)
        if instructions[after].opname == "STORE_NAME"
        and instructions[after].argval in SOURCE_ATTRIBUTES
    }
    steps: list[Instruction] = []
    numbers: dict[int, int] = {}
    for number, each in enumerate(instructions):
        numbers[each.offset] = len(steps)
        name, value = EQUIVALENT_OPCODES.get(each.opname, each.opname), each.argval
        if (
            name in NO_OPS
            or number in skipped
            or (name == "STORE_NAME" and value in SOURCE_ATTRIBUTES)
        ):
            continue
        if isinstance(value, tuple) and name.count("_FAST") == 2:  # a fused instruction pair
            half = name.index("_FAST") + len("_FAST")
            steps += [Instruction(name[:half], value[0]), Instruction(name[half + 1 :], value[1])]
        else:
            steps.append(Instruction(name, value))
    cells = {*code.co_cellvars, *code.co_freevars}
    steps = [
        Instruction("LOAD_CLOSURE", value)
        if name == "LOAD_FAST" and value in cells
        else Instruction(name, value)
        for name, value in steps
    ]
    jumps = {dis.opname[number] for number in (*dis.hasjrel, *dis.hasjabs)}
    steps = [
        Instruction(n, numbers.get(value, 0)) if n in jumps else Instruction(n, value)
        for n, value in steps
    ]
    # Line breaks also affect whether the compiler collapses a jump to a jump.
    steps = [_jump(step, steps) if step.name in jumps else step for step in steps]
    return steps, _exception_table(code, numbers, len(steps))


def _jump(step: Instruction, steps: Sequence[Instruction]) -> Instruction:
    """Normalize a bytecode jump so that equivalent control flow gets the same hash.

    The result points to the final target of any chain of unconditional jumps, and its opcode name
    has no `_FORWARD` or `_BACKWARD`.
    """
    seen, position = set[int](), step.value
    while (
        position not in seen
        and position < len(steps)
        and steps[position].name in _UNCONDITIONAL_JUMPS
    ):
        seen.add(position)
        position = steps[position].value
    return Instruction(step.name.replace("_FORWARD", "").replace("_BACKWARD", ""), position)


def _exception_table(code: CodeType, numbers: dict[int, int], end: int) -> list[Any]:
    """Return the bytecode ranges of a function's `try` blocks and their handlers, for hashing.

    `numbers` maps byte offsets to instruction indices. Adjacent ranges with the same handler are
    merged. The result is empty before Python 3.11.
    """
    merged: list[list[Any]] = []
    for each in getattr(dis.Bytecode(code), "exception_entries", ()):
        start, stop = numbers.get(each.start, end), numbers.get(each.end, end)
        where = [numbers.get(each.target, end), each.depth, each.lasti]
        if merged and merged[-1][1] == start and merged[-1][2:] == where:
            merged[-1][1] = stop
        elif start < stop:
            merged.append([start, stop, *where])
    return merged


def _imported(steps: Sequence[Instruction]) -> Iterator[tuple[str, Reference]]:
    """Find the import statements in a function's bytecode instructions (`steps`).

    For each one, yield the local variable that it assigns and a reference to what it imports.
    """
    for number, (name, module) in enumerate(steps):
        if name != "IMPORT_NAME":
            continue
        level, names = steps[number - 2].value, steps[number - 1].value
        rest = steps[number + 1 :]
        if names:
            for position, (kind, value) in enumerate(rest):
                if kind == "IMPORT_FROM":
                    yield rest[position + 1].value, Reference(module, (value,), level)
                elif not kind.startswith("STORE_"):
                    break
        else:
            alias = rest[0].name == "IMPORT_FROM"  # import a.b as c
            stored = next((value for kind, value in rest if kind.startswith("STORE_")), "")
            yield stored, Reference(module, (), level, top=not alias)


def _reads(steps: Sequence[Instruction], bound: dict[str, Reference]) -> Iterator[Reference]:
    for number, (name, value) in enumerate(steps):
        if name in ("LOAD_GLOBAL", "LOAD_NAME"):
            start = bound.get(value) or Reference(value)
        elif value in bound and name.startswith(("LOAD_FAST", "LOAD_DEREF")):
            start = bound[value]
        else:
            continue
        rest = steps[number + 1 :]
        chain = [each.value for each in takewhile(lambda s: s.name == "LOAD_ATTR", rest)]
        yield start._replace(attributes=(*start.attributes, *chain))
        following = rest[len(chain)] if len(rest) > len(chain) else Instruction("", None)
        named = following.value if following.name == "LOAD_CONST" else None
        if [value, *chain][-1] in IMPORTS and isinstance(named, str):
            module = named.lstrip(".")
            yield Reference(module, (), len(named) - len(module))


def _with_assertions(code: CodeType) -> CodeType:
    """Recompile code with the assertions that `python -O` removed, if its source is available."""
    if not sys.flags.optimize:
        return code
    source = "".join(linecache.getlines(code.co_filename))
    position, future = (code.co_name, code.co_firstlineno), code.co_flags & FUTURE
    same, whole = (
        _compiled(source, code.co_filename, future, level).get(position)
        for level in (sys.flags.optimize, 0)
    )
    return whole if whole and same == code else code  # a mismatch means the file was edited


@lru_cache(maxsize=64)
def _compiled(
    source: str, file: str, future: int, optimize: int
) -> dict[tuple[str, int], CodeType]:
    try:
        pending = [compile(source, file, "exec", future, dont_inherit=True, optimize=optimize)]
    except (SyntaxError, ValueError):
        return {}
    codes = {}
    while pending:
        code = pending.pop()
        codes[code.co_name, code.co_firstlineno] = code
        pending += [each for each in code.co_consts if isinstance(each, CodeType)]
    return codes
