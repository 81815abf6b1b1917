"""Extract the settings' docstrings for `--dry-run` and for the settings reference.

To regenerate the reference: `python -m fedscale.config.help_texts > docs/settings.md`

The reference starts with the settings of the run itself. It then has one section per slot. A slot
is a kind of component, such as "optimizer", and the user chooses one of several classes for it.
"""

from __future__ import annotations

import ast
import inspect
import sys
import textwrap
from functools import lru_cache
from itertools import pairwise
from typing import Any, Literal, get_args, get_origin

from pydantic import BaseModel

from fedscale.algorithms._runtime.base import Algorithm
from fedscale.compat.decorators import backward_compatible
from fedscale.config.presets import preset
from fedscale.config.run import RunConfig
from fedscale.config.settings import documented_choices, inherited_settings
from fedscale.config.slots import BASES, DEFAULTS
from fedscale.methods import METHODS
from fedscale.models.full.custom import FactoryBackbone
from fedscale.part import Part
from fedscale.records.keys import OPTIONAL_SLOTS

START = """# Settings

Pass settings as `KEY=VALUE` on the command line or as overrides to `fs.preset`. A sweep takes
`--seeds` and `--workers` instead of `seed` and `workers`.

Each key is shown with its default for `fedavg` at the `offline` scale (`dpsgd` for graphs, `dfrost`
for prompts). Parentheses give the main exceptions, which related methods mostly share.
`fedscale run METHOD --dry-run` prints the values for any method and scale.
"""
MAIN_METHODS = ("fedavg", "dfrost", "ssdfl", "fedopal")
"""The methods whose defaults the settings reference always shows."""
REFERENCE_METHODS = {"graph": "dpsgd", "prompts": "dfrost"}
"""The methods that supply the documented defaults of the components that FedAvg lacks."""


@lru_cache(maxsize=256)
def field_help(kind: type[BaseModel]) -> dict[str, str]:
    """Return each field's docstring as one line. Classes without source code are skipped."""
    texts: dict[str, str] = {}
    for base in reversed(kind.__mro__):
        if issubclass(base, BaseModel) and base is not BaseModel:
            texts |= _own_field_help(base)
    return texts


@lru_cache(maxsize=256)  # Finding a class's source parses its whole module.
def _own_field_help(kind: type) -> dict[str, str]:
    """Return the docstrings of the fields that a class declares itself."""
    try:
        (tree,) = ast.parse(textwrap.dedent(inspect.getsource(kind))).body
    except (OSError, TypeError, SyntaxError, ValueError):
        return {}
    if not isinstance(tree, ast.ClassDef):
        return {}
    texts = {}
    # A field's docstring is the string that follows its annotated assignment.
    for field, following in pairwise(tree.body):
        if isinstance(field, ast.AnnAssign) and isinstance(following, ast.Expr):
            docstring = str(ast.literal_eval(following.value))
            texts[ast.unparse(field.target)] = " ".join(docstring.split())
    return texts


@backward_compatible("calls.help_texts")
def settings_help(run: RunConfig) -> dict[str, str]:
    """Return the help text of each of a run's settings, by dotted key."""
    texts = dict(field_help(RunConfig))  # The original is cached.
    for part in run.parts:
        for name, text in field_help(type(part)).items():
            texts[f"{part.slot}.{name}"] = text
    return texts


def render_reference() -> str:
    """Render the settings reference, docs/settings.md."""
    # `preset` returns a method's default run configuration. The main methods come first.
    runs = {method: preset(method) for method in dict.fromkeys((*MAIN_METHODS, *METHODS))}
    lines = [START, *_run_section(runs)]
    for slot in BASES:  # `BASES` maps each slot to the base class of its components.
        components = {method: getattr(run, slot) for method, run in runs.items()}
        lines += _slot_section(slot, components)
    return "\n".join(lines) + "\n"


