"""Hash a custom class together with all code and values that it uses, for the run ID.

These objects form a reference graph that may contain cycles. The hash depends only on their
contents, so memory addresses do not matter, and a copy hashes like its original. The label strings
in this module are hashed too and must not be reworded.

`Walk.hash` has two phases. It first turns every reachable object into a `Node`, which has a label
and children. For example, a function's label contains its bytecode, and its children include its
constants and the global variables that it reads. `_hash_graph` then hashes the nodes.

Only the user's code is followed in this way. The functions and classes of installed packages are
represented by their names.
"""

from __future__ import annotations

import builtins
import dataclasses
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
from fedscale.identity.code import Reference
from fedscale.identity.values import Description, Name, UnhashableValueError

Variable = tuple[int, str]
"""A variable, identified by the `id` of its owner and its name.

The owner is the object in which the name was looked up, such as a dict of globals, a module or a
class. The pair is never hashed. It only lets a later walk recognize the same variable.
"""

_NAMESPACES = types.ModuleType | Namespace | types.SimpleNamespace
"""Namespace types of which only the accessed attributes are hashed."""
_UNHASHED = {
    "__abstractmethods__", "__annotate__", "__annotate_func__", "__annotations__",
    "__annotations_cache__", "__class_vars__", "__dict__", "__doc__", "__firstlineno__",
    "__module__", "__qualname__", "__signature__", "__static_attributes__", "__weakref__",
    "_abc_impl", "origin",
}  # fmt: skip
"""Class attributes that are not hashed: documentation, and those derived from other attributes."""
_PYDANTIC_GENERATED = {"__hash__", "__private_attributes__", "model_config"}
"""Attributes that pydantic generates from all fields, including inherited ones."""
PROCESS = uuid.uuid4().hex
"""A unique ID of the current process."""
_unhashable: dict[int, Any] = {}
"""Unhashable values, kept alive so that their `id` is never reused."""
hashes_before_runs: dict[Variable, dict[bytes, bytes]] = {}
"""For each variable that a run modified, a map from its hash after the run to its hash before.

Running custom code must not change that code's hash. If a run raises a global counter from 0 to 5,
the module `fingerprint` therefore stores {hash of 5: hash of 0} for that variable. From then on,
`_hash_node` treats the counter's value 5 as if it were 0.
"""
_UNDEFINED = Name("nothing")
"""Stands for a variable that has no value. A `Name` is a string hashed in place of an object."""


@dataclass(frozen=True)
class _Global:
    """A global variable's value, with the `id` of the namespace that holds it."""

    owner: int
    value: Any


@dataclass
class Node:
    """A function, class or value in the reference graph that is hashed to identify custom code."""

    value: Any
    folder: str
    """Directory of the code that refers to the object; paths are hashed relative to it."""
    reader: str
    """The object's location for warnings, such as "TABLE of my_loss" if `my_loss` reads TABLE."""
    words: bytes = b""
    """The object's label, such as its type and its scalar properties, encoded as UTF-8."""
    parts: list[int | bytes] = field(default_factory=list)
    """The children. A scalar is stored as bytes, and any other as its index in `Walk.nodes`."""
    places: list[Variable | None] = field(default_factory=list)
    """For each child, the variable that holds it, or None if no variable does."""
    ordered: bool = True
    """Whether the order of the children affects the hash."""


