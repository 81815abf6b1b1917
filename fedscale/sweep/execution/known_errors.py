"""Show each distinct error once, and recognize those that the code causes on any node."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection

from fedscale.sweep.execution.nodes import Nodes

MIN_HEALTHY_NODES = 3
"""An exception that one run has repeated is a bug once it has occurred on this many nodes on which
its method works."""
MAX_SHOWN = 20
"""Further distinct errors are left to the final report."""


class KnownErrors:
    """The errors of one stage, by the signature of their `Diagnosis`."""

    def __init__(self, nodes: Nodes) -> None:
        self._nodes = nodes
        self._shown: set[str] = set()
        self._nodes_by_error = defaultdict[str, set[str]](set)
        self._healthy_by_method = defaultdict[str, set[str]](set)
        self._repeated: set[str] = set()
        self._overcome: set[str] = set()

    def show(self, signature: str, line: str) -> None:
        """Print a line about an error, unless it has occurred before."""
        if signature not in self._shown and len(self._shown) < MAX_SHOWN:
            self._shown.add(signature)
            self._nodes.tell(line)

    def note_exception(self, signature: str, node_ids: Collection[str], previous: str) -> None:
        """Record where an exception was raised, and that of the run's previous attempt."""
        self._nodes_by_error[signature].update(node_ids)
        if signature == previous:
            self._repeated.add(signature)

    def note_result(self, method: str, node_ids: Collection[str], overcome: str) -> None:
        """Record where a method has worked, and the exception of that run's previous attempt."""
        self._healthy_by_method[method].update(node_ids)
        self._overcome.add(overcome)

    def is_bug(self, signature: str, method: str) -> bool:
        """Return whether another attempt would only raise the exception again."""
        # A sporadic error, such as a GPU driver's, also occurs on many nodes, but once per run.
        if signature not in self._repeated or signature in self._overcome:
            return False
        node_ids = self._nodes_by_error[signature] - self._nodes.excluded
        if len(node_ids) < 2 or self._nodes.are_unproven(node_ids):
            return False
        # Several nodes can lack the same file, so their number alone proves nothing.
        num_healthy = len(node_ids & self._healthy_by_method[method])
        has_other_nodes = self._nodes.has_room(self._nodes.excluded | node_ids)
        return num_healthy >= MIN_HEALTHY_NODES or not has_other_nodes
