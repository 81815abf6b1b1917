"""Extract the settings' docstrings for `--dry-run` and for the settings reference.

To regenerate the reference: `python -m fedscale.config.help_texts > docs/reference/settings.md`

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
from typing import Any, NamedTuple

from pydantic import BaseModel

from fedscale.algorithms.runtime.base import Algorithm
from fedscale.config.methods import METHODS
from fedscale.config.presets import preset
from fedscale.config.run import RunConfig
from fedscale.config.settings import documented_choices, inherited_settings, literal_values
from fedscale.config.slots import BASES, DEFAULTS
from fedscale.core.keys import OPTIONAL_SLOTS, selector_key
from fedscale.core.part import Part
from fedscale.models.full.custom import FactoryBackbone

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

_LinesByClassNames = dict[tuple[str, ...], list[str]]
"""The Markdown list items of a slot's settings, grouped by the classes that have them.

For example, the key ("regular", "erdos_renyi") would have one item for each setting that exactly
these two graph classes share.
"""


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
    except OSError, TypeError, SyntaxError, ValueError:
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


def settings_help(run: RunConfig) -> dict[str, str]:
    """Return the help text of each of a run's settings, by dotted key."""
    texts = dict(field_help(RunConfig))  # The original is cached.
    for part in run.parts:
        for name, text in field_help(type(part)).items():
            texts[f"{part.slot}.{name}"] = text
    return texts


def render_reference() -> str:
    """Render the settings reference, docs/reference/settings.md."""
    # `preset` returns a method's default run configuration. The main methods come first.
    runs = {method: preset(method) for method in dict.fromkeys((*MAIN_METHODS, *METHODS))}
    lines = [START, *_run_section(runs)]
    for slot in BASES:  # `BASES` maps each slot to the base class of its components.
        component_by_method = {method: getattr(run, slot) for method, run in runs.items()}
        lines += _slot_section(slot, component_by_method)
    return "\n".join(lines) + "\n"


def _run_section(runs: dict[str, RunConfig]) -> list[str]:
    """Render the settings that belong to no component, given each method's default run."""
    # The slots have their own sections, and the other three fields record where a run came from.
    omitted = (*BASES, "method", "scale", "overridden")
    lines = ["## Run\n"]
    for key in RunConfig.model_fields:
        if key not in omitted:
            values = {method: getattr(runs[method], key) for method in MAIN_METHODS}
            setting = _format_defaults(key, values["fedavg"], values)
            lines.append(f"- {setting}: {describe_setting(RunConfig, key)}")
    return lines


def _slot_section(slot: str, component_by_method: dict[str, Any]) -> list[str]:
    """Render the Markdown reference for one kind of component, such as "merge".

    The section says which class is the default, lists each class with the settings that only it
    has, and ends with the settings that several classes share. `component_by_method` has the
    component that each method puts in this slot, or None if it leaves the slot empty.
    """
    classes = _documented_classes(slot)
    default_component = component_by_method[REFERENCE_METHODS.get(slot, "fedavg")]
    lines_by_class_names = _setting_lines(classes, component_by_method, default_component)
    name_of_class = {cls: name for name, cls in classes.items()}
    if type(default_component) in name_of_class:
        default_name = name_of_class[type(default_component)]
        name_by_method = _main_choices(component_by_method, name_of_class)
        lead = _default_sentence(slot, default_name, name_by_method)
    else:
        lead = _empty_slot_sentence(slot, name_of_class)
    return [
        f"\n## `{slot}`\n",
        lead,
        "",
        *_class_list(classes, lines_by_class_names),
        *_shared_settings(lines_by_class_names, num_classes=len(classes)),
    ]


def _main_choices(
    component_by_method: dict[str, Any], name_of_class: dict[type[Part], str]
) -> dict[str, str]:
    """Return the name of the class that each main method uses, such as {"dfrost": "ot"}."""
    return {
        method: name_of_class[type(component_by_method[method])]
        for method in MAIN_METHODS
        if type(component_by_method[method]) in name_of_class
    }


def _default_sentence(slot: str, default_name: str, name_by_method: dict[str, str]) -> str:
    """Say which of a slot's classes is the default, and which the given methods use instead."""
    return f"The default is {_format_defaults(selector_key(slot), default_name, name_by_method)}."


def _empty_slot_sentence(slot: str, name_of_class: dict[type[Part], str]) -> str:
    """Say that a slot has no component by default, and which one its settings would switch on."""
    selector = selector_key(slot)
    # Setting a key of an optional slot, such as `server.lr`, fills the slot with the component
    # `DEFAULTS[slot]`. The sentence mentions it only if it has a name (`key`) that users can type.
    if slot in OPTIONAL_SLOTS and DEFAULTS[slot].key:
        implied = name_of_class[type(DEFAULTS[slot])]
        return f"The default is `{selector}=none`, or `{implied}` if you set one of its keys."
    return f"`{selector}` is unset by default."


def _class_list(
    classes: dict[str, type[Part]], lines_by_class_names: _LinesByClassNames
) -> list[str]:
    """Render the list of a slot's classes, each with the settings that no other class has."""
    lines = []
    for name, cls in classes.items():
        lines.append(f"- **`{name}`**: {_first_line(cls)}")
        own_lines = lines_by_class_names.get((name,), [])
        lines += [f"    {line}" for line in own_lines]
    return lines


