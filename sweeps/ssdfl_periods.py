"""Effects of SSD-FL's periods: τa training instances and τr global mixing steps per cycle.

The number of cycles is fixed, so a longer τa also trains more, and a longer τr sends more.
`ssdfl_taua` and `ssdfl_taur` compare SSD-FL with its baselines, also at equal cost.
"""

from fedscale.report import declare
from fedscale.sweep import Sweep

SWEEP = Sweep(
    name="ssdfl_periods",
    about="Sweep SSD-FL's periods τa and τr. A longer τa also trains more.",
    methods="ssdfl",
    grid={"regime.tau_a": (1, 5), "regime.tau_r": (1, 5)},
    overrides={"graph.probability": 0.1},
    offline={
        "backbone.name": "mlp",
        "backbone.width": 32,
        "local.steps": 10,
        "rounds": 10,
        "eval_every": 5,
    },
    # These are the calibrated CNN and the clustering of `fedscale reproduce ssdfl table1`.
    paper={
        "data.clients": 10,
        "backbone.conv_init": "he",
        "local.lr": 0.02,
        "regime.clustering": "paper",
        "regime.bound": 1.3,
        "regime.gamma": 1.0,
    },
    seeds=5,
    report=declare(("regime.tau_a", "regime.tau_r")),
)

if __name__ == "__main__":
    SWEEP.main()
