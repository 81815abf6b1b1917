"""The `fedscale` command: run, sweep, report, watch, dashboard, data, doctor."""

from __future__ import annotations

import contextlib
import math
import sys
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import click
from rich.console import Console
from rich.table import Table

from fedscale.config import ConfigError, RunConfig, help_texts, parse_overrides, preset, scales
from fedscale.data import catalogue, check, layouts, sources
from fedscale.data.base import Data, Dirichlet
from fedscale.data.custom import plays
from fedscale.methods import METHODS
from fedscale.placement import sessions
from fedscale.records.files import StoreError, absolute_path, check_writable, join, shown
from fedscale.records.keys import RUNS
from fedscale.sweep.command import sweep_
from fedscale.sweep.options import FAILED, legend_options, run_command
from fedscale.sweep.parse import sweep_instead
from fedscale.tasks import measures


@click.group(help="Decentralized, semi-decentralized and one-shot federated learning.")
def cli() -> None:
    """Group of the commands below."""


@cli.command(
    "run",
    help="Run one METHOD once. KEY=VALUE changes its configuration; --dry-run prints every key.",
    epilog=f"Methods: {', '.join(METHODS)}.",
)
@click.argument("method")
@click.argument("overrides", nargs=-1, metavar="[KEY=VALUE]...")
@click.option("--scale", default="offline", show_default=True, help=f"{' or '.join(scales())}.")
@click.option("--results", help="Folder or URI of the records (default: none kept).")
@click.option("--address", default="auto", show_default=True, help="auto, local or host:port.")
@click.option("--save-model", help="FILE.safetensors for the clients' models and their settings.")
@click.option("--dry-run", is_flag=True, help="Print the resolved configuration and stop.")
def run_(
    method: str,
    overrides: Sequence[str],
    scale: str,
    results: str | None,
    address: str,
    save_model: str | None,
    dry_run: bool,
) -> int:
    """Run one configuration; prints a line per measured round."""
    config = _typed(method, scale, overrides)
    if results is not None:
        try:
            results = absolute_path(results)
            check_writable(join(results, RUNS))
        except StoreError as error:
            raise ConfigError(f"results={shown(results)}: {error}") from None
    place = sessions.place(config, address)
    sessions.preflight(config, place)
    console = Console(soft_wrap=True, highlight=False, markup=False, emoji=False)
    if dry_run:
        says = help_texts.of_run(config)
        for key, value in config.flat().items():
            setting = f"{key} = {value}"
            console.print(f"{setting:<36} # {says[key]}" if key in says else setting)
        console.print(f"run_id = {config.run_id}")
        return 0

    from fedscale.engine.api import run
    from fedscale.engine.orchestrator import ENDS

    if save_model is not None:
        from fedscale.engine import saved_models  # loads torch

        saved_models.check_path(save_model)

    def line(record: dict[str, Any]) -> None:
        console.print(f"round {record['round']:>4}/{config.total_steps}  {_score(record, config)}")

    if console.is_terminal:
        _tell_of_the_wait(config, console)
    try:
        ended = run(config, address=place, results=results, on_measure=line)
    except ENDS as error:
        print(f"{config.run_id}: {error}", file=sys.stderr)
        return FAILED
    if ended.summary["warnings"]:
        console.print(f"warning: {ended.summary['warnings']}")
    if len(ended.clusters):
        chosen = ended.clusters.loc[ended.clusters["chosen"], "clusters"].iloc[0]
        sizes = ", ".join(str(len(members)) for members in chosen)
        console.print(f"clusters: {len(chosen)}, of {sizes} devices")
    console.print(f"run_id {ended.summary['run_id']}: {ended.summary['status']}")
    if results:
        console.print(f"records: {shown(join(results, RUNS))}")
    if save_model is not None:
        saved_models.save_model(ended, save_model)
        console.print(f"models:  {save_model}")
    return 0


def _typed(method: str, scale: str, words: Sequence[str]) -> RunConfig:
    """Return the run that words ask for; refuse several values with the sweep that takes them."""
    try:
        return preset(method, scale, parse_overrides(words))
    except ConfigError as error:
        if command := sweep_instead(method, scale, words):
            raise ConfigError(f"{error}; for several values type {command}") from None
        raise


