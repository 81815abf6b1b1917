"""Find the size of one client's state, also before any data or weights have been downloaded.

The size is known exactly once the memory estimate has set up the run's clients. Otherwise, it
follows from the model alone.
"""

from __future__ import annotations

from fedscale.config import RunConfig
from fedscale.data.component import source_domains
from fedscale.engine.footprint import PayloadSizes
from fedscale.engine.measured_sizes import measured_sizes
from fedscale.sweep.estimates import model_cost

_FLOAT_BYTES = 4


def of(run: RunConfig) -> PayloadSizes | None:
    """Return the measured sizes of a client's state, or else the counted ones, or else None."""
    return measured_sizes(run) or counted(run)


def counted(run: RunConfig) -> PayloadSizes | None:
    """Count a client's parameters and optimizer state, if its model can be built.

    The count omits what a method adds to them, such as control variates.
    """
    cost = model_cost.of(run)
    if cost is None:
        return None
    optimizer_bytes = 2 * cost.client_bytes if run._keeps_optimizer_state else 0
    total_bytes = cost.client_bytes + optimizer_bytes
    private_bytes = optimizer_bytes
    if run.head.from_statistics:  # Clients keep their heads, and send float64 statistics instead.
        total_bytes += 4 * cost.num_features**2
        private_bytes += _FLOAT_BYTES * (cost.num_features + 1) * num_classes(run)
    sent_bytes = total_bytes - private_bytes
    return PayloadSizes({}, total_bytes, sent_bytes, private_bytes, optimizer_bytes)


def num_classes(run: RunConfig) -> int:
    """Return the number of classes in a run's dataset."""
    return sum(domain.classes for domain in source_domains(run.data))
