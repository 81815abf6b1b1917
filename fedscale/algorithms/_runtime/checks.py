"""Reject mistakes in an `Algorithm` class, and the components that it cannot work with.

`check_hooks` finds misspelled hooks (the methods that fedscale calls) and wrong signatures.
`check_run` and `check_upload` find conflicts with the rest of a run's configuration.
`unread_settings` finds settings that have no effect, and `AttributeWatcher` finds state that an
algorithm keeps in `self`, where it would not be checkpointed.
"""

from __future__ import annotations

import difflib
import dis
import inspect
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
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
"""Maps method names from other frameworks, and from fedscale's other components, to the hooks."""
INTERNAL = "__", "model_", "_abc"
"""The prefixes of the class attributes that Python and pydantic add."""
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
    """Raise a ConfigError for a method that is meant as a hook but would not work.

    `kind` is the user's class, and `base` is `Algorithm`, which defines the default hooks.
    """
    # A class may declare its communication protocol, as in `protocol = "gossip"`.
    protocol = declarations.protocol(kind)
    if protocol and protocol not in PROTOCOLS:
        raise ConfigError(
            f"{kind.__name__}.protocol={protocol!r} is unknown; choose from {', '.join(PROTOCOLS)}"
        )
    # `own_classes` returns the class and its bases, without `Algorithm` and the bases of that.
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
            _check_select_or_metrics(kind, name, method, where)
            _check_hook_name(name, base, where, is_helper=_is_helper(kind, name, methods))


def _mentions(kind: type, name: str) -> bool:
    """Return whether the code of an algorithm's methods uses `name` as an attribute or a global."""
    return name in declarations.names(kind)


def _is_helper(kind: type, name: str, methods: Mapping[str, Any]) -> bool:
    """Return whether the class, which has these `methods`, appears to call its method `name`."""
    if name == "train" and "client_update" not in methods:
        # Calls such as `model.train()` mention this name too, so a mention proves nothing. Without
        # a `client_update`, the method was probably meant to be that hook.
        return False
    return _mentions(kind, name)


def _check_signature(name: str, method: Callable[..., Any], base: type[Part], where: str) -> None:
    """Reject a hook that cannot be called with the arguments that it has in `base`."""
    expected = list(inspect.signature(getattr(base, name)).parameters)
    try:
        inspect.signature(method).bind(*expected)
    except TypeError:
        raise ConfigError(
            f"{where} has the wrong arguments; define it as {name}({', '.join(expected)})"
        ) from None


def _check_hook_name(name: str, base: type[Part], where: str, is_helper: bool) -> None:
    """Reject a public method that is meant as a hook but has another name."""
    intended = _intended_hook(name, base)
    if not intended:
        return
    # `Algorithm` inherits some methods from `Part`, such as `initial`, that are hooks of other
    # components only. Overriding one of them is a mistake even if the class calls it itself.
    overrides_inherited_method = hasattr(base, name)
    if overrides_inherited_method or not is_helper:
        raise ConfigError(f"{where} is never called; did you mean {intended}()?")


def _intended_hook(name: str, base: type[Part]) -> str:
    """Return the hook of which `name` is another name or a misspelling, or ""."""
    if name in OTHER_NAMES:
        return OTHER_NAMES[name]
    if hasattr(base, name):  # The method overrides one that exists, so it is not misspelled.
        return ""
    # `check_model` is left out, because helpers are often called `check_...`.
    hooks = [hook for hook in HOOKS if hook != "check_model"]
    hooks.append("search_space")  # Every component has this hook, which returns ranges for tuning.
    matches = difflib.get_close_matches(name, hooks, n=1, cutoff=0.7)
    return matches[0] if matches else ""


def _check_select_or_metrics(kind: type, name: str, method: Callable[..., Any], where: str) -> None:
    """Reject a method that is meant as `select` or `metrics` but has the wrong name or arguments.

    These two hooks are not in `HOOKS`. They were added in later releases, so an older class may use
    their names for its own helpers.
    """
    if _mentions(kind, name):  # The class calls the method itself, so it is a helper.
        return
    arguments = tuple(inspect.signature(method).parameters)[1:]  # without `self`
    # One of the two items is ("select", ("server", "candidates")).
    for hook, expected in LATER_HOOKS.items():
        # The method `choose(self, server, candidates)` has the right arguments but a wrong name.
        has_same_arguments = arguments == expected
        # The method `select(self, server)` has the right name but lacks an argument.
        has_name_and_first_argument = name == hook and arguments[:1] == expected[:1]
        is_meant_as_hook = has_same_arguments or has_name_and_first_argument
        # Nothing is wrong if the class has a working hook, whether it is this method or another.
        if is_meant_as_hook and not declarations.has_hook(kind, hook):
            signature = f"{hook}(self, {', '.join(expected)})"
            raise ConfigError(f"{where} is never called; define it as {signature}")


