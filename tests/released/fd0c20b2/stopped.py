"""Commands that record_release.py interrupts."""

SMALL = (
    "rounds=2 eval_every=1 data.name=synthetic data.synthetic_samples=400 data.synthetic_iid=true "
    "data.clients=4 backbone.name=linear regime.participation=1 local.batch_size=100 --workers 0"
)
TUNED = f"sweep fedavg,parts/mine.py:Mine {SMALL} --tune 3 --seeds 0,1 --name main"
STOPPING = "early_stopping.patience=1 early_stopping.tie_break=earliest"
PRETRAINING = f"sweep fedavg {SMALL} {STOPPING} --seeds 0,1 --name clean"
"""This sweep completes first."""
COMMANDS = {
    "tuning": (TUNED, 7),
    "test-runs": (TUNED, -3),
    "warm-start": (f"sweep fedprox {SMALL} warm_start.path=results/clean --seeds 0,1", 3),
    "reproduce": (
        "reproduce ssdfl table1 --scale offline --seeds 0 data.test_size=10 data.train_size=60 "
        "local.steps=1 rounds=2 eval_every=1",
        3,
    ),
}
"""Results folder → the command, and its evaluations before Ctrl-C (if negative, after it)."""
