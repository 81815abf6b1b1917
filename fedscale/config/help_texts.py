"""Extract the settings' docstrings for `--dry-run` and for the settings reference.

To regenerate the reference: `python -m fedscale.config.help_texts > docs/settings.md`
"""

from __future__ import annotations

import ast
import inspect
import sys
import textwrap
from functools import lru_cache
from itertools import pairwise
from typing import Any

from pydantic import BaseModel

from fedscale.compat.decorators import backward_compatible
from fedscale.config.presets import preset
from fedscale.config.run import RunConfig
from fedscale.config.settings import documented_choices
from fedscale.config.slots import BASES
from fedscale.methods import METHODS
from fedscale.records.keys import OPTIONAL_SLOTS

START = """# Settings

Pass settings as `KEY=VALUE` on the command line or as overrides to `fs.preset`. A run has the
settings of the components it uses. `fedscale run METHOD --dry-run` prints all of its values.

- **Defaults** are the effective values at the default `offline` scale, for the method named in
  parentheses. Related methods mostly share them. The *base* value applies where a preset sets none.
- The method is a command's first argument, and the scale is chosen with `--scale`.
- A sweep takes `--seeds` and `--workers` instead of `seed` and `workers`.
- `FILE.py:CLASS` in place of a name selects a [custom component](components.md).
- [Custom models](models.md) also have `backbone.train` and `backbone.rank`, and timm models have
  `backbone.image_size`.
- Results store the tasks `classification`, `regression` and `causal_lm` as `classes`, `numbers` and
  `tokens`. Both spellings are accepted and give the same run ID.
"""
MAIN_METHODS = ("fedavg", "dfrost", "ssdfl", "fedopal")
"""The methods whose defaults the reference shows."""


@lru_cache(maxsize=256)
def field_help(kind: type[BaseModel]) -> dict[str, str]:
    """Return each field's docstring as one line. Classes without source code are skipped."""
    texts: dict[str, str] = {}
    for base in reversed(kind.__mro__):
        if not issubclass(base, BaseModel) or base is BaseModel:
            continue
        try:
            (tree,) = ast.parse(textwrap.dedent(inspect.getsource(base))).body
        except (OSError, TypeError, SyntaxError, ValueError):
            continue
        inside = tree.body if isinstance(tree, ast.ClassDef) else []
        for field, text in pairwise(inside):
            if isinstance(field, ast.AnnAssign) and isinstance(text, ast.Expr):
                name = ast.unparse(field.target)
                texts[name] = " ".join(str(ast.literal_eval(text.value)).split())
    return texts


@backward_compatible("calls.help_texts")
def settings_help(run: RunConfig) -> dict[str, str]:
    """Return the help text of each of a run's settings, by dotted key."""
    texts = field_help(RunConfig)
    return texts | {
        f"{p.slot}.{name}": text for p in run.parts for name, text in field_help(type(p)).items()
    }


def render_reference() -> str:
    """Render the settings reference, docs/settings.md."""
    runs = {method: preset(method) for method in dict.fromkeys((*MAIN_METHODS, *METHODS))}
    lines = [START, "## Run\n", "| Key | Default | Description |", "|---|---|---|"]
    for key, field in RunConfig.model_fields.items():
        if key not in (*BASES, "method", "scale"):
            default = _defaults(field.default, {m: getattr(run, key) for m, run in runs.items()})
            lines.append(_row(f"`{key}`", default, field_help(RunConfig)[key]))
    for slot in BASES:
        lines += _slot_section(slot, {method: getattr(run, slot) for method, run in runs.items()})
    return "\n".join(lines) + "\n"


def _slot_section(slot: str, components: dict[str, Any]) -> list[str]:
    """Render the Markdown reference for one kind of component, such as "merge".

    `components` gives the component of that kind that each method uses by default.
    """
    classes = documented_choices(BASES[slot])
    header = _row(f"`{slot}.{BASES[slot].selector}`", "Default for", "Description")
    lines = [f"\n## `{slot}`\n", header, "|---|---|---|"]
    if slot in OPTIONAL_SLOTS:
        lines.append(_row("`none`", "most methods", "Leave this optional slot empty."))
    groups: dict[tuple[str, Any, str], list[str]] = {}
    for name, cls in classes.items():
        users = {method: each for method, each in components.items() if type(each) is cls}
        lines.append(_row(f"`{name}`", ", ".join(_representatives(users)), _first_line(cls)))
        for key, field in cls.model_fields.items():
            if key not in cls.derived:
                groups.setdefault((key, field.default, field_help(cls).get(key, "")), []).append(
                    name
                )
    if groups:
        lines += ["", "| Key | Applies to | Default | Description |", "|---|---|---|---|"]
    for (key, base, text), names in groups.items():
        types = [classes[name] for name in names]
        values = {m: getattr(each, key) for m, each in components.items() if type(each) in types}
        scope = "all" if len(names) == len(classes) else ", ".join(names)
        lines.append(_row(f"`{slot}.{key}`", scope, _defaults(base, values), text))
    return lines


def _representatives(by_method: dict[str, Any]) -> list[str]:
    return [method for method in MAIN_METHODS if method in by_method] or [*by_method][:1]


def _defaults(base: Any, by_method: dict[str, Any]) -> str:
    """Format a setting's default values for the settings reference.

    For example, "0.25 (fedavg); base 1" means that fedavg uses 0.25 and the class default is 1.
    """
    methods: dict[Any, list[str]] = {}
    for method in _representatives(by_method):
        methods.setdefault(by_method[method], []).append(method)
    if methods.keys() <= {base}:  # show an exception, if there is one
        methods = dict([(value, [m]) for m, value in by_method.items() if value != base][:1])
    cells = [f"{_format(value)} ({', '.join(names)})" for value, names in methods.items()]
    return "; ".join([*cells, f"base {_format(base)}"]) if cells else _format(base)


def _format(value: Any) -> str:
    return f"{value:g}" if isinstance(value, float) else str(value)


def _row(*cells: str) -> str:
    return "| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |"


def _first_line(kind: type[BaseModel]) -> str:
    return " ".join((inspect.getdoc(kind) or "").partition("\n\n")[0].split())


if __name__ == "__main__":
    sys.stdout.write(render_reference())