@dataclass
class Walk:
    """Hashes a class or function by traversing all code and values that it refers to.

    The public fields after `nodes` do not enter the hash. They record for the caller what the
    traversal has found.
    """

    nodes: list[Node] = field(default_factory=list)
    strange: dict[str, str] = field(default_factory=dict)
    """Descriptions of values that cannot be hashed, by the variable that holds them."""
    used: dict[str, types.ModuleType] = field(default_factory=dict)
    """The user modules that are accessed, by name."""
    read: dict[str, set[str]] = field(default_factory=dict)
    """The attributes accessed in each user module, where "*" means all."""
    late: dict[str, types.ModuleType] = field(default_factory=dict)
    """The user modules that are imported inside functions."""
    homes: set[str] = field(default_factory=set)
    """The modules that define the reachable user functions and classes."""
    compiled: set[str] = field(default_factory=set)
    """The user's compiled extension modules."""
    seen: dict[Variable, bytes] = field(default_factory=dict)
    """The hash of each variable's value."""
    _index_by_id: dict[int, int] = field(default_factory=dict)
    """The index in `nodes` of each object, by its `id`."""

    def hash(self, value: Any) -> str:
        """Return a hash of `value` and of all functions, classes and values that it refers to."""
        self._node_index(value, folder="", location="")  # This adds the root, `nodes[0]`.
        for node in self.nodes:  # `_add_children` appends new nodes, which the loop then visits.
            # A `Description` has a label (`words`) and (name, value) pairs of children (`parts`).
            try:
                description = self._describe_node(node)
            except UnhashableValueError as error:
                description = self._describe_unhashable(node, error)
            label = description.words
            node.words = label.encode("utf-8", "surrogatepass")
            node.ordered = description.ordered
            self._add_children(node, description.parts)
        # `_hash_graph` also records the hash of each variable in `seen`.
        return _hash_graph(self.nodes, self.seen)

    def _describe_unhashable(self, node: Node, error: UnhashableValueError) -> Description:
        """Give an object a label that no other object or process has, so that no run is reused."""
        self._record_unhashable(location=node.reader, error=error)
        _unhashable[id(node.value)] = node.value
        return Description(f"only here {PROCESS} {id(node.value)}")

    def _record_unhashable(self, location: str, error: UnhashableValueError) -> None:
        """Record why the value at a location, such as "TABLE of my_loss", cannot be hashed."""
        self.strange.setdefault(location, str(error))  # The caller turns these into warnings.

    def _add_children(self, node: Node, parts: Sequence[tuple[str, Any]]) -> None:
        """Add the (name, value) pairs in `parts` as children of `node` in the graph being hashed.

        Scalars are stored directly as bytes. Other values become nodes that are visited later.
        """
        parent = node.value
        # A path in a string is hashed relative to the folder of the function that refers to it.
        folder = node.folder
        if isinstance(parent, types.FunctionType):
            folder = modules.folder_of(parent.__globals__)

        # Each child gets a location, by which a warning can refer to it. If the function `my_loss`
        # reads the list TABLE, that list has the location "TABLE of my_loss". The children of a
        # plain value inherit its location, so the items of the list are "TABLE of my_loss" too.
        is_code = isinstance(parent, type | types.FunctionType)
        parent_location = parent.__qualname__ if is_code else node.reader

        for name, part in parts:
            # 1. Record in `node.places` the variable that holds the child, because a run may later
            # modify that variable (see `hashes_before_runs`).
            variable: Variable | None
            if type(part) is _Global:  # For example, `my_loss` reads the global variable TABLE.
                child = part.value
                variable = (part.owner, name)
            elif is_code:  # For example, the child is a class attribute or a closure's variable.
                child = part
                variable = (id(parent), name)
            else:  # For example, the child is an item of TABLE, which is no variable of its own.
                child = part
                variable = None
            node.places.append(variable)

            # 2. A scalar, such as a number or a string, is stored in the parent as bytes.
            try:
                encoded = values.encode_scalar(child, folder)  # It is None unless this is a scalar.
            except UnhashableValueError as error:  # The child is a string with a memory address.
                location = f"{name} of {parent_location}" if is_code else parent_location
                self._record_unhashable(location, error)
                encoded = f"only here {PROCESS}".encode()  # No other process gets the same hash.
            if encoded is not None:
                # The length prefix keeps adjacent scalars apart.
                node.parts.append(b"%d:%b" % (len(encoded), encoded))
                continue

            # 3. Any other child gets a node of its own, and the parent stores that node's index.
            # Some children, such as the implementations of a `singledispatch` function, have the
            # name "", which is left out of their location.
            location = f"{name} of {parent_location}" if is_code and name else parent_location
            node.parts.append(self._node_index(child, folder, location))

    def _node_index(self, value: Any, folder: str, location: str) -> int:
        """Return the index of the node of `value`, which is added to the graph if it is new."""
        if id(value) not in self._index_by_id:
            self._index_by_id[id(value)] = len(self.nodes)
            # The node keeps the value alive, so that no other object can get the same `id`.
            self.nodes.append(Node(value, folder, location))
        return self._index_by_id[id(value)]

    def _describe_node(self, node: Node) -> Description:
        """Return the label and the children of a node's object, depending on the object's kind."""
        value = node.value
        if isinstance(value, types.FunctionType):
            return self._describe_function(value)
        # An object from a user's compiled extension is represented by the hash of its file.
        if extension := modules.compiled_module_hash(value):
            module_name, file_hash = extension
            self.compiled.add(module_name)
            name = getattr(value, "__qualname__", "")
            bound_to = getattr(value, "__self__", None)
            return Description(f"compiled {name} {file_hash}", [("", bound_to)])
        if isinstance(value, type):
            return self._describe_class(value)
        if isinstance(value, types.ModuleType):
            return self._describe_module(value)
        # The first function returns None for anything but PyTorch and pandas objects.
        return tensors.describe_tensor_like(value) or values.describe_value(value)

    def _describe_module(self, module: types.ModuleType) -> Description:
        """Describe an installed module by its name, and a user module by all of its variables."""
        if modules.is_installed_module(vars(module)):
            # `stable_module` and `stable_name` give the names that fedscale's own code had before
            # any renaming, so that a renaming does not change the run IDs.
            return Description(f"installed {stable_module(module.__name__)}")
        self._record_access(module, "*")
        names = sorted(name for name in vars(module) if not name.startswith("__"))
        parts = [(name, _Global(id(vars(module)), vars(module)[name])) for name in names]
        return Description(f"module {names}", parts)

    def _record_access(self, module: types.ModuleType, name: str) -> None:
        """Record for the caller that the code reads the attribute `name` of a user's module."""
        self.used[module.__name__] = module
        self.read.setdefault(module.__name__, set()).add(name)

    def _describe_function(self, function: types.FunctionType) -> Description:
        """Describe a function by its name if it is installed, or else by its code and values."""
        namespace = function.__globals__
        is_user_code = not modules.is_installed_module(namespace)
        if _is_importable_from_package(function):
            return Description(
                f"installed {stable_name(function.__module__, function.__qualname__)}"
            )
        if hasattr(function, "registry") and namespace.get("__name__") == "functools":
            # A `functools.singledispatch` function is defined by its implementations.
            return Description("by type", [("", dict(function.registry))])
        # What remains is user code, or an installed function that its name does not identify, such
        # as a decorator's wrapper. `body` has the bytecode as `text`, its `constants`, and the
        # global variables and imports that it `reads`.
        body = code.normalize_bytecode(function.__code__)
        parts = [("a constant", constant) for constant in body.constants]
        parts += [("a default", default) for default in function.__defaults__ or ()]
        parts += sorted((function.__kwdefaults__ or {}).items())
        cells = zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
        parts += [(name, _cell_content(cell)) for name, cell in cells]
        parts += sorted(vars(function).items())
        if is_user_code:  # The global variables of installed code are not followed.
            defining_module = str(namespace.get("__name__"))
            self.homes.add(defining_module)
            parts += [self._resolve_reference(reference, namespace) for reference in body.reads]
        return Description(f"function {[name for name, _ in parts]} {body.text}", parts)

    def _resolve_reference(self, read: Reference, namespace: Mapping[str, Any]) -> tuple[str, Any]:
        """Look up a global variable or import used by a function that is being hashed.

        Return its name and current value, so that the value becomes part of the hash.

        For the expression `config.lr`, `read.name` is "config" and `read.attributes` is ("lr",). If
        `config` is a user module or a namespace, the result is only `lr`, so its other attributes
        do not affect the hash. If it is any other object, the result is all of `config`.
        """
        value = self._resolve_root(read, namespace)
        owner = id(namespace)
        name = read.name
        # The loop follows the attributes for as long as they lead through namespaces of the user.
        for attribute in read.attributes:
            if not isinstance(value, _NAMESPACES):
                break
            if isinstance(value, types.ModuleType):
                if modules.is_installed_module(vars(value)):
                    break
                self._record_access(value, attribute)
            owner = id(value)
            name = attribute
            value = getattr(value, attribute, _UNDEFINED)
        return name, _Global(owner, value)

    def _resolve_root(self, read: Reference, namespace: Mapping[str, Any]) -> Any:
        """Return the global variable or module at which a chain of attribute accesses starts."""
        # For an import statement, `level` counts its leading dots. Otherwise, it is −1.
        is_global_variable = read.level < 0
        if is_global_variable:
            return _global_variable(read.name, namespace)
        return self._imported_module(read, namespace)

    def _imported_module(self, read: Reference, namespace: Mapping[str, Any]) -> Any:
        """Return the user module that a function imports in its body, or a `Name` for any other."""
        # `resolve_import` imports only the user's own modules. For an installed or missing module,
        # it returns just the name.
        module = modules.resolve_import(read.name, read.level, namespace)
        if isinstance(module, str):
            return Name(module)
        # If the module is `a.b`, this stores both `a` and `a.b` in the dict `self.late`.
        self._record_import(module, namespace)
        # After `import a.b`, the function reads attributes of the package `a`. After
        # `from a.b import c`, it reads an attribute of the module `a.b`.
        binds_top_level_package = read.top
        if binds_top_level_package:
            top_level_name = module.__name__.partition(".")[0]
            return self.late[top_level_name]
        return module

    def _record_import(self, module: types.ModuleType, namespace: Mapping[str, Any]) -> None:
        """Record a user module that a function with the globals `namespace` imports in its body."""
        # Importing `a.b.c` involves the modules `a`, `a.b` and `a.b.c`, which all go into `late`.
        # It also accesses the attribute `b` of `a`, and the attribute `c` of `a.b`.
        segments = module.__name__.split(".")
        for count in range(1, len(segments) + 1):
            name = ".".join(segments[:count])
            # If no module is loaded under this name, the imported one is recorded in its place.
            self.late[name] = _loaded_module(name, namespace) or module
            is_parent_package = count < len(segments)
            if is_parent_package:
                self._record_access(self.late[name], segments[count])
        # The module counts as used even if the function reads none of its attributes.
        self._record_access(module, "__name__")

    def _describe_class(self, kind: type) -> Description:
        """Describe a class by its name if it is installed, or else by its bases and members."""
        if _is_importable_from_package(kind):
            return Description(f"installed {stable_name(kind.__module__, kind.__qualname__)}")
        defining_module = kind.__module__
        self.homes.add(defining_module)
        parts: list[tuple[str, Any]] = [("a base", base) for base in kind.__bases__]
        # If the user passes a function or module as the model, fedscale generates a class around
        # it. Such a class has the marker attribute `__made__`, and keeps the user's object in its
        # attribute `source`. That object is hashed instead of the class's members.
        is_generated_wrapper = "__made__" in vars(kind)
        if is_generated_wrapper:
            return Description("made", [*parts, ("", vars(kind)["source"])])
        parts += [("its metaclass", _hashed_metaclass(kind)), *_pydantic_fields(kind)]
        members = _hashed_members(kind)
        parts += sorted(members.items())
        return Description(f"class {kind.__name__} {sorted(members)}", parts)


