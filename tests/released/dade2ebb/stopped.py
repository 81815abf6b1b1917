"""Commands that record_release.py interrupts, and those that give a cleaned folder."""

SMALL = (
    "rounds=2 eval_every=2 data.name=synthetic data.synthetic_samples=400 data.synthetic_iid=true "
    "data.clients=4 backbone.name=linear regime.participation=1 local.batch_size=100 --workers 0"
)
RACE = f"sweep parts/mine.py:Mine {SMALL} --tune 6 --tuner race --seeds 0 --name main"
COMMANDS = {"race-trials": (RACE, 4), "race-finalists": (RACE, -3)}
"""Results folder → the command, and its evaluations before Ctrl-C (if negative, after it)."""

MAIN = f"sweep fedavg,parts/mine.py:Mine {SMALL} --seeds 0,1 --name main"
ABLATION = f"sweep parts/mine.py:Mine {SMALL} algorithm.smoothing=0.3 --seeds 0 --name ablation"
EDIT = "(outputs, y, label", "(3 * outputs, y, label"
"""Both sweeps run before this edit of parts/mine.py. MAIN and `runs clean` follow it."""
