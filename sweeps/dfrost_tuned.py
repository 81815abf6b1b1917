"""D-FROST, its baselines and the balanced barycenter, each tuned on validation data."""

from fedscale.sweep import Sweep

SWEEP = Sweep(
    ("dfrost", "davg_adam_pt", "dfedavgm_pt", "dfedsam_pt", "dpsgd_pt"),
    name="dfrost_tuned",
    about="Tune D-FROST, its baselines and the barycenter (not in the paper), then test them.",
    references={"barycenter": ("davg_adam_pt", {"merge.name": "barycenter"})},
    overrides={"data.partition": "extreme"},
    tune=12,
    seeds=6,
)

if __name__ == "__main__":
    SWEEP.main()
