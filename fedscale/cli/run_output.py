"""What `fedscale run` prints before, during and after training, and with `--dry-run`."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any

from rich.console import Console

from fedscale.config import RunConfig, help_texts
from fedscale.config.subsets import log_subset, printed_by
from fedscale.tasks import measures

if TYPE_CHECKING:
    from fedscale.engine.api import Run


def describe_run(config: RunConfig, address: str, console: Console) -> None:
    """Print the output of `fedscale run --dry-run`: the settings, run ID and estimated memory."""
    descriptions = help_texts.settings_help(config)
    for key, value in config.flat().items():
        setting = f"{key} = {value}"
        console.print(f"{setting:<36} # {descriptions[key]}" if key in descriptions else setting)
    console.print(f"run_id = {config.run_id}")
    with printed_by(console.print):
        log_subset(config.data)

    from fedscale.sweep.estimates.dry_run import describe_memory

    describe_memory([config], address, console)


def print_heading(config: RunConfig, console: Console) -> None:
    """Print the lines that precede training."""
    _print_benchmark(config, console)
    _print_evaluation_interval(config, console)


def _print_benchmark(config: RunConfig, console: Console) -> None:
    """Print the name of the run's benchmark, if it has one, and the settings that were changed."""
    if config.overridden is None:  # The run does not use a benchmark.
        return
    # On a benchmark, `scale` holds its name, and `overridden` the keys that the user changed.
    settings = config.flat()
    changes = [f"{key}={settings.get(key, 'none')}" for key in config.overridden.split()]
    heading = f"benchmark {config.scale}"
    if changes:
        heading += f" changed by {', '.join(changes)}"
    console.print(heading)


def _print_evaluation_interval(config: RunConfig, console: Console) -> None:
    """Print how often the run is evaluated, because nothing is printed between evaluations."""
    # `total_steps` counts communication rounds, and normally equals `rounds`. In protocols such as
    # SSD-FL, however, `rounds` and `eval_every` count cycles of several communication rounds.
    rounds_per_cycle = config.total_steps // max(config.rounds, 1)
    interval = config.eval_every * rounds_per_cycle
    if console.is_terminal and 1 < interval < config.total_steps:
        console.print(f"{config.total_steps} rounds, evaluated every {interval} ...")


def print_evaluation(config: RunConfig, console: Console, record: dict[str, Any]) -> None:
    """Print the progress line of one evaluation, whose result columns are in `record`."""
    console.print(
        f"round {record['round']:>4}/{config.total_steps}  {_format_evaluation(record, config)}"
    )


def _format_evaluation(record: dict[str, Any], config: RunConfig) -> str:
    """Format the metrics of one evaluation as a progress line.

    The line shows the clients' mean score with its confidence interval, the lowest and highest
    client scores, and further metrics such as the loss.
    """
    # `score` describes the task's primary metric. `record` has its statistics over the clients in
    # columns such as "accuracy_mean" and "accuracy_ci".
    score, *other_metrics = measures.task_metrics(config.flat())

    def statistic(kind: str) -> float:
        value = record[f"{score.name}_{kind}"]
        return math.nan if value is None else score.factor * value  # 100 for a percentage, else 1

    digits = 1 if score.percent else 3
    line = f"{score.title} {statistic('mean'):5.{digits}f}"
    if statistic("ci") > 0:
        line += f" ± {statistic('ci'):.{digits}f}"
    if score.percent:
        line += " %"
    line += f" (clients {statistic('min'):.{digits}f} to {statistic('max'):.{digits}f})"

    extras = [(metric.title, record[metric.name]) for metric in other_metrics]
    extras += [("consensus error", record["consensus_error"]), ("loss", record["loss"])]
    if config.metric:  # The user has added a custom metric.
        extras += [(name, record[name]) for name in config.metric.columns]
    extras.append(("attack success rate", record.get(measures.ATTACK_SUCCESS_RATE)))
    if config.devices:  # The run simulates the speed of the clients' devices.
        extras.append(("simulated seconds", record["sim_seconds"]))
    if stopping := config.early_stopping:
        extras.append((f"validation {stopping.monitor}", record[measures.VALIDATION_VALUE]))
    return line + "".join(f"  {title} {value:.4g}" for title, value in extras if value is not None)


def _guarantee(result: Run) -> str:
    """Return what a table's caption says about this run's privacy."""
    import pandas as pd

    from fedscale.report.notes import guarantee

    row = result.config.flat() | {key: result.summary[key] for key in ("run_id", "warnings")}
    return guarantee.phrase(pd.DataFrame([row]), result.rounds)


def print_outcome(result: Run, console: Console) -> None:
    """Print a finished run's clusters, best round, privacy guarantee and status."""
    summary = result.summary
    if len(result.clusters):
        # The table has one row per candidate clustering, of which the run has chosen one. Its
        # column "clusters" holds the members of each cluster.
        chosen = result.clusters.loc[result.clusters["chosen"], "clusters"].iloc[0]
        sizes = ", ".join(str(len(members)) for members in chosen)
        console.print(f"clusters: {len(chosen)}, with {sizes} clients")
    if result.config.early_stopping:
        console.print(
            f"best round on validation data: {summary['round']} of {summary['steps']}  "
            f"{_format_evaluation(summary, result.config)}"
        )
    if result.config.privacy:
        console.print(f"privacy: {_guarantee(result)}")
    console.print(f"run_id {summary['run_id']}: {summary['status']}")
