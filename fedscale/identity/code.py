"""Normalize a function's bytecode, ignoring comments, line numbers and file paths.

No source file is needed, so this also works in notebooks, for code created by `exec`, and for
functions deserialized in another process.

`normalize_bytecode` is the entry point. Its result goes into the run ID, so that a change to custom
code gives a new run. For `def f(x): return helpers.scale(x, 2)`, the result has the instructions as
text, the constant 2, and `Reference("helpers", ("scale",))`, which tells the caller what else to
hash.
"""

from __future__ import annotations

import dis
import inspect
import linecache
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import pairwise, takewhile
from types import CodeType
from typing import Any, NamedTuple

from fedscale.core.introspection.bytecode import referenced_names
from fedscale.core.introspection.instructions import disassemble, unknown_instruction

NO_OPS = {"CACHE", "EXTENDED_ARG", "NOP", "NOT_TAKEN", "PUSH_NULL", "RESUME"}
"""Instructions without an effect. Whether they appear can depend on line breaks."""
SOURCE_ATTRIBUTES = {"__doc__", "__firstlineno__", "__static_attributes__"}
"""Class attributes that the compiler derives from the source text."""
SIGNATURE_FLAGS = (
    inspect.CO_VARARGS
    | inspect.CO_VARKEYWORDS
    | inspect.CO_GENERATOR
    | inspect.CO_COROUTINE
    | inspect.CO_ASYNC_GENERATOR
)
"""The code flags that affect how a function is called."""
FUTURE = 0x1FF0000
"""The code flags that `from __future__ import …` sets."""
IMPORTS = ("import_module", "__import__")
"""Functions that import the module named by their first argument."""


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


class _Bytecode(NamedTuple):
    """The normalized bytecode of a function and its nested functions."""

    lines: list[str]
    """All instructions as text."""
    constants: list[Any]
    """The constants that they load."""
    bodies: list[list[Instruction]]
    """The instructions of each function."""


_UNCONDITIONAL_JUMPS = {"JUMP_FORWARD", "JUMP_BACKWARD", "JUMP_BACKWARD_NO_INTERRUPT"}
_cache: dict[int, tuple[CodeType, Code]] = {}
"""Normalized code by `id`. Each entry keeps its code object alive, so the `id` is not reused."""


def normalize_bytecode(code: CodeType) -> Code:
    """Return a function's bytecode without line numbers or file paths, for hashing into run IDs."""
    if id(code) not in _cache:
        lines, constants, bodies = _collect_bytecode(_with_assertions(code))
        # Imports are found first, because a nested function may use a name that another one
        # imports.
        imported = {
            name: ref for instructions in bodies for name, ref in _import_statements(instructions)
        }
        reads = dict.fromkeys(
            ref for instructions in bodies for ref in _references(instructions, imported)
        )
        if unknown_instruction(code):
            # An unknown instruction may read any global or imported module that the code names.
            named = map(Reference, referenced_names(code))
            reads |= dict.fromkeys([*named, *imported.values()])
        _cache[id(code)] = code, Code("\n".join(lines), tuple(constants), tuple(reads))
    return _cache[id(code)][1]


def _collect_bytecode(code: CodeType) -> _Bytecode:
    """Return the bytecode of a function, with that of each nested function where it is defined."""
    has_args = bool(code.co_flags & inspect.CO_VARARGS)
    has_kwargs = bool(code.co_flags & inspect.CO_VARKEYWORDS)
    parameter_count = code.co_argcount + code.co_kwonlyargcount + has_args + has_kwargs
    signature = (code.co_argcount, code.co_posonlyargcount, code.co_flags & SIGNATURE_FLAGS)
    lines = [f"code {signature} {code.co_varnames[:parameter_count]}"]
    constants: list[Any] = []
    instructions, exception_table = _disassemble(code)
    bodies = [instructions]
    for opname, value in instructions:
        if isinstance(value, CodeType):
            nested = _collect_bytecode(value)
            lines += [opname, *nested.lines]
            constants += nested.constants
            bodies += nested.bodies
        elif opname in ("LOAD_CONST", "LOAD_SMALL_INT"):
            lines.append("LOAD_CONST")
            constants.append(value)
        else:
            lines.append(f"{opname} {value}")
    lines.append(f"end {exception_table}")
    return _Bytecode(lines, constants, bodies)


