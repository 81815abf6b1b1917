"""Find the report function that a shipped sweep script declares.

Shipped scripts are the example sweeps that are installed with the package. Each defines a `Sweep`
named `SWEEP`, whose `report` takes the results folder and the sweep's name, and returns the paths
of the files that it wrote.
"""

from __future__ import annotations

import re
import runpy
from collections.abc import Callable, Sequence

from fedscale.core.install import shipped_scripts
from fedscale.report.build import report


def declared_report(sweep: str) -> Callable[..., Sequence[str]]:
    """Return the report that the shipped script of this name declares, or the standard one.

    It takes the results folder, the sweep's name and the keyword `options`.

    Only the package's own scripts are executed, never a file from the results folder.
    """
    # The tuned and the untuned part of a sweep share one script.
    script_name = re.sub("-(un)?tuned$", "", sweep)
    path = shipped_scripts().get(script_name)
    if not path:
        return report
    return runpy.run_path(str(path))["SWEEP"].report or report
