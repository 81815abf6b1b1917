"""Extract the settings' docstrings for `--dry-run` and for the settings reference.

To regenerate the reference: `python -m fedscale.config.help_texts > docs/settings.md`

A slot, such as "merge", is a kind of component. `BASES` and `DEFAULTS` give each slot's base class
and default component. A class's `selector` is the setting that chooses it, such as `name`, and its
`derived` settings are computed and therefore left out of the reference.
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
    texts = field_help(RunConfig)
    for part in run.parts:
        for name, text in field_help(type(part)).items():
            texts[f"{part.slot}.{name}"] = text
    return texts


def render_reference() -> str:
    """Render the settings reference, docs/settings.md."""
    runs = {method: preset(method) for method in dict.fromkeys((*MAIN_METHODS, *METHODS))}
    lines = [START, "## Run\n"]
    for key in RunConfig.model_fields:
        if key not in (*BASES, "method", "scale", "overridden"):
            values = {method: getattr(runs[method], key) for method in MAIN_METHODS}
            setting = _with_defaults(key, values["fedavg"], values)
            lines.append(f"- {setting}: {_description(RunConfig, key)}")
    for slot in BASES:
        components = {method: getattr(run, slot) for method, run in runs.items()}
        lines += _slot_section(slot, components)
    return "\n".join(lines) + "\n"


def _slot_section(slot: str, components: dict[str, Any]) -> list[str]:
    """Render the Markdown reference for one kind of component, such as "merge".

    `components` gives the component of that kind that each method uses by default. A setting is
    listed under its class, or after all classes if several of them share it.
    """
    classes = _documented_classes(slot)
    default_component = components[REFERENCE_METHODS.get(slot, "fedavg")]
    # Each key is the tuple of the names of the classes that have these settings.
    settings = _setting_lines(classes, components, default_component)
    lead = _default_sentence(slot, classes, components, default_component)

    lines = [f"\n## `{slot}`\n", lead, ""]
    for name, cls in classes.items():
        lines.append(f"- **`{name}`**: {_first_line(cls)}")
        # The settings that only this class has are listed here, which leaves the shared ones.
        lines += [f"    {line}" for line in settings.pop((name,), [])]
    for group in sorted(settings, key=len, reverse=True):
        scope = "all" if len(group) == len(classes) else ", ".join(f"`{name}`" for name in group)
        lines += [f"\nShared by {scope}:\n", *settings[group]]
    return lines


def _default_sentence(
    slot: str,
    classes: dict[str, type[Part]],
    components: dict[str, Any],
    default_component: Any,
) -> str:
    """Say which of a slot's `classes` is the default, and which the main methods use instead."""
    names = {cls: name for name, cls in classes.items()}
    chosen = {
        method: names[type(components[method])]
        for method in MAIN_METHODS
        if type(components[method]) in names
    }
    selector = f"{slot}.{BASES[slot].selector}"
    if type(default_component) in names:
        return f"The default is {_with_defaults(selector, names[type(default_component)], chosen)}."
    # The slot is empty by default. A `key` is the name by which a built-in class is selected.
    if slot in OPTIONAL_SLOTS and DEFAULTS[slot].key:
        implied = names[type(DEFAULTS[slot])]
        return f"The default is `{selector}=none`, or `{implied}` if you set one of its keys."
    return f"`{selector}` is unset by default."


def _documented_classes(slot: str) -> dict[str, type[Part]]:
    """Return the built-in classes of one kind of component, such as "merge", by their names."""
    classes = documented_choices(BASES[slot])
    if slot == "algorithm":
        # The built-in algorithms are imported only on demand.
        classes |= {name: Algorithm._import(name) for name in Algorithm._lazy_names()}
    if slot in ("algorithm", "transform"):
        classes |= {"FILE.py:CLASS": BASES[slot]}
    if slot == "backbone":
        # Defining these Pydantic classes would slow down the start of every command.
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

    Args:
        classes: the alternatives for one kind of component, such as all optimizers, by name.
        components: each method's default component of that kind.
        default_component: a class inherits its values when the user switches to that class.
    """
    # (key, default, description) → the names of the classes that agree in all three.
    owners: dict[tuple[str, Any, str], list[str]] = {}
    for name, cls in classes.items():
        inherited = inherited_settings(default_component, cls, {}) if default_component else {}
        for key, field in cls.model_fields.items():
            if key not in cls.derived:
                default = inherited.get(key, field.default)
                owners.setdefault((key, default, _description(cls, key)), []).append(name)

    lines: dict[tuple[str, ...], list[str]] = {}
    for (key, default, text), names in owners.items():
        types = [classes[name] for name in names]
        exceptions = {}  # the methods whose presets change the default
        for method, component in components.items():
            if type(component) in types and (value := _preset_value(component, key)) != default:
                exceptions[method] = value
        # The other methods are named only if no main method differs.
        of_main = {method: exceptions[method] for method in MAIN_METHODS if method in exceptions}
        values = of_main or exceptions
        setting = _with_defaults(f"{types[0].slot}.{key}", default, values)
        lines.setdefault(tuple(names), []).append(f"- {setting}: {text}")
    return lines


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
    values = get_args(field.annotation) if get_origin(field.annotation) is Literal else ()
    if all(f"`{value}`" in text for value in values if value != field.default):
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
