"""Reject mistakes in an `Algorithm` class, and the components that it cannot work with.

`check_hooks` finds misspelled hooks (the methods that fedscale calls) and wrong signatures.
`check_run` and `check_upload` find conflicts with the rest of a run's configuration.
`unread_settings` and `AttributeWatcher` find settings without effect and state kept in `self`.

In a configuration (`run`), `regime` is the communication protocol, `merge` the aggregation rule,
and the transforms are privacy, compression and attacks. A component's `key` is its name,
`as_setting` is the text that selects it, such as `merge.name=mean`, `offers` is a set of capability
tags, and `origin` is None unless the user wrote it.
"""

from __future__ import annotations

import difflib
import dis
import inspect
from collections import deque
from collections.abc import Callable, Mapping
from functools import cached_property
from itertools import islice, pairwise
from pathlib import Path
from types import CodeType, FunctionType
from typing import Any

from fedscale._bytecode import code_objects
from fedscale.algorithms._runtime import declarations, features
from fedscale.algorithms._runtime.declarations import LATER_HOOKS, PROTOCOLS, own_classes
from fedscale.part import ConfigError, Part, RunSettings, Step, overrides_hook
from fedscale.updates._transform import transforms
from fedscale.updates.checks import refuse

HOOKS = "check_model", "initialize", "broadcast", "client_update", "aggregate", "eval_model"
OTHER_NAMES = {
    **dict.fromkeys(("fit", "train", "local_update", "local_train"), "client_update"),
    **dict.fromkeys(
        ("aggregate_fit", "aggregate_parameters", "server_update", "merge"), "aggregate"
    ),
    **dict.fromkeys(("configure_fit", "send_models"), "broadcast"),
    **dict.fromkeys(("evaluate", "deploy"), "eval_model"),
    **dict.fromkeys(("init", "initial", "setup"), "initialize"),
}
"""What other frameworks and the batched components call the hooks."""
INTERNAL = "__", "model_", "_abc"
"""The prefixes of the class attributes that Python and pydantic add."""
_INDIRECT_READS = {"algorithm", "model_dump", "model_copy", "dict", "flat", "__dict__"}
"""Names through which a method can read any setting without naming it."""
STATE_ADVICE = (
    "an algorithm is shared by all clients and is not checkpointed; keep values in client.state or "
    "server.state"
)


def source_line(function: Callable[..., Any]) -> str:
    """Return "FILE:LINE" of a function's definition."""
    code = inspect.unwrap(function).__code__
    name = "notebook" if "ipykernel" in code.co_filename else Path(code.co_filename).name
    return f"{name}:{code.co_firstlineno}"


def check_hooks(kind: type[Part], base: type[Part]) -> None:
    """Raise a ConfigError for a method that is meant as a hook of `base` but would not work."""
    protocol = declarations.protocol(kind)
    if protocol and protocol not in PROTOCOLS:
        raise ConfigError(
            f"{kind.__name__}.protocol={protocol!r} is unknown; choose from {', '.join(PROTOCOLS)}"
        )
    used_names = declarations.names(kind)  # all attribute and global names in the class's methods
    methods = {
        name: member
        for cls in reversed(own_classes(kind))  # Subclasses come last, and override their bases.
        for name, member in vars(cls).items()
        if inspect.isfunction(member)
    }
    for name, method in methods.items():
        where = f"{source_line(method)}: {kind.__name__}.{name}()"
        if name in HOOKS:
            _check_signature(name, method, base, where)
        elif not name.startswith("_"):
            _check_later_hook(kind, name, method, where)
            # A public method is a helper if the class calls it. Calls such as `model.train()` also
            # use the name `train`, so that method counts as a helper only next to `client_update`.
            is_helper = name in used_names and (name != "train" or "client_update" in methods)
            intended = _intended_hook(name, base)
            # A name that `base` inherits, such as `initial`, is a hook of other components only.
            if intended and (not is_helper or hasattr(base, name)):
                raise ConfigError(f"{where} is never called; did you mean {intended}()?")


