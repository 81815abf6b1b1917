"""A sweep whose runs record_release.py interrupts, except those labelled "complete"."""

import fedscale as fs

SMALL = {"rounds": 4, "eval_every": 1, "data.clients": 6, "precision": "float32"}
IMAGES = {**SMALL, "data.train_size": 60, "data.test_size": 20}
LINEAR = {
    **SMALL,
    "data.name": "synthetic",
    "data.synthetic_samples": 20,
    "backbone.name": "linear",
}
SAMPLED = {**LINEAR, "regime.clients_per_round": 4}
LARGE = {**SAMPLED, "data.clients": 10_000, "data.synthetic_samples": 4, "data.eval_clients": 4}
PRIVATE = {"privacy.noise": 0.8, "privacy.clip": 0.05}
TIMED = {**LINEAR, "devices.name": "parts/updates.py:Ladder"}
RUNS = {
    "central privacy": ("fedadam", SAMPLED | PRIVATE),
    "private gossip": ("dpsgd", LINEAR | PRIVATE),
    "compressed gossip": ("dpsgd", LINEAR | {"compression.name": "topk"}),
    "robust": (
        "fedavg",
        SAMPLED | {"attack.name": "sign_flip", "attack.fraction": 0.2, "merge.name": "median"},
    ),
    "custom updates": (
        "fedavg",
        {
            **SAMPLED,
            "compression.name": "parts/updates.py:Half",
            "attack.name": "parts/updates.py:Shift",
            "attack.fraction": 0.2,
            "merge.name": "parts/updates.py:Clamped",
            "server.name": "parts/nesterov.py:Nesterov",
        },
    ),
    "timed": ("scaffold", SAMPLED | TIMED),
    "fedasync": ("fedasync", TIMED),
    "fedbuff": ("fedbuff", TIMED | {"regime.buffer": 2}),
    "adpsgd": ("adpsgd", TIMED),
    "push-sum": ("sgp", LINEAR),
    "10,000 clients": (
        "fedavg",
        LARGE | {"local.name": "parts/prox.py:Prox", "merge.name": "parts/fair.py:Fair"},
    ),
    "complete": ("ditto", IMAGES | {"backbone.channels": "1-1", "regime.participation": 0.5}),
    "complete custom": ("fedavg", IMAGES | {"backbone.name": "parts/tiny.py:make"}),
}
SWEEP = fs.Sweep("fedavg", name="interrupted", cases={"plain": SAMPLED}, references=RUNS, seeds=1)
