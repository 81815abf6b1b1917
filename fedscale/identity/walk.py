"""One walk over all that a class of a user's can reach, and a hash of what was seen.

What is seen is a graph: functions, classes and values, which may refer to each other in circles.
Two of them have the same hash if no path through them tells them apart. So it does not matter
whether a value is shared or was copied, where it lies, and in which process.
"""

from __future__ import annotations

import builtins
import dataclasses
import functools
import hashlib
import inspect
import sys
import types
import uuid
from argparse import Namespace
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from fedscale.compat.locations import stable_module, stable_name
from fedscale.compat.members import CustomField
from fedscale.identity import code, modules, tensors, values
from fedscale.identity.code import Read
from fedscale.identity.values import Name, Shown, Unnameable

Place = tuple[int, str]
"""Where a value is read: id of what has it, and its name there."""

_HOLDERS = types.ModuleType | Namespace | types.SimpleNamespace
"""Of these only the attributes count that are read."""
_TEXT = {
    "__abstractmethods__", "__annotate__", "__annotate_func__", "__annotations__",
    "__annotations_cache__", "__class_vars__", "__dict__", "__doc__", "__firstlineno__",
    "__module__", "__qualname__", "__signature__", "__static_attributes__", "__weakref__",
    "_abc_impl", "origin",
}  # fmt: skip
"""Attributes of classes that are text, or that Python and pydantic make of the others."""
_MODEL = {"__hash__", "__private_attributes__", "model_config"}
"""Those that pydantic makes of all fields, the bases' too."""
PROCESS = uuid.uuid4().hex
"""Tells this process from all others."""
_strange: dict[int, Any] = {}
"""Values that only this process knows; kept, so that no other gets the same id."""
left: dict[Place, dict[bytes, bytes]] = {}
"""What runs of this process left in a place → what they began with."""


@dataclass
class Node:
    """Something that was reached."""

    value: Any
    folder: str
    """Of the code that it was reached from."""
    reader: str
    """How people call that code, and this in it."""
    words: bytes = b""
    parts: list[int | bytes] = field(default_factory=list)
    """Numbers of other nodes, or plain values."""
    places: list[Place | None] = field(default_factory=list)
    ordered: bool = True