def _disassemble(code: CodeType) -> tuple[list[Instruction], list[Any]]:
    """Disassemble a code object into its bytecode instructions and its exception table.

    Jump targets are given as instruction indices rather than byte offsets.
    """
    instructions, index_by_offset = _effective_instructions(code)
    cells = {*code.co_cellvars, *code.co_freevars}
    jumps = {dis.opname[opcode] for opcode in (*dis.hasjrel, *dis.hasjabs)}
    for index, (opname, value) in enumerate(instructions):
        if opname == "LOAD_FAST" and value in cells:  # It loads the cell for a closure.
            instructions[index] = Instruction("LOAD_CLOSURE", value)
        elif opname in jumps:
            instructions[index] = Instruction(opname, index_by_offset.get(value, 0))
    # Line breaks can affect whether the compiler collapses a jump to a jump.
    instructions = [
        _normalize_jump(instruction, instructions) if instruction.name in jumps else instruction
        for instruction in instructions
    ]
    return instructions, _exception_table(code, index_by_offset, len(instructions))


def _effective_instructions(code: CodeType) -> tuple[list[Instruction], dict[int, int]]:
    """Return the instructions without `NO_OPS` and assignments to `SOURCE_ATTRIBUTES`.

    Also return the index in that list for each byte offset. The offset of an omitted instruction
    maps to the next one that is kept.
    """
    raw_instructions = list(disassemble(code))
    skipped = _source_attribute_values(raw_instructions)
    instructions: list[Instruction] = []
    index_by_offset: dict[int, int] = {}
    for position, instruction in enumerate(raw_instructions):
        index_by_offset.setdefault(instruction.offset, len(instructions))
        if instruction.opname in NO_OPS or position in skipped:
            continue
        if _stores_source_attribute(instruction):
            continue
        opname = instruction.opname
        instructions.append(Instruction(opname, instruction.argval))
    return instructions, index_by_offset


def _stores_source_attribute(instruction: dis.Instruction) -> bool:
    return instruction.opname == "STORE_NAME" and instruction.argval in SOURCE_ATTRIBUTES


def _source_attribute_values(instructions: Sequence[dis.Instruction]) -> set[int]:
    """Return the positions of the instructions that load the value of a source attribute."""
    effective = [
        position
        for position, instruction in enumerate(instructions)
        if instruction.opname not in NO_OPS
    ]
    return {
        position
        for position, following in pairwise(effective)
        if _stores_source_attribute(instructions[following])
    }


def _normalize_jump(jump: Instruction, instructions: Sequence[Instruction]) -> Instruction:
    """Normalize a bytecode jump so that equivalent control flow gets the same hash.

    The result points to the final target of any chain of unconditional jumps, and its opcode name
    has no `_FORWARD` or `_BACKWARD`.
    """
    seen: set[int] = set()  # an empty infinite loop jumps to itself
    position = jump.value
    while (
        position not in seen
        and position < len(instructions)
        and instructions[position].name in _UNCONDITIONAL_JUMPS
    ):
        seen.add(position)
        position = instructions[position].value
    return Instruction(jump.name.replace("_FORWARD", "").replace("_BACKWARD", ""), position)


def _exception_table(code: CodeType, index_by_offset: dict[int, int], end: int) -> list[list[int]]:
    """Return the bytecode ranges of a function's `try` blocks and their handlers, for hashing.

    Each range is [start, stop, *handler] in instruction indices, and `end` is the number of
    instructions. Adjacent ranges with the same handler are merged.
    """
    merged: list[list[int]] = []
    for entry in getattr(dis.Bytecode(code), "exception_entries", ()):
        start = index_by_offset.get(entry.start, end)
        stop = index_by_offset.get(entry.end, end)
        handler = [index_by_offset.get(entry.target, end), entry.depth, entry.lasti]
        # Extend the last range if it stops where this one starts, and has the same handler.
        if merged and merged[-1][1] == start and merged[-1][2:] == handler:
            merged[-1][1] = stop
        elif start < stop:  # A range is empty if all its instructions were omitted.
            merged.append([start, stop, *handler])
    return merged


