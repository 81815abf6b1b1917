"""`fedscale sweep --save`: write a command-line sweep as a Python script.

`render_script` turns the sweep into the source code of a `Sweep(...)` call, and `write` saves that
code. Values from the command line are text, so they are converted to the types that the settings
have in the planned runs: `local.lr=0.1` becomes `"local.lr": 0.1` instead of `"local.lr": "0.1"`.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedscale.config import ConfigError
from fedscale.sweep.axes import Axis
from fedscale.sweep.planning.request import DECIDED, Request

if TYPE_CHECKING:
    from fedscale.sweep.planning.plan import Plan


def write(written: str, path: str) -> None:
    """Write the source text `written` to a new file, creating parent folders as needed.

    Raises:
        ConfigError: The file exists, does not end in .py, or cannot be written.
    """
    target = Path(path).expanduser()
    if target.suffix != ".py":
        raise ConfigError(
            f"--save {path}: the file name must end in .py because the sweep is saved as a "
            "Python script; use a name such as my_sweep.py"
        )
    try:
        target.parent.mkdir(parents=True, exist_ok=True)
        with target.open("x", encoding="utf-8") as file:
            file.write(written)
    except FileExistsError:
        raise ConfigError(f"--save {path}: the file already exists; choose another name") from None
    except OSError as error:
        raise ConfigError(
            f"--save {path}: the script could not be written ({error.strerror}); choose a writable "
            "path"
        ) from None


def render_script(plan: Plan) -> str:
    """Return the source code of a Python script that reproduces the planned sweep."""
    sweep = plan.sweep
    lines = _argument_lines(plan)
    # `sweep.axes` has an `Axis` for each swept setting: a list of values, or a range to search.
    has_range = any(axis.searched for axis in sweep.axes.values())
    names = "Axis, Sweep" if has_range else "Sweep"
    return "\n".join(
        [
            f'"""{sweep.about}"""',
            "",
            f"from fedscale.sweep import {names}",
            "",
            "SWEEP = Sweep(",
            *lines,
            ")",
            "",
            'if __name__ == "__main__":',
            "    SWEEP.main()",
            "",
        ]
    )


def _argument_lines(plan: Plan) -> list[str]:
    """Return the lines of source code between the parentheses of `Sweep(...)`."""
    sweep = plan.sweep  # It holds the methods and the swept settings.
    request = plan.request  # It holds the command's options and fixed KEY=VALUE arguments.
    settings = _typed_settings(plan)
    axes = {key: _axis_literal(axis, settings, key) for key, axis in sweep.axes.items()}
    # `sweep.methods` has only names. The script must find a custom method again, so it gets the
    # path from the command line, which `_algorithms` stores under the method's name.
    custom_paths = getattr(sweep, "_algorithms", {})
    methods = tuple(custom_paths.get(name, name) for name in sweep.methods)
    methods_literal = _literal(methods[0] if len(methods) == 1 else methods)

    lines = [f"    {methods_literal},", f"    name={_literal(sweep.name)},"]
    if request.benchmark:
        # The sweep may record how the benchmark was given. Otherwise, its name is used, which the
        # request stores as `scale`.
        benchmark = getattr(sweep, "benchmark", request.scale)
        lines.append(f"    benchmark={_literal(benchmark)},")
    if request.baselines:
        lines.append(f"    baselines={_literal(request.baselines)},")
    if request.winners:  # The runs start from the best settings of an earlier, tuned sweep.
        lines.append(f"    start_from={_literal(request.winners.folder)},")
    lines += _dict_argument("grid", axes)
    lines += _dict_argument("overrides", _override_literals(request, settings))
    for name, texts in (("labels", request.labels), ("colors", request.colors)):
        lines += _dict_argument(name, {key: _literal(text) for key, text in texts.items()})
    if request.search != "grid":  # The script's `search` is the number of trials.
        lines.append(f"    search={request.num_samples},")
    if request.tune:
        lines.append(f"    tune={request.tune},")
    if request.tuner:
        lines.append(f"    tuner={_literal(request.tuner)},")
    if request.tune_batch:
        lines.append(f"    tune_batch={request.tune_batch},")
    if request.tune_repeats > 1:
        lines.append(f"    tune_repeats={request.tune_repeats},")
    if request.objective:
        lines.append(f"    objective={_literal(request.objective)},")
    lines.append(f"    seeds={_literal(request.seeds)},")
    if request.until == 0:  # The request stores `--until decided` as 0.
        lines.append(f"    until={_literal(DECIDED)},")
    elif request.until is not None:
        lines.append(f"    until={request.until},")
    return lines


def _typed_settings(plan: Plan) -> dict[str, Any]:
    """Return each setting's value in the first run that has it, with its type instead of text."""
    # A run has only the settings of its own components, so a single run is not enough.
    # `plan.every` covers every method and component that a search can choose.
    settings: dict[str, Any] = {}
    for run in [plan.base, *plan.every]:
        settings = {**run.flat(), **settings}  # `flat` returns the settings by their dotted keys.
    return settings


def _override_literals(request: Request, settings: Mapping[str, Any]) -> dict[str, str]:
    """Return the source code of the value of each KEY=VALUE argument."""
    literals = {}
    for key, text in request.overrides.items():
        if ":" in text:  # The path of a custom component, such as "file.py:Class", stays as typed.
            literals[key] = _literal(text)
        else:
            literals[key] = _literal(settings[key])
    # With `--tune`, the planned runs are the final test runs, which set `data.validation` to 0. The
    # fraction for the tuning trials must therefore come from the command line.
    if request.tune and "data.validation" in literals:
        literals["data.validation"] = _literal(float(request.overrides["data.validation"]))
    return literals


def _dict_argument(name: str, values: Mapping[str, str]) -> list[str]:
    """Return the lines of the keyword argument `name`, whose `values` are source code."""
    if not values:
        return []
    items = [f"        {_literal(key)}: {value}," for key, value in values.items()]
    return [f"    {name}={{", *items, "    },"]


def _axis_literal(axis: Axis, settings: Mapping[str, Any], key: str) -> str:
    """Return the source code of the swept setting `key`: a tuple of values or an `Axis` range."""
    if not axis.searched:
        return _literal(tuple(_convert_like(value, settings[key]) for value in axis.values))
    arguments = f"low={axis.low}, high={axis.high}"
    if axis.log:
        arguments += ", log=True"
    return f"Axis({arguments})"


def _convert_like(word: Any, example: Any) -> Any:
    """Convert a command-line string to the type of `example`."""
    if isinstance(example, bool):
        return str(word).lower() in ("true", "1", "yes", "on", "t", "y")
    if isinstance(example, int):
        return int(float(word))  # The word may be "1e3".
    return type(example)(word)


def _literal(value: Any) -> str:
    """Return a Python literal for `value`, preferring double quotes."""
    if isinstance(value, str):
        text = repr(value)
        return f'"{text[1:-1]}"' if text[0] == "'" and '"' not in text else text
    if isinstance(value, tuple):
        items = ", ".join(_literal(item) for item in value)
        return f"({items},)" if len(value) == 1 else f"({items})"
    return repr(value)