@dataclass
class Walk:
    """All that is reached from a class or a function."""

    nodes: list[Node] = field(default_factory=list)
    strange: dict[str, str] = field(default_factory=dict)
    """Who reads a value that cannot be named → what it is."""
    used: dict[str, types.ModuleType] = field(default_factory=dict)
    """Modules of a user's that something was read of, by name."""
    read: dict[str, set[str]] = field(default_factory=dict)
    """Name of such a module → its attributes that are read; "*" = all."""
    late: dict[str, types.ModuleType] = field(default_factory=dict)
    """Those that functions import when they are called."""
    homes: set[str] = field(default_factory=set)
    """Modules of a user's functions and classes."""
    compiled: set[str] = field(default_factory=set)
    """Modules of a user's that are no Python."""
    seen: dict[Place, bytes] = field(default_factory=dict)
    """The hash of what is in every place."""
    _numbers: dict[int, int] = field(default_factory=dict)

    def hash(self, value: Any) -> str:
        """Return the hash of all that is reached from a value."""
        self._number(value, "", "")
        for node in self.nodes:  # which grow
            try:
                shown = self._shown(node)
            except Unnameable as error:
                self.strange.setdefault(node.reader, str(error))
                _strange[id(node.value)] = node.value
                shown = Shown(f"only here {PROCESS} {id(node.value)}")
            node.words, node.ordered = shown.words.encode("utf-8", "surrogatepass"), shown.ordered
            self._reach(node, shown.parts)
        return _hash(self.nodes, self.seen)

    def _reach(self, node: Node, parts: Sequence[tuple[str, Any]]) -> None:
        """Write down the plain parts of a node, and number the others."""
        value, folder, who, owner = node.value, node.folder, node.reader, 0
        is_code = isinstance(value, type | types.FunctionType)
        if is_code:
            who, owner = value.__qualname__, id(value)
        if isinstance(value, types.FunctionType):
            folder = modules.folder_of(value.__globals__)
        for name, each in parts:
            place = (owner, name) if owner else None
            if type(each) is _Global:
                each, place = each.value, (each.owner, name)
            try:
                written = values.plain(each, folder)
            except Unnameable as error:
                self.strange.setdefault(f"{name} of {who}" if is_code else who, str(error))
                written = f"only here {PROCESS}".encode()
            if written is None:
                reader = f"{name} of {who}" if is_code and name else who
                node.parts.append(self._number(each, folder, reader))
            else:
                node.parts.append(b"%d:%b" % (len(written), written))
            node.places.append(place)

    def _number(self, value: Any, folder: str, reader: str) -> int:
        if id(value) not in self._numbers:
            self._numbers[id(value)] = len(self.nodes)
            self.nodes.append(Node(value, folder, reader))  # which keeps it, and so its id
        return self._numbers[id(value)]

    def _shown(self, node: Node) -> Shown:
        value = node.value
        if isinstance(value, types.FunctionType):
            return self._function(value)
        if place := modules.compiled(value):
            self.compiled.add(place[0])
            name = getattr(value, "__qualname__", "")
            return Shown(f"compiled {name} {place[1]}", [("", getattr(value, "__self__", None))])
        if isinstance(value, type):
            return self._class(value)
        if isinstance(value, types.ModuleType):
            return self._module(value)
        return tensors.shown(value) or values.shown(value)

    def _module(self, module: types.ModuleType) -> Shown:
        if modules.installed(vars(module)):
            return Shown(f"installed {stable_module(module.__name__)}")
        self._use(module, "*")
        names = sorted(name for name in vars(module) if not name.startswith("__"))
        parts = [(name, _Global(id(vars(module)), vars(module)[name])) for name in names]
        return Shown(f"module {names}", parts)

    def _use(self, module: types.ModuleType, name: str) -> None:
        self.used[module.__name__] = module
        self.read.setdefault(module.__name__, set()).add(name)

    def _function(self, function: types.FunctionType) -> Shown:
        space = function.__globals__
        is_installed = modules.installed(space)
        if _is_installed(function):
            return Shown(f"installed {stable_name(function.__module__, function.__qualname__)}")
        if hasattr(function, "registry") and space.get("__name__") == "functools":
            return Shown("by type", [("", dict(function.registry))])
        body = code.read(function.__code__)
        parts = [("a constant", each) for each in body.constants]
        parts += [("a default", each) for each in function.__defaults__ or ()]
        parts += sorted((function.__kwdefaults__ or {}).items())
        cells = zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
        parts += [(name, _content(cell)) for name, cell in cells]
        parts += sorted(vars(function).items())
        if not is_installed:
            self.homes.add(str(space.get("__name__")))
            parts += [self._read(each, space) for each in body.reads]
        return Shown(f"function {[name for name, _ in parts]} {body.text}", parts)

    def _read(self, read: Read, space: Mapping[str, Any]) -> tuple[str, Any]:
        """Return the name and the value of what a function reads."""
        value, owner = self._start(read, space), id(space)
        name = read.name
        for attribute in read.attributes:
            if not isinstance(value, _HOLDERS):
                break
            if isinstance(value, types.ModuleType):
                if modules.installed(vars(value)):
                    break
                self._use(value, attribute)
            owner, name = id(value), attribute
            value = getattr(value, attribute, Name("nothing"))
        return name, _Global(owner, value)

    def _start(self, read: Read, space: Mapping[str, Any]) -> Any:
        if read.level < 0:
            if read.name.startswith("__") and read.name.endswith("__"):
                return Name(read.name)  # the module's own name, its file
            if read.name in space:
                return space[read.name]
            there = hasattr(builtins, read.name)
            return Name(f"builtins.{read.name}" if there else "nothing")
        module = modules.imported(read.name, read.level, space)
        if isinstance(module, str):
            return Name(module)
        packages = module.__name__.split(".")
        for count in range(1, len(packages) + 1):
            name = ".".join(packages[:count])
            own = space.get(modules.BESIDE) or {}
            self.late[name] = own.get(name) or sys.modules.get(name) or module
            if count < len(packages):
                self._use(self.late[name], packages[count])
        self._use(module, "__name__")
        return self.late[packages[0]] if read.top else module

    def _class(self, kind: type) -> Shown:
        if _is_installed(kind):
            return Shown(f"installed {stable_name(kind.__module__, kind.__qualname__)}")
        self.homes.add(kind.__module__)
        parts: list[tuple[str, Any]] = [("a base", each) for each in kind.__bases__]
        if "__made__" in vars(kind):  # of a function or an object that a user gave for a part
            return Shown("made", [*parts, ("", vars(kind)["source"])])
        parts += [("its metaclass", type(kind)), *_fields(kind)]
        by_pydantic = _TEXT | (_MODEL if "__pydantic_fields__" in vars(kind) else set())
        own = {
            name: value
            for name, value in vars(kind).items()
            if name not in by_pydantic
            and not name.startswith("__pydantic_")
            and not isinstance(value, CustomField)
        }
        parts += sorted(own.items())
        return Shown(f"class {kind.__name__} {sorted(own)}", parts)


