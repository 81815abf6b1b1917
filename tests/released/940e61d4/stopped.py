"""A search with one of PyTorch's optimizers, which record_release.py interrupts in a trial."""

SMALL = (
    "rounds=2 eval_every=1 data.name=synthetic data.synthetic_samples=400 data.synthetic_iid=true "
    "data.clients=4 backbone.name=linear local.batch_size=100 data.validation=0.2 --workers 0"
)
SEARCH = (
    f"sweep fedavg {SMALL} optimizer.name=torch.optim:Adagrad optimizer.carry=true "
    "local.epochs=1..8 local.lr=0.01,0.1 --seeds 0,1 --name main --search optuna --num-samples 3"
)
COMMANDS = {"optimizer-search": (SEARCH, 7)}
"""Results folder → the command, and its evaluations before Ctrl-C."""
