"""D-FROST, its baselines and the balanced barycenter, each tuned on validation data."""

from fedscale.sweep import Sweep

SWEEP = Sweep(
    ("dfrost", "davg_adam_pt", "dfedavgm_pt", "dfedsam_pt", "dpsgd_pt"),
    name="dfrost_tuned",
    about="Tune D-FROST, its baselines and the barycenter (not in the paper), then test them.",
    references={"barycenter": ("davg_adam_pt", {"merge.name": "barycenter"})},
    overrides={"data.partition": "extreme"},
    tune=8,
    tune_overrides={"eval_every": 1000},
    seeds=(3, 4, 5),  # The default learning rates were chosen with seeds 0 to 2.
)

if __name__ == "__main__":
    SWEEP.main()
