"""One hyperparameter search across methods: ε, λ, μ, τ_a and τ_r, and their importance.

Each hyperparameter applies only to the methods that have it. All methods use the same partition.
"""

from fedscale.sweep import Axis, Sweep

SWEEP = Sweep(
    name="joint",
    about="Search methods and their hyperparameters together.",
    methods=("dfrost", "fedopal", "fedprox", "ssdfl"),
    grid={
        "merge.epsilon": Axis(low=1e-3, high=10, log=True),
        "merge.lam": Axis(low=1e-4, high=1.0, log=True),
        "local.mu": Axis(low=1e-3, high=10, log=True),
        "head.lam": Axis(low=1e-6, high=10, log=True),
        "regime.tau_a": Axis(low=1, high=5),
        "regime.tau_r": Axis(low=1, high=5),
    },
    search=40,
    offline={
        "data.name": "fashion",
        "data.partition": "dirichlet",
        "data.alpha": 0.3,
        "data.clients": 10,
        "data.train_size": 1000,
    },
    paper={"data.name": "cifar10", "data.partition": "dirichlet", "data.clients": 50},
    seeds=1,
)

if __name__ == "__main__":
    SWEEP.main()
