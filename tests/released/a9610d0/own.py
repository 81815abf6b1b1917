"""A script of a9610d0: two methods on devices with mixed optimizers, over τ_a."""

from fedscale.sweep import Sweep

SWEEP = Sweep(
    ("ssdfl", "pdfl"),
    name="own",
    grid={"regime.tau_a": (1, 2)},
    seeds=(0,),
    offline={
        "data.clients": 6,
        "data.train_size": 60,
        "data.test_size": 20,
        "graph.name": "complete",
        "rounds": 1,
        "eval_every": 1,
    },
    paper={"data.clients": 10},
)

if __name__ == "__main__":
    SWEEP.main()
