"""The balanced barycenter (not in the paper) where optimal transport or averaging does badly."""

from fedscale.report import declare
from fedscale.sweep import Sweep

SWEEP = Sweep(
    "dfrost",
    name="dfrost_barycenter",
    about="Compare D-FROST's optimal transport, the index-wise mean and the balanced barycenter.",
    cases={
        "per-client initial prompts": {"prompts.init": "per_client"},
        "SGD with momentum": {
            "optimizer.name": "sgd",
            "optimizer.momentum": 0.99,
            "optimizer.carry": False,
            "local.lr": 0.01,
            "local.prompt_lr": 3.0,
        },
    },
    paper_cases={
        "per-client initial prompts": {"prompts.init": "per_client"},
        "SGD with momentum": {"optimizer.name": "sgd", "optimizer.momentum": 0.99},
    },
    grid={"merge.name": ("ot", "mean", "barycenter")},
    seeds=6,
    report=declare("merge.name"),
)

if __name__ == "__main__":
    SWEEP.main()
