"""Find the report function that a shipped sweep script declares."""

from __future__ import annotations

import re
import runpy
from collections.abc import Callable, Sequence

from fedscale.install import shipped_scripts
from fedscale.report.build import report


def declared_report(sweep: str) -> Callable[[str, str], Sequence[str]]:
    """Return the report that the shipped script of this name declares, or the standard one.

    Only the package's own scripts are executed, never a file from the results folder.
    """
    path = shipped_scripts().get(re.sub("-(un)?tuned$", "", sweep))
    return (runpy.run_path(str(path))["SWEEP"].report if path else None) or report
