"""The `fedscale` command line.

Each command parses its arguments, calls the package and prints the result. A command's return value
is the exit status, and a `ConfigError` is printed as a message without a traceback. `sweep`,
`benchmarks` and `reproduce` are defined in `fedscale.sweep`. The help texts are in the decorators,
and the code for the longer outputs is in the other modules of this package.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Sequence
from functools import partial
from importlib.util import find_spec
from pathlib import Path

import click
from rich.console import Console
from rich.filesize import decimal

import fedscale
from fedscale.cli import listings, run_output
from fedscale.cli.runs import command as _runs
from fedscale.cluster import sessions
from fedscale.cluster.slurm import slurm_script
from fedscale.config import ConfigError, RunConfig, method_list, parse_overrides, preset, scales
from fedscale.config.methods import METHODS
from fedscale.config.subsets import printed_by
from fedscale.core.credentials import without_credentials
from fedscale.core.install import install_command
from fedscale.core.keys import RUNS
from fedscale.data import catalogue
from fedscale.data.builtin import check, layouts, sources
from fedscale.papers.reproduce.command import reproduce_
from fedscale.report import sweep_names
from fedscale.report.compare import options as paper
from fedscale.store.io.files import StoreError, absolute_path, check_writable, display_path, join
from fedscale.sweep.command import sweep_
from fedscale.sweep.leaderboards.command import benchmarks_
from fedscale.sweep.options import FAILED, benchmark_option, legend_options, run_command
from fedscale.sweep.parse import suggest_sweep_command

# Commands import PyTorch, Ray and the plotting libraries only when they run, so `--help` is fast.

_results_argument = click.argument("results", default="results", envvar="FEDSCALE_RESULTS")
_sweep_option = click.option(
    "--sweep", "name", default=None, help="Include only the sweep with this name."
)


@click.group(
    help="Simulate and compare centralized, decentralized and one-shot federated learning."
)
@click.version_option(fedscale.__version__, message="fedscale %(version)s")
def cli() -> None:
    """Define the top-level `fedscale` command, to which Click attaches the subcommands."""


@cli.command(
    "run",
    help="Train METHOD once. KEY=VALUE overrides a setting; --dry-run lists all settings.",
    epilog=f"Methods: {', '.join(METHODS)}.",
)
@click.argument("method")
@click.argument("overrides", nargs=-1, metavar="[KEY=VALUE]...")
@click.option(
    "--scale",
    default="offline",
    show_default=True,
    help=f"Preset for dataset, model and training budget: {', '.join(scales())}.",
)
@benchmark_option
@click.option("--results", help="Folder or URI in which to save the results (default: not saved).")
@click.option(
    "--address", default="auto", show_default=True, help="Ray cluster: auto, local or host:port."
)
@click.option(
    "--save-model", metavar="FILE.safetensors", help="Save the trained models and settings."
)
@click.option(
    "--public-statistics",
    is_flag=True,
    help="Let --save-model write a private run's exact statistics, such as categories and means.",
)
@click.option("--dry-run", is_flag=True, help="Print the settings and a memory estimate only.")
@click.option("--run-id", help="Train only if the settings, data and code give this run ID.")
def run_(
    *,
    method: str,
    overrides: Sequence[str],
    scale: str,
    results: str | None,
    address: str,
    save_model: str | None,
    public_statistics: bool,
    dry_run: bool,
    benchmark: str | None = None,
    run_id: str | None = None,
) -> int:
    """Implement `fedscale run`: train one method once and print a line per evaluation."""
    if public_statistics and save_model is None:
        raise ConfigError(
            "--public-statistics: this option concerns only the model file; add --save-model, or "
            "remove it"
        )
    # A repeating command may state a setting that its run ignores. The run ID checks the others.
    ignored: list[str] | None = [] if run_id else None
    config = _parse_config(method, scale, overrides, benchmark, ignored)
    if run_id not in (None, config.run_id):
        raise ConfigError(
            f"--run-id {run_id}: this command would train {config.run_id}, because a setting, the "
            "data or the code differs; omit --run-id to train it anyway, or get the stored "
            f"settings and code with `fedscale runs show FOLDER {run_id} --restore NEW_FOLDER`"
        )
    if results is not None:
        results = _writable_results_folder(results)
    # Choose the Ray cluster, if any, and check that this machine has enough CPUs and GPUs.
    resolved_address = sessions.resolve_for_run(config, address)
    sessions.preflight(config, resolved_address)
    console = Console(soft_wrap=True, highlight=False, markup=False, emoji=False)
    if dry_run:
        run_output.describe_run(config, resolved_address, console)
        return 0

    from fedscale.engine.api import run
    from fedscale.engine.orchestrator import RUN_ERRORS

    if save_model is not None:
        # This module loads PyTorch, so it is imported only if the models are saved at the end.
        from fedscale.saved import models as saved_models
        from fedscale.saved import private_file

        saved_models.check_path(save_model)  # A bad path should fail before training.
        if not public_statistics:
            private_file.check_before_training(config, save_model)

    run_output.print_heading(config, console)
    print_evaluation = partial(run_output.print_evaluation, config, console)
    try:
        # If the run uses only a subset of the data, `printed_by` prints the note that says so.
        with printed_by(console.print):
            result = run(
                config, address=resolved_address, results=results, on_measure=print_evaluation
            )
    except RUN_ERRORS as error:
        print(without_credentials(f"{config.run_id}: {error}"), file=sys.stderr)
        return FAILED
    run_output.print_outcome(result, console)
    if results:
        console.print(f"results: {display_path(join(results, RUNS))}")
    if save_model is not None:
        saved_models.save_model(result, save_model, public_statistics=public_statistics)
        console.print(f"models:  {save_model}")
    return 0


def _parse_config(
    method: str,
    scale: str,
    words: Sequence[str],
    benchmark: str | None = None,
    ignored: list[str] | None = None,
) -> RunConfig:
    """Build a run configuration from the `key=value` command-line arguments in `words`.

    If a key has several values, the error message shows the equivalent `fedscale sweep` command.
    """
    try:
        return preset(method, scale, parse_overrides(words), ignored, benchmark=benchmark)
    except ConfigError as error:
        if sweep_command := suggest_sweep_command(method, scale, words, benchmark=benchmark):
            raise ConfigError(
                f"{error}; `fedscale run` takes one value per setting, so to compare several "
                f"values, run {sweep_command}"
            ) from None
        raise


def _writable_results_folder(results: str) -> str:
    """Return the absolute path of `--results`, after checking that a run can be saved there."""
    try:
        results = absolute_path(results)
        check_writable(join(results, RUNS))  # Single runs are saved in the subfolder `RUNS`.
    except StoreError as error:
        raise ConfigError(f"results={display_path(results)}: {error}") from None
    return results


cli.add_command(sweep_)
cli.add_command(benchmarks_)
cli.add_command(reproduce_)
cli.add_command(_runs.runs)


@cli.command(
    "export",
    help="Write a language model's LoRA adapters or soft prompts to FOLDER in PEFT's format. "
    "SOURCE is a file from --save-model, or a sweep's results folder.",
)
@click.argument("source")
@click.argument("folder")
@click.option("--run", "run_id", help="The run ID, if SOURCE holds several completed runs.")
@click.option("--client", default=0, show_default=True, help="The client whose model to export.")
def export(source: str, folder: str, run_id: str | None, client: int) -> None:
    """Implement `fedscale export`: save a client's LoRA adapter or soft prompts for PEFT."""
    from fedscale.saved.models import export_adapter
    from fedscale.saved.runs import load_run

    if run_id is None and not source.endswith(".safetensors"):
        run_id = _only_completed_run(source)
    export_adapter(source if run_id is None else load_run(source, run_id), folder, client)
    print(f"wrote {folder}")


