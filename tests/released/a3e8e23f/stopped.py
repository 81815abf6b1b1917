"""A sweep over folds with DP-SGD, which record_release.py interrupts in the middle of a run."""

SMALL = (
    "rounds=2 eval_every=1 data.name=parts/patients.csv data.client=site backbone.name=linear "
    "regime.participation=1 local.batch_size=8 local.lr=0.3 --workers 0"
)
FOLDS = (
    f"sweep fedavg {SMALL} data.folds=2 data.fold=0,1 privacy.name=dp_sgd privacy.noise=1 "
    "privacy.randomness=seed metric.name=sklearn.metrics:roc_auc_score --seeds 0 --name main"
)
COMMANDS = {"private-folds": (FOLDS, 3)}
"""Results folder → the command, and its evaluations before Ctrl-C."""
