"""SSD-FL's figure 2 with one label per device, tuned; all 60,000 images with --scale paper."""

from torch import nn

from fedscale.sweep import Sweep


def small_cnn() -> nn.Module:
    """Return a CNN with two convolutions over the 4×4 patches of a 28×28 grayscale image."""
    features = nn.Conv2d(16, 16, 3, stride=2), nn.ReLU(), nn.Conv2d(16, 32, 2), nn.ReLU()
    return nn.Sequential(nn.PixelUnshuffle(4), *features, nn.Flatten(), nn.Linear(128, 10))


SWEEP = Sweep(
    ("ssdfl", "sdfl", "pdfl", "stc", "cstc"),
    name="ssdfl_tuned",
    about="Tune on short runs, then test. --scale paper uses all of Fashion-MNIST.",
    overrides={
        "data.clients": 10,
        "data.labels_per_client": 1,
        "data.eval_size": 500,
        "graph.probability": 0.1,
        "backbone": small_cnn,
        "regime.tau_a": 5,
        "regime.tau_r": 1,
        "eval_every": 5,
    },
    tune=6,
    tune_overrides={"rounds": 5},
)

if __name__ == "__main__":
    SWEEP.main()
