"""Stand-ins for the machines that `ray up` reaches over SSH.

A machine is a home folder named after its address, and `ssh` runs a command there. Its processes
have a marker variable in their environment, by which they are found and killed. `ray stop`, which
would kill the Ray processes of all machines, is never run.
"""

import os
import signal
import subprocess
import sys
from pathlib import Path

RAY_CLI = (
    "import gc, sys; gc.set_threshold(100_000); sys.modules['ray.serve'] = None; "
    "from ray.scripts.scripts import main; main()"
)
"""The program `ray`, without the import of Ray Serve, which takes a third of its start-up."""
SSH = """#!/bin/bash
# ssh OPTIONS [USER@]ADDRESS COMMAND...: run the command as that machine.
while [[ $1 == -* ]]; do [[ $1 == -[oilL] ]] && shift; shift; done
cd -P "{root}/${{1#*@}}" || exit 255
machine=${{PWD##*/}}; shift
case "$*" in
    *"(uptime)"*) exit ;;
    *"ray stop"*) exec "{python}" -I "{this}" {mark} ;;
esac
exec env -i HOME="$PWD" ADDRESS=$machine {mark}=1 RAY_TMPDIR={root}/tmp {variables} \\
    PATH="{root}/bin:/usr/local/bin:/usr/bin:/bin" PYTHONPATH="$PWD/fedscale" bash -c "$*"
"""
ENVIRONMENT = {  # a fake virtual environment that forwards to the tests' interpreter
    "activate": 'PATH="$HOME/fedscale-venv/bin:{root}/bin:$PATH"\n',
    "pip": "",
    "python3.14": "",
    "python": """#!/bin/bash
[[ "$1 $2" == "-m pip" ]] && echo "$PWD: $*" >> ~/pip.log && exit
exec "{python}" "$@"
""",
    "ray": f'#!/bin/bash\nexec "{{python}}" -c "{RAY_CLI}" "$@"\n',
    "fedscale": '#!/bin/bash\nexec "{python}" -m fedscale.cli "$@"\n',
}


def _write_script(path, template, **values):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(template.format(python=sys.executable, this=__file__, **values))
    path.chmod(0o755)


def install_ssh(root, mark, variables=""):
    variables += " RAY_worker_niceness=0"  # Other tests would starve the workers.
    _write_script(root / "bin/ssh", SSH, root=root, mark=mark, variables=variables)


def create_machine(root, address, **commands):
    """Create a machine's home folder; `commands` replace scripts of its environment."""
    for name, template in (ENVIRONMENT | commands).items():
        _write_script(root / address / "fedscale-venv/bin" / name, template, root=root)


def marked_processes(mark):
    """Return the IDs of other processes that have the marker variable, and of their descendants."""
    parents, pids = {}, set()
    for entry in Path("/proc").iterdir():
        try:
            pid = int(entry.name)
            parents[pid] = int((entry / "stat").read_text().rpartition(")")[2].split()[1])
            if f"\0{mark}=1\0".encode() in b"\0" + (entry / "environ").read_bytes():
                pids.add(pid)
        except ValueError, OSError:  # not a process, or gone, or another user's
            continue
    size = -1
    while size < len(pids):
        size = len(pids)
        pids |= {pid for pid, parent in parents.items() if parent in pids}
    return pids - {os.getpid()}


def kill_marked(mark):
    for pid in marked_processes(mark):
        try:
            os.kill(pid, signal.SIGKILL)
        except ProcessLookupError:
            continue


class Laptop:
    """The user's machine, on which `ray up` runs."""

    def __init__(self, root):
        self.root = root
        self.prefix = []  # a command that runs the others, such as `nsenter`
        self.home = root / "laptop"
        self.project = self.home / "fedscale"
        self.environ = {
            **{k: v for k, v in os.environ.items() if not k.startswith("RAY_")},
            "HOME": str(self.home),
            "TMPDIR": str(self.home),
            "RAY_TMPDIR": str(self.home),
            "RAY_USAGE_STATS_ENABLED": "0",
            "PATH": f"{root}/bin{os.pathsep}{os.environ['PATH']}",
        }

    def ray(self, *words):
        return self.run(sys.executable, "-c", RAY_CLI, *words)

    def run(self, *words):
        # A new session keeps Ray's interactive shells from taking over the tests' terminal.
        done = subprocess.run(
            [*self.prefix, *words],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            env=self.environ,
            cwd=self.project,
            start_new_session=True,
            timeout=1500,
        )
        print(done.stdout, done.stderr, sep="\n")  # shown if a test fails
        assert done.returncode == 0, words
        return done.stdout


if __name__ == "__main__":
    kill_marked(sys.argv[1])
