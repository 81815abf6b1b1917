"""Save a table under `<results>/figures` as CSV and LaTeX."""

from __future__ import annotations

from fedscale.report import scales
from fedscale.report.options import ReportOptions
from fedscale.report.table import floats, latex, typesetting
from fedscale.report.table.model import TextTable
from fedscale.store.io import files


def save_text_table(
    results: files.Place, name: str, table: TextTable, options: ReportOptions
) -> list[str]:
    """Save a table as CSV and LaTeX, and return the paths of the files."""
    texts = {"csv": typesetting.csv(table), "tex": floats.plain_latex(table)}
    latex.warn_of_problems(f"figures/{name}.tex", [texts["tex"]])
    folder = scales.figures_folder(results, options)
    return [
        files.write_bytes(folder, f"{name}.{extension}", text.encode())
        for extension, text in texts.items()
    ]
