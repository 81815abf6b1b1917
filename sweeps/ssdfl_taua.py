"""Effect of τa, SSD-FL's training instances per cycle (paper: figures 2 and 10a).

`ssdfl_periods` answers in minutes, with SSD-FL alone.
For the other readings of the paper, add `--objective accuracy`, or
`--objective accuracy regime.mix_after=batch local.steps=94` (one epoch with `--scale paper`).
"""

from fedscale.report import declare
from fedscale.sweep import Sweep

SWEEP = Sweep(
    name="ssdfl_taua",
    about="Sweep τa, the training instances per cycle. ssdfl_periods is much quicker.",
    methods=("ssdfl", "sdfl", "pdfl", "stc", "cstc"),
    cases={
        "mild": {"data.labels_per_client": 3},
        "extreme": {"data.labels_per_client": 1},
        "mild, same SGD": {"data.labels_per_client": 3, "optimizer.name": "sgd"},
        "extreme, same SGD": {"data.labels_per_client": 1, "optimizer.name": "sgd"},
    },
    overrides={"graph.probability": 0.1},
    paper={"data.clients": 10, "regime.clustering": "paper"},
    grid={"regime.tau_a": (1, 5)},
    objective="accuracy_averaged",
    report=declare("regime.tau_a", function="cycles_report"),
)

if __name__ == "__main__":
    SWEEP.main()
