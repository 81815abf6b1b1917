"""FedOPAL, AFL and FedCGS, each tuned on validation data; DINOv2 with --scale pretrained."""

from fedscale.sweep import Sweep

SWEEP = Sweep(
    ("fedopal", "afl", "fedcgs"),
    name="fedopal_tuned",
    about="Tune and test one-shot methods. --scale pretrained uses DINOv2-small on CIFAR-10.",
    pretrained={
        "data.train_size": 8000,
        "data.min_size": 500,
        "data.test_size": 2000,
        "local.epochs": 1,
    },
    tune=12,
    tuner="tpe",  # as in the published table
)

if __name__ == "__main__":
    SWEEP.main()