def _loaded_module(name: str, namespace: Mapping[str, Any]) -> types.ModuleType | None:
    """Return the loaded module `name`, as a function with the globals `namespace` would find it."""
    # If fedscale has loaded the function's file from a path, the modules from the same folder are
    # not in `sys.modules`. They are in a dict that fedscale has added to the file's globals.
    same_folder = namespace.get(modules.SIBLINGS) or {}
    return same_folder.get(name) or sys.modules.get(name)


def _hashed_metaclass(kind: type) -> Any:
    """Return the metaclass of `kind`, or the substitute that it names in `_hashed_as`.

    The metaclass of `fs.Algorithm` must not affect run IDs, so it names pydantic's metaclass.
    """
    metaclass = type(kind)
    return vars(metaclass).get("_hashed_as", metaclass)


def _hashed_members(kind: type) -> dict[str, Any]:
    """Return a class's own methods and attributes, except for generated ones and documentation."""
    unhashed = _UNHASHED
    if "__pydantic_fields__" in vars(kind):
        unhashed = _UNHASHED | _PYDANTIC_GENERATED
    return {
        name: value
        for name, value in vars(kind).items()
        if name not in unhashed
        and not name.startswith("__pydantic_")
        # fedscale adds these descriptors where a user's field clashes with a built-in name.
        and not isinstance(value, CustomField)
    }


