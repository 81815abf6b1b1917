"""Hash a custom class together with all code and values that it uses, for the run ID.

These objects form a reference graph that may contain cycles. The hash depends only on their
contents, so memory addresses do not matter, and a copy hashes like its original. The label strings
in this module are hashed too and must not be reworded.

`Walk.hash` has two phases. It first turns every reachable object into a `Node`, which has a label
and children. For example, a function's label contains its bytecode, and its children include its
constants and the global variables that it reads. `hash_graph` then hashes the nodes.

Only the user's code is followed in this way. The functions and classes of installed packages are
represented by their names.
"""

from __future__ import annotations

import builtins
import sys
import types
import uuid
from argparse import Namespace
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from fedscale.identity import code, modules, tensors, values
from fedscale.identity.classes import hashed_members, hashed_metaclass, pydantic_fields
from fedscale.identity.code import Reference
from fedscale.identity.graph import Node, Variable, hash_graph
from fedscale.identity.hashed_names import stable_name
from fedscale.identity.values import Description, Name, UnhashableValueError

_CODE_TYPES = (type, types.FunctionType)
_NAMESPACES = types.ModuleType | Namespace | types.SimpleNamespace
"""Namespace types of which only the accessed attributes are hashed."""
PROCESS = uuid.uuid4().hex
"""A unique ID of the current process."""
_unhashable: dict[int, Any] = {}
"""Unhashable values, kept alive so that their `id` is never reused."""
_UNDEFINED = Name("nothing")
"""Stands for a variable that has no value. A `Name` is a string hashed in place of an object."""


