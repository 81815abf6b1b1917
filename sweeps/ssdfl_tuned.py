"""SSD-FL with the default clustering against its baselines, all tuned, with one label per device.

The data and graph are those of the paper's figure 2; --scale paper uses all 60,000 images.
"""

from fedscale.report import declare
from fedscale.sweep import Sweep

SWEEP = Sweep(
    ("ssdfl", "sdfl", "pdfl", "stc", "cstc"),
    name="ssdfl_tuned",
    about="Tune on short runs, then test. --scale paper uses all of Fashion-MNIST.",
    grid={"regime.tau_a": (1, 5)},
    overrides={
        "data.clients": 10,
        "data.labels_per_client": 1,
        "data.eval_size": 1000,
        "graph.probability": 0.1,
        "backbone.channels": "8-16",
        "regime.tau_r": 1,
    },
    tune=8,
    # Trials take as many steps as a test run, on an eighth of the images. Trials with fewer
    # cycles would end near chance level, where they cannot rank learning rates.
    tune_overrides={"local.batch_size": 8, "local.steps": 94, "eval_every": 1000},
    report=declare("regime.tau_a", function="cycles_report"),
)

if __name__ == "__main__":
    SWEEP.main()
