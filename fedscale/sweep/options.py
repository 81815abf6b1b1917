"""Command-line options shared by all sweeps, and one-line error reporting for all commands."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable, Sequence
from typing import Any

import click
from click.core import ParameterSource

from fedscale.benchmarks.definition.base import TUNERS
from fedscale.cluster import output
from fedscale.cluster.warning_filters import show_own_warnings
from fedscale.config import ConfigError, scales
from fedscale.config.overrides import COMMON_KEY_NAMES, normalize_flag, normalize_value
from fedscale.core.credentials import without_credentials
from fedscale.store.io.files import StoreError
from fedscale.sweep.execution.interrupt import STOPPED, build_resume_command, qualify_commands
from fedscale.sweep.planning.request import MAX_RUNS, MAX_SEEDS, PRUNING_RULES

DEFAULT_SAMPLES = 16
"""Default number of trials in a hyperparameter search."""
FAILED = 1
"""Exit status when work was started but failed."""
BAD_INPUT = 2
"""Exit status when input is rejected before any work starts."""
_MAX_SEED = 2**62
"""The largest value that the setting `seed` accepts."""


class Seeds(click.ParamType):
    """Click parameter type for a list of seeds, such as "0,1,2" or "0-4"."""

    name = "seeds"

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> tuple[int, ...]:
        """Parse the `--seeds` option, such as "0,1,2" or "0-4", into a tuple of integers."""
        if isinstance(value, tuple):
            return value
        seeds: list[int] = []
        for word in normalize_value(str(value)).split(","):
            word_seeds = _parse_seed_range(word)
            if not word_seeds:
                raise ConfigError(
                    f"seeds={value}: seeds must be integers >= 0, such as 0,1,2 or 0-4"
                )
            if word_seeds[-1] > _MAX_SEED:
                raise ConfigError(
                    f"seeds={value}: a seed is too large; seeds must be in the range 0 to 2^62"
                )
            if len(seeds) + len(word_seeds) > MAX_SEEDS:
                raise ConfigError(f"seeds={value}: too many seeds; use at most {MAX_SEEDS:,} seeds")
            seeds += word_seeds
        if len(set(seeds)) != len(seeds):
            raise ConfigError(f"seeds={value}: a seed is repeated; list each seed once")
        return tuple(seeds)


class _Count(click.IntRange):
    """An integer option that accepts scientific notation, such as 3e6, as settings do."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Parse the option and check its range."""
        expanded: Any = normalize_value(str(value))
        return super().convert(expanded, param, ctx)


def _parse_seed_range(word: str) -> range:
    """Return the seeds that "3", "0-4" or "0..4" stands for; none if the word is invalid."""
    match = re.fullmatch(r"(?P<first>\d+)(?:(?:-|\.\.)(?P<last>\d+))?", word)
    if match is None:
        return range(0)
    first = int(match["first"])
    last = int(match["last"] or first)
    return range(first, last + 1)


def legend_options(command: Any) -> Any:
    """Add the `--label` and `--color` options to a command."""
    for flag, metavar in (("color", "COLOUR"), ("label", "TEXT")):
        command = click.option(
            f"--{flag}",
            multiple=True,
            type=(str, str),
            metavar=f"NAME {metavar}",
            help=f"Set the {flag} of a method, component, value or key in tables and figures.",
        )(command)
    return command


benchmark_option = click.option(
    "--benchmark",
    metavar="NAME|FILE.py:NAME",
    help="Use a benchmark's data, model and training budget instead of a scale; see "
    "`fedscale benchmarks`.",
)

