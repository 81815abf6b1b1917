"""Fork Ray's workers from a process that has imported PyTorch and Ray, which takes seconds.

Ray starts a worker as usual. worker_site/sitecustomize.py then sends its arguments, environment and
standard streams here, and waits. The forked worker registers with Ray under its own process ID.

A worker starts normally in another namespace, in a session that is not confined to the loopback
interface, or without the variables that `start` sets.
"""

import atexit
import gc
import json
import os
import runpy
import select
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

VARIABLE = "FEDSCALE_TEST_FORK_SERVER"
SITE = Path(__file__).with_name("worker_site")
ALLOW_THIS_MOUNT_NAMESPACE = (
    'export FEDSCALE_TEST_SPACES="$FEDSCALE_TEST_SPACES$(stat -Lc %i /proc/self/ns/mnt),"'
)
"""A shell command after which the workers of a new mount namespace are forked outside it."""


def start():
    """Start a server that ends with this process, and let later Ray sessions use it."""
    folder = tempfile.mkdtemp(prefix="fork", dir="/tmp")  # A socket needs a short path.
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    address = f"{folder}/socket"
    with socket.create_server(address, family=socket.AF_UNIX) as listener:
        server = subprocess.Popen(
            [sys.executable, "-P", __file__, str(listener.fileno())],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            pass_fds=[listener.fileno()],
            cwd=Path(__file__).parents[2],
            start_new_session=True,
        )
    atexit.register(server.stdin.close)
    namespaces = (os.stat(f"/proc/self/ns/{kind}").st_ino for kind in ("mnt", "net", "pid"))
    os.environ["FEDSCALE_TEST_SPACES"] = "".join(f"{number}," for number in namespaces)
    os.environ[VARIABLE] = address
    paths = filter(None, [str(SITE), os.environ.get("PYTHONPATH")])
    os.environ["PYTHONPATH"] = os.pathsep.join(paths)


def preload():
    """Import what the workers need, with the variables that Ray reads on import."""
    gc.disable()
    os.environ["RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"] = "0"
    from fedscale.cluster import sessions

    sessions.import_ray()
    import pandas  # noqa: F401
    import ray.tune  # noqa: F401
    import torch._dynamo  # noqa: F401, TID251

    import fedscale.engine.orchestrator
    import fedscale.engine.worker  # noqa: F401

    gc.freeze()
    gc.enable()


def accept(listener):
    """Serve until the standard input is closed; return each connection in a process of its own."""
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    while sys.stdin not in select.select([sys.stdin, listener], [], [])[0]:
        if "torch" not in sys.modules:  # Most selections of tests start no worker.
            preload()
        connection, _ = listener.accept()
        if not os.fork():
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            listener.close()
            return connection
        connection.close()
    os._exit(0)


def supervise(pid, connection):
    """Kill a worker once the process that Ray has started is gone, or else report its end."""
    while not (ended := os.waitpid(pid, os.WNOHANG))[0]:
        if select.select([connection], [], [], 0.2)[0]:
            os.kill(pid, signal.SIGKILL)
    status = os.waitstatus_to_exitcode(ended[1])
    try:
        connection.send(bytes([status if status >= 0 else 128 - status]))
    finally:
        os._exit(0)


def become_worker(request, streams):
    import numpy as np
    import torch

    from fedscale.cluster import ray_internals

    os.setsid()  # Ray may signal a worker's whole process group.
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    os.environ.clear()
    os.environ.update(request["environ"])
    ray_internals.reload_authentication()
    os.chdir(request["folder"])
    os.sched_setaffinity(0, request["cpus"])
    signal.pthread_sigmask(signal.SIG_SETMASK, request["blocked"])
    # New processes would not share the states of these generators.
    np.random.seed()
    torch.default_generator.seed()
    sys.argv = request["argv"]
    sys.path[:] = [os.path.dirname(sys.argv[0]), *request["path"]]
    runpy.run_path(sys.argv[0], run_name="__main__")


def end_at_once():
    """Skip the interpreter's shutdown, which takes a second to free the imported libraries."""
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(0)


def main():
    atexit.register(end_at_once)  # It is registered first, and therefore runs last.
    connection = accept(socket.socket(fileno=int(sys.argv[1])))
    _, streams, *_ = socket.recv_fds(connection, 1, 3)
    with connection.makefile() as lines:
        request = json.loads(lines.readline())
    if pid := os.fork():
        supervise(pid, connection)
    connection.close()
    become_worker(request, streams)


if __name__ == "__main__":
    main()