def _global_variable(name: str, namespace: Mapping[str, Any]) -> Any:
    """Return the value to hash for a global variable, or a `Name` that stands for it."""
    if name.startswith("__") and name.endswith("__"):
        return Name(name)  # The values of __name__ and __file__ must not affect the hash.
    if name in namespace:
        return namespace[name]
    return Name(f"builtins.{name}") if hasattr(builtins, name) else _UNDEFINED


def _cell_content(cell: types.CellType) -> Any:
    try:
        return cell.cell_contents
    except ValueError:  # The closure's variable has not been assigned yet.
        return _UNDEFINED


def _is_importable_from_package(item: Any) -> bool:
    """Return whether a function or class is importable by name from an installed package.

    The import must give this very object, because a decorator's wrapper copies the name of the
    function that it wraps.
    """
    module: Any = sys.modules.get(item.__module__)
    if module is None or not modules.is_installed_module(vars(module)):
        return False
    imported = module
    for name in item.__qualname__.split("."):
        imported = getattr(imported, name, None)
    return imported is item


def _pydantic_fields(kind: Any) -> Iterator[tuple[str, Any]]:
    """Yield the fields and validators that a pydantic class adds to its bases."""
    fields = vars(kind).get("__pydantic_fields__") or vars(kind).get("model_fields") or {}
    # `fields` includes the inherited fields, whereas the annotations are only the class's own.
    for name in sorted(fields.keys() & inspect.get_annotations(kind).keys()):
        info = fields[name]
        yield name, (name, info.annotation, info.default, info.default_factory, info.metadata)
    # This dataclass has one dict per category of decorator, such as `field_validators`. Each maps a
    # method's name to a record whose `info` holds the decorator's arguments.
    decorators = vars(kind).get("__pydantic_decorators__")
    if not decorators:
        return
    for category in dataclasses.fields(decorators):
        group = getattr(decorators, category.name)
        if isinstance(group, dict):
            for name in sorted(group.keys() & vars(kind).keys()):
                yield name, group[name].info


