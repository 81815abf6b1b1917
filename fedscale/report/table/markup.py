"""Text that may contain formulas and citations, and its form in LaTeX, Markdown and figures.

Control characters delimit a formula or a citation key. `plain` removes them from a user's text, so
that text is never interpreted unless `label` finds the user's marker.
"""

from __future__ import annotations

import re
from collections.abc import Callable

from fedscale.config import ConfigError
from fedscale.report.escaping import latex_text, plot_text
from fedscale.report.figures.legends import MATH_MARKER

_FORMULA = "\x01"
_CITATION = "\x02"
_SPAN = re.compile(f"({_FORMULA}.*?{_FORMULA}|{_CITATION}.*?{_CITATION})")


def plain(text: object) -> str:
    """Return a value as one line of literal text."""
    return re.sub(r"[\x00-\x1f\x7f]", " ", str(text))


def label(text: str) -> str:
    """Return a user's label. If it starts with "math:", its `$…$` spans are formulas.

    Raises:
        ConfigError: A formula is invalid.
    """
    if not text.startswith(MATH_MARKER):
        return plain(text)
    parts = plain(text.removeprefix(MATH_MARKER)).split("$")
    # Splitting at the dollar signs leaves the formulas at the odd indices.
    formulas = parts[1::2]
    is_balanced = len(parts) % 2 == 1
    if not (is_balanced and formulas and all(map(_is_formula, formulas))):
        raise ConfigError(
            f"label {plain(text)}: this is not a valid formula; put standard LaTeX mathematics "
            r"between two dollar signs and the label in single quotes, as in 'math:$\alpha$'"
        )
    return _FORMULA.join(parts)


def _is_formula(text: str) -> bool:
    """Accept the commands that matplotlib draws, none of which defines macros or reads files."""
    from matplotlib.mathtext import MathTextParser  # Other labels need no Matplotlib.

    if not text.strip() or not text.isascii():
        return False
    # Matplotlib draws these, but LaTeX reads a comment, parameter, tab, character code or new line.
    if re.search(r"(?<!\\)[%#&]|\^\^|\\\\", text):
        return False
    try:
        MathTextParser("path").parse(f"${text}$")
    except ValueError, RecursionError:
        return False
    return True


def cite(key: str) -> str:
    """Return the citation of a BibTeX key, which only LaTeX shows."""
    return f"{_CITATION}{key}{_CITATION}" if key else ""


def _convert(text: str, literal: Callable[[str], str], citation: str = "") -> str:
    """Escape ordinary text with `literal`, and insert citation keys into the pattern `citation`."""
    parts = []
    for index, part in enumerate(_SPAN.split(text)):
        if index % 2 == 0:  # Ordinary text alternates with the spans.
            parts.append(literal(part))
        elif part.startswith(_FORMULA):
            parts.append(f"${part[1:-1].strip()}$")
        else:
            parts.append(citation.format(part[1:-1]))
    return "".join(parts)


def to_latex(text: str) -> str:
    """Return LaTeX source."""
    return _convert(text, latex_text, r"~\cite{{{}}}")


def to_markdown(text: str) -> str:
    """Return Markdown source that can stand in a table cell."""
    special = r"[\\`*\[\]<>$~&]|(?<![^\W_])_|_(?![^\W_])"  # An underscore within a word is literal.
    return _convert(text, lambda part: re.sub(special, r"\\\g<0>", part)).replace("|", r"\|")


def to_plot(text: str) -> str:
    """Return a string for matplotlib."""
    return _convert(text, plot_text)


def to_text(text: str) -> str:
    """Return plain text, for a terminal, a CSV file or a DataFrame."""
    return _convert(text, str)
