"""Put the result of the README's headline command into the README, in a clone of the repository.

    python -m analysis.headline results   # after running the README's two commands

The exported table goes between the lines `<!-- headline -->` and `<!-- end -->`. The record in
headline.json lets tests/project/test_headline.py check the table without repeating the search.
"""

from __future__ import annotations

import hashlib
import json
import re
import shutil
from pathlib import Path

import click

import fedscale as fs

ROOT = Path(__file__).parents[1]
README = ROOT / "README.md"
PAGE = ROOT / "docs/results/example.md"
FIGURE = ROOT / "docs/images/headline.png"
RECORD = Path(__file__).with_suffix(".json")
BLOCK = re.compile(r"(<!-- headline -->\n)(.*?)(<!-- end -->)", re.S)
SWEEP = "main"
METHOD = "Mine"
TUNED_KEYS = ("local.lr", "optimizer.momentum")
VARIANTS = ("DFedAvgM", "D-PSGD with")
"""On the ring, the rows that start with these words are D-PSGD again."""


def example_code() -> str:
    """Return the file mine.py as the README shows it."""
    text = README.read_text(encoding="utf-8")
    (code,) = re.findall(r"```python\n# mine.py\n(.*?)```", text, re.S)
    return str(code)


def example_hash() -> str:
    """Return a hash that changes whenever the README's example does."""
    return hashlib.sha256(example_code().encode()).hexdigest()


def summarize(results: Path) -> dict[str, object]:
    """Return the example method's code hash, tuned values and final accuracy per seed."""
    rounds = fs.load(results / SWEEP).sort_values(["seed", "round"])
    rounds = rounds[rounds["method"] == METHOD]
    by_seed = rounds.groupby("seed")
    return {
        "example": example_hash(),
        "tuned": {key: float(rounds[key].iloc[0]) for key in TUNED_KEYS},
        "accuracies": by_seed["accuracy_mean"].last().tolist(),
    }


def excerpt(table: str) -> str:
    """Return the distinct rows and the footnotes, with the intervals of the whole table."""
    rows, _caption, *footnotes = table.split("\n\n")
    distinct = [row for row in rows.splitlines() if not row.removeprefix("| ").startswith(VARIANTS)]
    return "\n\n".join(["\n".join(distinct), *footnotes])


def _insert(path: Path, table: str) -> None:
    text = path.read_text(encoding="utf-8")
    text = BLOCK.sub(lambda match: f"{match[1]}{table}\n{match[3]}", text)
    path.write_text(text, encoding="utf-8")


@click.command(help=__doc__)
@click.argument("results", type=click.Path(exists=True, file_okay=False, path_type=Path))
def main(results: Path) -> None:
    """Update the README, the page with the whole table, its figure and the record."""
    table = (results / "paper" / f"{SWEEP}.md").read_text(encoding="utf-8").strip()
    RECORD.write_text(json.dumps(summarize(results), indent=1) + "\n")
    shutil.copyfile(results / "paper" / f"{SWEEP}_figure.png", FIGURE)
    _insert(PAGE, table)
    _insert(README, excerpt(table))


if __name__ == "__main__":
    main()
