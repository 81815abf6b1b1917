"""Hosts with their own addresses, processes and disks, on a switch without a route to the outside.

Each host is a set of Linux namespaces. All hosts have the same home path, but different files in
it. They share only the installed software and the small disk `Network.shared`.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

from tests.support.launcher import RAY_CLI

NAMES = ("head", "store", "w1", "w2", "w3", "w4")
ADDRESSES = {name: f"10.77.0.{number}" for number, name in enumerate(NAMES, 1)}
S3_PORT = 8333
GPU = "gpu"
"""A host with this folder on its disk has one simulated GPU."""
NAMESPACES = ("--net", "--uts", "--ipc", "--pid", "--mount")
TOOLS = ("unshare", "nsenter", "ip", "mount", "hostname", "weed")
ENVIRONMENT = {
    "LANG": "C.UTF-8",
    "COLUMNS": "300",
    "OMP_NUM_THREADS": "1",
    "PYTHONUNBUFFERED": "1",
    "HF_HUB_OFFLINE": "1",
    "AWS_EC2_METADATA_DISABLED": "true",
    "AWS_DEFAULT_REGION": "us-east-1",
    "AWS_ACCESS_KEY_ID": "dummy",
    "AWS_SECRET_ACCESS_KEY": "dummy",
    "RAY_AUTH_MODE": "token",
    "RAY_AUTH_TOKEN": "dummy",
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_USAGE_STATS_REPORT_URL": "",
    "RAY_enable_worker_prestart": "0",
    "RAY_prestart_worker_first_driver": "0",
    # All hosts share this machine's processors, so their processes start slowly.
    "RAY_worker_niceness": "0",
    "RAY_agent_register_timeout_ms": "300000",
    "RAY_worker_register_timeout_seconds": "300",
    "RAY_raylet_start_wait_time_s": "300",
}
INHERITED = ("PYTHONPYCACHEPREFIX", "ATEN_CPU_CAPABILITY", "MKL_CBWR", "OPENBLAS_CORETYPE")


def missing_prerequisite():
    """Return what this machine lacks to create hosts, or ""."""
    if missing := [tool for tool in TOOLS if not shutil.which(tool)]:
        return f"needs {', '.join(missing)} (weed is SeaweedFS)"
    denied = subprocess.run(["unshare", "--net", "--mount", "true"], capture_output=True).returncode
    return "needs permission to create namespaces" if denied else ""


def s3_uri(port=S3_PORT):
    endpoint = f"http%3A%2F%2F{ADDRESSES['store']}%3A{port}"
    return f"s3://lab/results?endpoint_override={endpoint}&scheme=http"


def _hold_namespaces(command, setup):
    """Run the shell commands `setup` in new namespaces, which last until their input is closed."""
    script = "; ".join([*setup, "echo ready", "cat", "exit"])
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    process = subprocess.Popen([*command, "bash", "-ec", script], **pipes)
    assert process.stdout.readline() == b"ready\n"
    return process


class Host:
    """A host. From outside, the files of its home folder are in `disk`."""

    def __init__(self, network, name):
        self.network, self.name, self.address = network, name, ADDRESSES[name]
        self.disk = network.root / "disks" / name
        for folder in ("project", "site-packages"):
            (self.disk / folder).mkdir(parents=True)
        self.boot()

    def boot(self):
        root = self.network.root
        unshare = ["unshare", *NAMESPACES, "--fork", "--mount-proc", "--kill-child"]
        setup = [f"hostname {self.name}", "ip link set lo up", "mount -t tmpfs shm /dev/shm"]
        setup += [f"mount --bind {file} /etc/{file.name}" for file in (root / "etc").iterdir()]
        setup += [f"mount --bind {self.disk} {root}/home", f"mount -t tmpfs hidden {root}/disks"]
        self.namespaces = _hold_namespaces([*self.network.prefix, *unshare], setup)
        (self.init,) = psutil.Process(self.namespaces.pid).children()
        # A fixed hardware address keeps the other hosts' ARP entries valid after a reboot.
        peer = f"eth0 netns {self.init.pid} address 02:00:00:00:00:0{self.address[-1]}"
        self.network.link(f"add to-{self.name} type veth peer name {peer}")
        self.connect()
        self.run(f"ip address add {self.address}/28 dev eth0; ip link set eth0 up")

    def start(self, command, **options):
        """Start a shell command in the home folder."""
        home = self.network.root / "home"
        environment = {name: os.environ[name] for name in INHERITED if name in os.environ}
        environment |= {
            "HOME": str(home),
            "TMPDIR": str(home),
            "PATH": f"{self.network.python.parent}:{os.environ['PATH']}",
            "PYTHONPATH": f"{Path(__file__).parent}/host_site:{home}/site-packages",
            "HOST_ADDRESS": self.address,
        }
        enter = ["nsenter", f"--target={self.init.pid}", *NAMESPACES]
        return subprocess.Popen(
            [*enter, "bash", "-ec", f"cd; {command}"],
            env=ENVIRONMENT | environment,
            stdin=subprocess.DEVNULL,
            stderr=subprocess.STDOUT,
            **options,
        )

    def run(self, command):
        log = self.disk / "commands.log"
        with log.open("a") as file:
            assert self.start(command, stdout=file).wait() == 0, log.read_text()[-3000:]

    def start_ray(self, cpus=1):
        role = f"--address={ADDRESSES['head']}:6379"
        if self.name == "head":
            role = "--head --port=6379 --include-dashboard=false --no-monitor"
        gpus = int((self.disk / GPU).exists())
        self.run(
            f'python -c "{RAY_CLI}" start {role} --num-cpus={cpus} --num-gpus={gpus} '
            f"--node-ip-address={self.address} --disable-usage-stats --include-log-monitor=false "
            "--object-store-memory=100000000 --memory=8000000000"
        )

    def start_s3(self):
        """Start SeaweedFS with the bucket of `s3_uri`."""
        keys = [{"accessKey": "dummy", "secretKey": "dummy"}]
        identities = [{"name": "lab", "actions": ["Admin"], "credentials": keys}]
        (self.disk / "s3.json").write_text(json.dumps({"identities": identities}))
        self.run(
            f"mkdir data; setsid -f weed server -ip={self.address} -dir=data -volume.max=30 "
            "-master.telemetry=false -master.volumeSizeLimitMB=200 -volume.minFreeSpace=0 "
            "-s3 -s3.config=s3.json -s3.port.iceberg=0; "
            f"for _ in $(seq 600); do (: </dev/tcp/{self.address}/{S3_PORT}) && break; sleep 0.5; "
            "done 2>/dev/null"
        )
        # After `weed shell` has disconnected, the server can spin on a whole CPU.
        uri = f"{s3_uri()}&allow_bucket_creation=true"
        script = f"import pyarrow.fs as fs; fs.FileSystem.from_uri('{uri}')[0].create_dir('lab')"
        self.run(f'for _ in $(seq 20); do python -c "{script}" && exit; sleep 3; done; false')

    def connect(self):
        self.network.link(f"set to-{self.name} master switch up")

    def disconnect(self):
        self.network.link(f"set to-{self.name} nomaster")

    def suspend(self):
        self._signal(signal.SIGSTOP)

    def resume(self):
        self._signal(signal.SIGCONT)

    def has_orchestrator(self):
        """Return whether a run's orchestrator is training here."""
        for process in self.init.children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                if " ".join(process.cmdline()).startswith("ray::ResourceTrainable.train"):
                    return True
        return False

    def _signal(self, number):
        for process in self.init.children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                process.send_signal(number)

    def kill(self):
        """End all processes without a word to the other hosts. The disk stays."""
        if self.namespaces.poll() is None:
            self.network.link(f"delete to-{self.name}")
            self.init.kill()
            self.namespaces.communicate()


