"""Find the buffers and frozen parameters that a model's code may change in training.

A trial step misses a buffer that changes only after a warm-up or for certain data, so the bytecode
of the methods and hooks that training can reach is searched for writes.

For example, `self.count += 1`, `self.mean.mul_(0.9)` and `self.queue[i] = x` write to `count`,
`mean` and `queue`. The search goes by attribute name: `_written_names` finds the functions,
`_writes` the attributes that each one loads or stores, and `_is_modified` what happens to a loaded
attribute.
"""

from __future__ import annotations

import dis
from collections import defaultdict
from collections.abc import Iterator
from functools import lru_cache
from types import CodeType, FunctionType

from torch import nn

from fedscale._bytecode import referenced_names
from fedscale.models._state import reachable

_ENTRY_POINTS = "__call__", "forward", "loss", "train"
"""The methods of a model that training calls."""
_VIEWS = {"data", "T", "mT", "detach", "view", "flatten", "narrow", "squeeze", "unsqueeze"}
"""The attributes and methods of a tensor whose results may share its memory."""
_READS = {"requires_grad_"}
"""The methods that are named like in-place operations, but leave the values unchanged."""
_ATTRIBUTE_LOADS = "LOAD_ATTR", "LOAD_METHOD"
"""The instructions that read an attribute or a method of the object on top of the stack."""
_PUSHES = "LOAD_FAST", "LOAD_CONST", "LOAD_GLOBAL", "LOAD_DEREF", "PUSH_NULL", "DUP_TOP", "COPY"
"""Prefixes of the instructions that only add to the interpreter's stack."""
_INDICES_OF_STORE = {"STORE_SUBSCR": 1, "STORE_SLICE": 2}
"""The instructions for `value[i] = x` and `value[i:j] = x`, with their numbers of indices."""


def written_tensors(root: nn.Module) -> Iterator[str]:
    """Yield the paths of the buffers and frozen parameters that the model may write to."""
    written_by_class, written_anywhere = _written_names(root)
    for path, layer in root.named_modules():
        # A write on `self` applies only to layers of that class. Other writes may be to any layer.
        written = set(written_anywhere)
        for kind in type(layer).__mro__:
            written |= written_by_class[kind]
        written = _correct_weight_and_bias(layer, written)
        frozen = {
            name: value
            for name, value in layer._parameters.items()
            if value is not None and not value.requires_grad
        }
        for name, value in (layer._buffers | frozen).items():
            if name in written and value is not None:
                yield f"{path}.{name}".lstrip(".")


def _correct_weight_and_bias(layer: nn.Module, written: set[str]) -> set[str]:
    """Return the names in `written`, with special rules for the layer's "weight" and "bias".

    Most layers have these two attributes, so a single write such as `self.fc.weight.mul_(2)` would
    mark the weights of all layers. The two names are therefore ignored, except in a layer with a
    `max_norm`, which indicates that the layer rescales its weight.
    """
    if not getattr(layer, "max_norm", None):
        return written - {"weight", "bias"}
    if isinstance(layer, nn.Embedding | nn.EmbeddingBag):
        # PyTorch's own code rescales this weight, and the search does not cover that code.
        return written | {"weight"}
    return written


def _custom_methods(root: nn.Module) -> dict[str, list[tuple[type, FunctionType]]]:
    """Return (class, function) for the methods of a model's custom classes, by method name."""
    kinds = {kind for layer in root.modules() for kind in type(layer).__mro__ if _is_custom(kind)}
    methods = defaultdict(list)
    for kind in kinds:
        for name, value in vars(kind).items():
            # Unwrap static methods, class methods and properties.
            function = getattr(value, "__func__", None) or getattr(value, "fget", value)
            if isinstance(function, FunctionType) and name != "__init__":
                methods[name].append((kind, function))
    return methods


