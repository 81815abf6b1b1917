"""Start a Ray cluster of several nodes on this machine."""

import tempfile
from contextlib import contextmanager
from pathlib import Path

from fedscale.cluster import local

SMALL_NODE = {
    "object_store_memory": 100_000_000,
    "include_dashboard": False,
    "include_log_monitor": False,  # No test forwards the workers' output, so this process is idle.
}


@contextmanager
def private_cluster(**head):
    """Yield a cluster with a head node that can be joined only by its address.

    Ray saves a cluster's address where `address="auto"` looks for it. A test that runs in parallel
    would then join this cluster, and wait forever once it is shut down.
    """
    from ray.cluster_utils import Cluster

    with (
        tempfile.TemporaryDirectory(dir="/tmp", ignore_cleanup_errors=True) as folder,
        # Otherwise, every node starts one idle process per CPU.
        local.environment_variable("RAY_enable_worker_prestart", "0"),
        local.environment_variable("RAY_prestart_worker_first_driver", "0"),
    ):
        Path(folder, "ray").mkdir()
        with local.environment_variable("RAY_TMPDIR", folder):
            # Install no signal handlers, because another thread may add a node.
            cluster = Cluster(
                initialize_head=True,
                head_node_args={"temp_dir": folder, **SMALL_NODE, **head},
                shutdown_at_exit=False,
            )
        try:
            yield cluster
        finally:
            cluster.shutdown()
