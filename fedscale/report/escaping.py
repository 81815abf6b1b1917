"""Escape user-supplied names so that spreadsheets, LaTeX and matplotlib show them as plain text."""

from __future__ import annotations

import re
import unicodedata

import pandas as pd

from fedscale.report.table import latex

_FORMULA = re.compile(r"\s*[=+\-@]|[\t\r]")
"""The beginnings of a cell that a spreadsheet evaluates."""
_NUMBER = re.compile(r"-\d+(\.\d+)?(e[+-]?\d+)?")
"""A negative number, which begins like a formula but is harmless."""
_MINUS_SIGN = re.compile(r"(?<![\w}-])-(?=\d)")
"""A hyphen that begins a number, as in "lr=-1", but not in "top-5".

A hyphen after "}" or another hyphen does not count, so the range "1--5", which `latex_text` has
escaped to "1-{}-5", gets no minus sign.
"""


def csv_text(table: pd.DataFrame) -> str:
    """Format a table as CSV. Text that a spreadsheet would evaluate gets a leading apostrophe."""
    quoted = table.copy()
    for column in table.select_dtypes(exclude="number"):
        quoted[column] = table[column].map(_quote_formula)
    return quoted.rename(columns=_quote_formula).to_csv(index=False, float_format="%.6g")


def _quote_formula(value: object) -> object:
    """Return a cell's value, with an apostrophe before any text that looks like a formula."""
    if not isinstance(value, str):
        return value
    is_formula = _FORMULA.match(value) and not _NUMBER.fullmatch(value)
    # The CSV writer may leave a lone "\r" unquoted, which would start a new row, but it always
    # quotes "\n".
    text = re.sub(r"\r\n?", "\n", value)
    return "'" + text if is_formula else text


def latex_text(text: str) -> str:
    """Escape LaTeX's special characters, prevent dash ligatures and typeset minus signs."""
    text = unicodedata.normalize("NFC", text)  # This joins letters with their accents.
    # LaTeX would join "--" into a dash, which an empty group after the first hyphen prevents.
    # `translate` returns the LaTeX source of any other character, such as "\%" for "%".
    escaped = "".join(
        "-{}" if text.startswith("--", index) else latex.translate(character)
        for index, character in enumerate(text)
    )
    return _MINUS_SIGN.sub("$-$", escaped)


def plot_text(text: str) -> str:
    """Escape dollar signs, which matplotlib would treat as math delimiters."""
    return text.replace("$", r"\$")
