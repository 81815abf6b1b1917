"""What the docstrings say of every setting: for `--dry-run`, and for the page docs/settings.md.

Command: python -m fedscale.config.help_texts > docs/settings.md
"""

from __future__ import annotations

import ast
import inspect
import sys
import textwrap
from functools import lru_cache
from itertools import pairwise

from pydantic import BaseModel

from fedscale.compat.decorators import backward_compatible
from fedscale.config.run import RunConfig
from fedscale.config.settings import choices
from fedscale.config.slots import BASES

START = """# Settings

A run has those keys of this page that its parts know. `fedscale run METHOD --dry-run` prints them
with the values of a method. Defaults are those of the parts; methods have others.

- `method` and `scale` are not typed as KEY=VALUE: a command takes METHOD and `--scale`, which is
  `offline` by default.
- A sweep has `--seeds` and `--workers` in place of `seed` and `workers`.
- In place of a part's name, `FILE.py:CLASS` is [a part of your own](components.md).
- [Networks of your own](models.md) also have `backbone.train` and `backbone.rank`, those of timm
  `backbone.image_size`.
"""


@lru_cache(maxsize=256)
def of_class(kind: type[BaseModel]) -> dict[str, str]:
    """Return field → its docstring in one line; of a class without source, nothing."""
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
def of_run(run: RunConfig) -> dict[str, str]:
    """Return dotted key → what it says, of a run's settings."""
    texts = of_class(RunConfig)
    return texts | {
        f"{p.slot}.{name}": text for p in run.parts for name, text in of_class(type(p)).items()
    }


def page() -> str:
    """Return docs/settings.md."""
    rows = [
        f"| `{key}` | {_default(RunConfig, key)} | {text} |"
        for key, text in of_class(RunConfig).items()
        if key in RunConfig.model_fields
    ]
    lines = [START, "## Of every run\n", "| key | default | |", "|---|---|---|", *rows]
    for slot, base in BASES.items():
        kinds = choices(base)
        lines += [f"\n## `{slot}`\n", f"| `{slot}.{base.selector}` | |", "|---|---|"]
        lines += [f"| `{name}` | {_first_line(kind)} |" for name, kind in kinds.items()]
        having: dict[tuple[str, str, str], list[str]] = {}
        for name, kind in kinds.items():
            for key in kind.model_fields:
                if key not in kind.derived:
                    which = key, _default(kind, key), of_class(kind).get(key, "")
                    having.setdefault(which, []).append(name)
        if having:
            lines += ["", "| key | of | default | |", "|---|---|---|---|"]
        for (key, default, text), names in having.items():
            who = "all" if len(names) == len(kinds) else ", ".join(names)
            lines.append(f"| `{slot}.{key}` | {who} | {default} | {text} |")
    return "\n".join(lines) + "\n"


def _default(kind: type[BaseModel], key: str) -> str:
    value = kind.model_fields[key].default
    return "" if value == "" else f"{value:g}" if isinstance(value, float) else str(value)


def _first_line(kind: type[BaseModel]) -> str:
    return " ".join((inspect.getdoc(kind) or "").partition("\n\n")[0].split())


if __name__ == "__main__":
    sys.stdout.write(page())