def _run_section(runs: dict[str, RunConfig]) -> list[str]:
    """Render the settings that belong to no component, given each method's default run."""
    # The slots have their own sections, and the other three fields record where a run came from.
    omitted = (*BASES, "method", "scale", "overridden")
    lines = ["## Run\n"]
    for key in RunConfig.model_fields:
        if key not in omitted:
            values = {method: getattr(runs[method], key) for method in MAIN_METHODS}
            setting = _with_defaults(key, values["fedavg"], values)
            lines.append(f"- {setting}: {_description(RunConfig, key)}")
    return lines


def _slot_section(slot: str, components: dict[str, Any]) -> list[str]:
    """Render the Markdown reference for one kind of component, such as "merge".

    `components` gives the component of that kind that each method uses by default, or None.
    """
    classes = _documented_classes(slot)
    default_component = components[REFERENCE_METHODS.get(slot, "fedavg")]
    lines_by_owners = _setting_lines(classes, components, default_component)
    lead = _default_sentence(slot, classes, components, default_component)
    lines = [f"\n## `{slot}`\n", lead, ""]

    # Each class is listed with the settings that no other class has.
    for name, cls in classes.items():
        lines.append(f"- **`{name}`**: {_first_line(cls)}")
        own_lines = lines_by_owners.get((name,), [])
        lines += [f"    {line}" for line in own_lines]

    # The shared settings follow, starting with those that the most classes have.
    groups = [owners for owners in lines_by_owners if len(owners) > 1]
    for group in sorted(groups, key=len, reverse=True):
        scope = "all" if len(group) == len(classes) else ", ".join(f"`{name}`" for name in group)
        lines += [f"\nShared by {scope}:\n", *lines_by_owners[group]]
    return lines


def _default_sentence(
    slot: str,
    classes: dict[str, type[Part]],
    components: dict[str, Any],
    default_component: Any,
) -> str:
    """Say which of a slot's `classes` is the default, and which the main methods use instead."""
    name_of_class = {cls: name for name, cls in classes.items()}
    # The selector is the setting that chooses the class, such as `merge.name`.
    selector = f"{slot}.{BASES[slot].selector}"
    if type(default_component) in name_of_class:
        default_name = name_of_class[type(default_component)]
        name_by_method = {
            method: name_of_class[type(components[method])]
            for method in MAIN_METHODS
            if type(components[method]) in name_of_class
        }
        return f"The default is {_with_defaults(selector, default_name, name_by_method)}."

    # The slot is empty by default. If the user sets one of an optional slot's settings, the slot
    # gets the component `DEFAULTS[slot]`. Its `key` is "" if it has no name that a user can select.
    if slot in OPTIONAL_SLOTS and DEFAULTS[slot].key:
        implied = name_of_class[type(DEFAULTS[slot])]
        return f"The default is `{selector}=none`, or `{implied}` if you set one of its keys."
    return f"`{selector}` is unset by default."


def _documented_classes(slot: str) -> dict[str, type[Part]]:
    """Return the built-in classes of one kind of component, such as "merge", by their names."""
    classes = documented_choices(BASES[slot])
    if slot == "algorithm":
        # The built-in algorithms are imported only on demand.
        classes |= {name: Algorithm._import(name) for name in Algorithm._lazy_names()}
    if slot in ("algorithm", "transform"):
        # The base class stands in for any subclass that the user loads from a file.
        classes |= {"FILE.py:CLASS": BASES[slot]}
    if slot == "backbone":
        # At the top of the file, these imports would slow down the start of every command.
        from fedscale.models.language.component import Language
        from fedscale.models.named import HuggingFaceVisionBackbone, PretrainedVisionBackbone

        classes |= {
            "timm:NAME": PretrainedVisionBackbone,
            "hf:VISION_MODEL": HuggingFaceVisionBackbone,
        }
        classes |= {"hf:LANGUAGE_MODEL": Language, "FILE.py:FUNCTION": FactoryBackbone}
    return classes