@dataclass(frozen=True)
class _Global:
    """A value that several functions may read in one place."""

    owner: int
    value: Any


def _content(cell: types.CellType) -> Any:
    try:
        return cell.cell_contents
    except ValueError:
        return Name("nothing")


def _is_installed(item: Any) -> bool:
    """Whether a function or class is where its name says, in an installed package.

    A wrapper that a package made of a user's function has the name of that function.
    """
    module: Any = sys.modules.get(item.__module__)
    if module is None or not modules.installed(vars(module)):
        return False
    names = item.__qualname__.split(".")
    return functools.reduce(lambda owner, name: getattr(owner, name, None), names, module) is item


def _fields(kind: Any) -> Iterator[tuple[str, Any]]:
    """Yield the fields and validators that a class of pydantic's adds to its bases."""
    known = vars(kind).get("__pydantic_fields__") or vars(kind).get("model_fields") or {}
    for name in sorted(known.keys() & inspect.get_annotations(kind).keys()):
        each = known[name]
        limits = each.annotation, each.default, each.default_factory, each.metadata
        yield name, (name, *limits)
    decorators = vars(kind).get("__pydantic_decorators__")
    for each in dataclasses.fields(decorators) if decorators else ():
        group = getattr(decorators, each.name)
        for name in sorted(group.keys() & vars(kind).keys()) if isinstance(group, dict) else ():
            yield name, group[name].info


def _hash(nodes: list[Node], seen: dict[Place, bytes]) -> str:
    """Return the hash of the first node with all that it leads to.

    Nodes that lead to no circle are hashed from the end. The others are told apart step by step,
    until one more step tells no more of them apart.
    """
    done: dict[int, bytes] = {}
    users: dict[int, list[int]] = {}
    missing = [0] * len(nodes)
    for number, node in enumerate(nodes):
        below = {part for part in node.parts if isinstance(part, int)}
        missing[number] = len(below)
        for part in below:
            users.setdefault(part, []).append(number)
    ready = [number for number, count in enumerate(missing) if not count]
    while ready:
        number = ready.pop()
        done[number] = _joined(nodes[number], done, seen)
        for user in users.get(number, ()):
            missing[user] -= 1
            if not missing[user]:
                ready.append(user)
    if 0 in done:
        return done[0].hex()
    rest = [number for number in range(len(nodes)) if number not in done]
    before, apart = {**done, **dict.fromkeys(rest, b"")}, 0
    while True:
        after = {**done, **{number: _joined(nodes[number], before, seen) for number in rest}}
        if (now := len({after[number] for number in rest})) == apart:
            steps = sorted({before[number] + after[number] for number in rest})
            return hashlib.sha256(b"".join([after[0], *steps])).hexdigest()
        before, apart = after, now


def _joined(node: Node, hashes: Mapping[int, bytes], seen: dict[Place, bytes]) -> bytes:
    parts = []
    for part, place in zip(node.parts, node.places, strict=True):
        each = part if isinstance(part, bytes) else hashes[part]
        if place:
            seen[place] = each
            each = left.get(place, {}).get(each, each)
        parts.append(each)
    if not node.ordered:
        parts.sort()
    return hashlib.sha256(b"\0".join([node.words, *parts])).digest()