# The shared options whose defaults are the same for every sweep; `_options` adds the others.
SWITCHES = (
    benchmark_option,
    click.option(
        "--baselines",
        type=click.Choice(["stored"]),
        help="Add the benchmark's stored, tuned baselines to the table and figures without "
        "training them. The seeds default to theirs.",
    ),
    click.option(
        "--tune",
        metavar="N",
        type=_Count(0, MAX_RUNS),
        help="Tune each method at each grid point with N trials on validation data, then score "
        "the best hyperparameters on the test set.",
    ),
    click.option(
        "--tuner",
        type=click.Choice(TUNERS),
        help="The protocol of --tune. race runs trials in batches and checks the best ones with "
        "further seeds; tpe picks the best single trial.  [default: that of the benchmark or the "
        "stored searches, else race; tpe with --prune]",
    ),
    click.option(
        "--tune-batch",
        metavar="B",
        type=_Count(1, MAX_RUNS),
        help="The number of trials that a race suggests and runs at once.  [default: half of "
        "--tune, at most 8]",
    ),
    click.option(
        "--tune-repeats",
        metavar="K",
        type=_Count(1, MAX_SEEDS),
        help="Repeat each search K times, so that intervals include the variation from tuning. "
        "The seeds are divided among the repeats.",
    ),
    click.option(
        "--from",
        "start_from",
        metavar="FOLDER",
        help="Start each method from its winner in this tuned sweep, such as results/main, with "
        "exactly its settings. KEY=VALUES then change them, as in an ablation.",
    ),
    click.option(
        "--objective",
        metavar="COLUMN[:min|:max]",
        help="The result column by which to tune, search, rank and compare, such as "
        "accuracy_averaged or loss. Two, as in accuracy,total_bytes_sent, give a Pareto front.  "
        "[default: the task's score; its local version if a method is personalized]",
    ),
    click.option(
        "--until",
        metavar="POINTS|decided",
        help="Add seeds until each score difference is known to within POINTS percentage points, "
        "or until its sign is known (decided).",
    ),
    click.option(
        "--track",
        multiple=True,
        type=click.Choice(["tensorboard", "mlflow", "wandb"]),
        help="Also log metrics to an experiment tracker.",
    ),
    click.option(
        "--prune",
        default="",
        type=click.Choice(["", *PRUNING_RULES]),
        metavar="[=RULE]",
        help=f"Stop unpromising search trials early: {', '.join(PRUNING_RULES)}.  [default: off; "
        f"--prune alone means {PRUNING_RULES[0]}]",
    ),
    click.option(
        "--max-silence",
        metavar="SECONDS",
        type=float,
        help="Fail a run's attempt after this long without progress, or three times as long before "
        "its first evaluation.  [default: only name such runs]",
    ),
    click.option("--fresh", is_flag=True, help="Rerun everything; old runs stay until replaced."),
    click.option(
        "--shared-path",
        is_flag=True,
        help="Declare that all cluster nodes can access the results folder.",
    ),
    click.option(
        "--dry-run",
        is_flag=True,
        help="Print the plan, the changed settings and the estimated time and memory.",
    ),
    click.option(
        "--download",
        is_flag=True,
        help="Only download the datasets and models, for jobs without internet access.",
    ),
    click.option(
        "--train/--no-train",
        default=True,
        help="With --no-train, only collect and report the runs that sweeps in the results folder "
        "have completed.",
    ),
)


def _options(seeds: Sequence[int], search: int) -> tuple[Callable[[Any], Any], ...]:
    return (
        click.option(
            "--scale",
            default="offline",
            type=click.Choice(scales()),
            show_default=True,
            help="Preset for dataset, model and training budget.",
        ),
        click.option(
            "--search",
            default="optuna" if search else "grid",
            type=click.Choice(["grid", "optuna"]),
            show_default=True,
            help="Run the full grid, or a hyperparameter search with Optuna on validation data.",
        ),
        click.option(
            "--num-samples",
            type=_Count(1, MAX_RUNS),
            help=f"Number of trials in a search.  [default: {search or DEFAULT_SAMPLES}]",
        ),
        click.option(
            "--seeds",
            default=",".join(str(seed) for seed in seeds),
            type=Seeds(),
            show_default=True,
            help="Seeds for each configuration, such as 0,1,2 or 0-4. A single number is one seed. "
            "Without this option, a sweep that has stored runs keeps its seeds.",
        ),
        click.option(
            "--workers",
            default=1,
            type=_Count(0, 100_000),
            show_default=True,
            help="Worker processes per run (0 trains the clients in the run's own process).",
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
            help="Folder or URI (s3://…, gs://…) for the results.",
        ),
        *SWITCHES,
    )


def shared_options(seeds: Sequence[int], search: int = 0) -> Callable[[Any], Any]:
    """Return a decorator that adds the common sweep options to a command.

    Args:
        seeds: Default of `--seeds`.
        search: Default of `--num-samples`; 0 makes a grid the default instead of a search.
    """

    def decorate(command: Any) -> Any:
        for option in reversed(_options(seeds, search)):
            command = option(command)
        return legend_options(command)

    return decorate


def is_typed(name: str) -> bool:
    """Return whether the user gave the option `name` on the command line."""
    source = click.get_current_context().get_parameter_source(name)
    return source == ParameterSource.COMMANDLINE


