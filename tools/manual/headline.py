"""Record the result of the README's example of a method, in a clone of the repository.

    python -m tools.manual.headline results   # after running the README's two commands

The README shows the exported figure, and docs/results/leaderboards.md the method's row. The record
in headline.json lets tests/project/test_headline.py check both without repeating the search.
"""

from __future__ import annotations

import hashlib
import json
import re
import shutil
from pathlib import Path

import click

import fedscale as fs
from tools.manual.checkout import ROOT

README = ROOT / "README.md"
PAGE = ROOT / "docs/results/leaderboards.md"
FIGURE = ROOT / "docs/images/headline.png"
RECORD = Path(__file__).with_suffix(".json")
BLOCK = re.compile(r"(<!-- headline -->\n)(.*?)(<!-- end -->)", re.S)
SWEEP = "main"
METHOD = "Mine"
TUNED_KEYS = ("local.lr", "optimizer.momentum")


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


def excerpt(lines: list[str]) -> str:
    """Return the rows of the example and its baseline. The leaderboard has the others."""
    heading, rule, baseline, *others = lines
    (example,) = (line for line in others if line.startswith(f"| {METHOD} "))
    return "\n".join(["", heading, rule, baseline, example, "", ""])


@click.command(help=__doc__)
@click.argument("results", type=click.Path(exists=True, file_okay=False, path_type=Path))
def main(results: Path) -> None:
    """Update the record, the figure and the page."""
    table = (results / "paper" / f"{SWEEP}.md").read_text(encoding="utf-8")
    lines = table.strip().splitlines()
    record = summarize(results) | {"table": lines}
    RECORD.write_text(json.dumps(record, indent=1, ensure_ascii=False) + "\n", encoding="utf-8")
    shutil.copyfile(results / "paper" / f"{SWEEP}_figure.png", FIGURE)
    text = PAGE.read_text(encoding="utf-8")
    text = BLOCK.sub(lambda match: match[1] + excerpt(lines) + match[3], text)
    PAGE.write_text(text, encoding="utf-8")


if __name__ == "__main__":
    main()
