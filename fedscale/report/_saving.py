"""Save a table under `<results>/figures` as CSV and LaTeX."""

from __future__ import annotations

from fedscale.records import files
from fedscale.report import _scales
from fedscale.report._table import _latex, typesetting
from fedscale.report._table.model import TextTable


def save_text_table(results: files.Place, name: str, table: TextTable) -> list[str]:
    texts = {"csv": typesetting.csv(table), "tex": typesetting.plain_latex(table)}
    _latex.warn_of_problems(f"figures/{name}.tex", [texts["tex"]])
    return [
        files.write_bytes(_scales.figures_folder(results), f"{name}.{extension}", text.encode())
        for extension, text in texts.items()
    ]
