"""Create and modify a run's components from dotted settings such as `merge.epsilon=0.1`.

A run has one component in each of its slots, such as `merge` or `data`. A component is an instance
of a `Part` subclass, whose fields are its settings. One setting of each slot selects that subclass,
as in `merge.name=ot` or `data.partition=iid`.

In this order, the functions here find the class that a name selects, create a component from its
settings, and replace a component. The last two functions format pydantic's errors and parse the
run's setting `gpus_per_worker`.
"""

from __future__ import annotations

import difflib
import functools
import math
import re
from collections.abc import Iterator, Mapping, Sequence
from decimal import Decimal
from typing import Any, Literal, get_args, get_origin

from pydantic import ValidationError

from fedscale.config import loading, methods
from fedscale.config.bounds import within_bounds
from fedscale.config.similarity import key_similarity
from fedscale.core.credentials import HIDDEN, is_placeholder, is_secret
from fedscale.core.factories import unsettable_reason, uses_function_default
from fedscale.core.introspection.classes import is_builtin_class, subclasses
from fedscale.core.keys import SPELLINGS
from fedscale.core.part import (
    CORRECTION_PREFIX,
    ConfigError,
    Part,
    declaring_class,
    slot_base_class,
)
from fedscale.data.component import Data
from fedscale.data.partition import flower

Leaf = int | float | str | bool
_MAX_LISTED_SETTINGS = 8
"""A longer list of a component's settings would hide the remedy in an error message."""


def choices(base: type[Part]) -> dict[str, type[Part]]:
    """Return the built-in subclasses of a slot's base class, such as `Merge`, by their `key`.

    A class's key is the name that selects it and that is stored in results, such as "mean".
    """
    return dict(_built_in_subclasses(base))


def documented_choices(base: type[Part]) -> dict[str, type[Part]]:
    """Return the same classes as `choices`, under the names that the documentation uses.

    A few of these differ from the keys. For example, the task "regression" has the key "numbers".
    """
    # For `task.name`, the `slot` is "task" and the `selector` is "name". `SPELLINGS` gives the
    # names of this setting that differ, as {documented name: key}.
    spellings = SPELLINGS.get(f"{base.slot}.{base.selector}", {})
    documented_name_of = {key: documented for documented, key in spellings.items()}
    return {documented_name_of.get(key, key): cls for key, cls in _built_in_subclasses(base)}


@functools.cache
def _built_in_subclasses(base: type[Part]) -> tuple[tuple[str, type[Part]], ...]:
    """Return (key, class) for all direct and indirect built-in subclasses of `base`, sorted."""
    # `subclasses` finds only classes that have been imported, and importing `methods` imports
    # the built-in components. The assertion uses that import, so that linters do not remove it.
    assert methods.METHODS
    classes = {}
    for cls in (base, *subclasses(base)):
        # Built-in algorithms are left out. They are imported on demand, so the result would depend
        # on which ones have been used. Only algorithms have the class method `_lazy_names`.
        is_algorithm = hasattr(cls, "_lazy_names")
        has_own_key = "key" in vars(cls) and cls.key
        if has_own_key and not is_algorithm and is_builtin_class(cls):
            classes[cls.key] = cls
    return tuple(sorted(classes.items()))


def find_component_class(base: type[Part], name: Any) -> type[Part]:
    """Return the component class for a built-in name, FILE.py:Class or package.module:Class.

    Raises:
        ConfigError: the class does not exist or does not derive from `base`.
    """
    if isinstance(name, type) and issubclass(name, base):
        return name
    # `data.partition` may also be one of Flower's partitioner objects, which gets a wrapper class.
    if base is Data and (partition := flower.class_for(name)):
        return partition
    if callable(name) and (wrapper := base.class_for(name)):  # such as `torch.optim.RMSprop`
        return wrapper
    setting = f"{base.slot}.{base.selector}={name}"
    built_in = choices(base)
    built_in |= documented_choices(base)
    if name in built_in:
        return built_in[name]
    if isinstance(name, str) and ":" in name:
        try:
            # `class_for` handles the names that are specific to a slot, such as timm:NAME for a
            # model, and returns None for others. `load` imports a class from a file or a module.
            return base.class_for(name) or loading.load(name, base)
        except ConfigError as error:
            raise ConfigError(f"{setting}: {error}") from None
    # Built-in algorithms are missing from `built_in`. Their base class lists their names, and its
    # `class_for` imports the one that is asked for.
    algorithm_names = _names_imported_on_demand(base)
    if name in algorithm_names and (imported := base.class_for(name)):
        return imported

    valid_names = sorted({*documented_choices(base), *algorithm_names})
    matches = difflib.get_close_matches(str(name), valid_names, n=1)
    did_you_mean = f"did you mean {matches[0]}? " if matches else ""
    raise ConfigError(
        f"{setting}: unknown name; {did_you_mean}use one of {', '.join(valid_names)}, or a custom "
        f"class as FILE.py:{base.__name__}"
    )


