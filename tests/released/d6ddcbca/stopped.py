"""A search on a logarithmic range, which record_release.py interrupts in the middle of a trial."""

SMALL = (
    "rounds=2 eval_every=1 data.name=synthetic data.synthetic_samples=400 data.synthetic_iid=true "
    "data.clients=4 backbone.name=linear local.batch_size=100 data.validation=0.2 --workers 0"
)
SEARCH = (
    f"sweep parts/mine.py:Mine {SMALL} local.epochs=1..16:log local.lr=0.03,0.3 "
    "--seeds 0,1 --name main --search optuna --num-samples 3"
)
COMMANDS = {"log-range": (SEARCH, 7)}
"""Results folder → the command, and its evaluations before Ctrl-C."""
