"""Hash the source text of the named classes and functions that a custom component uses.

A fingerprint changes for many reasons, such as another argument or a loop variable. The text of a
definition changes only if someone edits it. That text includes the module-level assignments and
definitions that it reads, but not the loops and calls with which a script starts its runs.
"""

from __future__ import annotations

import ast
import hashlib
import importlib.util
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from types import FunctionType
from typing import NamedTuple

from fedscale.identity import code
from fedscale.identity.fingerprint import LENGTH
from fedscale.identity.graph import hash_subgraph
from fedscale.identity.walk import Walk
from fedscale.store.history.versions import Definition

_Assignment = ast.Assign | ast.AnnAssign | ast.AugAssign
_DefinitionNode = ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef
_LOOPS = (ast.For, ast.AsyncFor, ast.While)


class ModuleSource(NamedTuple):
    """A user's module or notebook. Its `tree` is empty if the text of its code is unknown."""

    path: str
    """The dotted path from the working directory, or "" for interactive code."""
    package: str
    tree: ast.Module


def definitions(walk: Walk, text: SourceText) -> dict[str, Definition]:
    """Describe the user's classes and functions that `walk` has reached, by "module:Name"."""
    reached: dict[tuple[str, str], list[int]] = defaultdict(list)
    for index, node in enumerate(walk.nodes):
        if isinstance(node.value, FunctionType):
            reached[str(node.value.__globals__.get("__name__")), node.value.__qualname__] += [index]
        elif isinstance(node.value, type) and "__made__" not in vars(node.value):
            reached[node.value.__module__, node.value.__qualname__] += [index]

    found = {}
    for (module, name), indices in reached.items():
        owner = name.rpartition(".")[0]
        is_covered = (module, owner) in reached and text.defines(module, owner)
        if module not in text.modules or is_covered:
            continue
        if text.defines(module, name):
            form = "text"
            parts = text.of_definition(module, name)
        else:
            form = sys.implementation.cache_tag
            parts = _bytecode(name, [walk.nodes[index].value for index in indices])
        if parts:
            values = [hash_subgraph(walk.nodes, index) for index in indices]
            key = f"{text.modules[module].path}:{name}"
            found[key] = Definition(form, digest(parts), digest(values))
    return found


def _bytecode(name: str, values: Iterable[object]) -> list[str]:
    """Return what stands in for the text of a function, unless its name does not identify it."""
    if "<" in name:
        return []
    functions = [value for value in values if isinstance(value, FunctionType)]
    normalized = [code.normalize_bytecode(function.__code__) for function in functions]
    return [f"{body.text} {[*map(_constant_text, body.constants)]}" for body in normalized]


def _constant_text(constant: object) -> str:
    if isinstance(constant, frozenset):
        return repr(sorted(map(repr, constant)))
    return repr(constant)


def digest(parts: Iterable[str]) -> str:
    """Hash texts regardless of their order."""
    text = "\n".join(sorted(parts))
    return hashlib.sha256(text.encode(errors="replace")).hexdigest()[:LENGTH]


class SourceText:
    """Finds the statements on which a definition depends, across the user's modules."""

    def __init__(self, modules: Mapping[str, ModuleSource]) -> None:
        self.modules = modules
        self._statements: dict[tuple[str, str], list[ast.stmt]] = defaultdict(list)
        self._imports: dict[tuple[str, str], str] = {}
        """The dotted name of each module's imported variables."""
        for module, source in modules.items():
            for name, definition in _qualified_definitions(source.tree, ""):
                _remove_docstring(definition)
                self._statements[module, name].append(definition)
            for statement in _module_assignments(source.tree):
                for name in _assigned_names(statement):
                    self._statements[module, name].append(statement)
        for module, source in modules.items():
            for node in ast.walk(source.tree):
                for name, origin in _imported(node, source.package):
                    self._add_import(module, name, origin)

    def _add_import(self, module: str, name: str, origin: str) -> None:
        if name != "*":
            self._imports[module, name] = origin
            return
        exporter = origin.removesuffix(".*")
        for owner, exported in self._statements:
            if owner == exporter:
                self._imports.setdefault((module, exported), f"{exporter}.{exported}")

    def defines(self, module: str, name: str) -> bool:
        """Return whether a module has a definition of that name, or assigns it outside loops."""
        return (module, name) in self._statements

    def fixes(self, name: str) -> bool:
        """Return whether the text determines a global variable, unlike `int(sys.argv[1])`."""
        keys = [(module, name) for module in self.modules]
        assigned = [self._statements[key] for key in keys if key in self._statements]
        if assigned:
            return all(len(found) == 1 and _is_fixed(found[0]) for found in assigned)
        return any(key in self._imports for key in keys)

    def of_definition(self, module: str, name: str) -> list[str]:
        """Return a definition and the statements that it reads, without comments or layout."""
        return self._with_reads([(module, name)])

    def of_all_definitions(self) -> list[str]:
        """Return all classes and functions, and the statements that they read."""
        items = self._statements.items()
        defined = [key for key, found in items if isinstance(found[0], _DefinitionNode)]
        return self._with_reads(defined)

    def _with_reads(self, pending: list[tuple[str, str]]) -> list[str]:
        texts = []
        for key in pending:
            for statement in self._statements[key]:
                texts.append(ast.unparse(statement))
                read = {self._resolve(key[0], dotted) for dotted in _global_reads(statement)}
                pending += [found for found in read if found and found not in pending]
        return texts

    def _resolve(self, module: str, dotted: str) -> tuple[str, str] | None:
        """Return the module and the name of the variable that an expression such as a.b reads."""
        for _ in range(len(self._imports) + 1):  # Imports may be circular.
            name, dot, attributes = dotted.partition(".")
            if self.defines(module, name):
                return module, name
            if (module, name) not in self._imports:
                break
            module, _, dotted = (self._imports[module, name] + dot + attributes).rpartition(".")
        return None