def _written_names(root: nn.Module) -> tuple[dict[type, set[str]], set[str]]:
    """Return the names of the attributes that the model's code writes, in two groups.

    The first has the writes such as `self.count += 1`, by the class of the method that makes them.
    The second has the writes to other objects, such as `module.count += 1` in a hook.
    """
    methods = _custom_methods(root)
    # Start from the entry points and from stored functions, such as hooks. Then follow every name
    # that they mention to the methods and global functions of that name.
    pending: list[tuple[type | None, FunctionType]] = []  # (a method's class or None, function)
    for name in _ENTRY_POINTS:
        pending += methods[name]
    # `reachable` returns the objects that the model refers to, directly or indirectly, by ID.
    pending += [(None, item) for item in reachable(root).values() if isinstance(item, FunctionType)]
    by_class: dict[type, set[str]] = defaultdict(set)
    anywhere: set[str] = set()
    seen: set[FunctionType] = set()
    while pending:
        owner, function = pending.pop()
        function = getattr(function, "__wrapped__", function)  # This removes a decorator.
        if function in seen:
            continue
        if not isinstance(function, FunctionType) or not _is_custom(function):
            continue
        seen.add(function)
        for name, on_self in _writes(function.__code__):
            if owner and on_self:
                by_class[owner].add(name)
            else:
                anywhere.add(name)
        # These are the names of all globals and attributes that the function uses.
        for name in referenced_names(function.__code__):
            pending += methods[name]
            helper = function.__globals__.get(name)
            if isinstance(helper, FunctionType):
                pending.append((None, helper))
    return by_class, anywhere


def _is_custom(code: type | FunctionType) -> bool:
    """Return whether a class or function is defined outside `builtins`, fedscale and PyTorch."""
    package = (code.__module__ or "").partition(".")[0]
    return package not in ("builtins", "fedscale", "torch")


@lru_cache(maxsize=1024)
def _writes(code: CodeType) -> frozenset[tuple[str, bool]]:
    """Return (name, on_self) for each attribute that `code` assigns or changes in place.

    For example, `self.count += 1` gives ("count", True), and `layer.count = 0` ("count", False).
    """
    instructions = [
        instruction
        for instruction in dis.get_instructions(code)
        if instruction.opname != "EXTENDED_ARG"
    ]
    found: set[tuple[str, bool]] = set()
    # A call such as `F.batch_norm(x, self.running_mean, …, self.training)` updates the statistics
    # that it is given, although the bytecode only reads them.
    calls_batch_norm = "batch_norm" in code.co_names and "training" in code.co_names
    for index, instruction in enumerate(instructions):
        if instruction.opname == "LOAD_ATTR":
            is_statistic = instruction.argval in ("running_mean", "running_var")
            is_written = (calls_batch_norm and is_statistic) or _is_modified(instructions, index)
        else:
            is_written = instruction.opname == "STORE_ATTR"
        if is_written:
            # The previous instruction loads the object that has the attribute.
            on_self = _loaded(instructions[index - 1]) == "self"
            found.add((instruction.argval, on_self))
    for constant in code.co_consts:
        if isinstance(constant, CodeType):  # A nested function
            found |= _writes(constant)
    return frozenset(found)


def _loaded(instruction: dis.Instruction) -> str | None:
    """Return the local variable that an instruction leaves on top of the stack, if any."""
    if "LOAD_FAST" not in instruction.opname and instruction.opname != "LOAD_DEREF":
        return None
    if isinstance(instruction.argval, tuple):  # From Python 3.13, it may handle two variables.
        return instruction.argval[-1]
    return instruction.argval


def _is_in_place(method: str) -> bool:
    """Return whether a tensor method, such as `add_`, changes the tensor's values."""
    return method.endswith("_") and method[-2] != "_" and method not in _READS


