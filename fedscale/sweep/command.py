"""The `fedscale sweep` command: compare methods over a grid, or run a built-in sweep.

The command builds a `Sweep` from its arguments, or loads one of the sweep scripts that come with
the package. It then runs the sweep or, with `--save`, writes it as a script.
"""

from __future__ import annotations

import os
import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click

from fedscale.config import ConfigError
from fedscale.config.methods import METHODS
from fedscale.sweep import script, shipped
from fedscale.sweep.execution.interrupt import qualify_commands
from fedscale.sweep.options import is_typed, shared_options
from fedscale.sweep.parse import parse_sweep

_UNSAVED_OPTIONS = [
    "scale",
    "workers",
    "address",
    "results",
    "track",
    "prune",
    "shared_path",
    "max_silence",
]
"""The options that `--save` does not write into a script, so they must be passed to it again."""
_SAVED_OPTIONS = [
    "label",
    "color",
    "tune",
    "tuner",
    "tune_batch",
    "tune_repeats",
    "objective",
    "seeds",
    "until",
    "search",
    "num_samples",
    "benchmark",
    "baselines",
    "start_from",
]
"""The options that `--save` writes into a new script, but not into a copy of a built-in one."""


def _list_sweeps(context: click.Context, _: click.Parameter, requested: bool) -> None:
    if requested:
        print(shipped.format_list())
        context.exit()


@click.command(
    "sweep",
    help="Compare METHODS (for example fedavg,scaffold), then print a table and save a figure. "
    "KEY=V1,V2 adds a grid axis, KEY=LOW..HIGH or KEY=LOW..HIGH:log adds a search range (with "
    "--tune or --search optuna), and KEY=VALUE applies to all runs. Alternatively, name a "
    "built-in SWEEP such as dfrost_eps (see --list).",
    epilog=f"Methods: {', '.join(METHODS)}.",
)
@click.argument("methods", metavar="METHODS|SWEEP", default="")
@click.argument("words", nargs=-1, metavar="[KEY=VALUES]...")
@click.option(
    "--name", default="", help="Results subfolder (default: derived from methods and keys)."
)
@click.option(
    "--save", metavar="FILE.py", help="Write the sweep as a script instead of running it."
)
@click.option(
    "--list",
    is_flag=True,
    is_eager=True,
    expose_value=False,
    callback=_list_sweeps,
    help="List the built-in sweeps and exit.",
)
@shared_options(seeds=(0, 1, 2))
def sweep_(
    methods: str,
    words: Sequence[str],
    name: str,
    save: str | None,
    **flags: Any,
) -> int:
    """Run the sweep given on the command line, or save it as a script."""
    # `words` are the KEY=VALUES arguments, and `flags` holds the values of the `shared_options`.
    if not methods:
        print("give methods (fedscale sweep dfrost,dpsgd_pt rounds=6) or one of these sweeps:")
        print(shipped.format_list())
        return 0

    flags["_states_seeds"] = is_typed("seeds") or bool(flags["baselines"])
    # The first argument is either the name of a built-in sweep or a list of methods. `find` returns
    # the path of the sweep's script in the first case, and None in the second.
    if builtin_script := shipped.find(methods):
        return _run_or_copy_builtin(builtin_script, words, flags, name=name, save=save)
    return _run_or_save_new(methods, words, flags, name=name, save=save)


def _run_or_copy_builtin(
    builtin_script: Path,
    words: Sequence[str],
    flags: dict[str, Any],
    *,
    name: str,
    save: str | None,
) -> int:
    """Run a built-in sweep, or copy its script to `save`; return the exit status."""
    sweep = shipped.load(builtin_script)
    # The script's seeds and kind of search apply unless the user has typed these options.
    defaults = {"seeds": sweep.seeds, "search": "optuna" if sweep.search else "grid"}
    flags |= {option: value for option, value in defaults.items() if not is_typed(option)}
    if save is None:
        return sweep.from_flags(list(words), name=name, **flags)
    _copy_script(builtin_script, save, words)
    _print_next_command(save, options_to_repeat=["name", *_UNSAVED_OPTIONS, *_SAVED_OPTIONS])
    return 0


def _run_or_save_new(
    methods: str, words: Sequence[str], flags: dict[str, Any], *, name: str, save: str | None
) -> int:
    """Run a sweep of `methods`, or write it to the script `save`; return the exit status."""
    from fedscale.sweep.planning.plan import Plan

    # Words with several values or a range become the sweep's axes. The words with a single value
    # are returned as `fixed_settings`, which apply to all runs.
    sweep, fixed_settings = parse_sweep(
        methods, words, name=name, tune=flags["tune"] or 0, benchmark=flags["benchmark"]
    )
    # `Sweep` may append a benchmark's name to its own. This prevents that if the user gave --name.
    sweep._keeps_name = bool(name)
    # --baselines adds the benchmark's stored results, so the new runs default to the same seeds.
    if flags["baselines"] and not is_typed("seeds"):
        flags["seeds"] = sweep._stored_seeds(flags["benchmark"])
    if save is None:
        return sweep.from_flags(fixed_settings, **flags)
    # A plan lists the runs that the sweep has with these settings and options.
    plan = Plan.make(sweep, sweep.request(fixed_settings, **flags))
    script.write(script.render_script(plan), save)
    _print_next_command(save, options_to_repeat=_UNSAVED_OPTIONS)
    return 0


def _print_next_command(save: str, options_to_repeat: Sequence[str]) -> None:
    """Print the command that runs the saved script, with the typed options that it lacks."""
    print(f"wrote: {save}")
    command = shlex.join(["python", os.path.expanduser(save), *_typed_options(options_to_repeat)])
    # `qualify_commands` turns "python" into its path if the virtual environment is not activated.
    print(f"next:  {qualify_commands(command)}")


def _copy_script(source: Path, save: str, settings: Sequence[str]) -> None:
    """Copy the script of a built-in sweep. Raise ConfigError if the user also gave `settings`."""
    if settings:
        raise ConfigError(
            f"--save {save}: the script of a built-in sweep is copied unchanged, so extra "
            f"settings cannot be saved in it; remove them here, and pass {settings[0]} when you "
            "run the copy"
        )
    script.write(source.read_text(encoding="utf-8"), save)


def _typed_options(names: Sequence[str]) -> list[str]:
    """Return the options in `names` as command-line arguments, such as ["--scale", "paper"].

    Options that the user did not type on the command line are omitted.
    """
    context = click.get_current_context()
    spellings = {param.name: param.opts[0] for param in context.command.params}
    arguments = []
    for name in names:
        if is_typed(name):
            arguments += _option_arguments(name, spellings[name], context.params[name])
    return arguments


def _option_arguments(name: str, spelling: str, value: Any) -> list[str]:
    """Return the command-line arguments that give an option its parsed `value`.

    `name` is the option's name in Python, such as "num_samples", and `spelling` is its name on the
    command line, such as "--num-samples".
    """
    if name == "prune":  # --prune is also valid alone, so its value must be attached with "=".
        return [f"{spelling}={value}"]
    if name == "seeds":
        return [spelling, ",".join(map(str, value))]
    if value is True:  # a switch, such as --shared-path
        return [spelling]
    if not isinstance(value, tuple):
        return [spelling, str(value)]
    # An option that can be repeated has a tuple with one item per occurrence. The item is itself a
    # tuple if the option takes several values, as --label does.
    arguments = []
    for occurrence in value:
        values = occurrence if isinstance(occurrence, tuple) else (occurrence,)
        arguments += [spelling, *map(str, values)]
    return arguments
