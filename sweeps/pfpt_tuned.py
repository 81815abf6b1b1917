"""PFPT with prompt selection, tuned on validation data in the setting of `dfrost_tuned`.

The offline backbone needs learning rates at which PFPT merges few prompts. Do not judge the method
by its score at that scale.
"""

from fedscale.sweep import Axis, Sweep

SWEEP = Sweep(
    "pfpt_pp",
    name="pfpt_tuned",
    about="Tune the learning rates of PFPT with prompt selection, then test it.",
    grid={
        "local.lr": Axis(low=0.003, high=0.03, log=True),
        "local.prompt_lr": Axis(low=0.003, high=0.3, log=True),
    },
    tune=8,
    tune_overrides={"rounds": 8, "eval_every": 1000},
    seeds=(3, 4, 5),
)

if __name__ == "__main__":
    SWEEP.main()