@dataclass(frozen=True)
class Global:
    """A global variable's value, with the `id` of the namespace that holds it."""

    owner_id: int
    value: Any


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
    packages: set[str] = field(default_factory=set, kw_only=True)
    """The installed or missing modules that are imported inside functions."""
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
            try:
                description = self._describe_node(node)
            except UnhashableValueError as error:
                description = self._describe_unhashable(node, error)
            label, children, ordered = description
            node.label = label.encode("utf-8", "surrogatepass")
            node.ordered = ordered
            self._add_children(node, children)
        graph_hash = hash_graph(self.nodes)
        self.seen.update(graph_hash.variable_hashes)
        return graph_hash.digest

    def _user_functions(self) -> list[types.FunctionType]:
        """Return the functions that the walk has reached, except for installed ones."""
        return [
            node.value
            for node in self.nodes
            if isinstance(node.value, types.FunctionType)
            and not modules.is_installed_module(node.value.__globals__)
        ]

    def _describe_unhashable(self, node: Node, error: UnhashableValueError) -> Description:
        """Give an object a label that no other object or process has, so that no run is reused."""
        self._record_unhashable(location=node.location, error=error)
        _unhashable[id(node.value)] = node.value
        return Description(f"only here {PROCESS} {id(node.value)}")

    def _record_unhashable(self, location: str, error: UnhashableValueError) -> None:
        """Record why the value at a location, such as "TABLE of my_loss", cannot be hashed."""
        self.strange.setdefault(location, str(error))  # The caller turns these into warnings.

    def _add_children(self, node: Node, children: Sequence[tuple[str, Any]]) -> None:
        """Add `children`, which are (name, value) pairs, to `node` in the graph being hashed.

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
        is_code = isinstance(parent, _CODE_TYPES)
        parent_location = parent.__qualname__ if is_code else node.location

        for name, described_value in children:
            child, variable = _child_and_variable(parent, name, described_value)
            node.variables.append(variable)

            # A scalar, such as a number or a string, is stored in the parent as bytes.
            try:
                encoded = values.encode_scalar(child, folder)  # It is None unless this is a scalar.
            except UnhashableValueError as error:  # The child is a string with a memory address.
                location = f"{name} of {parent_location}" if is_code else parent_location
                self._record_unhashable(location, error)
                encoded = f"only here {PROCESS}".encode()  # No other process gets the same hash.
            if encoded is not None:
                # The length prefix keeps adjacent scalars apart.
                node.children.append(b"%d:%b" % (len(encoded), encoded))
                continue

            # Any other child gets a node of its own, and the parent stores that node's index.
            # Some children, such as the implementations of a `singledispatch` function, have the
            # name "", which is left out of their location.
            location = f"{name} of {parent_location}" if is_code and name else parent_location
            node.children.append(self._node_index(child, folder, location))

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
            return Description(f"installed {module.__name__}")
        self._record_access(module, "*")
        names = sorted(name for name in vars(module) if not name.startswith("__"))
        children = [(name, Global(id(vars(module)), vars(module)[name])) for name in names]
        return Description(f"module {names}", children)

    def _record_access(self, module: types.ModuleType, name: str) -> None:
        """Record for the caller that the code reads the attribute `name` of a user's module."""
        self.used[module.__name__] = module
        self.read.setdefault(module.__name__, set()).add(name)

    def _describe_function(self, function: types.FunctionType) -> Description:
        """Describe a function by its name if it is installed, or else by its code and values."""
        namespace = function.__globals__
        is_user_code = not modules.is_installed_module(namespace)
        if is_importable_from_package(function):
            return Description(
                f"installed {stable_name(function.__module__, function.__qualname__)}"
            )
        if hasattr(function, "registry") and namespace.get("__name__") == "functools":
            # A `functools.singledispatch` function is defined by its implementations.
            return Description("by type", [("", dict(function.registry))])
        # What remains is user code, or an installed function that its name does not identify, such
        # as a decorator's wrapper.
        bytecode = code.normalize_bytecode(function.__code__)
        children = [("a constant", constant) for constant in bytecode.constants]
        children += [("a default", default) for default in function.__defaults__ or ()]
        children += sorted((function.__kwdefaults__ or {}).items())
        cells = zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
        children += [(name, _cell_content(cell)) for name, cell in cells]
        children += sorted(vars(function).items())
        if is_user_code:  # The global variables of installed code are not followed.
            defining_module = str(namespace.get("__name__"))
            self.homes.add(defining_module)
            children += [
                self._resolve_reference(reference, namespace) for reference in bytecode.reads
            ]
        return Description(f"function {[name for name, _ in children]} {bytecode.text}", children)

    def _resolve_reference(
        self, reference: Reference, namespace: Mapping[str, Any]
    ) -> tuple[str, Any]:
        """Look up a global variable or import used by a function that is being hashed.

        Return its name and current value, so that the value becomes part of the hash.

        The expression `config.lr` is a reference with the name "config" and the attribute "lr". If
        `config` is a user module or a namespace, the result is only `lr`, so its other attributes
        do not affect the hash. If it is any other object, the result is all of `config`.
        """
        value = self._resolve_root(reference, namespace)
        owner_id = id(namespace)
        name = reference.name
        # The loop follows the attributes for as long as they lead through namespaces of the user.
        for attribute in reference.attributes:
            if not isinstance(value, _NAMESPACES):
                break
            if isinstance(value, types.ModuleType):
                if modules.is_installed_module(vars(value)):
                    break
                self._record_access(value, attribute)
            owner_id = id(value)
            name = attribute
            value = getattr(value, attribute, _UNDEFINED)
        return name, Global(owner_id, value)

    def _resolve_root(self, reference: Reference, namespace: Mapping[str, Any]) -> Any:
        """Return the global variable or module at which a chain of attribute accesses starts."""
        # For an import statement, `level` counts its leading dots. Otherwise, it is −1.
        is_global_variable = reference.level < 0
        if is_global_variable:
            return _global_variable(reference.name, namespace)
        return self._imported_module(reference, namespace)

    def _imported_module(self, reference: Reference, namespace: Mapping[str, Any]) -> Any:
        """Return the user module that a function imports in its body, or a `Name` for any other."""
        # `resolve_import` imports only the user's own modules. For an installed or missing module,
        # it returns just the name.
        module = modules.resolve_import(reference.name, reference.level, namespace)
        if isinstance(module, str):
            self.packages.add(module)
            return Name(module)
        # If the module is `a.b`, this stores both `a` and `a.b` in the dict `self.late`.
        self._record_import(module, namespace)
        # After `import a.b`, the function reads attributes of the package `a`. After
        # `from a.b import c`, it reads an attribute of the module `a.b`.
        binds_top_level_package = reference.top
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

    def _describe_class(self, cls: type) -> Description:
        """Describe a class by its name if it is installed, or else by its bases and members."""
        if is_importable_from_package(cls) or _is_installed_binding(cls):
            return Description(f"installed {stable_name(cls.__module__, cls.__qualname__)}")
        defining_module = cls.__module__
        self.homes.add(defining_module)
        children: list[tuple[str, Any]] = [("a base", base) for base in cls.__bases__]
        # If the user passes a function or module as the model, fedscale generates a class around
        # it. Such a class has the marker attribute `__made__`, and keeps the user's object in its
        # attribute `source`. That object is hashed instead of the class's members.
        is_generated_wrapper = "__made__" in vars(cls)
        if is_generated_wrapper:
            return Description("made", [*children, ("", vars(cls)["source"])])
        children += [("its metaclass", hashed_metaclass(cls)), *pydantic_fields(cls)]
        members = hashed_members(cls)
        children += sorted(members.items())
        return Description(f"class {cls.__name__} {sorted(members)}", children)


