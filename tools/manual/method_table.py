"""Rewrite docs/reference/methods.md and the method index: `python -m tools.manual.method_table`."""

import json
import re

from fedscale.config.method_list import Entry, by_mechanism
from fedscale.config.methods import METHODS
from tools.manual.checkout import ROOT

PAGE = ROOT / "docs/reference/methods.md"
INDEX = ROOT / "fedscale" / "config" / "method_index.py"
PEER_CASES = ROOT / "tests/algorithms/peer_weights/cases.json"
INDEX_HEADER = '''"""The rows of `fedscale methods`, which lists them without importing PyTorch.

`python -m tools.manual.method_table` generates this file, and a test compares it with the methods.
"""

# ruff: noqa: E501
# fmt: off
'''
START, END = "<!-- methods -->", "<!-- end -->"


def reproduced() -> set[str]:
    """Return the methods that reproduce a peer's weights in a case that is not partial."""
    stored = json.loads(PEER_CASES.read_text(encoding="utf-8"))
    checked = {
        case.get("checks", case["method"])
        for case in stored["cases"].values()
        if "distance" not in case and not case.get("partial")
    }
    return checked & set(METHODS)


def agreements() -> dict[str, str]:
    """Return, by method, links to the code whose weights it reproduces, and the conditions."""
    stored = json.loads(PEER_CASES.read_text(encoding="utf-8"))
    peers: dict[str, set[str]] = {}
    for case in stored["cases"].values():
        if "distance" not in case:
            method = case.get("checks", case["method"])
            peers.setdefault(method, set()).add(case["peer"])
    whole = reproduced()
    cells = {}
    for method, names in peers.items():
        links = ", ".join(f"[{name}]({stored['sources'][name]})" for name in sorted(names))
        conditions = stored["conditions"].get(method)
        cell = f"{links} ({conditions})" if conditions else links
        cells[method] = cell if method in whole else f"**In part:** {cell}"
    return cells


def render() -> str:
    """Return one Markdown table of methods per mechanism."""
    lines = []
    entries = {name: Entry.of(name) for name in METHODS}
    checked = agreements()
    for title, names in by_mechanism(entries).items():
        lines += ["", f"### {title}", ""]
        lines.append("| Method | Algorithm | Sends | Server | Source | Same weights as |")
        lines.append("|---|---|---|---|---|---|")
        for name in names:
            method = entries[name]
            source = re.sub(r"(.+), arXiv:(\S+)", r"[\1](https://arxiv.org/abs/\2)", method.paper)
            cells = f"`{name}`", method.summary, method.sends, method.server, source
            lines.append(f"| {' | '.join(cells)} | {checked.get(name, '')} |")
    return "\n".join(lines)


def render_index() -> str:
    """Return the source of the module that holds each method's `Entry` as a list."""
    lists = {name: json.dumps(Entry.of(name), ensure_ascii=False) for name in METHODS}
    rows = "".join(f'    "{name}": {text},\n' for name, text in lists.items())
    return f"{INDEX_HEADER}INDEX = {{\n{rows}}}\n"


if __name__ == "__main__":
    INDEX.write_text(render_index(), encoding="utf-8")
    before, rest = PAGE.read_text(encoding="utf-8").split(START)
    PAGE.write_text(f"{before}{START}\n{render()}\n\n{rest[rest.index(END) :]}", encoding="utf-8")