def _setting_lines(
    classes: dict[str, type[Part]], components: dict[str, Any], default_component: Part | None
) -> dict[tuple[str, ...], list[str]]:
    """Render one Markdown list item per setting, grouped by the classes that have the setting.

    Each key of the result is a tuple of class names, such as ("regular", "erdos_renyi"). Its value
    holds the items for the settings that exactly these classes have.

    Args:
        classes: the alternatives for one kind of component, such as all optimizers, by name.
        components: each method's default component of that kind.
        default_component: the component that is used unless the user chooses another class.
    """
    lines: dict[tuple[str, ...], list[str]] = {}
    for (key, default, text), names in _setting_owners(classes, default_component).items():
        owners = [classes[name] for name in names]
        exceptions = _differing_presets(key, default, owners, components)
        setting = _with_defaults(f"{owners[0].slot}.{key}", default, exceptions)
        lines.setdefault(tuple(names), []).append(f"- {setting}: {text}")
    return lines


def _setting_owners(
    classes: dict[str, type[Part]], default_component: Part | None
) -> dict[tuple[str, Any, str], list[str]]:
    """Map each setting, as (key, default, description), to the names of the classes with it."""
    owners: dict[tuple[str, Any, str], list[str]] = {}
    for name, cls in classes.items():
        # When the user switches from the default component to `cls`, some values are kept. For
        # example, `local.lr` is kept after `local.name=fedprox`. They replace the class's defaults.
        kept = inherited_settings(default_component, cls, {}) if default_component else {}
        for key, field in cls.model_fields.items():
            if key not in cls.derived:  # Derived settings are computed, so users do not set them.
                default = kept.get(key, field.default)
                owners.setdefault((key, default, _description(cls, key)), []).append(name)
    return owners


def _differing_presets(
    key: str, default: Any, owners: list[type[Part]], components: dict[str, Any]
) -> dict[str, Any]:
    """Return the values of the setting `key` that differ from `default`, by method.

    Only methods whose component is of a class in `owners` have the setting. If any main method
    differs, the other methods are left out.
    """
    differing = {}
    for method, component in components.items():
        if type(component) in owners and (value := _preset_value(component, key)) != default:
            differing[method] = value
    of_main_methods = {method: differing[method] for method in MAIN_METHODS if method in differing}
    return of_main_methods or differing


def _preset_value(component: Part, key: str) -> Any:
    """Return the value of a component's setting before any `auto` was resolved for the dataset."""
    is_set = key in component.model_fields_set
    return getattr(component, key) if is_set else type(component).model_fields[key].default


def _with_defaults(key: str, default: Any, by_method: dict[str, Any]) -> str:
    """Format a setting with its default and the methods that differ: "`rounds=30` (dfrost: 24)"."""
    exceptions: dict[str, list[str]] = {}
    for method, value in by_method.items():
        if value != default:
            exceptions.setdefault(_format(value), []).append(method)
    setting = f"`{key}={_format(default)}`"
    if not exceptions:
        return setting
    others = "; ".join(f"{', '.join(methods)}: {value}" for value, methods in exceptions.items())
    return f"{setting} ({others})"


def _description(kind: type[BaseModel], key: str) -> str:
    """Return a setting's docstring, followed by its allowed values unless it already names them."""
    text = field_help(kind)[key]
    field = kind.model_fields[key]
    if get_origin(field.annotation) is not Literal:
        return text
    values = get_args(field.annotation)
    # The docstring need not name the default, which is shown beside the key.
    alternatives = [value for value in values if value != field.default]
    if all(f"`{value}`" in text for value in alternatives):
        return text
    listed = ", ".join(f"`{value}`" for value in values)
    return f"{text} Values: {listed}."


def _format(value: Any) -> str:
    """Write a value as the command line accepts it."""
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, float):
        return f"{value:g}"
    return str(value) or '""'


def _first_line(kind: type[BaseModel]) -> str:
    """Return the first paragraph of a class's docstring as one line."""
    paragraph, _, _ = (inspect.getdoc(kind) or "").partition("\n\n")
    return " ".join(paragraph.split())


if __name__ == "__main__":
    sys.stdout.write(render_reference())
