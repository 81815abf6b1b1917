"""The `fedscale benchmarks` command: list the benchmarks, describe one, or store its baselines.

A benchmark fixes the data, model and training budget for all methods. Its stored baselines are
results that are kept in a file beside its definition, so that users can compare with them without
training them. `benchmark._stored()` reads that file, or returns None. Controls are further rows,
such as centralized training, that put the baselines' scores in context.
"""

from __future__ import annotations

import shlex
import sys
from collections.abc import Mapping
from typing import Any

import click
from rich.console import Console
from rich.table import Table

from fedscale.benchmarks.definition.base import Benchmark
from fedscale.config import ConfigError, benchmarks
from fedscale.config.presets import check_method
from fedscale.data.builtin import layouts
from fedscale.store.searches import caveats
from fedscale.store.searches.baselines import Baselines
from fedscale.sweep.leaderboards import board_text
from fedscale.sweep.options import Seeds, is_typed
from fedscale.sweep.planning.request import MAX_RUNS, Request

_UNWRAPPED_WIDTH = 1000
"""The width of piped output, which is wider than any row, so that grep returns whole rows."""


@click.command(
    "benchmarks",
    help="List the built-in benchmarks. With NAME or FILE.py:NAME, print one benchmark's settings, "
    "source, published results and stored baselines.",
)
@click.argument("name", required=False)
@click.option(
    "--store",
    is_flag=True,
    help="Tune the benchmark's baselines and controls, test them on other seeds, repeat some with "
    "twice the rounds or a second search, and store the results beside its file. Repeat the "
    "command to resume it.",
)
@click.option("--methods", metavar="A,B", help="The baselines.  [default: the benchmark's]")
@click.option(
    "--only",
    metavar="A,B",
    help="Train only these baselines, and keep the stored results of the others.",
)
@click.option(
    "--tune",
    default=12,
    metavar="N",
    type=click.IntRange(0, MAX_RUNS),
    show_default=True,
    help="Trials per method. 0 stores untuned results, without controls or repetitions.",
)
@click.option("--seeds", default="0-4", type=Seeds(), show_default=True, help="The test seeds.")
@click.option(
    "--workers",
    default=1,
    type=click.IntRange(0, 100_000),
    show_default=True,
    help="Worker processes per run.",
)
@click.option(
    "--address", default="auto", show_default=True, help="Ray cluster: auto, local or host:port."
)
@click.option(
    "--results",
    default="results",
    envvar="FEDSCALE_RESULTS",
    show_default=True,
    help="Folder or URI for the sweeps.",
)
@click.option("--dry-run", is_flag=True, help="Print the runs and the estimated time only.")
def benchmarks_(name: str | None, store: bool, **flags: Any) -> int:
    """Implement `fedscale benchmarks`."""
    if not store:
        _reject_storing_options(flags)
    if name is None:
        if store:
            raise ConfigError(
                "--store: name the benchmark, as in fedscale benchmarks mnist --store"
            )
        _print_list()
        return 0
    benchmark = benchmarks.find(name)
    if store:
        status = _store(name, benchmark, **flags)
        if status or flags["dry_run"]:
            return status
    _print_benchmark(name, benchmark)
    return 0


def _reject_storing_options(flags: Mapping[str, object]) -> None:
    """Raise ConfigError if the user typed one of these options, which need `--store`."""
    for option in flags:
        if is_typed(option):
            flag = option.replace("_", "-")
            raise ConfigError(f"--{flag}: this option applies only to storing; add --store")


def _parse_methods(option: str, text: str | None) -> list[str]:
    """Return the methods in an option's comma-separated value."""
    if text is None:
        return []
    if not text.strip(", "):
        raise ConfigError(f"{option}: the list is empty; name a method, or remove the option")
    return [method.strip() for method in text.split(",")]


def _store(
    name: str, benchmark: Benchmark, methods: str | None, only: str | None, **flags: Any
) -> int:
    """Compute and store the benchmark's baselines, and return the exit status."""
    from fedscale.sweep.leaderboards import leaderboard

    listed_methods = _parse_methods("--methods", methods)
    only_methods = _parse_methods("--only", only)
    baseline_methods = list(dict.fromkeys(listed_methods)) or benchmark.baselines
    if not baseline_methods:
        raise ConfigError(
            f"--store: the benchmark {benchmark.name} lists no baselines; add --methods "
            "fedavg,scaffold, for example, or pass baselines=[…] to fs.Benchmark"
        )
    for method in baseline_methods:
        check_method(method)

    # This command is stored with the results. It omits options that do not affect them.
    words = ["fedscale", "benchmarks", name, "--store"]
    if listed_methods:
        words += ["--methods", ",".join(listed_methods)]
    words += ["--tune", str(flags["tune"])]
    words += ["--seeds", ",".join(map(str, flags["seeds"]))]
    return leaderboard.store(
        benchmark, baseline_methods, Request(**flags), command=shlex.join(words), only=only_methods
    )


