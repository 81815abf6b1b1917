"""Find the buffers and frozen parameters that a model's code may change in training.

A trial step misses a buffer that changes only after a warm-up or for certain data, so the bytecode
of the methods and hooks that training can reach is searched for writes.
"""

from __future__ import annotations

import dis
from collections import defaultdict
from collections.abc import Iterator
from functools import lru_cache
from itertools import islice
from types import CodeType, FunctionType

from torch import nn

from fedscale._bytecode import referenced_names
from fedscale.models._state import reachable

_ENTRY_POINTS = "__call__", "forward", "loss", "train"
_VIEWS = {"data", "T", "mT", "detach", "view", "flatten", "narrow", "squeeze", "unsqueeze"}
_READS = {"requires_grad_"}
_PUSHES = "LOAD_FAST", "LOAD_CONST", "LOAD_GLOBAL", "LOAD_DEREF", "PUSH_NULL", "DUP_TOP", "COPY"


def written_tensors(root: nn.Module) -> Iterator[str]:
    """Yield the paths of the buffers and frozen parameters that the model may write to."""
    by_class, anywhere = _written_names(root)
    for path, layer in root.named_modules():
        names = anywhere.union(*(by_class[kind] for kind in type(layer).__mro__))
        if getattr(layer, "max_norm", None) and isinstance(layer, nn.Embedding | nn.EmbeddingBag):
            names.add("weight")
        frozen = {
            k: v for k, v in layer._parameters.items() if v is not None and not v.requires_grad
        }
        for name, value in (layer._buffers | frozen).items():
            # Every layer has these names, so a write to one says nothing about the others.
            common = name in ("weight", "bias") and not getattr(layer, "max_norm", None)
            if name in names and value is not None and not common:
                yield f"{path}.{name}".lstrip(".")


def _written_names(root: nn.Module) -> tuple[dict[type, set[str]], set[str]]:
    """Return the attributes that each class writes on `self`, and those written on anything."""
    kinds = {kind for layer in root.modules() for kind in type(layer).__mro__ if _is_custom(kind)}
    methods = defaultdict[str, list[tuple[type | None, FunctionType]]](list)
    for kind in kinds:
        for name, value in vars(kind).items():
            function = getattr(value, "__func__", None) or getattr(value, "fget", value)
            if isinstance(function, FunctionType) and name != "__init__":
                methods[name].append((kind, function))
    pending = [each for name in _ENTRY_POINTS for each in methods[name]]
    pending += [(None, each) for each in reachable(root).values() if isinstance(each, FunctionType)]
    by_class, anywhere, seen = defaultdict[type, set[str]](set), set[str](), set[FunctionType]()
    while pending:
        owner, function = pending.pop()
        function = getattr(function, "__wrapped__", function)
        if function in seen or not (isinstance(function, FunctionType) and _is_custom(function)):
            continue
        seen.add(function)
        for name, on_self in _writes(function.__code__):
            (by_class[owner] if owner and on_self else anywhere).add(name)
        for name in referenced_names(function.__code__):
            pending += methods[name]
            if isinstance(helper := function.__globals__.get(name), FunctionType):
                pending.append((None, helper))
    return by_class, anywhere


def _is_custom(code: type | FunctionType) -> bool:
    return (code.__module__ or "").partition(".")[0] not in ("builtins", "fedscale", "torch")


@lru_cache(maxsize=1024)
def _writes(code: CodeType) -> frozenset[tuple[str, bool]]:
    """Return each attribute that `code` assigns or changes in place, and whether it is `self`'s."""
    instructions = [each for each in dis.get_instructions(code) if each.opname != "EXTENDED_ARG"]
    found = set()
    normalizes = {"batch_norm", "training"} <= {*code.co_names}
    for index, each in enumerate(instructions):
        loads = each.opname == "LOAD_ATTR" and _is_modified(instructions, index)
        statistics = normalizes and each.argval in ("running_mean", "running_var")
        if loads or each.opname == "STORE_ATTR" or (statistics and each.opname == "LOAD_ATTR"):
            found.add((each.argval, _loaded(instructions[index - 1]) == "self"))
    inner = (_writes(each) for each in code.co_consts if isinstance(each, CodeType))
    return frozenset(found).union(*inner)


def _loaded(instruction: dis.Instruction) -> str | None:
    """Return the local variable that an instruction leaves on top of the stack, if any."""
    if "LOAD_FAST" not in instruction.opname and instruction.opname != "LOAD_DEREF":
        return None
    name: str = (
        instruction.argval[-1] if isinstance(instruction.argval, tuple) else instruction.argval
    )
    return name


def _is_modified(instructions: list[dis.Instruction], start: int) -> bool:
    """Follow the value that instruction `start` loads; return whether it is changed in place."""
    above = 0  # The number of stack entries on top of the value
    for index, each in enumerate(islice(instructions, start + 1, None), start + 1):
        name, argument = each.opname, each.argval
        if name in ("LOAD_ATTR", "LOAD_METHOD") and not above:
            if argument not in _VIEWS:
                return bool(
                    argument.endswith("_") and argument[-2] != "_" and argument not in _READS
                )
            if instructions[index + 1].opname in ("LOAD_METHOD", "LOAD_ATTR", "STORE_ATTR"):
                continue
        rotated = instructions[index - 1].opname.startswith(("SWAP", "ROT_"))  # As in `a[i] += b`
        if name == "STORE_ATTR" and above == rotated:
            return bool(argument == "data")
        if name.startswith("STORE_FAST") and not above:
            return _alias_is_modified(instructions, index)
        if name in ("STORE_SUBSCR", "STORE_SLICE"):
            return above == 1 + (name == "STORE_SLICE") + rotated
        augmented = name.startswith("INPLACE_") or (name == "BINARY_OP" and "=" in each.argrepr)
        if augmented and above == 1:
            return True
        above += dis.stack_effect(each.opcode, each.arg, jump=False)
        view = name in ("BINARY_SUBSCR", "BINARY_SLICE", "LOAD_ATTR") or name.startswith("CALL")
        if above < 0 or not (above or view or name == "PRECALL" or name.startswith(_PUSHES)):
            return False
    return False


def _alias_is_modified(instructions: list[dis.Instruction], store: int) -> bool:
    """Return whether the local variable that instruction `store` assigns is changed in place."""
    if instructions[store - 1].opname != "LOAD_ATTR":
        return False
    alias = instructions[store].argval
    for index in range(store + 1, len(instructions)):
        if _loaded(instructions[index]) == alias and _is_modified(instructions, index):
            return True
        if instructions[index].opname == "STORE_FAST" and instructions[index].argval == alias:
            break
    return False
