"""Effect of the proximal weight μ on FedOPAL's prompts (paper: table III)."""

from fedscale.report import declare
from fedscale.sweep import Axis, Sweep

SWEEP = Sweep(
    name="fedopal_mu",
    about="Sweep the proximal weight μ, which keeps prompts near their shared initialization.",
    methods="fedopal",
    # At the small scales, FedOPAL's default learning rate barely moves the prompts.
    offline={"local.prompt_lr": 0.02},
    pretrained={"local.prompt_lr": 0.01},
    # On CLIP, training prompts from noise at the default rate lowers the accuracy.
    paper={"data.name": "cifar100"},
    grid={"local.mu": Axis((0.0, 0.01, 0.1, 0.5, 1.0), low=1e-3, high=10.0, log=True)},
    # A large μ only freezes the prompts. So does this rate, whose steps vanish in rounding.
    references={"frozen prompts": ("fedopal", {"local.prompt_lr": 1e-20})},
    report=declare("local.mu", figure="one_shot_curve"),
)

if __name__ == "__main__":
    SWEEP.main()