def _console() -> Console:
    width = None if sys.stdout.isatty() else _UNWRAPPED_WIDTH
    return Console(width=width, markup=False, highlight=False, emoji=False)


def _table(*headings: str) -> Table:
    table = Table(box=None, pad_edge=False)
    for index, heading in enumerate(headings):
        table.add_column(heading, overflow="fold", no_wrap=index == 0)
    return table


def _describe_stored(benchmark: Benchmark) -> str:
    """Summarize a benchmark's stored baselines, as in "8 methods, 5 seeds, tuned"."""
    stored = benchmark._stored()
    if stored is None:
        # A few benchmarks have been run without storing the results, which this text then gives.
        reason = caveats.UNSTORED_RUNS.get(benchmark.name, "never run in full")
        return f"none; {reason}"
    methods = _with_plural(len(stored.methods), "method")
    seeds = _with_plural(len(stored.seeds), "seed")
    tuning = "tuned" if stored.trials else "untuned"
    return f"{methods}, {seeds}, {tuning}"


def _with_plural(count: int, noun: str) -> str:
    return f"{count} {noun}s" if count > 1 else f"{count} {noun}"


def _print_list() -> None:
    console = _console()
    table = _table("benchmark", "experiment", "stored baselines")
    for name in benchmarks.names():
        benchmark = benchmarks.find(name)
        table.add_row(benchmark.name, benchmark.about, _describe_stored(benchmark))
    console.print(table)
    console.print("\ndetails: fedscale benchmarks NAME")
    console.print("run:     fedscale sweep fedavg,scaffold --benchmark NAME")


def _print_benchmark(typed_name: str, benchmark: Benchmark) -> None:
    """Print a benchmark's details, settings and results."""
    console = _console()
    stored = benchmark._stored(with_runs=True)
    dataset = layouts.SOURCES.get(str(benchmark.settings.get("data.name")))
    details = {
        benchmark.name: benchmark.about or "a custom benchmark",
        "source": benchmark.source,
        "differences": benchmark.differences,
        "objective": benchmark.objective,
        "data licence": dataset.licence if dataset else "",
        "stored baselines": _describe_stored(benchmark),
    }
    detail_lines = [f"{key}: {text}" for key, text in details.items() if text]
    console.print(*detail_lines, "", sep="\n")
    for key, value in benchmark.settings.items():
        console.print(f"  {key}={_format_setting(value)}")

    if stored or benchmark.published:
        console.print("", *_results(benchmark, stored), sep="\n")

    command = f"fedscale sweep METHODS --benchmark {shlex.quote(typed_name)}"
    if stored:
        console.print(f"stored in {benchmark.file} by fedscale {stored.version}: {stored.command}")
        if stored.trials:
            command += f" --tune {stored.trials}"
        command += " --baselines stored"
    console.print(f"\nrun: {command}")


def _format_setting(value: object) -> str:
    """Return a plain value as text, and the name of a function, a class or an object's class."""
    if isinstance(value, str | int | float):
        return f"{value}"
    return getattr(value, "__name__", type(value).__name__)


def _results(benchmark: Benchmark, stored: Baselines | None) -> list[Table | str]:
    """Return the table of stored and published results, followed by its notes."""
    from fedscale.report.compare.citations import method_title
    from fedscale.sweep.leaderboards import board_table  # It imports pandas and Matplotlib.

    names = {name: method_title(name) for name in benchmark.published}
    columns: dict[str, dict[str, str]] = {}
    notes = []
    if stored:
        board = board_table.table(stored).printed()
        for name, (title, *cells) in zip(stored.scores, board.rows, strict=True):
            names[name] = f"control: {title.text}" if name in stored.controls else title.text
            for (heading,), cell in zip(board.headings, cells, strict=True):
                columns.setdefault(heading.lower(), {})[name] = cell.text + cell.suffix
        notes = [*board.notes, *board_text.notes(benchmark, stored, method_title), board.caption]
    if benchmark.published:
        columns["published"] = {name: str(value) for name, value in benchmark.published.items()}
    table = _table("method", *columns)
    for name in dict.fromkeys(name for column in columns.values() for name in column):
        table.add_row(names[name], *(column.get(name, "") for column in columns.values()))
    return [table, *notes]