def _check_signature(name: str, method: Callable[..., Any], base: type[Part], where: str) -> None:
    """Reject a hook that cannot be called with the arguments that it has in `base`."""
    expected = list(inspect.signature(getattr(base, name)).parameters)
    try:
        inspect.signature(method).bind(*expected)
    except TypeError:
        raise ConfigError(
            f"{where} has the wrong arguments; define it as {name}({', '.join(expected)})"
        ) from None


def _intended_hook(name: str, base: type[Part]) -> str:
    """Return the hook of which `name` is another name or a misspelling, or ""."""
    if name in OTHER_NAMES:
        return OTHER_NAMES[name]
    if hasattr(base, name):
        return ""
    # `HOOKS[0]`, `check_model`, is left out, because helpers are often called `check_...`.
    hooks = [*HOOKS[1:], "search_space"]
    matches = difflib.get_close_matches(name, hooks, n=1, cutoff=0.7)
    return matches[0] if matches else ""


def _check_later_hook(kind: type, name: str, method: Callable[..., Any], where: str) -> None:
    """Reject a method that is meant as `select` or `metrics` but has the wrong name or arguments.

    These two hooks (`LATER_HOOKS`) were added after classes could use their names for helpers.
    """
    if name in declarations.names(kind):  # The class calls the method itself, so it is a helper.
        return
    arguments = tuple(inspect.signature(method).parameters)[1:]  # without `self`
    for hook, expected in LATER_HOOKS.items():
        has_name_and_first_argument = name == hook and arguments[:1] == expected[:1]
        is_meant = arguments == expected or has_name_and_first_argument
        if is_meant and not declarations.has_hook(kind, hook):
            signature = f"{hook}(self, {', '.join(expected)})"
            raise ConfigError(f"{where} is never called; define it as {signature}")


def check_run(algorithm: Any, run: RunSettings) -> None:
    """Raise a ValueError that names a component with which the algorithm cannot run."""
    regime = run.regime
    merge = run.merge
    # `refuse` takes error messages, each with the condition under which it is raised.
    refuse(
        algorithm,
        {
            f"{run.head.as_setting} computes the classifier itself; use head.name=trained": (
                run.head.from_statistics
            ),
            f"{merge.as_setting} does its own training; use merge.name=mean": (
                not run.trains or merge.key == "ntk"
            ),
            f"{regime.as_setting} has no clients; use regime.name=server or gossip": (
                "pooled data" in regime.offers
            ),
        },
    )
    features.check_features(algorithm, run)

    calls_train = "train" in declarations.names(type(algorithm))
    own_loop = overrides_hook(algorithm, "client_update") and not calls_train
    has_other_local_training = run.local.key != "train" or run.local.origin
    conflicts: dict[str, object] = {
        f"client_update() replaces {run.local.as_setting}; use a method with local.name=train, "
        "such as fedavg or dpsgd": has_other_local_training,
        "only client.train() can stop after a given number of steps, which devices.late=partial "
        "needs; use devices.late=drop": own_loop and getattr(run.devices, "late", "") == "partial",
    }
    refuse(algorithm, conflicts)

    if algorithm._has_server_hooks:
        refuse(algorithm, _server_conflicts(algorithm, run))
    if overrides_hook(algorithm, "aggregate"):
        refuse(algorithm, _aggregate_conflicts(algorithm, run))
    if algorithm._evaluates_separately and run.data.client_splits.unseen_clients:
        cause = "without a server, unseen clients receive no message; remove data.unseen_clients"
        refuse(algorithm, {cause: not regime.server})
    if algorithm.uploads is not None:  # The class declares the keys of its updates.
        model_tensors = ["model"] if "model" in algorithm.uploads else []
        check_upload(run, algorithm.uploads, model_tensors)


