"""A search with two objectives, which record_release.py interrupts in the middle of a trial."""

SMALL = (
    "rounds=2 eval_every=1 data.name=synthetic data.synthetic_samples=400 data.synthetic_iid=true "
    "data.clients=4 backbone.name=linear local.batch_size=100 data.validation=0.2 --workers 0"
)
SEARCH = (
    f"sweep fedavg {SMALL} regime.clients_per_round=1..4 local.epochs=1..8 --seeds 0 --name main "
    "--objective accuracy,total_bytes_sent --search optuna --num-samples 6"
)
COMMANDS = {"two-objectives": (SEARCH, 7)}
"""Results folder → the command, and its evaluations before Ctrl-C."""
