"""Decide how many trials a sweep offers Ray Tune ahead of the resources that they need.

A trial waits in Tune until the cluster has room for it. Ray's autoscaler adds nodes only for trials
that are waiting, so too few of them keep a cluster small. `pending_trials` therefore raises Tune's
own limit on waiting trials. A hyperparameter search gives worse suggestions if it runs far ahead of
its results, so `SearchWidth` gives it a second, tighter limit.
"""

from __future__ import annotations

import math
import os
import time
from collections.abc import Callable
from contextlib import AbstractContextManager

from fedscale.cluster import local

PENDING_VARIABLE = "TUNE_MAX_PENDING_TRIALS_PG"
"""The environment variable with Tune's limit on trials that wait for resources. If a searcher
supplies the trials, Tune's default limit is 1."""
AUTOSCALER_TRIALS = 200
"""The number of waiting trials that suffices to show an autoscaler the demand. Tune uses the same
number for its own grid searches."""
REFRESH_S = 5.0
"""Seconds for which the size of a cluster is assumed to stay the same."""


def pending_trials(parallel: int) -> AbstractContextManager[None]:
    """Let enough trials wait inside a `with` block to fill the cluster, and to make it grow.

    `parallel` is the number of runs that fit on the cluster now. The user's own limit is kept.
    """
    count = max(AUTOSCALER_TRIALS, parallel)
    return local.environment_variable(PENDING_VARIABLE, os.getenv(PENDING_VARIABLE, str(count)))


class SearchWidth:
    """A callable that returns how many runs of a search may be running or waiting at once.

    A waiting run cannot benefit from the results that arrive while it waits, so few should wait. On
    a cluster of fixed size, only one does. If the cluster can grow, further runs wait so that the
    autoscaler adds nodes. A user who sets `PENDING_VARIABLE` chooses their number directly.
    """

    def __init__(self, parallel: Callable[[], int], possible: int, startup: int) -> None:
        """Create a limit that follows the size of the cluster.

        Args:
            parallel: Returns the number of runs that fit on the running nodes.
            possible: The number of runs that fit once the autoscaler has added all its nodes.
            startup: The number of initial runs, which are random and so need no earlier results.
        """
        self.parallel = parallel
        self.possible = possible
        self.startup = startup
        self.users_limit = os.getenv(PENDING_VARIABLE, "")
        self.width = 0
        self.measured_at = -math.inf

    def __call__(self) -> int:
        """Return the current limit."""
        if time.monotonic() - self.measured_at > REFRESH_S:
            current_capacity = self.parallel()
            self.measured_at = time.monotonic()
            self.width = current_capacity + self._waiting_runs(current_capacity)
        return self.width

    def _waiting_runs(self, current_capacity: int) -> int:
        """Return how many runs may wait while the cluster can run `current_capacity` of them."""
        if self.users_limit.isdigit():
            return int(self.users_limit)
        # The cluster should double, or grow to fit all initial runs, but not beyond its maximum.
        target_capacity = min(self.possible, max(2 * current_capacity, self.startup))
        runs_for_new_nodes = max(0, target_capacity - current_capacity)
        # One more run always waits, ready to start as soon as a running one finishes.
        return runs_for_new_nodes + 1