def sweep_options(
    name: str,
    about: str,
    keys: Sequence[str],
    seeds: Sequence[int],
    search: int,
    run: Callable[..., int],
) -> click.Command:
    """Build the Click command that parses a sweep script's options and passes them to `run`."""

    @click.command(
        name=name,
        help=f"{about}\n\nSweeps {', '.join(keys)}. KEY=V1,V2 replaces or adds a grid axis, "
        "KEY=LOW..HIGH[:log] a search range (with --tune or --search optuna), and KEY=VALUE "
        "overrides a setting (for example rounds=6 graph.name=ring). method=NAME and case=NAME "
        "select some of the methods and cases.",
    )
    @click.option("--name", default="", help=f"Results subfolder.  [default: {name}]")
    @shared_options(seeds, search)
    @click.argument("overrides", nargs=-1, metavar="[KEY=VALUES]...")
    def command(**flags: Any) -> int:
        return run(**flags, _states_seeds=is_typed("seeds"))

    return command


def run_command(command: click.Command, arguments: Sequence[str] | None = None) -> int:
    """Run a Click command and return its exit status.

    Invalid user input is reported in one line on stderr, without a traceback, and gives status 2.
    """
    show_own_warnings()
    # A failed write to stdout or stderr is recorded instead of raised. `READER_GONE` holds the
    # errors of a closed pipe or terminal, which are no failure of the command.
    with output.tolerate_write_errors() as streams:
        status = _run_reporting_errors(command, arguments)
        sys.stdout.flush()
        for stream in streams:
            if stream.error and stream.error.errno not in output.READER_GONE:  # e.g. a full disk
                print(f"error: {stream.error.strerror}", file=sys.stderr)
                return status or FAILED
    return status


def _run_reporting_errors(command: click.Command, arguments: Sequence[str] | None) -> int:
    try:
        os.getcwd()
    except OSError:
        message = "the working directory no longer exists; change to another one with cd"
        print(f"error: {message}", file=sys.stderr)
        return BAD_INPUT
    words = list(sys.argv[1:] if arguments is None else arguments)
    try:
        words = [normalize_flag(word) for word in words]
        # Click requires a value for --prune, so a bare one gets the default rule.
        words = [f"--prune={PRUNING_RULES[0]}" if word == "--prune" else word for word in words]
        return command.main(args=words, standalone_mode=False) or 0
    except click.exceptions.Exit as done:
        return done.exit_code
    except (click.Abort, KeyboardInterrupt) as stop:
        if isinstance(stop.__cause__, EOFError):  # click mistakes any EOFError for Ctrl-D
            raise stop.__cause__ from None
        print("stopped", file=sys.stderr)
        return STOPPED
    except click.NoSuchOption as error:
        print(f"error: {_describe_unknown_option(error)}", file=sys.stderr)
        return BAD_INPUT
    except click.exceptions.NoArgsIsHelpError as error:
        print(error.format_message())
        return BAD_INPUT
    except click.ClickException as error:
        message = without_credentials(" ".join(error.format_message().split()))
        print(f"error: {message}", file=sys.stderr)
        return BAD_INPUT
    except (ConfigError, StoreError) as error:
        message = qualify_commands(f"error: {' '.join(str(error).splitlines())}")
        print(_with_download_advice(message, command, words), file=sys.stderr)
        return BAD_INPUT


def _describe_unknown_option(error: click.NoSuchOption) -> str:
    """Return Click's message, with a hint if the option resembles a setting or a seed."""
    message = error.format_message()
    name = error.option_name.lstrip("-")
    # The table translates names that are common elsewhere to the keys of settings.
    key = COMMON_KEY_NAMES.get(name.replace("-", "_"), name)
    if name in ("seed", "seeds") and "--seeds" not in (error.possibilities or ()):
        hint = "use seed=0 for a run and --seeds 0,1,2 for a sweep"
    elif "." in key:
        hint = f"write settings without dashes, as {key}=VALUE"
    else:
        return message
    return f"{message.removesuffix('.')}; {hint}"


def _with_download_advice(message: str, command: click.Command, words: Sequence[str]) -> str:
    """Name the `--download` command in the error of a sweep that lacks a dataset or model."""
    if isinstance(command, click.Group) and words:
        command = command.commands.get(words[0], command)
    can_download = any(option.name == "download" for option in command.params)
    if "--download" in words or not can_download:
        return message
    from fedscale.sweep.estimates import downloads

    return downloads.with_advice(message, f"{build_resume_command(fresh=False)} --download")
