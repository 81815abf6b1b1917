"""The arguments of `fedscale reproduce`.

The command reruns the experiments of a paper that the package declares in `PAPERS`. An item is one
of the paper's tables or figures. `Experiments` resolves the items to runs, and `Reproduction`
trains them and writes the report.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import click

from fedscale.config import ConfigError, parse_overrides
from fedscale.config.methods import METHODS
from fedscale.papers import PAPERS
from fedscale.papers.declaration import Paper
from fedscale.sweep.command import sweep_
from fedscale.sweep.options import Seeds
from fedscale.sweep.planning.request import Request

_SWEEP_OPTIONS = ("workers", "address", "results", "shared_path", "download", "max_silence")
"""The options that this command shares with `fedscale sweep`."""
_ROMAN = {"i": "1", "ii": "2", "iii": "3", "iv": "4", "v": "5", "vi": "6"}
"""Some papers number their tables with Roman numerals."""


@click.command(
    "reproduce",
    help=f"Run the experiments of PAPER ({', '.join(PAPERS)}), or only ITEMs such as table2 and "
    "figure4, and write a report with a verdict on each claim. Without PAPER, list all items with "
    "their cost and status. A METHOD, such as mine.py:Mine, adds a row. "
    "KEY=VALUE changes a setting, except in rows and columns that set it.",
    params=[option for option in sweep_.params if option.name in _SWEEP_OPTIONS],
)
@click.argument("words", nargs=-1, metavar="[PAPER] [ITEM]... [METHOD]... [KEY=VALUE]...")
@click.option(
    "--scale",
    default="paper",
    type=click.Choice(["paper", "cpu", "offline"]),
    show_default=True,
    help="The paper's datasets and models, the main experiments reduced to a few CPU hours, or a "
    "miniature that needs no download.",
)
@click.option(
    "--seeds",
    type=Seeds(),
    help="Seeds such as 0,1,2 or 0-4. The default is 0-2, except that the cpu scale has its own.",
)
@click.option(
    "--rows", multiple=True, metavar="LABELS", help="Only these rows, such as SSD-FL,sDFL."
)
@click.option(
    "--columns",
    multiple=True,
    metavar="LABELS",
    help="Only the columns with these labels, such as mild,tau_r=3.",
)
@click.option("--dry-run", is_flag=True, help="Only print the cost, the status and the downloads.")
@click.option(
    "--train/--no-train",
    default=True,
    help="With --no-train, only write the report, also while another process trains.",
)
def reproduce_(
    words: Sequence[str],
    seeds: Sequence[int] | None,
    rows: Sequence[str],
    columns: Sequence[str],
    **flags: Any,
) -> int:
    """Implement `fedscale reproduce`, and return the exit status."""
    names = [word for word in words if "=" not in word]
    overrides = parse_overrides([word for word in words if "=" in word])
    request = Request(**flags)
    if not names and (overrides or rows or columns or request.download or not request.train):
        raise ConfigError(f"these arguments need a paper; add one of {', '.join(PAPERS)}")
    papers = [find_paper(names[0])] if names else PAPERS.values()
    parts = [part for name in names[1:] for part in name.split(",")]
    methods = [part for part in parts if ":" in part or part.endswith(".py") or part in METHODS]
    item_names = [part for part in parts if part not in methods]

    from fedscale.papers.report.experiments import Experiments
    from fedscale.papers.report.selection import Selection
    from fedscale.papers.reproduce.training import Reproduction  # imports pandas and matplotlib

    for paper in papers:
        selection = Selection(find_items(paper, item_names), methods, rows, columns)
        experiments = Experiments(paper, request.scale, seeds or (), overrides, selection)
        reproduction = Reproduction(experiments, replace(request, seeds=tuple(experiments.seeds)))
        if names:
            return reproduction.run()
        reproduction.show()  # Without a paper, the command only lists every paper's items.
        print()
    return 0


def find_paper(name: str) -> Paper:
    """Return the paper with a name such as "dfrost" or "D-FROST"."""
    if paper := PAPERS.get(_letters_and_digits(name)):
        return paper
    raise ConfigError(f"{name}: unknown paper; choose from {', '.join(PAPERS)}")


def find_items(paper: Paper, names: Sequence[str]) -> list[str]:
    """Return the standard names of items that are written like "table2", "tableII" or "fig4"."""
    known = [item.name for item in paper.items]
    chosen = set()
    for name in names:
        item_name = _standard_item_name(name)
        if item_name not in known:
            raise ConfigError(
                f"{name}: {paper.title} has no such experiment; choose from {', '.join(known)}"
            )
        chosen.add(item_name)
    return [name for name in known if name in chosen]


def _standard_item_name(name: str) -> str:
    """Turn "Fig. 4" into "figure4", and "Table II" into "table2"."""
    text = re.sub("^fig(?!ure)", "figure", _letters_and_digits(name))
    return re.sub("[iv]+$", lambda numeral: _ROMAN.get(numeral[0], ""), text)


def _letters_and_digits(name: str) -> str:
    return re.sub(r"[\W_]", "", name.lower())
