"""`ray start` for the machines of cloud.py, which share their ports, memory and CPUs.

RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER=0 keeps Ray from seeking its address through a public DNS server,
but rules out `ray start --address`. A worker therefore starts like a node of `ray.cluster_utils`.
"""

import os
import sys
from pathlib import Path

from ray._private.node import Node
from ray._private.parameter import RayParams

MEMORY = 10**8
DISABLED = dict.fromkeys(["metrics_agent", "metrics_export", "dashboard_agent_listen"], -1)
start_raylet = Node.start_raylet


def start_with_known_ports(node, *args, **kwargs):
    """Publish the agents' ports in advance; a raylet aborts if its agents need 15 s to do so."""
    own_port = int(os.environ["AGENT_PORT"])
    node._ray_params.runtime_env_agent_port = own_port
    for agent, port in (DISABLED | {"runtime_env_agent": own_port}).items():
        Path(node.get_session_dir_path(), f"{agent}_port_{node.node_id}").write_text(str(port))
    start_raylet(node, *args, **kwargs)


def start_head(address):
    sys.modules["ray.serve"] = None  # Its import would take a second.
    from ray.scripts.scripts import main

    sys.argv += [f"--node-ip-address={address}", f"--object-store-memory={MEMORY}"]
    sys.argv += ["--include-dashboard=false", "--include-log-monitor=false"]
    main()


def start_worker(address):
    options = RayParams(
        gcs_address=sys.argv[2].removeprefix("--address="),
        node_ip_address=address,
        object_store_memory=MEMORY,
        include_log_monitor=False,
    )
    Node(options, head=False, shutdown_at_exit=False, spawn_reaper=False)


if __name__ == "__main__":
    Node.start_raylet = start_with_known_ports
    start = start_head if "--head" in sys.argv else start_worker
    start(os.environ["ADDRESS"])
