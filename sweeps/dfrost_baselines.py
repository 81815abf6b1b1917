"""D-FROST and its baselines under label skew (paper: table 2, figure 1)."""

from fedscale.report import declare
from fedscale.sweep import Sweep

SWEEP = Sweep(
    name="dfrost_baselines",
    about="Compare D-FROST with its baselines under label skew.",
    methods=("dfrost", "davg_adam_pt", "dfedavgm_pt", "dfedsam_pt", "dpsgd_pt"),
    cases={
        "alpha 0.5": {"data.partition": "dirichlet", "data.alpha": 0.5},
        "alpha 0.1": {"data.partition": "dirichlet", "data.alpha": 0.1},
        "extreme": {"data.partition": "extreme"},
    },
    seeds=(0, 1),
    report=declare("case", order=("alpha 0.5", "alpha 0.1", "extreme")),
)

if __name__ == "__main__":
    SWEEP.main()
