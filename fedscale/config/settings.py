"""Settings: parts made from keys and values, and changed by them.

A key is `slot.setting`. One key of each slot chooses the class of its part: `merge.name=ot`,
`data.partition=iid`. A new class keeps the settings that both classes have from a common base, and
drops the others.
"""

from __future__ import annotations

import difflib
import functools
import math
from collections.abc import Iterator, Mapping, Sequence
from decimal import Decimal
from typing import Any, Literal, get_args, get_origin

from pydantic import ValidationError

from fedscale import methods
from fedscale.config import loading
from fedscale.models.factories import denial, is_open
from fedscale.part import CORRECTED, ConfigError, Part, base_of, owner_of
from fedscale.records.keys import SPELLINGS

Leaf = int | float | str | bool


def choices(base: type[Part]) -> dict[str, type[Part]]:
    """Return the package's classes for a slot, by name; base: the slot's, e.g. Merge."""
    return dict(_choices(base))


def documented_choices(base: type[Part]) -> dict[str, type[Part]]:
    """Return a slot's built-in components under the names that docs and messages use."""
    spellings = SPELLINGS.get(f"{base.slot}.{base.selector}", {})
    documented = {stored: name for name, stored in spellings.items()}
    return {documented.get(name, name): cls for name, cls in _choices(base)}


@functools.cache
def _choices(base: type[Part]) -> tuple[tuple[str, type[Part]], ...]:
    assert methods.METHODS  # importing the table imports every part
    kinds, left = {}, [base]
    while left:
        kind = left.pop()
        left += kind.__subclasses__()
        if "key" in vars(kind) and kind.key and kind.__module__.startswith("fedscale."):
            kinds[kind.key] = kind
    return tuple(sorted(kinds.items()))


def find(base: type[Part], name: Any) -> type[Part]:
    """Return the class of a name: one of the package's, FILE.py:Class or package.module:Class.

    Raises:
        ConfigError: there is none, or it is no part for this slot.
    """
    if isinstance(name, type) and issubclass(name, base):
        return name
    key = f"{base.slot}.{base.selector}={name}"
    known = choices(base)
    known |= documented_choices(base)
    if name in known:
        return known[name]
    if isinstance(name, str) and ":" in name:
        try:
            return base.class_for(name) or loading.load(name, base)
        except ConfigError as error:
            raise ConfigError(f"{key}: {error}") from None
    known = documented_choices(base)
    near = difflib.get_close_matches(str(name), known, n=1)
    hint = f"did you mean {near[0]}? " if near else ""
    raise ConfigError(
        f"{key}: unknown; {hint}allowed: {', '.join(known)}, or a class of your own as "
        f"FILE.py:{base.__name__}"
    )


def make(kind: type[Part], values: Mapping[str, Any]) -> Any:
    """Return a part of a class with settings.

    Raises:
        ConfigError: a setting that the class does not have, or a value that is not allowed.
    """
    for name, value in values.items():
        if name not in kind.model_fields:
            raise ConfigError(f"{kind.slot}.{name}={value}: {_where(kind, name)}")
    try:
        part = kind(**{name: _option(kind, name, value) for name, value in values.items()})
    except ValidationError as error:
        raise ConfigError(one_line(error, f"{kind.slot}.")) from None
    for name, value in leaves(part):
        if type(value) not in (bool, int, float, str):
            raise ConfigError(
                f"{kind.slot}.{name}={value!r}: a setting of {part.display_name} must be a "
                "number, a word, or True or False"
            )
        if type(value) is int and not -(2**63) <= value < 2**63:
            raise ConfigError(f"{kind.slot}.{name}={value}: allowed are integers of 64 bits")
    return part


def _option(kind: type[Part], name: str, value: Any) -> Any:
    """Return the option of a Literal that is typed so: 2 for "2"."""
    annotation = kind.model_fields[name].annotation
    options = get_args(annotation) if get_origin(annotation) is Literal else ()
    return next((option for option in options if str(option) == value), value)


def _where(kind: type[Part], name: str) -> str:
    """Say that a class lacks a setting, what it has, and who has it."""
    base = base_of(kind)
    chosen = f"{base.selector}={kind.origin.name if kind.origin else kind.key}"
    names_with_it = [key for key, other in choices(base).items() if name in other.model_fields]
    has = ", ".join(kind.model_fields) or "no settings"
    if reason := denial(kind, name):
        return f"cannot be set: it {reason}"
    near = difflib.get_close_matches(name, kind.model_fields, n=1)
    if near:
        return f"unknown key; did you mean {kind.slot}.{near[0]}?"
    text = f"{kind.slot}.{chosen} has no such setting; it has {has}"
    if names_with_it:
        text += f"; {name} belongs to {kind.slot}.{base.selector}={' or '.join(names_with_it)}"
    return text


