"""Decide whether the number and order of the calls of `client_loss` can matter.

The batched loop interleaves the calls of different clients, merges them with `torch.vmap`, and may
discard them. That is safe only if the loss has no side effects outside its client. Such an effect,
like a global counter, cannot be undone once it has been observed, so the code is inspected first.
The inspection only selects the faster of two equivalent loops, and rejects whatever is unknown.
"""

from __future__ import annotations

from collections.abc import Iterator
from enum import Enum
from functools import lru_cache
from itertools import pairwise
from types import BuiltinFunctionType, CodeType, FunctionType, ModuleType

import torch
from torch import nn

from fedscale.algorithms.runtime.declarations import own_classes
from fedscale.core.introspection import bytecode
from fedscale.core.introspection.instructions import disassemble, unknown_instruction

# The global generators of these libraries are watched while the loss runs.
_LIBRARIES = "fedscale", "functools", "itertools", "math", "numpy", "operator", "random", "torch"
_CONSTANTS = type(None), int, float, str, bytes, range, Enum, torch.dtype, torch.device
_INPUT_AND_OUTPUT = {"print", "breakpoint", "open", "save"}
_REFLECTION = {"eval", "exec", "globals", "vars", "getattr", "setattr"}
_AUTOGRAD = {"grad", "backward", "requires_grad", "register_hook", "grad_fn", "is_leaf"}
_STATEMENTS = {
    "STORE_GLOBAL": "assigns a global variable",
    "STORE_ATTR": "assigns an attribute",
}


@lru_cache(64)
def possible_side_effect(loss: FunctionType, algorithm_class: type) -> str:
    """Return what a loss may do besides computing its result, such as "uses print", or ""."""
    for function in bytecode.reachable_functions([loss], own_classes(algorithm_class)):
        for name, value in bytecode.outside_variables(function):
            if not _is_constant(value):
                return f"uses the variable {name}, which may hold state"
        code = function.__code__
        for name in bytecode.referenced_names(code):
            if _is_stateful_attribute(algorithm_class, name):
                return f"uses the attribute {name}, which may hold state"
        if effect := next(_effects_in(code, set(code.co_freevars)), ""):
            return effect
    return ""


def _is_stateful_attribute(algorithm_class: type, name: str) -> bool:
    """Return whether `self.NAME` may be an object with state, such as a random generator."""
    if name in getattr(algorithm_class, "__private_attributes__", ()):
        return True
    members = [vars(cls)[name] for cls in own_classes(algorithm_class) if name in vars(cls)]
    methods = FunctionType, property, staticmethod, classmethod
    return not all(isinstance(member, methods) or _is_constant(member) for member in members)


def _effects_in(code: CodeType, enclosing_names: set[str]) -> Iterator[str]:
    """Describe the statements and calls in a function's code that may have side effects."""
    for name in sorted(set(code.co_names) & (_INPUT_AND_OUTPUT | _REFLECTION | _AUTOGRAD)):
        yield f"uses {name}"
    if unknown := unknown_instruction(code):
        yield f"uses the unknown instruction {unknown}"
    for instruction, following in pairwise(disassemble(code)):
        operation, operand = instruction.opname, instruction.argval
        if operation in _STATEMENTS:
            yield _STATEMENTS[operation]
        elif operation == "PUSH_EXC_INFO" and following.opname != "WITH_EXCEPT_START":
            yield "catches exceptions"  # It could hide an error that only vmap raises.
        elif operation == "STORE_DEREF" and operand in enclosing_names:
            yield "assigns a nonlocal variable"
        elif operation == "IMPORT_NAME" and not _is_library(operand):
            yield f"imports {operand}"
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _effects_in(constant, enclosing_names)


def _is_constant(value: object) -> bool:
    """Return whether a value is known to hold no state that a loss could change."""
    if isinstance(value, tuple | frozenset):
        return all(isinstance(item, _CONSTANTS) for item in value)
    if isinstance(value, ModuleType):
        return _is_library(value.__name__)
    if isinstance(value, nn.Module):
        return type(value).__module__ == nn.CrossEntropyLoss.__module__  # PyTorch's own losses
    if isinstance(value, FunctionType):  # A user's function is inspected in its turn.
        return _is_library(value.__module__) or not bytecode.is_installed(value)
    if isinstance(value, type | BuiltinFunctionType):
        return _is_library(value.__module__)
    return isinstance(value, _CONSTANTS)


def _is_library(module: str | None) -> bool:
    return (module or "").partition(".")[0] in _LIBRARIES
