"""Collect the source files of a custom component, so that results can store them.

These are the user's modules that the fingerprint reaches, and the user's modules that those import
when they are loaded. The latter supply constants, and the restored code cannot run without them.
"""

from __future__ import annotations

import ast
import importlib.util
import linecache
import os
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType, FunctionType
from typing import Any

from fedscale.core.part import Part
from fedscale.identity import code, modules
from fedscale.identity.architecture import without_weights
from fedscale.identity.arguments import hash_arguments
from fedscale.identity.definitions import ModuleSource, SourceText, definitions, digest
from fedscale.identity.files import file_sha256
from fedscale.identity.fingerprint import LENGTH, walked
from fedscale.identity.graph import hash_subgraph
from fedscale.identity.portable_hash import portable_hash
from fedscale.identity.sources import loaded_from
from fedscale.identity.walk import Walk, is_importable_from_package
from fedscale.store.history.versions import Architecture, Definition

_Namespace = Mapping[str, Any]
"""The global variables of a module."""
_first_contents: dict[int, tuple[SourceFileLoader, bytes]] = {}
"""Each module's loader and source, by the loader's ID. Reloading a module gives it a new loader."""


@dataclass
class Snapshot:
    """A component's source. The fields are those of the stored records `Source` and `Use`."""

    files: dict[str, bytes] = field(default_factory=dict)
    locations: dict[str, str] = field(default_factory=dict)
    """The absolute path of each of the `files`, which is not stored."""
    import_roots: set[str] = field(default_factory=set)
    edited: list[str] = field(default_factory=list)
    reference: str = ""
    definition: str = ""
    is_object: bool = False
    dependencies: dict[str, str] = field(default_factory=dict)
    definitions: dict[str, Definition] = field(default_factory=dict)
    compiled: dict[str, Definition] = field(default_factory=dict)
    origins: dict[str, str] = field(default_factory=dict)
    architecture: Architecture | None = None
    arguments: str = ""
    portable_code: str = ""


def take_snapshot(component: type[Part]) -> Snapshot:
    """Read the source of a custom component class, or of the object that it wraps."""
    walk = walked(component)
    functions = walk._user_functions()
    target = vars(component)["source"][0] if "__made__" in vars(component) else component
    name = getattr(target, "__qualname__", "<lambda>")
    snapshot = Snapshot(is_object=name.endswith("<lambda>"))

    reached = [*loaded_from.get(component, ())[:1], *walk.used.values(), *walk.late.values()]
    reached += [sys.modules[home] for home in sorted(walk.homes) if home in sys.modules]
    namespaces = [*map(vars, reached), *(function.__globals__ for function in functions)]
    cells = _notebook_cells(functions)
    interactive = ModuleSource("", "", _parse(cells.encode(errors="replace")))
    own = [namespace for namespace in namespaces if not modules.is_installed_module(namespace)]
    sources = {str(namespace.get("__name__")): interactive for namespace in own}
    for namespace, content in _with_imports(namespaces):
        root, path = _stored_paths(namespace)
        snapshot.files[path] = content
        snapshot.locations[path] = os.path.abspath(namespace["__file__"])
        snapshot.import_roots.add(root)
        if _was_edited(namespace, content, functions):
            snapshot.edited.append(path)
        snapshot.reference = snapshot.reference or _reference(target, namespace, path, content)
        module_path = path.removeprefix("external/").removesuffix(".py").replace("/", ".")
        module_path = module_path.removesuffix(".__init__")
        snapshot.origins[module_path] = digest([os.path.realpath(namespace["__file__"])])
        imported = _first_content(namespace, content)
        tree = _parse(b"" if _was_edited(namespace, imported, functions) else imported)
        package = namespace.get("__package__") or ""
        sources[namespace["__name__"]] = ModuleSource(module_path, package, tree)
        if not snapshot.is_object and namespace["__name__"] == target.__module__:
            snapshot.definition = f"{module_path}:{name}"
        for defined, code_hash in _definition_hashes(walk, namespace):
            snapshot.dependencies[f"{module_path}:{defined}"] = code_hash
    if not snapshot.is_object and is_importable_from_package(target):
        snapshot.reference = f"{target.__module__}:{name}"
    if cells:
        snapshot.files[f"notebook_{component.slot}.py"] = cells.encode(errors="replace")
    text = SourceText(sources)
    snapshot.definitions = definitions(walk, text)
    without_text = {module: source._replace(tree=_parse(b"")) for module, source in sources.items()}
    snapshot.compiled = definitions(walk, SourceText(without_text))
    nodes = walk.nodes
    if component.slot == "backbone":
        nodes, snapshot.architecture = without_weights(walk)
    if snapshot.architecture:
        snapshot.architecture = _with_script(snapshot.architecture)
    snapshot.arguments = hash_arguments(nodes, text)
    snapshot.portable_code = portable_hash(component)
    return snapshot


def read_script() -> tuple[tuple[str, str, bytes], ...]:
    """Return the name, package and source of the running script and of the modules it imports."""
    return tuple(
        (namespace["__name__"], namespace.get("__package__") or "", _first_content(namespace, text))
        for namespace, text in _with_imports([vars(sys.modules["__main__"])])
    )


def _first_content(namespace: _Namespace, content: bytes) -> bytes:
    """Return what a module's file held when it was first read here after the module's import."""
    loader = namespace.get("__loader__")
    if not isinstance(loader, SourceFileLoader):
        return content
    return _first_contents.setdefault(id(loader), (loader, content))[1]


