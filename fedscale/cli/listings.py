"""The tables of `fedscale methods` and `fedscale data list`."""

from __future__ import annotations

import sys

from rich.console import Console
from rich.table import Table

from fedscale.config import method_list
from fedscale.config.methods import METHODS
from fedscale.data import catalogue
from fedscale.data.builtin import layouts, sources
from fedscale.data.custom.named import NAMED


def print_method_tables() -> None:
    """Print one table of methods per mechanism, such as averaging, under a single header row."""
    # Piped output is not wrapped, so that grep returns whole rows.
    console = Console(width=None if sys.stdout.isatty() else 1000, markup=False, highlight=False)
    # These widths align the columns of the separate tables.
    widths = {"method": max(map(len, METHODS)), "server": 8, "sends": min(28, console.width // 5)}
    titles = ["method", "server", "sends", "summary"]
    if console.width >= 140:  # in a narrower terminal, the summaries need the space
        titles.append("paper")
    entries = method_list.indexed()  # The description of each method, by name
    for index, (mechanism, names) in enumerate(method_list.by_mechanism(entries).items()):
        table = Table(box=None, pad_edge=False, show_header=index == 0)
        for title in titles:
            table.add_column(title, overflow="fold", min_width=widths.get(title))
        sends_column = table.columns[titles.index("sends")]
        sends_column.max_width = widths["sends"] if sys.stdout.isatty() else None
        for method in names:
            entry = entries[method]
            cells = method, entry.server, entry.sends, entry.summary, entry.paper
            table.add_row(*cells[: len(titles)])  # The paper is left out if it has no column.
        separator = "\n" if index > 0 else ""
        console.print(f"{separator}{mechanism}:", style="bold")
        console.print(table)


def dataset_table() -> Table:
    """Return a table of the built-in datasets, with their sizes and whether they are downloaded."""
    table = Table(box=None, pad_edge=False)
    for title in ("name", "domains", "classes", "train", "test", "available", "location"):
        table.add_column(title, overflow="fold")
    # The catalogue has the image datasets. Each consists of one or more source datasets, which are
    # called its domains.
    for name, domains in catalogue.CATALOGUE.items():
        # If the dataset is missing, `location` says how to get it.
        is_available, location = catalogue.available(name)
        table.add_row(
            name,
            ", ".join(domain.name for domain in domains),
            str(sum(domain.classes for domain in domains)),
            str(sum(domain.train_size for domain in domains)),
            str(sum(domain.test_size for domain in domains)),
            "yes" if is_available else "no",
            location,
        )
    # `NAMED` has the datasets of tables and texts. Their rows show a description under "domains".
    for name, dataset in NAMED.items():
        folder = sources.find(dataset.source)
        source = layouts.SOURCES[dataset.source]
        location = str(folder) if folder else sources.how_to_get(dataset.source)
        about = f"{source.about} (licence: {source.licence})"
        classes = source.classes or "texts"
        table.add_row(name, about, str(classes), "", "", "yes" if folder else "no", location)
    about = "Synthetic(α, β) of FedProx"
    table.add_row("synthetic", about, "10", "any", "any", "yes", "generated for any data.clients")
    return table
