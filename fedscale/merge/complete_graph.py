"""Label the built-in rules that depend on their buckets or order of senders on a complete graph.

The label is part of run IDs, so the conditions for it must never change.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fedscale.core.introspection.classes import is_builtin_class
from fedscale.merge.barycenter import Barycenter
from fedscale.merge.base import Merge
from fedscale.merge.robust import Krum, RobustMerge

_LABEL = "one rule for any number of clients"
"""The label of the correction. It is part of run IDs."""


def labelled_merge(parts: Mapping[str, Any]) -> Merge:
    """Return a run's aggregation rule with the label that applies, given its components by slot."""
    merge: Merge = parts["merge"]
    if not is_builtin_class(type(merge)):
        return merge
    is_affected = _needs_label(merge, parts["data"].clients) and _has_complete_graph(parts)
    return merge._with_correction(_LABEL if is_affected else "")


def _needs_label(merge: Merge, clients: int) -> bool:
    """Return whether a rule gets the label on a complete graph of so many clients."""
    if clients.bit_count() == 1:  # a power of two
        # The barycenter's solver starts from the first sender's prompts.
        return isinstance(merge, Barycenter) and clients > 1
    if isinstance(merge, Krum) and clients == 3:
        return True  # The two closest updates have the same score, so their order decides.
    return isinstance(merge, RobustMerge) and merge.bucket_size > 1


def _has_complete_graph(parts: Mapping[str, Any]) -> bool:
    """Return whether the settings let every client receive from all others."""
    regime = parts["regime"]
    if regime.server or "all clients" not in regime.offers:
        return False
    clients = parts["data"].clients
    # A ring has no estimate of its degree, and is complete for up to three clients.
    return bool(clients <= 3 or parts["graph"]._mean_degree(clients) >= clients - 1)