_UNKNOWN_TENSORS = ["model"]
"""Takes the place of the names of a model's tensors, which are unknown until the run starts."""


def check_run(algorithm: Any, run: RunSettings) -> None:
    """Raise a ValueError that names a component with which the algorithm cannot run."""
    _refuse_first(algorithm, _general_conflicts(run))
    # An algorithm's code may use optional features, such as `fs.To` for a separate message to each
    # receiver. This call raises an error if the run does not support one of them.
    features.check_features(algorithm, run)
    _refuse_first(algorithm, _local_training_conflicts(algorithm, run))
    if algorithm._has_server_hooks:  # The class defines `select`, `broadcast` or `aggregate`.
        _refuse_first(algorithm, _server_conflicts(algorithm, run))
    if overrides_hook(algorithm, "aggregate"):
        _refuse_first(algorithm, _aggregate_conflicts(algorithm, run))
    if algorithm._evaluates_separately:  # Each client is scored with a model of its own.
        _refuse_first(algorithm, _evaluation_conflicts(run))
    # A class may declare the keys of its updates, as in `uploads = ("model", "control")`. The
    # updates can then be checked now, instead of in the first round.
    if algorithm.uploads is not None:
        model_tensors = _UNKNOWN_TENSORS if "model" in algorithm.uploads else []
        check_upload(run, algorithm.uploads, model_tensors)


def _refuse_first(algorithm: Part, conflicts: Iterable[str]) -> None:
    """Raise a ValueError with the algorithm's name and the first message, if there is any."""
    # `refuse` takes a dict that says for each message whether it applies, and here all of them do.
    refuse(algorithm, dict.fromkeys(conflicts, True))


# Each of the following functions yields one error message per conflict. In these messages, a
# component's `as_setting` is the text that selects it, such as "merge.name=mean".


def _general_conflicts(run: RunSettings) -> Iterator[str]:
    """Yield the conflicts with components that no algorithm can work with."""
    head = run.head  # the model's classifier
    if head.from_statistics:  # It is fitted in closed form.
        yield f"{head.as_setting} computes the classifier itself; use head.name=trained"

    # `merge` is the aggregation rule. It takes the place of local training if the run has none. The
    # rule "ntk" also trains the model during aggregation, with the neural tangent kernel.
    merge = run.merge
    if not run.trains or merge.key == "ntk":
        yield f"{merge.as_setting} does its own training; use merge.name=mean"

    # `regime` is the communication protocol, and `offers` is a set of texts that name its
    # capabilities. Only centralized training pools the clients' data.
    regime = run.regime
    if "pooled data" in regime.offers:
        yield f"{regime.as_setting} has no clients; use regime.name=server or gossip"


def _local_training_conflicts(algorithm: Part, run: RunSettings) -> Iterator[str]:
    """Yield the conflicts with settings that change how clients train."""
    # The built-in component "train" is ordinary local training. A user's component has an `origin`.
    has_other_local_training = run.local.key != "train" or run.local.origin
    if has_other_local_training:
        yield (
            f"client_update() replaces {run.local.as_setting}; use a method with local.name=train, "
            "such as fedavg or dpsgd"
        )

    calls_train = _mentions(type(algorithm), "train")  # as in `client.train(...)`
    has_own_loop = overrides_hook(algorithm, "client_update") and not calls_train
    # With `devices.late=partial`, a slow client must stop training at the round's deadline.
    if has_own_loop and getattr(run.devices, "late", "") == "partial":
        yield (
            "only client.train() can stop after a given number of steps, which "
            "devices.late=partial needs; use devices.late=drop"
        )


def _server_conflicts(algorithm: Part, run: RunSettings) -> Iterator[str]:
    """Yield the conflicts of a custom `select`, `broadcast` or `aggregate`."""
    overridden = [name for name in ("broadcast", "aggregate") if overrides_hook(algorithm, name)]
    hook = f"{overridden[0]}()" if overridden else "select()"  # The messages name one hook.

    # The trained parameters are the prompts, if the run has any, and otherwise the backbone's.
    trained_component = run.prompts or run.backbone
    has_per_client_init = getattr(trained_component, "init", "") == "per_client"
    if has_per_client_init and (run.regime.server or "broadcast" in overridden):
        slot = trained_component.slot  # "prompts" or "backbone"
        yield f"{hook} needs one initial model; set {slot}.init=shared"

    if getattr(run.regime, "average", "") == "none":
        yield f"{hook} needs clients that send updates; remove regime.average=none"

    if _exceeds_state_dict(run.merge):
        yield (
            f"with {run.merge.as_setting}, the clients' models are more than a state dict that "
            f"{hook} could see; use merge.name=mean and merge.head=mixed"
        )


