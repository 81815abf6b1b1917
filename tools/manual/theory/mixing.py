"""Check the condition of D-FROST's theorems 2 and 3 on the paper's graphs.

Both need 6 D ρ² (1 + η² L²) < 1. The constant D is at least 1, so 6 ρ² < 1 is necessary.
"""

from __future__ import annotations

import numpy as np
import pandas as pd

from fedscale.papers import dfrost
from fedscale.papers.report.experiments import Experiments
from fedscale.regimes.graphs.mixing import mixing_factor
from fedscale.regimes.graphs.rounds import gossip_matrix


def measure() -> pd.DataFrame:
    """Return the range of ρ over the rounds of each graph in table 3, with the seed 0."""
    experiments = Experiments(dfrost.PAPER)
    item = next(item for item in dfrost.ITEMS if item.name == "table3")
    rows = []
    for (graph,) in item.columns:
        config = experiments.cell(item, (dfrost.OURS, graph)).config
        everyone = np.ones(config.data.clients, dtype=bool)
        rounds = range(1, config.rounds + 1)
        factors = [mixing_factor(gossip_matrix(config, everyone, index)) for index in rounds]
        rows.append({"graph": graph, "lowest": min(factors), "highest": max(factors)})
    return pd.DataFrame(rows)


def summarize(measurements: pd.DataFrame) -> pd.DataFrame:
    """Return whether any round of each graph meets the necessary condition."""
    contraction = 6 * measurements["lowest"] ** 2
    return pd.DataFrame(
        {
            "graph": measurements["graph"],
            "lowest ρ": measurements["lowest"].map("{:.3f}".format),
            "highest ρ": measurements["highest"].map("{:.3f}".format),
            "lowest 6ρ²": contraction.map("{:.2f}".format),
            "can the condition hold?": np.where(contraction < 1, "yes", "no"),
        }
    )
