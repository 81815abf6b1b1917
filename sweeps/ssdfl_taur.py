"""Effect of τr, SSD-FL's global mixing steps per cycle.

`ssdfl_periods` answers in minutes, with SSD-FL alone.
The thresholds are relative to the best score. `fedscale reproduce ssdfl table1` has the paper's.
"""

from fedscale.report import declare
from fedscale.sweep import Sweep

SWEEP = Sweep(
    name="ssdfl_taur",
    about="Sweep τr, the global mixing steps per cycle. ssdfl_periods is much quicker.",
    methods=("ssdfl", "sdfl", "pdfl", "stc", "cstc"),
    cases={
        "mild": {"data.labels_per_client": 3},
        "extreme": {"data.labels_per_client": 1},
    },
    grid={"regime.tau_r": (1, 3, 5)},
    overrides={"regime.tau_a": 1, "eval_every": 1, "graph.probability": 0.1},
    paper={"data.clients": 10, "regime.clustering": "paper"},
    objective="accuracy_averaged",
    report=declare("regime.tau_r", function="cycles_report"),
)

if __name__ == "__main__":
    SWEEP.main()