def _import_statements(instructions: Sequence[Instruction]) -> Iterator[tuple[str, Reference]]:
    """Find the import statements in a function's instructions.

    For each one, yield the local variable that it assigns and a reference to what it imports.
    """
    for index, (name, module) in enumerate(instructions):
        if name != "IMPORT_NAME":
            continue
        # IMPORT_NAME follows two constants: the number of leading dots and the imported names.
        level = instructions[index - 2].value
        imported_names = instructions[index - 1].value
        following = instructions[index + 1 :]
        # `from a import b, c` continues with an IMPORT_FROM and a STORE for each name, whereas
        # `import a.b` has no names.
        if imported_names:
            for position, (opname, value) in enumerate(following):
                if opname == "IMPORT_FROM":
                    variable = following[position + 1].value
                    yield variable, Reference(module, (value,), level)
                elif not opname.startswith("STORE_"):
                    break
        else:
            has_alias = following[0].name == "IMPORT_FROM"  # import a.b as c
            stored = next((value for opname, value in following if opname.startswith("STORE_")), "")
            yield stored, Reference(module, (), level, top=not has_alias)


def _references(
    instructions: Sequence[Instruction], imported: dict[str, Reference]
) -> Iterator[Reference]:
    """Yield the globals and imported modules that a function loads, with the attributes accessed.

    `imported` maps the variables that import statements assign to what they import.
    """
    for index, (opname, value) in enumerate(instructions):
        if opname in ("LOAD_GLOBAL", "LOAD_NAME"):
            root = imported.get(value) or Reference(value)
        elif value in imported and opname.startswith(("LOAD_FAST", "LOAD_DEREF")):
            root = imported[value]
        else:
            continue
        # In `a.b.c`, the load of `a` is followed by one LOAD_ATTR each for `b` and `c`.
        following = instructions[index + 1 :]
        accesses = takewhile(lambda instruction: instruction.name == "LOAD_ATTR", following)
        attribute_names = [access.value for access in accesses]
        yield root._replace(attributes=(*root.attributes, *attribute_names))

        # A call such as `importlib.import_module(".helpers")` is a reference to that module.
        last_name = attribute_names[-1] if attribute_names else value
        if last_name in IMPORTS and len(following) > len(attribute_names):
            argument = following[len(attribute_names)]
            if argument.name == "LOAD_CONST" and isinstance(argument.value, str):
                module = argument.value.lstrip(".")
                leading_dots = len(argument.value) - len(module)
                yield Reference(module, level=leading_dots)


def _with_assertions(code: CodeType) -> CodeType:
    """Recompile code with the assertions that `python -O` removed, if its source is available."""
    if not sys.flags.optimize:
        return code
    source = "".join(linecache.getlines(code.co_filename))
    position = (code.co_name, code.co_firstlineno)
    future = code.co_flags & FUTURE
    optimized = compile_file(source, code.co_filename, future, sys.flags.optimize).get(position)
    if optimized != code:  # the file was edited after it was imported
        return code
    return compile_file(source, code.co_filename, future, optimize=0).get(position, code)


@lru_cache(maxsize=64)
def compile_file(
    source: str, file: str, future: int, optimize: int
) -> dict[tuple[str, int], CodeType]:
    """Compile a file, and return all its code objects by name and first line."""
    try:
        pending = [compile(source, file, "exec", future, dont_inherit=True, optimize=optimize)]
    except SyntaxError, ValueError:
        return {}
    codes = {}
    while pending:
        code = pending.pop()
        codes[code.co_name, code.co_firstlineno] = code
        pending += [constant for constant in code.co_consts if isinstance(constant, CodeType)]
    return codes
