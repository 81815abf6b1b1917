"""FedOPAL with different numbers of clients."""

from fedscale.sweep import Sweep

SWEEP = Sweep(
    name="fedopal_clients",
    about="Sweep the number of clients.",
    methods=("fedopal_restat", "afl", "fedavg_oneshot"),
    grid={"data.clients": (4, 8, 32)},
)

if __name__ == "__main__":
    SWEEP.main()