def _names_imported_on_demand(base: Any) -> list[str]:
    """Return the names of the built-in algorithms if `base` is their base class, or else []."""
    return base._lazy_names() if hasattr(base, "_lazy_names") else []


def make_component(kind: type[Part], values: Mapping[str, Any]) -> Any:
    """Instantiate the component class `kind` with the settings `values`, after validating them.

    Raises:
        ConfigError: a setting is unknown or a value is invalid.
    """
    values = kind._as_scalars(values)
    for name, value in values.items():
        if name not in kind.model_fields:
            raise ConfigError(f"{kind.slot}.{name}={value}: {_explain_unknown_setting(kind, name)}")
    try:
        settings = {name: _as_meant(kind, name, value) for name, value in values.items()}
        component = kind(**settings)
    except ValidationError as error:
        raise ConfigError(format_validation_error(error, f"{kind.slot}.")) from None
    for name, value in iter_settings(component):
        if type(value) not in (bool, int, float, str) and name not in kind._function_settings:
            raise ConfigError(
                f"{kind.slot}.{name}={value!r}: a setting of {component.display_name} must be a "
                "number, a string or a boolean; use 0 or '' for None, and a string or one setting "
                "per item for a sequence"
            )
        if type(value) is int and not -(2**63) <= value < 2**63:
            raise ConfigError(f"{kind.slot}.{name}={value}: the value must fit in a 64-bit integer")
    return component


def _as_meant(cls: type[Part], name: str, value: Any) -> Any:
    if isinstance(value, float):
        return within_bounds(value, cls.model_fields[name])
    return _literal_option(cls, name, value)


def _literal_option(cls: type[Part], name: str, value: Any) -> Any:
    """Convert a string to the matching option of a Literal field, such as "2" to 2.

    Any other value is returned unchanged.
    """
    options = literal_values(cls.model_fields[name].annotation)
    return next((option for option in options if str(option) == value), value)


def literal_values(annotation: Any) -> tuple[Any, ...]:
    """Return the values that a `Literal` annotation allows, or () for any other annotation."""
    return get_args(annotation) if get_origin(annotation) is Literal else ()


def _explain_unknown_setting(cls: type[Part], name: str) -> str:
    """Explain why a component rejects a setting, and suggest alternatives."""
    base = slot_base_class(cls)
    # Only a custom class has an `origin`, which records where it was loaded from.
    class_name = cls.origin.name if cls.origin else cls.key
    classes_with_it = [key for key, other in choices(base).items() if name in other.model_fields]
    # A class may wrap a user's function, whose parameters then become its settings. If a parameter
    # cannot be one, `unsettable_reason` says why, for example because its default is a list.
    if reason := unsettable_reason(cls, name):
        return f"cannot be set: it {reason}"
    if not classes_with_it:
        keys = [f"{cls.slot}.{field}" for field in (base.selector, *cls.model_fields)]
        keys += _keys_in_other_slots(name)
        return f"unknown key; {suggest_keys(f'{cls.slot}.{name}', keys)}"
    selector = f"{cls.slot}.{base.selector}"
    cause = f"{selector}={class_name} has no such setting"
    if len(cls.model_fields) <= _MAX_LISTED_SETTINGS:
        cause += f"; it has {', '.join(cls.model_fields) or 'no settings'}"
    return f"{cause}; {name} belongs to {selector}={' or '.join(classes_with_it)}"


def _keys_in_other_slots(name: str) -> list[str]:
    """Return the built-in settings with this name, such as `optimizer.momentum` for "momentum"."""
    selectable = (cls for cls in subclasses(Part) if is_builtin_class(cls) and cls.key)
    owners = (cls for cls in selectable if name in cls.model_fields and cls.slot != "algorithm")
    return sorted({f"{cls.slot}.{name}" for cls in owners})


def suggest_keys(key: str, known: Sequence[str]) -> str:
    """Return a "did you mean" question with the three known keys closest to `key`."""
    best, *rest = sorted(known, key=lambda other: key_similarity(key, other), reverse=True)[:3]
    return f"did you mean {best}?" + (f" Other close keys: {', '.join(rest)}" if rest else "")


def iter_settings(part: Part) -> Iterator[tuple[str, Any]]:
    """Yield a component's settings as (name, value) pairs.

    A run's ID is a hash of these pairs. If a bug fix has changed the results of a built-in
    component, its `correction` is a label for that fix. The label is yielded as a further pair with
    the name "code", so that runs get new IDs and results from before the fix are not reused.
    """
    for name in type(part).model_fields:
        # A wrapped function may accept options through `**kwargs`. Such an option is skipped unless
        # the user has set it, because it is then not passed to the function either.
        if not uses_function_default(part, name):
            yield name, vars(part)[name]
    if is_builtin_class(type(part)) and part.correction:
        yield "code", CORRECTION_PREFIX + part.correction


