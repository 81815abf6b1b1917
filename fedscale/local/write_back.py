"""Keep the tensors that a custom optimizer reassigns."""

from __future__ import annotations

from fedscale.core.payload import Payload


def write_back(*pairs: tuple[Payload, Payload]) -> None:
    """Copy back tensors that a custom optimizer reassigned instead of updating in place.

    Args:
        pairs: the original tensors by name, and the copy of that dict given to the optimizer.

    Raises:
        ValueError: the optimizer added a tensor that its `init` did not create.
    """
    assigned = []
    for entries, updated in pairs:
        for name, value in updated.items():
            if name not in entries:
                raise ValueError(
                    f"the custom optimizer's update() added the optimizer state {name}; create it "
                    "in init(), which must define all state tensors"
                )
            if value is not entries[name]:
                # The value may be a view of another entry, which is about to be overwritten.
                assigned.append((entries[name], value.clone()))
    for entry, value in assigned:
        entry.copy_(value)
