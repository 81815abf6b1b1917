"""Hash the values with which a program has built one variant of a custom component.

These are the arguments of a `partial`, the attributes of an instance, the variables of a closure
and the global variables that a loop sets or the program computes. Named code is hashed by its name
alone, so that a variant keeps this hash when its source is edited.
"""

from __future__ import annotations

import builtins
from collections.abc import Iterator, Sequence
from dataclasses import replace
from types import FunctionType, ModuleType

from fedscale.identity.definitions import SourceText, digest
from fedscale.identity.graph import Node, hash_subgraph


def hash_arguments(nodes: Sequence[Node], text: SourceText) -> str:
    """Hash the graph of a component, whose root is `nodes[0]`, without its named code."""
    named = [node for node in nodes if _is_named_code(node)]
    by_name = [_by_name(node) if _is_named_code(node) else node for node in nodes]

    def hash_of(child: int | bytes) -> str:
        if isinstance(child, bytes):
            return child.hex()
        return hash_subgraph(by_name, child)

    arguments = {argument for node in named for argument in _arguments(node, nodes, text)}
    return digest([hash_of(0), *{f"{name}={hash_of(child)}" for name, child in arguments}])


def _is_named_code(node: Node) -> bool:
    """Return whether a node is a class or function, other than a lambda or fedscale's wrapper."""
    value = node.value
    if not (isinstance(value, type | FunctionType) and node.children):
        return False
    return value.__name__ != "<lambda>" and "__made__" not in vars(value)


def _by_name(node: Node) -> Node:
    return replace(node, label=node.value.__qualname__.encode(), children=[], variables=[])


def _arguments(
    node: Node, nodes: Sequence[Node], text: SourceText
) -> Iterator[tuple[str, int | bytes]]:
    """Yield the values in a class or function that its source does not fix, with their names."""
    is_local = "<locals>" in node.value.__qualname__
    for child, variable in zip(node.children, node.variables, strict=True):
        if variable is None:
            continue
        owner_id, name = variable
        value = nodes[child].value if isinstance(child, int) else None
        has_own_name = isinstance(value, type | FunctionType) and value.__name__ == name
        if owner_id == id(node.value):
            is_argument = is_local and name not in ("a constant", "__class__")
        else:
            is_argument = not (text.fixes(name) or hasattr(builtins, name))
        if is_argument and not (has_own_name or isinstance(value, ModuleType)):
            yield name, child
