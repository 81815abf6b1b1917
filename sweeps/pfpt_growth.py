"""Prompts per client under PFPT, with a server and without (paper: figure 5).

Without a server, the number can grow fivefold per round, so the runs stop after three.
"""

from fedscale.report import declare
from fedscale.sweep import Sweep

SWEEP = Sweep(
    name="pfpt_growth",
    about="Count the prompts that PFPT keeps, with and without a server.",
    methods=("pfpt_dec", "pfpt", "dfrost"),
    paper={"data.name": "fmnist", "data.clients": 20, "graph.degree": 4, "rounds": 3},
    offline={
        "rounds": 3,
        "eval_every": 1,
        "data.test_size": 25,
        "local.prompt_lr": 1e-4,
        "local.batch_size": 32,
        "local.steps": 2,
    },
    report=declare("method", figure="prompts_curve"),
)

if __name__ == "__main__":
    SWEEP.main()