def _hash_graph(nodes: list[Node], seen: dict[Variable, bytes]) -> str:
    """Return the hash of a graph of functions, classes and values whose root is `nodes[0]`.

    A node's hash is computed from the hashes of its children, so the nodes are hashed bottom-up as
    far as possible. That leaves the nodes from which a cycle can be reached, such as two functions
    that call each other.
    """
    acyclic = _hash_acyclic_nodes(nodes, seen)
    if 0 in acyclic:  # The root reaches all nodes, so the graph has no cycle.
        return acyclic[0].hex()
    cyclic = [index for index in range(len(nodes)) if index not in acyclic]
    before, after = _refine_hashes(nodes, cyclic, acyclic, seen)
    return _combine_hashes(cyclic, before, after)


def _refine_hashes(
    nodes: list[Node], cyclic: list[int], acyclic: dict[int, bytes], seen: dict[Variable, bytes]
) -> tuple[dict[int, bytes], dict[int, bytes]]:
    """Hash the nodes `cyclic` iteratively, as in the Weisfeiler–Lehman algorithm.

    These nodes all start with the same empty hash, whereas the others keep their final hashes from
    `acyclic`. Each iteration rehashes them from their labels and their children's previous hashes.
    The hashes themselves never stop changing. However, once an iteration tells no more nodes apart
    than the one before, no later one can, and so the loop ends.

    Return the hashes of all nodes by index, before and after the last iteration.
    """
    before = acyclic | dict.fromkeys(cyclic, b"")
    distinct_before = 0
    while True:
        after = acyclic | {index: _hash_node(nodes[index], before, seen) for index in cyclic}
        distinct_after = len({after[index] for index in cyclic})
        if distinct_after == distinct_before:
            return before, after
        before = after
        distinct_before = distinct_after