def unread_settings(algorithm: Part) -> list[str]:
    """Return the changed settings that an algorithm's methods certainly never read.

    The result is empty if a method passes `self` on, or may read it in another indirect way.
    """
    classes = own_classes(type(algorithm))
    # Leave out Pydantic's generated `__hash__`, which reads all settings.
    codes = [code for cls in classes for code in code_objects(cls, "__hash__")]
    names = {name for code in codes for name in code.co_names}
    names.add("exchanges")  # The engine reads this setting.
    unread = [
        name
        for name, field in type(algorithm).model_fields.items()
        if name not in names and vars(algorithm)[name] != field.default
    ]
    if not unread:
        return []
    may_read_indirectly = (
        names & _INDIRECT_READS
        or any(_has_opaque_member(cls) for cls in classes)
        or any(_passes_self_on(code) for code in codes)
    )
    return [] if may_read_indirectly else unread


def _has_opaque_member(cls: type) -> bool:
    """Return whether a class has a descriptor, such as a property, that is not a plain method."""
    for name, member in vars(cls).items():
        is_descriptor = not name.startswith(INTERNAL) and hasattr(member, "__get__")
        if is_descriptor and not _is_plain_method(member):
            return True
    return False


def _passes_self_on(code: CodeType) -> bool:
    """Return whether a function uses `self` other than to access one of its attributes."""
    # In bytecode, `self.x` loads `self` and then looks up an attribute; `f(self)` has no lookup.
    for first, second in pairwise(dis.get_instructions(code)):
        # From Python 3.13, one instruction may load two names.
        loaded = first.argval if isinstance(first.argval, tuple) else (first.argval,)
        loads_self = first.opname.startswith(("LOAD_FAST", "LOAD_DEREF")) and "self" in loaded
        is_access = loaded[-1:] == ("self",) and second.opname.endswith(("_ATTR", "_METHOD"))
        if loads_self and not is_access:
            return True
    return False


def _is_plain_method(member: Any) -> bool:
    """Return whether a class member is a function whose first argument is called `self`."""
    if not inspect.isfunction(member):
        return False
    variables = inspect.unwrap(member).__code__.co_varnames
    return variables[:1] == ("self",)


def _server_conflicts(algorithm: Part, run: RunSettings) -> dict[str, object]:
    """Return the possible conflicts of a custom server hook, each with whether it applies."""
    hooks = [name for name in ("broadcast", "aggregate") if overrides_hook(algorithm, name)]
    hook = f"{hooks[0]}()" if hooks else "select()"
    initializer = run.prompts or run.backbone  # the component that sets the initial parameters
    merge = run.merge
    # A placeholder for round 1 suffices to ask which layers the rule keeps on the clients.
    private_layers = merge.not_sent(Step(round=1, weights=[1.0]))
    return {
        f"{hook} needs one initial model; set {initializer.slot}.init=shared": (
            getattr(initializer, "init", "") == "per_client"
            and (run.regime.server or "broadcast" in hooks)
        ),
        f"{hook} needs clients that send updates; remove regime.average=none": (
            getattr(run.regime, "average", "") == "none"
        ),
        f"with {merge.as_setting}, the clients' models are more than a state dict that {hook} "
        "could see; use merge.name=mean and merge.head=mixed": (
            private_layers or merge.key == "pfpt" or overrides_hook(merge, "serve")
        ),
    }


def _aggregate_conflicts(algorithm: Part, run: RunSettings) -> dict[str, object]:
    """Return the possible conflicts of a custom `aggregate`, each with whether it applies."""
    regime = run.regime
    calls_default = "aggregate" in declarations.names(type(algorithm))
    conflicts: dict[str, object] = {
        f"a custom aggregate() does not work with {regime.as_setting}; use regime.name=server, "
        "fedbuff, gossip or push_sum": not regime._delivers_updates(run),
        "a custom aggregate() needs new updates in every round; remove regime.train_rounds": (
            "training in every round" not in regime.offers
        ),
    }
    for part in default_aggregation(run):
        cause = f"aggregate() replaces {part.as_setting}"
        conflicts[f"{cause}; call super().aggregate(server, updates) in it"] = not calls_default
    for transform in transforms(run):
        if cause := transform._needs_average(run):  # why it needs the default aggregation, or ""
            message = f"a custom aggregate() does not work with {transform.as_setting}: {cause}"
            conflicts[message] = True
    return conflicts


