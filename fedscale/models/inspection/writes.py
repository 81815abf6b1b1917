"""Find the buffers and frozen parameters that a model's code may change in training.

A trial step misses a buffer that changes only after a warm-up or for certain data, so the bytecode
of the methods and hooks that training can reach is searched for writes.

For example, `self.count += 1`, `self.mean.mul_(0.9)` and `self.queue[i] = x` write to `count`,
`mean` and `queue`. The search goes by attribute name, and has three levels:

1. `_written_names` finds the functions that training can reach.
2. `_written_attributes` finds the attributes that one such function assigns or loads.
3. `_is_modified` decides whether the function goes on to change a loaded attribute in place.
"""

from __future__ import annotations

import dis
from collections import defaultdict
from collections.abc import Iterator
from functools import lru_cache
from types import CodeType, FunctionType

from torch import nn

from fedscale.core.introspection.bytecode import referenced_names
from fedscale.core.introspection.instructions import disassemble, unknown_instruction
from fedscale.models.state import own_buffers, own_parameters, reachable

_ENTRY_POINTS = "__call__", "forward", "loss", "train"
"""The methods of a model that training calls."""
_VIEWS = {"data", "T", "mT", "detach", "view", "flatten", "narrow", "squeeze", "unsqueeze"}
"""The attributes and methods of a tensor whose results may share its memory."""
_READS = {"requires_grad_"}
"""The methods that are named like in-place operations, but leave the values unchanged."""
"""The instructions that read an attribute or a method of the object on top of the stack."""
_INDICES_OF_STORE = {"STORE_SUBSCR": 1, "STORE_SLICE": 2}
"""The instructions for `value[i] = x` and `value[i:j] = x`, with their numbers of indices."""


def written_tensors(root: nn.Module) -> Iterator[str]:
    """Yield the paths of the buffers and frozen parameters that the model may write to."""
    written_by_class, written_anywhere = _written_names(root)
    for path, layer in root.named_modules():
        # A write on `self` applies only to layers of that class. Other writes may be to any layer.
        written_names = set(written_anywhere)
        for cls in type(layer).__mro__:
            written_names |= written_by_class[cls]
        written_names = _correct_weight_and_bias(layer, written_names)
        frozen = [name for name, value in own_parameters(layer).items() if not value.requires_grad]
        for name in (*own_buffers(layer), *frozen):
            if name in written_names:
                yield f"{path}.{name}".lstrip(".")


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
        for name, on_self in _written_attributes(function.__code__):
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


def _custom_methods(root: nn.Module) -> dict[str, list[tuple[type, FunctionType]]]:
    """Return (class, function) for the methods of a model's custom classes, by method name."""
    classes = {cls for layer in root.modules() for cls in type(layer).__mro__ if _is_custom(cls)}
    methods = defaultdict(list)
    for cls in classes:
        for name, value in vars(cls).items():
            # Unwrap static methods, class methods and properties.
            function = getattr(value, "__func__", None) or getattr(value, "fget", value)
            if isinstance(function, FunctionType) and name != "__init__":
                methods[name].append((cls, function))
    return methods


def _is_custom(code: type | FunctionType) -> bool:
    """Return whether a class or function is defined outside `builtins`, fedscale and PyTorch."""
    package = (code.__module__ or "").partition(".")[0]
    return package not in ("builtins", "fedscale", "torch")


def _correct_weight_and_bias(layer: nn.Module, written_names: set[str]) -> set[str]:
    """Return the names in `written_names`, with special rules for the layer's "weight" and "bias".

    Most layers have these two attributes, so a single write such as `self.fc.weight.mul_(2)` would
    mark the weights of all layers. The two names are therefore ignored.

    The exception is a layer with the attribute `max_norm`, such as `nn.Embedding(…, max_norm=1)`.
    Such a layer limits the norm of its weight by rescaling it in place, so the names are kept.
    """
    if not getattr(layer, "max_norm", None):
        return written_names - {"weight", "bias"}
    if isinstance(layer, nn.Embedding | nn.EmbeddingBag):
        # PyTorch's own code rescales this weight, and the search does not cover that code.
        return written_names | {"weight"}
    return written_names


@lru_cache(maxsize=1024)
def _written_attributes(code: CodeType) -> frozenset[tuple[str, bool]]:
    """Return (name, on_self) for each attribute that `code` assigns or changes in place.

    For example, `self.count += 1` gives ("count", True), and `layer.count = 0` ("count", False).
    """
    instructions = [
        instruction
        for instruction in disassemble(code)
        if instruction.opname not in ("EXTENDED_ARG", "NOT_TAKEN")
    ]
    if unknown_instruction(code):  # It may write to any attribute that the code names.
        return frozenset((name, False) for name in referenced_names(code))
    found: set[tuple[str, bool]] = set()
    # A call such as `F.batch_norm(x, self.running_mean, …, self.training)` updates the statistics
    # that it is given, although the bytecode only reads them. Such a call is recognized by the two
    # names among `co_names`, the global and attribute names that the code uses.
    calls_batch_norm = "batch_norm" in code.co_names and "training" in code.co_names
    for index, instruction in enumerate(instructions):
        if instruction.opname == "LOAD_ATTR":
            is_statistic = instruction.argval in ("running_mean", "running_var")
            is_written = (calls_batch_norm and is_statistic) or _is_modified(instructions, index)
        else:
            is_written = instruction.opname == "STORE_ATTR"
        if is_written:
            # The previous instruction loads the object that has the attribute.
            on_self = _loaded_variable(instructions[index - 1]) == "self"
            found.add((instruction.argval, on_self))
    for constant in code.co_consts:
        if isinstance(constant, CodeType):  # A nested function
            found |= _written_attributes(constant)
    return frozenset(found)


