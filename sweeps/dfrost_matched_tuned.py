"""Our matched variant, D-FROST and averaging, from shared and from different initial prompts."""

from fedscale.sweep import Axis, Sweep

START = {"local.lr": 0.03, "local.prompt_lr": 0.04, "merge.epsilon": 0.01}
RANGES = {key: Axis(low=value / 20, high=value * 20, log=True) for key, value in START.items()}

SWEEP = Sweep(
    ("davg_adam_pt", "dfrost", "dfrost_matched"),
    name="dfrost_matched_tuned",
    about="Tune and test our variant of D-FROST. --scale pretrained uses ViT-Ti on MNIST.",
    overrides={**START, "merge.lam": 0.001},
    # This is the design of `fedscale reproduce dfrost --scale cpu`, whose races have these ranges.
    pretrained={
        "backbone.name": "timm:vit_tiny_patch16_224.augreg_in21k_ft_in1k",
        "backbone.image_size": 32,
        "precision": "float32",
        "prompts.start": "noise",
        "data.name": "mnist",
        "data.partition": "extreme",
        "data.clients": 10,
        "data.train_size": 3000,
        "data.test_size": 2000,
        "data.eval_size": 100,
        "data.eval_clients": 2,
        "local.epochs": 5,
        "local.steps": 5,
        "local.batch_size": 4,
        "local.decay": 1.0,
        "local.lr_schedule": "cosine",
        "rounds": 40,
        "eval_every": 40,
    },
    grid={"prompts.init": ("shared", "per_client"), **RANGES},
    # The variant's pilots used the seeds 31, 100 and 101.
    seeds=range(40, 48),
    tune=16,
)

if __name__ == "__main__":
    SWEEP.main()
