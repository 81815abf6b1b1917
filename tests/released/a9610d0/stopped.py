"""A script of a9610d0 that was stopped after a few cycles."""

from fedscale.sweep import Sweep

Sweep(
    "pdfl",
    name="stopped",
    grid={"graph.name": ("ring",)},
    seeds=(0,),
    overrides={
        "data.clients": 6,
        "data.train_size": 60,
        "data.test_size": 20,
        "backbone.channels": "1-1",
        "regime.tau_a": 2,
        "rounds": 30,
        "eval_every": 1,
    },
).main()