def _only_completed_run(source: str) -> str:
    """Return the ID of the completed run in a results folder, which must have exactly one."""
    from fedscale.store.parquet.reading import load

    run_ids = load(source, "runs", {"status": "completed"})["run_id"].tolist()
    if not run_ids:
        raise ConfigError(
            f"{source}: found 0 completed runs to export; finish the sweep first, or give a "
            "file written by --save-model"
        )
    if len(run_ids) > 1:
        raise ConfigError(
            f"{source}: found {len(run_ids)} completed runs, but only one can be exported; "
            f"choose one with --run {' or '.join(run_ids[:4])}"
        )
    return str(run_ids[0])


@cli.command(
    "methods",
    help="List the built-in methods by mechanism, with what their clients send and whether they "
    "need a server. With NAME, print one method's settings and source files.",
)
@click.argument("name", required=False)
def methods(name: str | None = None) -> None:
    """Print a table of the built-in federated learning methods, or describe one of them."""
    if name:
        print(method_list.describe(name))
    else:
        listings.print_method_tables()


@cli.command("models", help="List the cached Hugging Face models with their sizes and folders.")
def models() -> None:
    """List the Hugging Face models cached on this machine, and print the cache folder."""
    from huggingface_hub import constants

    from fedscale.models.pretrained import hub

    for name, size_bytes, folder in hub.list_cached_models():
        print(f"{hub.HUB_PREFIX}{name}  {decimal(size_bytes)}  {folder}")
    print(f"models are downloaded to {constants.HF_HUB_CACHE}; set HF_HOME to change this")