class Network:
    """The switch and the shared disk."""

    def __init__(self, root, python):
        self.root, self.python, self.shared, self.hosts = root, Path(python), root / "shared", []
        for folder in ("home", "shared", "etc"):
            (root / folder).mkdir()
        names = {"localhost": "127.0.0.1", **ADDRESSES}
        (root / "etc/hosts").write_text("".join(f"{names[name]} {name}\n" for name in names))
        (root / "etc/nsswitch.conf").write_text("hosts: files\npasswd: files\ngroup: files\n")
        (root / "etc/resolv.conf").write_text("nameserver 127.0.0.1\n")
        setup = ["ip link add switch up type bridge"]
        setup += [f"mount -t tmpfs -o size=64m shared {self.shared}"]
        self.namespaces = _hold_namespaces(["unshare", "--net", "--mount"], setup)
        self.prefix = f"nsenter --target {self.namespaces.pid} --net --mount".split()

    def link(self, arguments):
        subprocess.run([*self.prefix, "ip", "link", *arguments.split()], check=True)

    def add(self, name):
        self.hosts.append(Host(self, name))
        return self.hosts[-1]


@contextmanager
def isolated_network(python=sys.executable):
    """Yield a network whose hosts use the environment of the interpreter `python`."""
    with tempfile.TemporaryDirectory(prefix="h", dir="/tmp") as root:  # Ray needs short paths.
        network = Network(Path(root), python)
        try:
            yield network
        finally:
            for host in network.hosts:
                host.kill()
            network.namespaces.communicate()