def inherited_settings(old: Part, kind: type[Part], new: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings to keep when a component is replaced by one of another class.

    For example, `local.lr` is kept after `local.name=fedprox`. A setting is kept if it was set
    explicitly and both classes inherit it from the same base class.

    Args:
        old: the component being replaced.
        kind: the new component's class.
        new: the settings given for the new component.
    """
    # Pydantic's `model_fields_set` names the settings that were given a value. Those in `derived`,
    # such as the hash of a file, got their value from fedscale and not from the user.
    explicit_names = old.model_fields_set.difference(old.derived)
    # `declaring_class` returns the class that defines a setting, such as `Local` for `lr`.
    shared = {
        name: vars(old)[name]
        for name in explicit_names
        if name in kind.model_fields
        and declaring_class(type(old), name) is declaring_class(kind, name)
    }
    # The new class may adjust this selection. By default, `inherit` returns `shared` unchanged.
    return kind.inherit(old, shared, new)


def combine(old: Part | None, new: Part) -> Part:
    """Carry shared settings over when the component `new` replaces the component `old`.

    Return `new` with the inherited values. Settings given explicitly for `new` take precedence.
    """
    if old is None:
        return new
    settings = {name: vars(new)[name] for name in new.model_fields_set}
    return make_component(type(new), {**inherited_settings(old, type(new), settings), **settings})


def apply_overrides(old: Part, base: type[Part], typed: Mapping[str, Any]) -> Part:
    """Return a copy of a component with overrides applied, which may select another class.

    Args:
        old: the current component.
        base: the base class of the component's slot, such as `Merge`.
        typed: the overrides that the user has entered, such as {"name": "ot", "epsilon": 0.1}.

    Raises:
        ConfigError: the class or a setting is unknown, or a value is invalid.
    """
    # Some datasets imply a further setting, such as `data.partition=natural`.
    settings = {**old.implied_settings(typed), **typed} if isinstance(old, Data) else dict(typed)
    kind = type(old)
    if base.selector in settings:
        kind = find_component_class(base, settings.pop(base.selector))
    for name, value in settings.items():
        # `make_component` rejects only unknown names, which misses one case. A user's model factory
        # may have a parameter that is named like a built-in setting, such as `rank`. The override
        # would silently change the built-in setting and never reach the factory.
        if unsettable_reason(kind, name):
            raise ConfigError(f"{base.slot}.{name}={value}: {_explain_unknown_setting(kind, name)}")
    inherited = inherited_settings(old, kind, settings)
    for name in [name for name, value in settings.items() if is_placeholder(name, value)]:
        field = kind.model_fields.get(name)
        if field and name not in inherited and not is_secret(name, field.default):
            raise ConfigError(
                f"{base.slot}.{name}={HIDDEN}: this word stands for a secret that was not stored; "
                "replace it with the secret, or remove the setting"
            )
        del settings[name]
    return make_component(kind, {**inherited, **settings})


def format_validation_error(error: ValidationError, prefix: str = "") -> str:
    """Format a pydantic validation error as one line of `key=value: reason` entries."""
    messages = []
    for item in error.errors():
        message = str(item["msg"]).removeprefix("Value error, ")
        key = ".".join(str(part) for part in item["loc"])
        if key:
            message = f"{prefix}{key}={item['input']}: {message[0].lower()}{message[1:]}"
        messages.append(" ".join(message.split()))
    return "; ".join(messages)


def gpu_share(text: str) -> float:
    """Parse `gpus_per_worker` as 0, a fraction 1/k or a whole number. `auto` gives -1.

    Other fractions never fill a GPU and leave Ray actors pending forever, so 0.4 becomes 1/3.

    Raises:
        ValueError: the value is out of range, or above 1 and not a whole number.
    """
    if text == "auto":
        return -1.0
    share = float(text)
    if share > 10_000 or (share > 1 and share != int(share)):
        raise ValueError(
            f"gpus_per_worker={text}: a worker cannot reserve this number of GPUs; use a fraction "
            "1/k (0.5, 0.25) or a whole number up to 10000"
        )
    # `Decimal` tells a true 0 from a tiny number such as 1e-400, which `float` rounds to 0.
    if Decimal(text) == 0 or share >= 1:
        return share
    if share < 1e-3:
        raise ValueError(
            f"gpus_per_worker={text}: this GPU fraction is too small; use 1/k with k up to 1000, "
            "or 0 to run on the CPU"
        )
    # Round up to a whole number of workers. The tolerance makes 0.333 give 3 workers instead of 4.
    workers_per_gpu = math.ceil(1 / share - 1e-2)
    # Ray counts GPUs in steps of 1e-4, so the fraction is rounded down to a multiple of that.
    return math.floor(1e4 / workers_per_gpu) / 1e4


def expand_integer(word: str) -> str:
    """Rewrite 1e3 as 1000 so that integer settings accept it."""
    # The exponent must be between 0 and 99, as in 1e3 or 2.5E+4.
    is_scientific = re.fullmatch(r"\d+(\.\d*)?[eE]\+?\d{1,2}", word)
    if is_scientific and float(word).is_integer():
        return str(int(float(word)))
    return word