def leaves(part: Part) -> Iterator[tuple[str, Any]]:
    """Yield the settings of a part, by name, and what names its code if it was put right."""
    for name in type(part).model_fields:
        if not is_open(part, name):
            yield name, vars(part)[name]
    if not part.origin and part.correction:
        yield "code", CORRECTED + part.correction


def inherited(old: Part, kind: type[Part], new: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings of a part that another class has from the same base, if they were set.

    Args:
        old: the part.
        kind: the other class.
        new: the settings that are given beside them.
    """
    shared = {
        name: vars(old)[name]
        for name in old.model_fields_set.difference(old.derived)
        if name in kind.model_fields and owner_of(type(old), name) is owner_of(kind, name)
    }
    return kind.inherit(old, shared, new)


def combine(old: Part | None, new: Part) -> Part:
    """Return `new` with the settings of `old` that it leaves open and that both have."""
    if old is None:
        return new
    own = {name: vars(new)[name] for name in new.model_fields_set}
    return make(type(new), {**inherited(old, type(new), own), **own})


def changed(old: Part, base: type[Part], typed: Mapping[str, Any]) -> Part:
    """Return a slot's part after keys were typed.

    Args:
        old: the part that is there.
        base: the slot's base class.
        typed: setting → value; the selector may be among them.

    Raises:
        ConfigError: as `find` and `make`.
    """
    own = dict(typed)
    kind = find(base, own.pop(base.selector)) if base.selector in own else type(old)
    for name, value in own.items():
        if denial(kind, name):  # even where the package has such a setting: which one is meant?
            raise ConfigError(f"{base.slot}.{name}={value}: {_where(kind, name)}")
    return make(kind, {**inherited(old, kind, own), **own})


def check_needs(parts: Sequence[Part]) -> None:
    """Refuse a part that needs what no other part of its run offers.

    Raises:
        ValueError: says what to set.
    """
    offered = {word for part in parts for word in part.offers}
    for part in parts:
        if missing := sorted({*type(part).needs} - offered):
            ways = dict.fromkeys(way for word in missing if (way := _offering(word, parts)))
            odd = f"{', '.join(missing)}, which no part of such a run offers"
            raise ValueError(f"{part.as_setting}: needs {' and '.join(ways) or odd}")


def _offering(word: str, parts: Sequence[Part]) -> str:
    """Return what to set for a word to be offered, in the parts of a run or by other parts."""
    for part in parts:
        if way := _setting(part, word):
            return way
    ways = []
    for base in map(base_of, map(type, parts)):
        for name, kind in choices(base).items():
            part = kind.model_construct()
            if word in part.offers or _setting(part, word):
                ways.append(f"{base.slot}.{base.selector}={name}")
    return " or ".join(ways)


def _setting(part: Part, word: str) -> str:
    """Return the setting with which a part would offer a word; "" = there is none."""
    for name, field in type(part).model_fields.items():
        options = get_args(field.annotation) if get_origin(field.annotation) is Literal else ()
        for value in (field.default, *options, *(True,) * (field.annotation is bool)):
            if word in part.model_copy(update={name: value}).offers:
                text = f"{value:g}" if type(value) is float else str(value)
                return f"{part.slot}.{name}={text}"
    return ""


def one_line(error: ValidationError, prefix: str = "") -> str:
    """Put a pydantic error into one line: key=value: what is allowed."""
    messages = []
    for item in error.errors():
        message = str(item["msg"]).removeprefix("Value error, ")
        key = ".".join(str(part) for part in item["loc"])
        if key:
            message = f"{prefix}{key}={item['input']}: {message[0].lower()}{message[1:]}"
        messages.append(" ".join(message.split()))
    return "; ".join(messages)


def gpu_share(text: str) -> float:
    """Return the GPUs of a worker, rounded to a share that packs: 0, 1/k or a whole number.

    Shares other than 1/k never fill a GPU and leave actors pending for ever, so 0.4 becomes 1/3.
    `auto` gives -1.

    Raises:
        ValueError: more than one GPU but not a whole number.
    """
    if text == "auto":
        return -1.0
    share = float(text)
    if share > 10_000 or (share > 1 and share != int(share)):
        raise ValueError(
            f"gpus_per_worker={text}: allowed: 0, 1/k (0.5, 0.25, …), 1, 2, … up to 10000"
        )
    if Decimal(text) == 0 or share >= 1:
        return share
    if share < 1e-3:
        raise ValueError(f"gpus_per_worker={text}: allowed: 0, 1/k with k up to 1000, 1, 2, …")
    per_gpu = math.ceil(1 / share - 1e-2)
    return math.floor(1e4 / per_gpu) / 1e4