@cli.group("data", help="List, download, verify and inspect datasets.")
def data() -> None:
    """Define the `fedscale data` command, to which Click attaches the dataset subcommands."""


@data.command("list", help="List the built-in datasets, their sizes and their availability.")
def data_list() -> None:
    """Print a table of the built-in datasets, with their sizes and whether they are downloaded."""
    _console().print(listings.dataset_table())


@data.command("fetch", help="Download the named datasets unless they are already cached.")
@click.argument("names", nargs=-1, required=True, metavar="NAME...")
def data_fetch(names: Sequence[str]) -> int:
    """Download datasets and print their locations; return 1 if one could not be obtained."""
    failed = False
    for name in dict.fromkeys(domain.name for _, domain in _data_domains(names)):
        if name not in layouts.SOURCES:  # `SOURCES` has the datasets that need files.
            print(f"{name}: ships with fedscale and the packages it depends on")
            continue
        try:
            print(f"{name}: {sources.fetch(name)}")
        except sources.DataUnavailableError as error:
            failed = True
            print(error, file=sys.stderr)
    return FAILED if failed else 0


@data.command("check", help="Verify the files of the named datasets against the published data.")
@click.argument("names", nargs=-1, required=True, metavar="NAME...")
def data_check(names: Sequence[str]) -> int:
    """Verify the files of the named datasets, and print one line for each source dataset.

    Return the exit status, which is 1 if any dataset is missing or incomplete.
    """
    _data_domains(names)  # raises a ConfigError for an unknown name
    failed = False
    for finding in check.check(names):
        print(f"{finding.name}: {finding.text}", flush=True)
        failed = failed or not finding.ok
    return FAILED if failed else 0


def _data_domains(names: Sequence[str]) -> list[tuple[str, catalogue.Domain]]:
    """Return a (display name, domain) pair for each source dataset of the named datasets."""
    try:
        return check.domains(names)
    except ValueError as error:
        raise ConfigError(str(error)) from None


@data.command(
    "show",
    help="Plot each client's label distribution and print the client sizes, without training. "
    "NAME is a dataset, folder or file; data.partition and data.clients control the partition. "
    "For instruction data, backbone.name shows an example in that model's chat template.",
)
@click.argument("name")
@click.argument("words", nargs=-1, metavar="[data.KEY=VALUE]...")
@click.option("--seed", default=0, show_default=True, type=click.IntRange(0, 2**62))
@click.option("--out", help="Output file: .png, .pdf or .svg.  [default: NAME-PARTITION.png]")
def data_show(name: str, words: Sequence[str], seed: int, out: str | None) -> int:
    """Partition a dataset, print the clients' sample counts and plot their label distributions."""
    from fedscale.cli.data_show import show_partition

    show_partition(name, words, seed, out)
    return 0


@cli.command("doctor", help="Check this machine's hardware, packages, datasets and model weights.")
@click.option(
    "--gpu",
    is_flag=True,
    help="Also compare small runs on Ray's GPU workers with the CPU and with a PyTorch loop, and "
    "write the results to fedscale-gpu-report.txt. On a cluster, run it on the head node.",
)
def doctor_(gpu: bool = False) -> int:
    """Print this machine's hardware, package versions, datasets, model weights and Ray cluster."""
    from fedscale.cli.doctor import overview

    address = sessions.resolve("auto") if gpu else "local"
    if gpu and address == "local" and not sessions.local_gpus():
        raise ConfigError("--gpu: this machine has no usable GPU; `fedscale doctor` says why")
    _console().print(overview())
    if not gpu:
        return 0
    from fedscale.cli.gpu_check import write_report

    return 0 if write_report(Path("fedscale-gpu-report.txt"), address) else FAILED