def _loaded_variable(instruction: dis.Instruction) -> str | None:
    """Return the local variable that an instruction leaves on top of the stack, if any."""
    if "LOAD_FAST" not in instruction.opname and instruction.opname != "LOAD_DEREF":
        return None
    return instruction.argval


def _is_modified(instructions: list[dis.Instruction], start: int) -> bool:
    """Return whether the value that instruction `start` loads is changed in place.

    The first instruction that matches one of five cases decides the answer.
    """
    for index, above in _follow_on_stack(instructions, start):
        instruction = instructions[index]
        opname = instruction.opname
        is_on_top = above == 0

        # 1. A method or attribute is loaded: `value.add_(x)` writes, but `value.sum()` does not. A
        # view, such as `value.data`, decides nothing, because it is followed further.
        if is_on_top and opname == "LOAD_ATTR" and instruction.argval not in _VIEWS:
            return _is_in_place(instruction.argval)

        # 2. After `alias = value`, the value is changed if the local variable `alias` is.
        if is_on_top and opname.startswith("STORE_FAST"):
            return _alias_is_modified(instructions, index)

        # 3. In `value += x`, only `x` lies above the value.
        if above == 1 and _is_augmented_assignment(instruction):
            return True

        # 4. In `value[i] = x`, only the index lies above the value. In `table[i] = value`, both
        # `table` and the index do, and the value is merely read.
        if opname in _INDICES_OF_STORE:
            return _entries_above_at_store(instructions, index, above) == _INDICES_OF_STORE[opname]

        # 5. An attribute of the value is assigned. Only `value.data = x` changes its contents.
        if opname == "STORE_ATTR" and _entries_above_at_store(instructions, index, above) == 0:
            return bool(instruction.argval == "data")
    return False


def _follow_on_stack(instructions: list[dis.Instruction], start: int) -> Iterator[tuple[int, int]]:
    """Follow the value that instruction `start` loads, until it leaves the interpreter's stack.

    Instructions pop their operands from a stack and push their results. For each instruction after
    `start`, yield its index and `above`, the number of entries that lie on top of the value just
    before it runs. For `self.queue[i] = x`, the instructions after `LOAD_ATTR queue` are:

        instruction     stack before it    above
        LOAD_FAST i     x, queue           0
        STORE_SUBSCR    x, queue, i        1

    A write to a view also changes the value. If a view takes the value's place on the stack, the
    view is therefore followed instead, as in `self.queue.view(-1).zero_()`:

        instruction          stack before it           above
        LOAD_ATTR view       queue                     0
        LOAD_CONST -1        the method, queue         1
        CALL                 the method, queue, -1     2
        LOAD_ATTR zero_      the view                  0

    Here, `above` counts from the value's original place, which first the method and then the view
    occupy.
    """
    above = 0
    for index in range(start + 1, len(instructions)):
        yield index, above
        instruction = instructions[index]
        # The stack effect is the number of entries that an instruction pushes minus those it pops.
        above += dis.stack_effect(instruction.opcode, instruction.arg, jump=False)
        if above < 0:  # The instruction has popped the value, as the call in `f(value)` does.
            return
        is_result_in_its_place = above == 0
        if is_result_in_its_place and not _may_keep_memory(instruction.opname):
            return


def _may_keep_memory(opname: str) -> bool:
    """Return whether an instruction's result may share the memory of the value that it replaces.

    `value[0]`, `value.data` and `value.view(-1)` may be views, whereas `value + x` is a new tensor.
    """
    is_indexing = opname in ("BINARY_SUBSCR", "BINARY_SLICE")
    is_call = opname.startswith("CALL")
    return is_indexing or is_call or opname == "LOAD_ATTR"


def _is_in_place(method: str) -> bool:
    """Return whether a tensor method, such as `add_`, changes the tensor's values."""
    has_one_trailing_underscore = method.endswith("_") and method[-2] != "_"  # unlike `__len__`
    return has_one_trailing_underscore and method not in _READS


def _alias_is_modified(instructions: list[dis.Instruction], store: int) -> bool:
    """Return whether the local variable that instruction `store` assigns is changed in place.

    For example, `queue = self.queue` may be followed by `queue.zero_()`. Each later load of the
    variable is therefore passed to `_is_modified`, until the variable is assigned again.
    """
    if instructions[store - 1].opname != "LOAD_ATTR":  # Only `alias = object.attribute` counts.
        return False
    alias = instructions[store].argval
    for index in range(store + 1, len(instructions)):
        if _loaded_variable(instructions[index]) == alias and _is_modified(instructions, index):
            return True
        if instructions[index].opname == "STORE_FAST" and instructions[index].argval == alias:
            break
    return False


def _is_augmented_assignment(instruction: dis.Instruction) -> bool:
    """Return whether an instruction applies an operator such as `+=`."""
    return instruction.opname == "BINARY_OP" and "=" in instruction.argrepr


def _entries_above_at_store(instructions: list[dis.Instruction], store: int, counted: int) -> int:
    """Return how many entries lie above the value at instruction `store`.

    `counted` is the number from `_follow_on_stack`, which is correct for a plain assignment. In
    `value[i] += x`, however, Python computes the sum on top of the stack and then moves it below
    the value. That move has no stack effect, so `counted` is one too high afterwards:

                           stack            counted    actually above
        before the move    value, i, sum    2          2
        after the move     sum, value, i    2          1
    """
    follows_move = instructions[store - 1].opname == "SWAP"
    return counted - 1 if follows_move else counted