def _child_and_variable(
    parent: Any, name: str, described_value: Any
) -> tuple[Any, Variable | None]:
    """Return a child's value, and the variable that holds it, which a run may later modify."""
    if type(described_value) is Global:  # For example, `my_loss` reads the global variable TABLE.
        return described_value.value, (described_value.owner_id, name)
    if isinstance(parent, _CODE_TYPES):  # For example, the child is a class attribute.
        return described_value, (id(parent), name)
    return described_value, None  # For example, an item of TABLE is no variable of its own.


def is_importable_from_package(definition: Any) -> bool:
    """Return whether a function or class is importable by name from an installed package.

    The import must give this very object, because a decorator's wrapper copies the name of the
    function that it wraps.
    """
    module: Any = sys.modules.get(definition.__module__)
    if module is None or not modules.is_installed_module(vars(module)):
        return False
    imported = module
    for name in definition.__qualname__.split("."):
        imported = getattr(imported, name, None)
    return imported is definition


def _is_installed_binding(cls: type) -> bool:
    """Return whether an installed package defines a class in C++, with pybind11.

    Its members cannot be hashed, and the package may export it under another name. For example,
    the class `torch.nn.attention.SDPBackend` is named `_SDPBackend`.
    """
    module = sys.modules.get(cls.__module__)
    is_binding = type(cls).__module__ == "pybind11_builtins"
    return is_binding and module is not None and modules.is_installed_module(vars(module))


def _cell_content(cell: types.CellType) -> Any:
    try:
        return cell.cell_contents
    except ValueError:  # The closure's variable has not been assigned yet.
        return _UNDEFINED


def _global_variable(name: str, namespace: Mapping[str, Any]) -> Any:
    """Return the value to hash for a global variable, or a `Name` that stands for it."""
    if name.startswith("__") and name.endswith("__"):
        return Name(name)  # The values of __name__ and __file__ must not affect the hash.
    if name in namespace:
        return namespace[name]
    return Name(f"builtins.{name}") if hasattr(builtins, name) else _UNDEFINED


def _loaded_module(name: str, namespace: Mapping[str, Any]) -> types.ModuleType | None:
    """Return the loaded module `name`, as a function with the globals `namespace` would find it."""
    # If fedscale has loaded the function's file from a path, the modules from the same folder are
    # not in `sys.modules`. They are in a dict that fedscale has added to the file's globals.
    same_folder = namespace.get(modules.SIBLINGS) or {}
    return same_folder.get(name) or sys.modules.get(name)
