"""The options of `fedscale runs`. Its other modules import pandas, so they are loaded on use."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import click

_SELECTORS = (
    "FOLDER is a results folder or one sweep in it. A SELECTOR is a run ID, the start of a code "
    "hash, or COLUMN=VALUE[,VALUE], such as method=fedavg, status=failed or version_status=stale."
)
_optional_folder = click.argument("folder", default="results", envvar="FEDSCALE_RESULTS")
_required_selectors = click.argument("selectors", nargs=-1, required=True, metavar="SELECTOR...")
_yes = click.option("--yes", is_flag=True, help="Delete without asking.")
_dry_run = click.option("--dry-run", is_flag=True, help="Only show what would be deleted.")


@click.group("runs", help="List, inspect, stop and delete stored runs.")
def runs() -> None:
    """Define the command to which Click attaches the subcommands."""


@runs.command(
    "list",
    help="List the sweeps in a results folder, or the runs of a sweep, with their state and size.",
    epilog=_SELECTORS,
)
@_optional_folder
@click.argument("selectors", nargs=-1, metavar="[SELECTOR]...")
def _list(folder: str, selectors: Sequence[str]) -> None:
    from fedscale.cli.runs import listing

    listing.print_folder(folder, selectors)


@runs.command("show", help="Show the command, commit and code of runs.", epilog=_SELECTORS)
@click.argument("folder")
@_required_selectors
@click.option("--source", is_flag=True, help="Also print the stored source files.")
@click.option("--diff", metavar="SELECTOR", help="Print the changes from this code to another.")
@click.option(
    "--restore",
    metavar="NEW_FOLDER",
    type=click.Path(path_type=Path),
    help="Write the source files, and a script that trains the selected runs again.",
)
def _show(
    folder: str, selectors: Sequence[str], source: bool, diff: str | None, restore: Path | None
) -> None:
    from fedscale.cli.runs import showing

    showing.show(folder, selectors, with_source=source, other=diff, destination=restore)


@runs.command(
    "stop",
    help="Stop runs of a running sweep, while the others continue. They keep their checkpoints, "
    "and resume when the sweep's command is repeated. A search counts them as pruned. Selectors "
    "that only name settings also stop the runs that have not started yet.",
    epilog=_SELECTORS,
)
@click.argument("folder")
@_required_selectors
def _stop(folder: str, selectors: Sequence[str]) -> None:
    from fedscale.cli.runs import stopping

    stopping.stop(folder, selectors)


@runs.command(
    "clean",
    help="Delete the checkpoints of the selected runs or, by default, of losing trials. "
    "Superseded runs are only listed unless they are selected. All scores stay, but a cleaned run "
    "has no model and no simulated timeline.",
    epilog=_SELECTORS,
)
@_optional_folder
@click.argument("selectors", nargs=-1, metavar="[SELECTOR]...")
@_yes
@_dry_run
def _clean(folder: str, selectors: Sequence[str], yes: bool, dry_run: bool) -> None:
    from fedscale.cli.runs import deleting

    if selectors:
        deleting.clean_selected(folder, selectors, yes=yes, dry_run=dry_run)
    else:
        deleting.clean(folder, yes=yes, dry_run=dry_run)


@runs.command(
    "remove",
    help="Delete runs with their results, logs and checkpoints, even those that a warm start "
    "needs. A search remembers the scores of removed trials.",
    epilog=_SELECTORS,
)
@click.argument("folder")
@_required_selectors
@_yes
@_dry_run
def _remove(folder: str, selectors: Sequence[str], yes: bool, dry_run: bool) -> None:
    from fedscale.cli.runs import deleting

    deleting.remove(folder, selectors, yes=yes, dry_run=dry_run)