def _qualified_definitions(node: ast.AST, prefix: str) -> Iterator[tuple[str, _DefinitionNode]]:
    """Yield all classes and functions in `node` with their `__qualname__`."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, _DefinitionNode):
            yield prefix + child.name, child
            scope = "." if isinstance(child, ast.ClassDef) else ".<locals>."
            yield from _qualified_definitions(child, prefix + child.name + scope)
        elif not isinstance(child, ast.expr):
            yield from _qualified_definitions(child, prefix)


def _remove_docstring(definition: _DefinitionNode) -> None:
    if ast.get_docstring(definition) is not None:
        definition.body = definition.body[1:] or [ast.Pass()]


def _is_fixed(statement: ast.stmt) -> bool:
    """Return whether a statement is a definition, or assigns a value that reads no variable."""
    if not isinstance(statement, _Assignment):
        return True
    nodes = ast.walk(statement.value) if statement.value else ()
    return not any(isinstance(node, ast.Name) for node in nodes)


def _module_assignments(node: ast.AST) -> Iterator[_Assignment]:
    """Yield the module-level assignments, except for those in loops, which make variants."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, _Assignment):
            yield child
        elif not isinstance(child, (_DefinitionNode, *_LOOPS, ast.expr)):
            yield from _module_assignments(child)


def _assigned_names(statement: _Assignment) -> set[str]:
    """Return the variables that a statement sets or, as in `TABLE[0] = 1`, changes."""
    targets = statement.targets if isinstance(statement, ast.Assign) else [statement.target]
    nodes = [node for target in targets for node in ast.walk(target)]
    return {node.id for node in nodes if isinstance(node, ast.Name)}


def _imported(statement: ast.AST, package: str) -> Iterator[tuple[str, str]]:
    """Yield each variable that an import statement sets, with the dotted name of its value."""
    if isinstance(statement, ast.Import):
        for alias in statement.names:
            top_level = alias.name.partition(".")[0]
            yield (alias.asname, alias.name) if alias.asname else (top_level, top_level)
    elif isinstance(statement, ast.ImportFrom):
        relative_name = "." * statement.level + (statement.module or "")
        with suppress(ImportError):
            module = importlib.util.resolve_name(relative_name, package)
            for alias in statement.names:
                yield alias.asname or alias.name, f"{module}.{alias.name}"


def _global_reads(statement: ast.stmt) -> set[str]:
    """Return the names and the chains of attributes that a statement reads but does not set."""
    nodes = list(ast.walk(statement))
    local = {node.arg for node in nodes if isinstance(node, ast.arg)}
    local |= {n.id for n in nodes if isinstance(n, ast.Name) and isinstance(n.ctx, ast.Store)}
    chains = filter(None, map(_dotted_name, nodes))
    return {chain for chain in chains if chain.partition(".")[0] not in local}


def _dotted_name(node: ast.AST) -> str:
    if isinstance(node, ast.Attribute) and (owner := _dotted_name(node.value)):
        return f"{owner}.{node.attr}"
    return node.id if isinstance(node, ast.Name) else ""