@cli.command("report", help="Create tables and figures from the saved runs in RESULTS.")
@_results_argument
@_sweep_option
@click.option("--html", is_flag=True, help="Write an interactive report to RESULTS/report.html.")
@click.option(
    "--format",
    "form",
    type=click.Choice(["png", "pdf", "pdf-column"]),
    default="png",
    show_default=True,
    help="Figure format: PNG and SVG, or PDF at the width of a paper's page or column.",
)
@click.option(
    "--last",
    default=1,
    metavar="K",
    type=click.IntRange(1),
    help="In the comparison table, average each run's last K evaluations.",
)
@click.option(
    "--target",
    multiple=True,
    callback=paper.numbers(click.FLOAT),
    metavar="SCORE,...",
    help="Add the rounds and bytes needed to reach each SCORE, such as 80 for 80 % accuracy.",
)
@click.option(
    "--at",
    multiple=True,
    callback=paper.numbers(click.IntRange(1)),
    metavar="ROUND,...",
    help="Add the score at each ROUND, also of the unfinished runs that have reached it.",
)
@click.option(
    "--objective",
    default="",
    metavar="COLUMN[:min|:max]",
    help="Rank and compare by this result column instead of the sweep's objective.",
)
@paper.paper_options  # Options such as --rows and --columns, which arrive in `layout`
@legend_options  # --label and --color, which arrive as (name, value) pairs
def report(
    *,
    results: str,
    name: str | None,
    html: bool,
    form: str,
    label: Sequence[tuple[str, str]],
    color: Sequence[tuple[str, str]],
    last: int = 1,
    target: float | Sequence[float] | None = None,
    objective: str = "",
    at: Sequence[int] = (),
    **layout: Sequence[str],
) -> None:
    """Print each sweep's table and save its figures, or write the HTML report or a paper's."""
    from fedscale.report.figures import legends
    from fedscale.report.options import checked_options
    from fedscale.report.page import PAGES

    results, name = sweep_names.locate(results, name)
    # Any layout option asks for a table or figure for a paper, instead of the standard report.
    is_for_paper = any(layout.values())
    if is_for_paper:
        if html:
            raise ConfigError("--html: the HTML report has its own layout; remove this option")
        paper.save_legend(results, name or "", dict(label), dict(color))
        paper.export(results, name or "", layout, form, objective, last=last, target=target, at=at)
        return

    if label or color:  # They are saved in each sweep's folder, where the report reads them.
        for sweep in sweep_names.find_sweeps(results, name):
            legends.update_legend(join(results, sweep), dict(label), dict(color))

    if html and form != "png":
        raise ConfigError(
            f"--format {form}: this option is for figure files and cannot be combined with --html; "
            "remove one of the two options"
        )
    options = checked_options(last, target, at, objective=objective, page=PAGES[form])
    if html:
        from fedscale.report.html import html_report

        sweeps = sweep_names.find_sweeps(results, name)
        print(display_path(html_report.write(results, sweeps, options)))
    else:
        from fedscale.report import dispatch

        dispatch.report_all(results, name, options)


@cli.command("watch", help="Show live progress, best scores and failures of the sweeps in RESULTS.")
@_results_argument
@_sweep_option
@click.option(
    "--every", default=5.0, type=click.FloatRange(0.5), help="Refresh interval in seconds."
)
@click.option("--once", is_flag=True, help="Print once and exit.")
def watch_(results: str, name: str | None, every: float, once: bool) -> None:
    """Implement `fedscale watch`: show the progress of sweeps by polling their results folder."""
    from fedscale.report.watch import watch

    with contextlib.suppress(KeyboardInterrupt):
        watch(results, sweep_names.watched_sweeps(results, name), every, once)


@cli.command("track", help="Send an experiment tracker what it lacks of the sweeps in RESULTS.")
@click.argument("tracker", type=click.Choice(["tensorboard", "mlflow", "wandb"]))
@_results_argument
@_sweep_option
def track_(tracker: str, results: str, name: str | None) -> int:
    """Implement `fedscale track`; return a failure status if some results were not sent."""
    from fedscale.sweep.output import tracking

    results = absolute_path(results)
    sweeps = sweep_names.find_sweeps(results, name)
    tracking.check([tracker], results)
    # `fill` sends a sweep's missing results to the tracker.
    succeeded = [tracking.fill(tracker, results, sweep, click.echo) for sweep in sweeps]
    return 0 if all(succeeded) else FAILED


@cli.command("dashboard", help="Open Optuna's dashboard for the hyperparameter search in FOLDER.")
@click.argument("folder")
@click.option("--port", default=8080, show_default=True, type=click.IntRange(1, 65535))
def dashboard_(folder: str, port: int) -> None:
    """Serve Optuna's dashboard on localhost."""
    from fedscale.report.search import searches

    if find_spec("optuna_dashboard") is None:
        raise ConfigError(
            "the optional package optuna-dashboard is not installed; install it with: "
            f"{install_command('dashboard')}"
        )
    searches.dashboard(folder, port)


@cli.command(
    "slurm",
    help="Print the script that runs a sweep as a Slurm job. Save it with `fedscale slurm > "
    "slurm.sh`, then submit `sbatch slurm.sh fedscale sweep ...`.",
)
def _slurm() -> None:
    """Implement `fedscale slurm`, which gives the script to users without a checkout."""
    print(slurm_script(), end="")


def _console() -> Console:
    width = None if sys.stdout.isatty() else 160
    return Console(width=width, highlight=False)


def main() -> None:
    """Entry point of the `fedscale` command."""
    sys.exit(run_command(cli))
