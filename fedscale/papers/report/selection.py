"""Add a user's methods to a paper's tables and figures, and choose their rows and columns."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from fedscale.config import ConfigError
from fedscale.papers.declaration import Claim, Heading, Item, Paper, Settings, versus

_GREEK = str.maketrans({"α": "alpha", "ε": "epsilon", "λ": "lambda", "μ": "mu", "τ": "tau"})


@dataclass(frozen=True)
class Selection:
    """What the command line chooses of a paper. An empty field chooses the default."""

    items: Sequence[str] = ()
    methods: Sequence[str] = ()
    rows: Sequence[str] = ()
    columns: Sequence[str] = ()

    @property
    def changes(self) -> list[str]:
        """The arguments that change the rows or columns."""
        words = [*self.methods]
        for option, values in (("--rows", self.rows), ("--columns", self.columns)):
            for value in values:
                words += [option, value]
        return words


def with_rows(paper: Paper, item: Item, rows: Mapping[str, Settings]) -> Item:
    """Return an item with further rows, each of which is compared with the paper's method."""
    if rows and paper.title not in item.rows:
        raise ConfigError(
            f"{item.name}: its rows do not compare {paper.title} with other methods; add "
            f"{', '.join(rows)} to another item, such as {paper.items[0].name}"
        )
    claims = [*item.claims]
    varied_keys = {key for settings in item.columns.values() for key in settings}
    for row, settings in rows.items():
        if row in item.rows:
            raise ConfigError(f"{row}: {item.name} already has this row; rename the class")
        if fixed := sorted(varied_keys & settings.keys()):
            raise ConfigError(
                f"{row}: its preset fixes {fixed[0]}, which {item.name} varies; remove that "
                "setting from the preset, or choose another item"
            )
        for heading in item.columns:
            text = f"{row} beats {paper.title} ({', '.join(heading)})".removesuffix(" ()")
            claims.append(Claim(text, text, versus(row, [paper.title], heading), is_ours=True))
    return replace(item, rows={**item.rows, **rows}, claims=claims)


def with_columns(item: Item, headings: Iterable[Heading]) -> Item:
    """Return an item with only these columns, and with the claims that need no others."""
    columns = {heading: item.columns[heading] for heading in headings}
    claims = [
        claim
        for claim in item.claims
        if all(position[1:] in columns for position in claim.positions)
    ]
    return replace(item, columns=columns, claims=claims)


def choose_rows(item: Item, words: Sequence[str]) -> Item:
    """Keep the rows that `words` name. A claim still counts the stored runs of all its rivals."""
    chosen = _find("--rows", words, item, item.rows)
    return replace(item, rows={row: item.rows[row] for row in item.rows if row in chosen})


def choose_columns(item: Item, words: Sequence[str]) -> Item:
    """Keep the columns that have one of the named labels at each level of which some are named."""
    levels = [*zip(*item.columns, strict=True)]
    if not levels or item.kind == "scatter":
        raise ConfigError(f"--columns: {item.name} has no columns to choose; remove the option")
    chosen = _find("--columns", words, item, [label for level in levels for label in level])
    headings = [*item.columns]
    for depth, level in enumerate(levels):
        if chosen.intersection(level):
            headings = [heading for heading in headings if heading[depth] in chosen]
    if not headings:
        raise ConfigError(
            f"--columns {','.join(words)}: no column of {item.name} has all of these labels; "
            "name fewer"
        )
    return with_columns(item, headings)


def _find(option: str, words: Sequence[str], item: Item, labels: Collection[str]) -> set[str]:
    by_spelling = {_spelling(label): label for label in labels}
    found = set()
    for word in words:
        # A label may itself contain a comma.
        names = [word] if _spelling(word) in by_spelling else word.split(",")
        for name in names:
            if _spelling(name) not in by_spelling:
                choices = ", ".join(f'"{label}"' for label in by_spelling.values())
                raise ConfigError(
                    f"{option} {name}: {item.name} has no such label; choose from {choices}"
                )
            found.add(name if name in labels else by_spelling[_spelling(name)])
    return found


def _spelling(label: str) -> str:
    """Return a form in which "τr = 3" equals "tau_r=3", and "control" names our control."""
    if label.endswith("(our control)"):
        return "control"
    decomposed = unicodedata.normalize("NFKD", label.lower())
    return re.sub(r"[^a-z0-9.+,]", "", decomposed.translate(_GREEK))