def _with_script(architecture: Architecture) -> Architecture:
    """Add the running script's code, since an instance does not show what has set its weights."""
    files = read_script()
    if not files:
        return architecture
    script = _stored_paths(vars(sys.modules["__main__"]))[1]
    return architecture._replace(script=script, script_code=_hash_definitions(files))


@cache
def _hash_definitions(files: tuple[tuple[str, str, bytes], ...]) -> str:
    sources = {name: ModuleSource("", package, _parse(content)) for name, package, content in files}
    return digest(SourceText(sources).of_all_definitions())


def _definition_hashes(walk: Walk, namespace: _Namespace) -> Iterator[tuple[str, str]]:
    """Yield the name and hash of each of a module's classes and functions that `walk` reached."""
    if walk.strange:  # An unhashable value gives other hashes in every process.
        return
    for name, value in namespace.items():
        index = walk._index_by_id.get(id(value))
        if index is None or not isinstance(value, type | FunctionType):
            continue
        if (value.__module__, value.__qualname__) == (namespace["__name__"], name):
            yield name, hash_subgraph(walk.nodes, index)[:LENGTH]


def _with_imports(namespaces: Iterable[_Namespace]) -> Iterator[tuple[_Namespace, bytes]]:
    """Yield the user's modules among `namespaces` and their imports, each with its source."""
    pending = list(namespaces)
    seen = set()
    for namespace in pending:
        file = str(namespace.get("__file__"))
        if file in seen or not file.endswith(".py") or modules.is_installed_module(namespace):
            continue
        seen.add(file)
        try:
            content = Path(file).read_bytes()
        except OSError:
            continue
        yield namespace, content
        package = namespace.get("__package__") or ""
        loaded = {**sys.modules, **namespace.get(modules.SIBLINGS, {})}
        for name in [package, *_imports_of(content, package)]:
            if name in loaded:
                pending.append(getattr(loaded[name], "__dict__", {}))
        parent_package = package.rpartition(".")[0]
        pending.append(getattr(loaded.get(parent_package), "__dict__", {}))


def _parse(content: bytes) -> ast.Module:
    try:
        return ast.parse(content)
    except SyntaxError, ValueError:  # The user is editing the file.
        return ast.parse("")


@cache
def _imports_of(content: bytes, package: str) -> list[str]:
    return list(_imported_names(_parse(content), package))


def _imported_names(node: ast.AST, package: str) -> Iterator[str]:
    """Yield the names that may be modules in the import statements that run when a file loads."""
    if isinstance(node, ast.Import):
        yield from (alias.name for alias in node.names)
    elif isinstance(node, ast.ImportFrom):
        with suppress(ImportError):
            module = importlib.util.resolve_name("." * node.level + (node.module or ""), package)
            yield module
            yield from (f"{module}.{alias.name}" for alias in node.names)
    elif not (isinstance(node, ast.FunctionDef | ast.expr) or _is_main_guard(node)):
        for child in ast.iter_child_nodes(node):
            yield from _imported_names(child, package)


def _is_main_guard(node: ast.AST) -> bool:
    return isinstance(node, ast.If) and ast.unparse(node.test) == "__name__ == '__main__'"


def _stored_paths(namespace: _Namespace) -> tuple[str, str]:
    """Return a module's import root and file, relative to the working directory if inside it."""
    file = Path(os.path.abspath(namespace["__file__"]))
    package = namespace.get("__package__")
    depth = len(package.split(".")) if package else 0
    root = file.parents[min(depth, len(file.parents) - 1)]
    if root.resolve().is_relative_to(Path.cwd()):
        stored_root = root.resolve().relative_to(Path.cwd())
    else:
        stored_root = Path("external", root.name)
    return stored_root.as_posix(), (stored_root / file.relative_to(root)).as_posix()


def _reference(target: object, namespace: _Namespace, path: str, content: bytes) -> str:
    """Return the reference that loads `target` from a restored module, or "" if there is none."""
    names = [name for name, value in namespace.items() if value is target]
    is_script = namespace["__name__"] == "__main__"
    # Loading a script without a main guard would start its sweep.
    if not names or (is_script and not any(map(_is_main_guard, _parse(content).body))):
        return ""
    spec = namespace.get("__spec__")
    location = spec.name if spec and spec.parent else path
    return f"{location}:{names[0]}"


def _was_edited(namespace: _Namespace, content: bytes, functions: Iterable[FunctionType]) -> bool:
    """Return whether a module's file no longer has the code that this process imported."""
    file = namespace["__file__"]
    if modules.HASH in namespace:
        return bool(namespace[modules.HASH] != file_sha256(file))
    if type(namespace.get("__loader__")) is not SourceFileLoader:  # It may transform the code.
        return False
    running = [each.__code__ for each in functions if each.__code__.co_filename == file]
    try:
        compiled = compile(content, file, "exec", dont_inherit=True)
    except SyntaxError, ValueError:
        return True
    names = {each.co_name for each in running}
    on_disk = [code.normalize_bytecode(each) for each in _nested(compiled) if each.co_name in names]
    return any(code.normalize_bytecode(each) not in on_disk for each in running)


def _nested(parent: CodeType) -> Iterator[CodeType]:
    for constant in parent.co_consts:
        if isinstance(constant, CodeType):
            yield constant
            yield from _nested(constant)


def _notebook_cells(functions: Iterable[FunctionType]) -> str:
    """Return the cells that define those `functions` that have no file."""
    interactive = [each for each in functions if "__file__" not in each.__globals__]
    names = dict.fromkeys(function.__code__.co_filename for function in interactive)
    cells = ["".join(linecache.getlines(name)) for name in names]
    return "\n".join(f"# %%\n{cell}" for cell in cells if cell)
