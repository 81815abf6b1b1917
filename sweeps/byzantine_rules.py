"""Aggregation rules against simulated attacks by 20 % of the clients."""

from fedscale.sweep import Sweep

RULES = "mean", "median", "trimmed_mean", "krum", "geometric_median", "centered_clip"
ATTACKS = "sign_flip", "label_flip", "gaussian", "alie", "ipm", "mimic"
SWEEP = Sweep(
    name="byzantine_rules",
    about="Compare robust aggregation rules under simulated attacks.",
    methods=("fedavg",),
    grid={"merge.name": RULES},
    cases={"no attack": {}, **{name: {"attack.name": name} for name in ATTACKS}},
    overrides={"regime.participation": 1, "regime.average": "uniform", "data.alpha": 1.0},
    offline={"backbone.name": "linear", "local.lr": 0.01, "rounds": 15, "eval_every": 15},
    seeds=(0, 1),
)

if __name__ == "__main__":
    SWEEP.main()
