"""Find the tensors that a custom `local` component's `train` hook has changed in place.

The hook is meant to return its clients' new tensors, but it may instead edit `clients.payload`.
That dict holds copies of the stored arrays, so such edits have to be found and stored too.
"""

from __future__ import annotations

from fedscale.core.containers.mappings import without
from fedscale.core.payload import KEPT, Payload
from fedscale.engine import blocks
from fedscale.engine.errors import DenseLayoutError
from fedscale.local.clients import MOMENTS, Clients
from fedscale.store.checkpoints.state import Block


def modified_in_place(clients: Clients, block: Block, returned: Payload) -> Block:
    """Return the client tensors that the `train` hook modified in place without returning them.

    An edit in place reaches only the clients of the current group, which can be too few. Suppose
    that a hook decays its private state with `state *= 0.9`, and means this for all clients. If a
    server samples only some clients, the others may be in no group, and their state would not
    decay. This function detects that case too, because it has to find the edits anyway.

    Raises:
        DenseLayoutError: an edit may have missed the clients that were not sampled. The run catches
            this error, and repeats the work with all of the worker's clients in one group.
    """
    # 1. Find the edits by comparing the tensors with `block`, the state before training.
    candidates = {}
    for name, value in clients.payload.items():
        # Private state is compared even if the hook has returned it, so that step 2 sees it.
        is_compared = name.startswith(KEPT) or name not in returned
        # The optimizer's state, whose names start with `MOMENTS`, is stored separately.
        if is_compared and not name.startswith(MOMENTS):
            candidates[name] = value
    edits = blocks.modified(candidates, block)  # These tensors are new or have other values.

    # 2. Raise the error if private state, whose names start with `KEPT`, has been edited while some
    # clients were left out.
    private_edits = [name for name in edits if name.startswith(KEPT)]
    step = clients.step
    # `mixing.row` exists if all clients aggregate with the same weights, as they do with a server.
    has_server = step.mixing.row is not None
    is_partial_participation = has_server and len(step.cohort.ids) < step.cohort.size
    group_lacks_clients = clients.chunked  # The group has only some of the worker's clients.
    may_miss_clients = private_edits and is_partial_participation and group_lacks_clients
    local = clients.run.local
    # By setting `cohort_aware`, a component declares that it is correct for any group of clients.
    if may_miss_clients and not type(local).cohort_aware:
        raise DenseLayoutError(
            f"{local.as_setting} needs all clients in one call because its train() method modifies "
            f"{private_edits[0]} in place, which may also be meant for clients that were not "
            "sampled"
        )
    return without(edits, *returned)
