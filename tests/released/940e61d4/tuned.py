"""A tuned comparison that record_release.py completes."""

import fedscale as fs

SMALL = {
    "rounds": 2,
    "data.name": "synthetic",
    "data.synthetic_samples": 400,
    "data.synthetic_iid": True,
    "data.clients": 4,
    "backbone.name": "linear",
    "regime.participation": 1,
    "local.batch_size": 100,
}
METHODS = ["fedavg", "parts/mine.py:Mine"]
SWEEP = fs.Sweep(METHODS, name="tuned", tune=3, seeds=1, overrides=SMALL)
