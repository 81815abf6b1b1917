"""Let tests/support/fork_server.py run a Ray worker, and wait here until that has ended."""

import os
import sys

ADDRESS = os.environ.get("FEDSCALE_TEST_FORK_SERVER")


def run_in_fork_server():
    import json
    import signal
    import socket

    if os.environ.get("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER") != "0":
        return
    for kind in ("mnt", "net", "pid"):
        if f"{os.stat(f'/proc/self/ns/{kind}').st_ino}," not in os.environ["FEDSCALE_TEST_SPACES"]:
            return
    request = {
        "argv": sys.orig_argv[1:],
        "path": sys.path,
        "environ": dict(os.environ),
        "folder": os.getcwd(),
        "cpus": [*os.sched_getaffinity(0)],
        "blocked": [*signal.pthread_sigmask(signal.SIG_BLOCK, [])],
    }
    with socket.socket(socket.AF_UNIX) as server:
        server.connect(ADDRESS)
        socket.send_fds(server, [b"\0"], [0, 1, 2])
        server.sendall(json.dumps(request).encode() + b"\n")
        status = server.recv(1)
    os._exit(status[0] if status else 1)


if ADDRESS and sys.orig_argv[1:] and sys.orig_argv[1].endswith("/workers/default_worker.py"):
    run_in_fork_server()
