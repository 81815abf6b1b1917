"""Command lines: the flags that every sweep script shares, and errors in one line."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable, Sequence
from typing import Any

import click

from fedscale.config import ConfigError, scales
from fedscale.config.overrides import USUAL, plain_flag, plain_value
from fedscale.placement import output
from fedscale.records.files import StoreError
from fedscale.sweep.interrupt import STOPPED
from fedscale.sweep.request import RULES

SAMPLES = 16
"""Suggestions of a search where the command names no number."""
FAILED = 1
"""Exit status of what was begun and failed."""
BAD_INPUT = 2
"""Exit status of bad input, before anything has started."""


MOST_SEEDS = 10_000


class Seeds(click.ParamType):
    """Seeds as "0,1,2" or "0-4"."""

    name = "seeds"

    def convert(self, value: Any, param: Any, ctx: Any) -> tuple[int, ...]:
        """Return the seeds as a tuple."""
        if isinstance(value, tuple):
            return value
        seeds: list[int] = []
        for word in plain_value(str(value)).split(","):
            ends = re.fullmatch(r"(\d+)(?:(?:-|\.\.)(\d+))?", word)
            first, last = (int(end) for end in (ends[1], ends[2] or ends[1])) if ends else (0, -1)
            if last < first:
                raise ConfigError(f"seeds={value}: allowed: whole numbers >= 0, as 0,1,2 or 0-4")
            if last > 2**62:
                raise ConfigError(f"seeds={value}: allowed: 0 to 2^62")
            if last - first >= MOST_SEEDS:
                raise ConfigError(f"seeds={value}: allowed: {MOST_SEEDS:,} seeds")
            seeds += range(first, last + 1)
        if len(set(seeds)) != len(seeds):
            raise ConfigError(f"seeds={value}: each seed once")
        return tuple(seeds)


def legend_options(command: Any) -> Any:
    """Give a command the flags for names and colours in tables and figures."""
    for flag, what in (("color", "COLOUR"), ("label", "TEXT")):
        command = click.option(
            f"--{flag}",
            multiple=True,
            type=(str, str),
            metavar=f"NAME {what}",
            help=f"The {what.lower()} of a method, part, value or key in tables and figures.",
        )(command)
    return command


SWITCHES = (
    click.option(
        "--until",
        metavar="POINTS|decided",
        help="Go on with more seeds for each point until its difference in accuracy is known to so "
        "many points, or its sign is.",
    ),
    click.option(
        "--track",
        multiple=True,
        type=click.Choice(["tensorboard", "mlflow", "wandb"]),
        help="Also send what is recorded to a tracker.",
    ),
    click.option(
        "--prune",
        default="",
        type=click.Choice(["", *RULES]),
        metavar="[=RULE]",
        help=f"End a search's bad suggestions early: {', '.join(RULES)}.  [alone: {RULES[0]}]",
    ),
    click.option("--fresh", is_flag=True, help="Make all runs anew, also those that are there."),
    click.option(
        "--shared-path",
        is_flag=True,
        help="The results folder is on a disk that all nodes of the cluster share.",
    ),
    click.option(
        "--dry-run",
        is_flag=True,
        help="Print the configuration, the number of runs and what they will ask for.",
    ),
)


def _options(seeds: Sequence[int], search: int) -> tuple[Callable[[Any], Any], ...]:
    return (
        click.option(
            "--scale",
            default="offline",
            type=click.Choice(scales()),
            show_default=True,
            help="Data, backbone and budget.",
        ),
        click.option(
            "--search",
            default="optuna" if search else "grid",
            type=click.Choice(["grid", "optuna"]),
            show_default=True,
            help="Every point of the grid, or Optuna's suggestions.",
        ),
        click.option(
            "--num-samples",
            type=click.IntRange(1, 100_000),
            help=f"Suggestions of an Optuna search.  [default: {search or SAMPLES}]",
        ),
        click.option(
            "--seeds",
            default=",".join(str(seed) for seed in seeds),
            type=Seeds(),
            show_default=True,
            help="Every point is run once per seed: 0,1,2 or 0-4; 5 is seed 5 alone.",
        ),
        click.option(
            "--workers",
            default=1,
            type=click.IntRange(0, 100_000),
            show_default=True,
            help="Client workers per run (0: clients live in the trial's own process).",
        ),
        click.option(
            "--address",
            default="auto",
            show_default=True,
            help="Ray cluster: auto (a running one, else local), local, or host:port.",
        ),
        click.option(
            "--results",
            default="results",
            envvar="FEDSCALE_RESULTS",  # cluster.yaml sets it on every machine
            show_default=True,
            show_envvar=True,
            help="Folder or URI (s3://…, gs://…) of the records.",
        ),
        *SWITCHES,
    )


def shared_options(seeds: Sequence[int], search: int = 0) -> Callable[[Any], Any]:
    """Return the decorator that gives a command the flags of all sweeps.

    Args:
        seeds: those that run where the command names none.
        search: suggestions of a search, for commands that search unless told otherwise; 0 = they
            take the grid.
    """

    def decorate(command: Any) -> Any:
        for option in reversed(_options(seeds, search)):
            command = option(command)
        return legend_options(command)

    return decorate


def sweep_options(
    name: str,
    about: str,
    keys: Sequence[str],
    seeds: Sequence[int],
    search: int,
    run: Callable[..., int],
) -> click.Command:
    """Return the command of a sweep script."""

    @click.command(
        name=name,
        help=f"{about}\n\nSweeps {', '.join(keys)}; KEY=VALUE changes the "
        "rest of the configuration (for example rounds=6 graph.name=ring).",
    )
    @shared_options(seeds, search)
    @click.argument("overrides", nargs=-1, metavar="[KEY=VALUE]...")
    def command(**flags: Any) -> int:
        return run(**flags)

    return command


def run_command(command: click.Command, arguments: Sequence[str] | None = None) -> int:
    """Run a click command; bad input becomes one line on stderr and status 2."""
    with output.steady() as outlets:
        status = _run(command, arguments)
        sys.stdout.flush()
        for outlet in outlets:
            if outlet.error and outlet.error.errno not in output.UNHEARD:  # a full disk, say
                print(f"error: {outlet.error.strerror}", file=sys.stderr)
                return status or FAILED
    return status


def _run(command: click.Command, arguments: Sequence[str] | None) -> int:
    try:
        os.getcwd()
    except OSError:
        said = "the folder in which this shell stands is gone; go to another one (cd) first"
        print(f"error: {said}", file=sys.stderr)
        return BAD_INPUT
    try:
        words = [plain_flag(word) for word in (sys.argv[1:] if arguments is None else arguments)]
        words = [f"--prune={RULES[0]}" if word == "--prune" else word for word in words]
        return command.main(args=words, standalone_mode=False) or 0
    except click.exceptions.Exit as done:
        return done.exit_code
    except (click.Abort, KeyboardInterrupt) as stop:
        if isinstance(stop.__cause__, EOFError):  # which click takes for Ctrl-D
            raise stop.__cause__ from None
        print("stopped", file=sys.stderr)
        return STOPPED
    except click.NoSuchOption as error:
        name = error.option_name.lstrip("-")
        key = USUAL.get(name.replace("-", "_"), name)
        hint = f"; settings are typed without dashes, as {key}=VALUE" if "." in key else ""
        if name in ("seed", "seeds") and "--seeds" not in (error.possibilities or ()):
            hint = "; a run takes seed=0, a sweep --seeds 0,1,2"
        message = error.format_message().removesuffix("." if hint else "")
        print(f"error: {message}{hint}", file=sys.stderr)
        return BAD_INPUT
    except click.exceptions.NoArgsIsHelpError as error:
        print(error.format_message())
        return BAD_INPUT
    except click.ClickException as error:
        print(f"error: {' '.join(error.format_message().split())}", file=sys.stderr)
        return BAD_INPUT
    except (ConfigError, StoreError) as error:
        print(f"error: {' '.join(str(error).splitlines())}", file=sys.stderr)
        return BAD_INPUT