def default_aggregation(run: RunSettings) -> list[Part]:
    """Return the run's components that only the default `aggregate` applies."""
    # These are a rule other than the weighted mean, and the server optimizer (`run.server`).
    parts: list[Part] = [run.merge] if overrides_hook(run.merge, "merge") else []
    return [*parts, run.server] if run.server else parts


def check_upload(run: RunSettings, keys: Any, model: list[str]) -> None:
    """Raise a ConfigError if a transform cannot handle a round's updates.

    `keys` are the update's own keys, and `model` has the engine's names of its model tensors.
    """
    for transform in transforms(run):
        # Some transforms, such as privacy, must act on everything that a client sends.
        if transform._covers_message and (others := [key for key in keys if key != "model"]):
            raise ConfigError(
                f"{transform.as_setting}: the update's {others[0]!r} would leave the clients "
                'unprotected; upload only "model", and record numbers with client.log()'
            )
        # The tensors' names are unknown before the run, so `check_run` passes a placeholder. The
        # model that it stands for may include prompts.
        is_placeholder = model == ["model"]
        tensors = ["model", "prompts"] if is_placeholder else list(model)
        transform._check_message(run, tensors)


class AttributeWatcher:
    """Detects changes to the attributes of an algorithm and of its class."""

    def __init__(self, algorithm: Part) -> None:
        self.algorithm = algorithm
        self.classes = own_classes(type(algorithm))
        self._constant = {  # Methods, and what Python and pydantic add
            name
            for cls in self.classes
            for name, value in vars(cls).items()
            if name.startswith(INTERNAL) or isinstance(value, FunctionType)
        }
        self._last = self._attributes()

    def changed(self) -> str:
        """Return the name of an attribute that has changed since the last call, or ""."""
        before = self._last
        self._last = self._attributes()
        if self._last == before:
            return ""
        for name, fingerprint in self._last.items():
            if name.startswith(INTERNAL):
                continue
            is_cached = isinstance(getattr(type(self.algorithm), name, None), cached_property)
            if is_cached and name not in before:
                continue  # A cached property appears when it is first read.
            if fingerprint != before.get(name):
                return name
        return ""

    def _attributes(self) -> dict[str, Any]:
        """Return the fingerprint of each attribute, by name."""
        values = {}
        for cls in self.classes:
            members = vars(cls)
            for name in members.keys() - self._constant:
                values[name] = members[name]
        values |= vars(self.algorithm)
        values |= self.algorithm.__pydantic_private__ or {}
        return {name: _fingerprint(value) for name, value in values.items()}


def _fingerprint(value: Any, depth: int = 3) -> Any:
    """Return something that changes if `value` is replaced or modified in place.

    To stay cheap, it covers only the first levels and items of containers and arrays.
    """
    if isinstance(value, int | float | str | None):
        return repr(value)
    if hasattr(value, "state_dict") and not isinstance(value, type):  # a module or an optimizer
        parameters = list(value.parameters()) if hasattr(value, "parameters") else []
        return _fingerprint(parameters, depth)
    if depth and isinstance(value, Mapping | list | set | deque):
        items = value.values() if isinstance(value, Mapping) else value
        return len(value), [_fingerprint(item, depth - 1) for item in islice(items, 1000)]
    if hasattr(value, "flat"):  # a NumPy array
        return id(value), value.flat[:10_000].tobytes()
    return id(value), getattr(value, "_version", 0)  # A tensor counts its changes in `_version`.