def _is_modified(instructions: list[dis.Instruction], start: int) -> bool:
    """Follow the value that instruction `start` loads; return whether it is changed in place.

    Python's instructions take their operands from a stack. The loop counts the entries that lie
    above the value, until an instruction uses the value. For `self.queue[i] = x`, it starts after
    `LOAD_ATTR queue`:

        LOAD_FAST i     one entry, the index, now lies above the value
        STORE_SUBSCR    writes to the entry below the index, which is the value: True

    A write to a view also changes the value. If a view replaces the value on the stack, the loop
    therefore goes on with the view. For `self.queue.view(-1).zero_()`, it sees:

        LOAD_METHOD view    replaces the value by two entries, so the count is 1
        LOAD_CONST -1       pushes the argument, so the count is 2
        CALL                replaces all three entries by the view, so the count is 0
        LOAD_METHOD zero_   is an in-place method of the view: True
    """
    above = 0  # The number of stack entries on top of the value
    for index in range(start + 1, len(instructions)):
        instruction = instructions[index]
        opname = instruction.opname

        if above == 0:
            if _is_view_in_attribute_chain(instructions, index):  # value.data.add_(x)
                continue
            if opname in _ATTRIBUTE_LOADS and instruction.argval not in _VIEWS:  # value.add_(x)
                return _is_in_place(instruction.argval)
            if opname.startswith("STORE_FAST"):  # alias = value
                return _alias_is_modified(instructions, index)
        if above == 1 and _is_augmented_assignment(instruction):  # value += x
            return True

        # A store writes to the value if nothing but the store's indices lies above it. In
        # `table[i] = value`, both `table` and `i` lie above the value, so it is only read.
        if opname in _INDICES_OF_STORE:
            return _entries_above_at_store(instructions, index, above) == _INDICES_OF_STORE[opname]
        if opname == "STORE_ATTR" and _entries_above_at_store(instructions, index, above) == 0:
            return bool(instruction.argval == "data")  # value.data = x

        # The stack effect is the number of entries that an instruction pushes minus those it pops.
        above += dis.stack_effect(instruction.opcode, instruction.arg, jump=False)
        if _has_consumed_value(opname, above):
            return False
    return False


def _is_view_in_attribute_chain(instructions: list[dis.Instruction], index: int) -> bool:
    """Return whether instruction `index` loads a view whose attribute the next one accesses.

    An example is `.data` in `value.data.add_(x)`, where the view simply takes the value's place.
    """
    instruction = instructions[index]
    loads_view = instruction.opname in _ATTRIBUTE_LOADS and instruction.argval in _VIEWS
    return loads_view and instructions[index + 1].opname in (*_ATTRIBUTE_LOADS, "STORE_ATTR")


def _entries_above_at_store(instructions: list[dis.Instruction], store: int, counted: int) -> int:
    """Return how many entries lie above the value at instruction `store`, given the count so far.

    The count is one too high in `value[i] += x`. Python computes the sum on top of the stack, and
    then moves it below the value with a SWAP or ROT instruction, which leaves the count unchanged:

        before the move:  value, i, sum
        after the move:   sum, value, i
    """
    follows_move = instructions[store - 1].opname.startswith(("SWAP", "ROT_"))
    return counted - 1 if follows_move else counted


def _has_consumed_value(opname: str, above: int) -> bool:
    """Return whether neither the value nor a view of it is left on the stack after an instruction.

    `above` is the number of entries that then lie above the value's place.
    """
    if above > 0:  # The instruction has worked on the entries above the value.
        return False
    if above < 0:  # The instruction has popped the value.
        return True
    # The value's place is now the top of the stack. An instruction that only pushes does not use
    # the value. Neither does PRECALL, which only prepares the CALL after it in Python 3.11.
    if opname == "PRECALL" or opname.startswith(_PUSHES):
        return False
    # Any other instruction has put its result in that place. The result of indexing, of an
    # attribute or of a call may be a view, whereas a result such as `value + x` is a new tensor.
    may_view = opname in ("BINARY_SUBSCR", "BINARY_SLICE", "LOAD_ATTR") or opname.startswith("CALL")
    return not may_view


def _is_augmented_assignment(instruction: dis.Instruction) -> bool:
    """Return whether an instruction applies an operator such as `+=`."""
    if instruction.opname == "BINARY_OP":  # From Python 3.11; `argrepr` is the operator.
        return "=" in instruction.argrepr
    return instruction.opname.startswith("INPLACE_")


def _alias_is_modified(instructions: list[dis.Instruction], store: int) -> bool:
    """Return whether the local variable that instruction `store` assigns is changed in place."""
    if instructions[store - 1].opname != "LOAD_ATTR":  # Only `alias = object.attribute` counts.
        return False
    alias = instructions[store].argval
    for index in range(store + 1, len(instructions)):
        if _loaded(instructions[index]) == alias and _is_modified(instructions, index):
            return True
        if instructions[index].opname == "STORE_FAST" and instructions[index].argval == alias:
            break  # The variable now holds another value.
    return False
