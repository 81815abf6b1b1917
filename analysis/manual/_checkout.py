"""Locate the repository whose pages and records the tools rewrite."""

import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]


def require_checkout() -> None:
    """Exit with one line if this is an installed copy, which has neither pages nor records."""
    if not (ROOT / "docs/results").is_dir():
        print(
            "error: this tool rewrites fedscale's manual, which an installation does not include; "
            "run the command in the top folder of a clone of the repository",
            file=sys.stderr,
        )
        sys.exit(2)