def _tell_of_the_wait(config: RunConfig, console: Console) -> None:
    """Say when the first line comes."""
    every = config.eval_every * (config.total_steps // max(config.rounds, 1))  # cycles have steps
    if config.total_steps > every > 1:
        console.print(f"{config.total_steps} rounds, scored after every {every} ...")


cli.add_command(sweep_)


def _score(record: dict[str, Any], config: RunConfig) -> str:
    """Return the score, the mean's interval if it has one, and what else is known."""
    score, *others = measures.of(config.flat())
    values = (record[f"{score.name}_{kind}"] for kind in ("mean", "min", "max", "ci"))
    mean, low, high, error = (math.nan if v is None else score.factor * v for v in values)
    digits, unit = (1, " %") if score.percent else (3, "")
    interval = f" ± {error:.{digits}f}" if error > 0 else ""
    more = [(each.title, record[each.name]) for each in others]
    more += [("consensus error", record["consensus_error"]), ("loss", record["loss"])]
    more += [(name, record[name]) for name in (config.metric.columns if config.metric else ())]
    rest = "".join(f"  {name} {value:.4g}" for name, value in more if value is not None)
    text = f"{score.title} {mean:5.{digits}f}{interval}{unit}"
    return f"{text} (clients {low:.{digits}f} to {high:.{digits}f}){rest}"


@cli.command("models", help="List the hub's models that are here, their sizes and folders.")
def models() -> None:
    """Print one line per model, and where others go."""
    from huggingface_hub import constants

    from fedscale.models import hub

    for name, size, folder in hub.listed():
        print(f"{hub.HUB}{name}  {size / 1e6:,.0f} MB  {folder}")
    print(f"others are fetched to {constants.HF_HUB_CACHE}; HF_HOME=FOLDER moves it")


@cli.group("data", help="The datasets.")
def data() -> None:
    """Group of the dataset commands."""


@data.command("list", help="List every dataset, its size, and whether it is here.")
def data_list() -> None:
    """Print one row per dataset."""
    table = Table(box=None, pad_edge=False)
    for title in ("name", "domains", "classes", "train", "test", "here", "where, or how to get it"):
        table.add_column(title, overflow="fold")
    for name, domains in catalogue.CATALOGUE.items():
        here, text = catalogue.available(name)
        table.add_row(
            name,
            ", ".join(d.name for d in domains),
            str(sum(d.classes for d in domains)),
            str(sum(d.train_size for d in domains)),
            str(sum(d.test_size for d in domains)),
            "yes" if here else "no",
            text,
        )
    for name in plays.NAMES:
        folder, about = sources.find(name), layouts.SOURCES[name].about
        text = str(folder) if folder else sources.how_to_get(name)
        table.add_row(name, about, "texts", "", "", "yes" if folder else "no", text)
    _console().print(table)


@data.command("fetch", help="Download what is missing of NAME..., once per machine.")
@click.argument("names", nargs=-1, required=True, metavar="NAME...")
def data_fetch(names: Sequence[str]) -> int:
    """Print where each source lies, or on stderr where its files go; 1 if one is missing."""
    failed = False
    for name in dict.fromkeys(domain.name for _, domain in _data_domains(names)):
        if name not in layouts.SOURCES:
            print(f"{name}: ships with fedscale and the packages it depends on")
            continue
        try:
            print(f"{name}: {sources.fetch(name)}")
        except sources.DataUnavailable as error:
            failed = True
            print(error, file=sys.stderr)
    return FAILED if failed else 0


@data.command("check", help="Open every file of NAME... and compare it with what is published.")
@click.argument("names", nargs=-1, required=True, metavar="NAME...")
def data_check(names: Sequence[str]) -> int:
    """Print one line per domain; 1 if one is missing or not whole."""
    _data_domains(names)
    failed = False
    for finding in check.check(names):
        print(f"{finding.name}: {finding.text}", flush=True)
        failed = failed or not finding.ok
    return FAILED if failed else 0


@data.command(
    "show",
    help="Draw who holds which labels of NAME, and print sizes, before anything is trained. NAME "
    "is a dataset, a folder or a file; data.partition=…, data.clients=… share it out.",
)
@click.argument("name")
@click.argument("words", nargs=-1, metavar="[data.KEY=VALUE]...")
@click.option("--seed", default=0, show_default=True, type=click.IntRange(0, 2**62))
@click.option("--out", help="The picture: .png, .pdf or .svg.  [default: NAME-PARTITION.png]")
def data_show(name: str, words: Sequence[str], seed: int, out: str | None) -> int:
    """Print the sizes and where the picture is."""
    from fedscale.config.settings import changed
    from fedscale.config.user_errors import fault
    from fedscale.data.show import Shares

    typed = {"data.name": name, **parse_overrides(words)}
    for key, value in typed.items():
        if not key.startswith("data.") or (key == "data.name" and value != name):
            raise ConfigError(f"{key}={value}: allowed: the keys of data, after its name")
    settings = {key.removeprefix("data."): value for key, value in typed.items()}
    part = changed(Dirichlet(clients=20), Data, settings)
    assert isinstance(part, Data)
    try:
        shares = Shares.of(part, seed)
    except (ValueError, sources.DataUnavailable) as error:
        raise ConfigError(str(error)) from None
    except Exception as error:
        if part.origin is None:
            raise
        raise fault(part, error) from None
    path = Path(out or f"{shares.dataset.name}-{shares.data.display_name.partition(':')[0]}.png")
    if path.suffix not in (".png", ".pdf", ".svg"):
        raise ConfigError(f"--out {out}: allowed: a name that ends in .png, .pdf or .svg")
    try:
        shares.figure().savefig(path, dpi=200)
    except OSError as error:
        raise ConfigError(f"--out {path}: {error.strerror or error}") from None
    print(*shares.lines(), f"wrote {path}", sep="\n")
    return 0


def _data_domains(names: Sequence[str]) -> list[tuple[str, catalogue.Domain]]:
    try:
        return check.domains(names)
    except ValueError as error:
        raise ConfigError(str(error)) from None


@cli.command("doctor", help="What this machine has, and how to get what is missing.")
def doctor_() -> None:
    """Print hardware, versions, data, weights and the cluster that would be used."""
    from fedscale.placement.doctor import overview

    _console().print(overview())


@cli.command("report", help="Tables and figures from the records in RESULTS.")
@click.argument("results", default="results", envvar="FEDSCALE_RESULTS")
@click.option("--sweep", "name", default=None, help="Only this sweep.")
@click.option("--html", is_flag=True, help="Write RESULTS/report.html instead, for the browser.")
@click.option(
    "--format",
    "form",
    type=click.Choice(["png", "pdf", "pdf-column"]),
    default="png",
    show_default=True,
    help="Figures: png and svg, or pdf as wide as a paper's page or column.",
)
@legend_options
def report(
    results: str,
    name: str | None,
    html: bool,
    form: str,
    label: Sequence[tuple[str, str]],
    color: Sequence[tuple[str, str]],
) -> None:
    """Print every sweep's table and draw its figure, or write the page."""
    from fedscale.report import canvas, html_report, legends, reports

    if label or color:
        for sweep in reports.recorded(results, name):
            legends.give(join(results, sweep), dict(label), dict(color))

    if html and form != "png":
        raise ConfigError(f"--format {form}: is for figures, --html writes a page; give one")
    if html:
        print(shown(html_report.write(results, reports.recorded(results, name))))
        return
    with canvas.drawn_for(form):
        reports.report_all(results, name)


@cli.command("watch", help="Follow the sweeps in RESULTS: what runs, what is best, what failed.")
@click.argument("results", default="results", envvar="FEDSCALE_RESULTS")
@click.option("--sweep", "name", default=None, help="Only this sweep.")
@click.option("--every", default=5.0, type=click.FloatRange(0.5), help="Seconds between two looks.")
@click.option("--once", is_flag=True, help="Print once and end.")
def watch_(results: str, name: str | None, every: float, once: bool) -> None:
    """Read the records again and again, from any machine that can."""
    from fedscale.report.reports import recorded
    from fedscale.report.watch import watch

    with contextlib.suppress(KeyboardInterrupt):
        watch(results, recorded(results, name), every, once)


@cli.command("dashboard", help="Open Optuna's dashboard on the search of the sweep in FOLDER.")
@click.argument("folder")
@click.option("--port", default=8080, show_default=True, type=click.IntRange(1, 65535))
def dashboard_(folder: str, port: int) -> None:
    """Serve what a search found, on this machine only."""
    from fedscale.report import searches

    if find_spec("optuna_dashboard") is None:
        raise ConfigError("dashboard: not installed; pip install 'fedscale-sweeps[dashboard]'")
    searches.dashboard(folder, port)


def _console() -> Console:
    width = None if sys.stdout.isatty() else 160
    return Console(width=width, highlight=False)


def main() -> None:
    """Entry point of the `fedscale` command."""
    sys.exit(run_command(cli))


if __name__ == "__main__":
    main()