def _shared_settings(lines_by_class_names: _LinesByClassNames, num_classes: int) -> list[str]:
    """Render the settings that several classes share, starting with the most widely shared."""
    lines: list[str] = []
    groups = [class_names for class_names in lines_by_class_names if len(class_names) > 1]
    for class_names in sorted(groups, key=len, reverse=True):
        scope = (
            "all"
            if len(class_names) == num_classes
            else ", ".join(f"`{name}`" for name in class_names)
        )
        lines += [f"\nShared by {scope}:\n", *lines_by_class_names[class_names]]
    return lines


def _documented_classes(slot: str) -> dict[str, type[Part]]:
    """Return the built-in classes of one kind of component, such as "merge", by their names."""
    classes = documented_choices(BASES[slot])
    if slot == "algorithm":
        # The built-in algorithms are imported only on demand.
        classes |= {name: Algorithm._import(name) for name in Algorithm._lazy_names()}
    if slot in ("algorithm", "transform"):
        # The base class stands in for any subclass that the user loads from a file.
        classes |= {"FILE.py:CLASS": BASES[slot]}
    if slot in ("augment", "batch_transform", "loss"):
        classes |= {"FILE.py:NAME": BASES[slot]}
    if slot == "backbone":
        # At the top of the file, these imports would slow down the start of every command.
        from fedscale.models.language.component import Language
        from fedscale.models.pretrained.named import (
            HuggingFaceVisionBackbone,
            PretrainedVisionBackbone,
        )

        classes |= {
            "timm:NAME": PretrainedVisionBackbone,
            "hf:VISION_MODEL": HuggingFaceVisionBackbone,
        }
        classes |= {"hf:LANGUAGE_MODEL": Language, "FILE.py:FUNCTION": FactoryBackbone}
    return classes


class _Setting(NamedTuple):
    """A setting as the reference shows it. Classes share a setting if all three fields agree."""

    name: str
    default: Any
    description: str


def _setting_lines(
    classes: dict[str, type[Part]],
    component_by_method: dict[str, Any],
    default_component: Part | None,
) -> _LinesByClassNames:
    """Render one Markdown list item for each setting of a slot's `classes`."""
    # First find out which classes have each setting.
    class_names_by_setting: dict[_Setting, list[str]] = {}
    for class_name, cls in classes.items():
        for setting in _settings_of(cls, default_component):
            class_names_by_setting.setdefault(setting, []).append(class_name)

    # Then render each setting once, and file it under the names of those classes.
    lines_by_class_names: _LinesByClassNames = {}
    for setting, class_names in class_names_by_setting.items():
        owners = [classes[class_name] for class_name in class_names]
        key = f"{owners[0].slot}.{setting.name}"
        exceptions = _differing_presets(setting, owners, component_by_method)
        line = f"- {_format_defaults(key, setting.default, exceptions)}: {setting.description}"
        lines_by_class_names.setdefault(tuple(class_names), []).append(line)
    return lines_by_class_names


def _settings_of(cls: type[Part], default_component: Part | None) -> list[_Setting]:
    """Return the settings of a class, with the values that they have when a user selects it."""
    # When the user switches from the slot's default component to `cls`, some values are kept. For
    # example, `local.lr` is kept after `local.name=fedprox`. They replace the class's defaults.
    kept = inherited_settings(default_component, cls, {}) if default_component else {}
    return [
        _Setting(name, kept.get(name, field.default), describe_setting(cls, name))
        for name, field in cls.model_fields.items()
        if name not in cls.derived  # Derived settings are computed, so users do not set them.
    ]


def _differing_presets(
    setting: _Setting, owners: list[type[Part]], component_by_method: dict[str, Any]
) -> dict[str, Any]:
    """Return the values of a setting that differ from its default, by method.

    `owners` are the classes that have the setting. If any main method differs, the other methods
    are left out.
    """
    differing = {}
    for method, component in component_by_method.items():
        if type(component) not in owners:
            continue
        value = _preset_value(component, setting.name)
        if value != setting.default:
            differing[method] = value
    of_main_methods = {method: differing[method] for method in MAIN_METHODS if method in differing}
    return of_main_methods or differing


def _preset_value(component: Part, name: str) -> Any:
    """Return the value that a method's preset gives a setting, or else the setting's default."""
    default = type(component).model_fields[name].default
    # The component may have replaced "auto". For example, data.scale=auto becomes "standard" or
    # "none", depending on the dataset. Pydantic lists the explicitly given settings.
    if default == "auto" and name not in component.model_fields_set:
        return default
    return getattr(component, name)


def _format_defaults(key: str, default: Any, by_method: dict[str, Any]) -> str:
    """Format a setting with its default and the methods that differ: "`rounds=30` (dfrost: 24)"."""
    exceptions: dict[str, list[str]] = {}
    for method, value in by_method.items():
        if value != default:
            exceptions.setdefault(format_setting(value), []).append(method)
    setting = f"`{key}={format_setting(default)}`"
    if not exceptions:
        return setting
    others = "; ".join(f"{', '.join(methods)}: {value}" for value, methods in exceptions.items())
    return f"{setting} ({others})"


def describe_setting(kind: type[BaseModel], key: str) -> str:
    """Return a setting's docstring, followed by its allowed values unless it already names them."""
    text = field_help(kind)[key]
    field = kind.model_fields[key]
    values = literal_values(field.annotation)
    # The docstring need not name the default, which is shown beside the key.
    alternatives = [value for value in values if value != field.default]
    if all(f"`{value}`" in text for value in alternatives):
        return text
    listed = ", ".join(f"`{value}`" for value in values)
    return f"{text} Values: {listed}."


def format_setting(value: Any) -> str:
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