def _combine_hashes(cyclic: list[int], before: dict[int, bytes], after: dict[int, bytes]) -> str:
    """Return one hash for the whole graph from the last two iterations of `_refine_hashes`.

    The root's hash alone is not enough, because each iteration looks only one edge further. If the
    root f calls g, g calls h, and h calls f, then after two iterations the hash of f does not yet
    depend on h. The result therefore covers all nodes in `cyclic`.

    The result must also cover the edges. The `after` hash of f was computed from the `before` hash
    of g. Pairing each node's two hashes records which node that `before` hash belongs to.
    """
    # The pairs are sorted, so that the numbering of the nodes does not matter.
    hash_pairs = sorted({before[index] + after[index] for index in cyclic})
    root_hash = after[0]
    return hashlib.sha256(b"".join([root_hash, *hash_pairs])).hexdigest()


def _hash_acyclic_nodes(nodes: list[Node], seen: dict[Variable, bytes]) -> dict[int, bytes]:
    """Return the hashes of the nodes that reach no cycle, by index; children are hashed first."""
    hashes: dict[int, bytes] = {}
    parents: dict[int, list[int]] = {}
    pending_children = [0] * len(nodes)
    for index, node in enumerate(nodes):
        children = {part for part in node.parts if isinstance(part, int)}
        pending_children[index] = len(children)
        for child in children:
            parents.setdefault(child, []).append(index)
    # A node is ready to be hashed once all its children are. One that reaches a cycle never is.
    ready = [index for index, count in enumerate(pending_children) if count == 0]
    while ready:
        index = ready.pop()
        hashes[index] = _hash_node(nodes[index], hashes, seen)
        for parent in parents.get(index, ()):
            pending_children[parent] -= 1
            if pending_children[parent] == 0:
                ready.append(parent)
    return hashes


def _hash_node(node: Node, hashes: Mapping[int, bytes], seen: dict[Variable, bytes]) -> bytes:
    """Hash a node's label and children, and record the hash of each variable in `seen`."""
    child_hashes = []
    children = node.parts
    holding_variables = node.places
    for part, variable in zip(children, holding_variables, strict=True):
        # A scalar's encoding serves as its hash. Any other child is given by its node's index.
        child_hash = part if isinstance(part, bytes) else hashes[part]
        if variable:
            # `fingerprint` compares `seen` before and after a run, to find the modified variables.
            seen[variable] = child_hash
            # If a run has modified the variable, its hash from before that run is used.
            original_hashes = hashes_before_runs.get(variable, {})
            child_hash = original_hashes.get(child_hash, child_hash)
        child_hashes.append(child_hash)
    if not node.ordered:
        child_hashes.sort()
    label = node.words
    return hashlib.sha256(b"\0".join([label, *child_hashes])).digest()