def _exceeds_state_dict(merge: Part) -> bool:
    """Return whether one state dict cannot describe the models under the aggregation rule."""
    # `not_sent` names the layers that stay on the clients, such as FedBN's BatchNorm layers. Its
    # argument is the plan of a round, for which a dummy suffices here.
    dummy_round = Step(round=1, weights=[1.0])
    if merge.not_sent(dummy_round):
        return True
    if merge.key == "pfpt":  # PFPT's probabilistic matching changes the number of prompts.
        return True
    # With `finalize`, the server builds another model after the last round, as in distillation.
    return overrides_hook(merge, "finalize")


def _aggregate_conflicts(algorithm: Part, run: RunSettings) -> Iterator[str]:
    """Yield the conflicts of a custom `aggregate`."""
    regime = run.regime
    # `_delivers_updates` says whether the protocol passes new updates to each aggregation.
    if not regime._delivers_updates(run):
        yield (
            f"a custom aggregate() does not work with {regime.as_setting}; use regime.name=server, "
            "fedbuff, gossip or push_sum"
        )
    if "training in every round" not in regime.offers:
        yield "a custom aggregate() needs new updates in every round; remove regime.train_rounds"

    calls_default = _mentions(type(algorithm), "aggregate")  # as in `super().aggregate(...)`
    for part in default_aggregation(run):
        if not calls_default:
            yield (
                f"aggregate() replaces {part.as_setting}; call super().aggregate(server, updates) "
                "in it"
            )

    # Transforms are the components that change updates: privacy, compression and attacks.
    for transform in transforms(run):
        # `_needs_average` returns why a transform needs the default aggregation, or "". With
        # central differential privacy, for example, the hook would see updates without noise.
        if cause := transform._needs_average(run):
            yield f"a custom aggregate() does not work with {transform.as_setting}: {cause}"


def _evaluation_conflicts(run: RunSettings) -> Iterator[str]:
    """Yield the conflicts of an algorithm that scores each client with a model of its own."""
    # Unseen clients never train, so they need a server's message to build that model from.
    if run.data.client_splits.unseen_clients and not run.regime.server:
        yield "without a server, unseen clients receive no message; remove data.unseen_clients"


def default_aggregation(run: RunSettings) -> list[Part]:
    """Return the run's components that only the default `aggregate` applies."""
    parts: list[Part] = []
    if overrides_hook(run.merge, "merge"):  # The aggregation rule is not the weighted mean.
        parts.append(run.merge)
    if run.server:  # The run has a server optimizer.
        parts.append(run.server)
    return parts


def check_upload(run: RunSettings, keys: Any, model: list[str]) -> None:
    """Raise a ConfigError if privacy, compression or an attack cannot handle the updates.

    Args:
        run: the run's configuration.
        keys: the keys of the dict that `client_update` returns, such as "model" and "control".
        model: the names of the model's tensors in that update, or `_UNKNOWN_TENSORS` if the run has
            not started yet.
    """
    for transform in transforms(run):
        # Some transforms, such as privacy, must act on everything that a client sends.
        if transform._covers_message and (others := [key for key in keys if key != "model"]):
            raise ConfigError(
                f"{transform.as_setting}: the update's {others[0]!r} would leave the clients "
                'unprotected; upload only "model", and record numbers with client.log()'
            )
        # Unknown tensors are assumed to include prompts, so that a valid run is never refused.
        tensors = ["model", "prompts"] if model == _UNKNOWN_TENSORS else list(model)
        # This raises an error if the tensors lack what the transform acts on, as when an attack on
        # prompts finds none.
        transform._check_message(run, tensors)


_INDIRECT_READS = {"algorithm", "model_dump", "model_copy", "dict", "flat", "__dict__"}
"""Names through which a method can read any setting without naming it.

Examples are `self.model_dump()`, `client.config.algorithm`, which holds the algorithm's settings,
and `client.config.flat()`, which returns all settings of the run.
"""


def unread_settings(algorithm: Part) -> list[str]:
    """Return the changed settings that an algorithm's methods certainly never read.

    The result is empty if a method passes `self` on, or may read it in another indirect way.
    """
    classes = own_classes(type(algorithm))
    # `code_objects` yields the compiled code of a class's methods. Pydantic's generated `__hash__`
    # is skipped, because it reads all settings.
    codes = [code for cls in classes for code in code_objects(cls, skip="__hash__")]
    names = {name for code in codes for name in code.co_names}  # the attributes and globals used
    names.add("exchanges")  # The engine reads this setting, to repeat the hooks within a round.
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
        # From Python 3.13, one instruction may load two variables, as for `f(x, self.y)`. The
        # lookup that follows applies only to the last of them.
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


class AttributeWatcher:
    """Detects changes to the attributes of an algorithm and of its class."""

    def __init__(self, algorithm: Part) -> None:
        self.algorithm = algorithm
        self.classes = own_classes(type(algorithm))
        # Methods, and the class attributes that Python and pydantic add, need not be watched.
        self._constant = {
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
