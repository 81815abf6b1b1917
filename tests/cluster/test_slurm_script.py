"""The decisions of clusters/slurm.sh, with stand-ins for Slurm, Ray and the sweep.

They cover what tests/integration/test_slurm.py cannot: many nodes, arrays, and every way to end.
"""

import os
import re
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from fedscale.cli.main import cli
from fedscale.sweep.options import run_command

SCRIPT = Path(__file__).parents[2] / "clusters" / "slurm.sh"
RECORD = 'echo "${0##*/} $*" >> calls'
STAND_INS = {
    "ray": f"""case $1 in
        get-auth-token) echo secret ;;
        status) grep "ray start" calls | sed "s/.*/ 1 node_a/" ;;
        start) if [[ $BROKEN && $* == *$BROKEN* ]] && (($(wc -l < failures) < FAILURES)); then
                echo "timed out" | tee -a failures; exit 1
            fi
            [[ -f ~/ray_bootstrap_config.yaml && -z ${{RAY_USAGE_STATS_REPORT_URL-x}} ]] || exit 1
            [[ $RAY_AUTH_TOKEN == secret ]] || exit 1
            (sleep 600 & echo $! >> pids; {RECORD}; wait) &  # Ray's agents are grandchildren.
            echo $$ $! >> pids; exec sleep 600 ;;
    esac""",
    "scontrol": f"""case $2 in
        hostnames) tr , "\\n" <<< "$3" ;;
        job) echo "$STATE" ;;
        *) {RECORD}; [[ -z $REFUSE ]] && kill -TERM $PPID $$ ;;  # A requeue ends the job.
    esac""",
    "squeue": 'echo "$TIMES"',
    "srun": """while [[ $1 == --* ]]; do shift; done
        trap 'kill -USR1 $(jobs -p)' USR1
        for node in ${SLURM_JOB_NODELIST//,/ }; do
            SLURMD_NODENAME=$node SLURM_CPUS_ON_NODE=6 "$@" &
        done
        until wait; do :; done""",
    "hostname": "echo 10.0.0.1 172.17.0.1",
    "python": f"""if [[ $1 == -c ]]; then
            [[ $REAL_PYTHON ]] && exec $REAL_PYTHON "$@"
            echo 20017; exit
        fi
        {RECORD}; eval "$SWEEP"
    """,
    "fedscale": f'{RECORD}; eval "$SWEEP"',
}
STARTS = ': > "$FEDSCALE_PROGRESS_FILE"; '
SAVES = 'echo checkpoint > "$FEDSCALE_PROGRESS_FILE"; '


def trains_until(name):
    """Return a sweep that makes Slurm send a signal, and then runs until it receives SIGTERM."""
    target = "$PPID $$" if name == "everyone" else "$PPID"
    sent = "TERM" if name == "everyone" else name
    return f"trap 'exit 130' TERM; kill -{sent} {target}; while :; do sleep 0.1; done"


def kill_survivors(pids):
    """Kill and return the processes that do not end by themselves within ten seconds."""
    deadline, survivors = time.monotonic() + 10, []
    for pid in pids:
        with suppress(psutil.NoSuchProcess):
            process = psutil.Process(int(pid))
            while process.status() != psutil.STATUS_ZOMBIE:
                if time.monotonic() > deadline:
                    process.kill()
                    survivors.append(pid)
                    break
                time.sleep(0.05)
    return survivors


@pytest.fixture
def submit(tmp_path):
    """Return a function that runs the script, and checks that it leaves nothing behind."""
    for name, text in STAND_INS.items():
        (tmp_path / name).write_text(f"#!/bin/bash\n{text}\n")
        (tmp_path / name).chmod(0o755)

    def run(*words, **variables):
        for name in ("calls", "pids", "failures"):
            (tmp_path / name).write_text("")
        job = {"SLURM_JOB_ID": "20017", "SLURM_JOB_NODELIST": "n1", "SLURM_CPUS_ON_NODE": "8"}
        with tempfile.TemporaryDirectory(dir="/tmp") as scratch:
            paths = {"PATH": f"{tmp_path}:/usr/bin:/bin", "HOME": str(tmp_path), "TMPDIR": scratch}
            environment = {**paths, **job, "STATE": "JobState=RUNNING Reason=None", **variables}
            done = subprocess.run(
                ["bash", SCRIPT, *words],
                cwd=tmp_path,
                env=environment,
                capture_output=True,
                text=True,
                timeout=120,
            )
            left = os.listdir(scratch)
        assert not [*left, *kill_survivors((tmp_path / "pids").read_text().split())]
        done.calls = (tmp_path / "calls").read_text().splitlines()
        return done

    return run


def option(call, name):
    return int(re.search(rf" --{name}=(\d+)", call)[1])


@pytest.mark.slow
def test_ray_starts_on_each_node_before_the_sweep(submit):
    done = submit("my sweep.py", "--scale", "paper", SLURM_JOB_NODELIST="n1,n2,n3")
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout == "job 20017, attempt 1: 3 node(s), the first with 8 CPUs, 0 GPUs\n"
    head, *others, sweep = done.calls
    assert head.startswith("ray start --head --node-ip-address=10.0.0.1 --port=20017 ")
    assert len(others) == 2 and "memory" not in head
    for call in others:
        assert call.startswith("ray start --address=10.0.0.1:20017 --num-cpus=6 --num-gpus=0 ")
    assert sweep == "python my sweep.py --scale paper --address 10.0.0.1:20017 --shared-path"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "command"),
    [
        ("fedscale sweep fedavg", "fedscale sweep fedavg --address 127.0.0.1:20017 --shared-path"),
        ("fedscale reproduce a", "fedscale reproduce a --address 127.0.0.1:20017 --shared-path"),
        ("python mine.py", "python mine.py --address 127.0.0.1:20017 --shared-path"),
        ("fedscale run fedavg", "fedscale run fedavg"),
    ],
)
def test_commands_find_the_cluster(submit, words, command):
    done = submit(*words.split(), SWEEP="[[ $RAY_ADDRESS == 127.0.0.1:20017 ]]")
    assert done.returncode == 0 and done.calls[-1] == command


@pytest.mark.slow_except("variables1-3")
@pytest.mark.parametrize(
    ("variables", "gpus"),
    [
        ({"SLURM_MEM_PER_NODE": "2000", "CUDA_VISIBLE_DEVICES": "0"}, 0),
        ({"SLURM_MEM_PER_CPU": "250", "SLURM_JOB_GPUS": "1,3,4"}, 3),
        ({"SLURM_MEM_PER_GPU": "1000", "SLURM_GPUS_ON_NODE": "2"}, 2),
    ],
)
def test_ray_gets_the_resources_of_the_job(submit, variables, gpus):
    head = submit("mine.py", **variables).calls[0]
    assert (option(head, "num-cpus"), option(head, "num-gpus")) == (8, gpus)
    assert option(head, "memory") + option(head, "object-store-memory") == 1500 * 2**20


@pytest.mark.slow_except("True")
@pytest.mark.parametrize("has_grpc", [True, False])
def test_the_system_chooses_the_ports(submit, tmp_path, has_grpc):
    (tmp_path / "grpc.py").write_text("" if has_grpc else "raise ImportError")
    head, sweep = submit("mine.py", REAL_PYTHON=f"{sys.executable} -S").calls
    port = option(head, "port")
    assert port != 20017 and f" --address 127.0.0.1:{port} " in sweep
    if has_grpc:
        assert option(head, "ray-client-server-port") not in (0, 10001, port)
    else:
        assert "client-server" not in head


LIMIT = {"STATE": "JobState=COMPLETING Reason=TimeLimit"}
CANCELLED = {"STATE": "JobState=COMPLETING Reason=None"}
AGAIN = {"SLURM_RESTART_COUNT": "1"}
ENDINGS = {
    "warning": (SAVES + trains_until("USR1"), AGAIN, True, 0, ""),
    "warning by SIGTERM": (SAVES + trains_until("TERM"), {}, True, 0, ""),
    "limit without a warning": (SAVES + trains_until("everyone"), LIMIT, True, 0, ""),
    "cancellation": (SAVES + trains_until("everyone"), CANCELLED, False, 130, ""),
    "cancellation after the warning": (SAVES + trains_until("USR1"), CANCELLED, False, 130, ""),
    "no progress": (STARTS + trains_until("USR1"), {}, False, 130, "longer --time"),
    "slow start": (trains_until("USR1"), {}, True, 0, ""),
    "second slow start": (trains_until("USR1"), AGAIN, False, 130, "longer --time"),
    "failure": (SAVES + "mktemp; exit 1", {}, False, 1, ""),
    "bad input": ("exit 2", {}, False, 2, ""),
    "refusal": (SAVES + trains_until("USR1"), {"REFUSE": "1"}, True, 130, "submit it again"),
    "short job that finishes after the warning": (
        SAVES + "trap 'exit 130' TERM; kill -USR1 $PPID; sleep 1",
        {"TIMES": "1:55 2:00"},
        False,
        0,
        "",
    ),
    "end of a short job": (SAVES + trains_until("USR1"), {"TIMES": "0:09 1:00"}, True, 0, ""),
}


@pytest.mark.slow_except("warning", "no progress")
@pytest.mark.parametrize("name", ENDINGS)
def test_a_job_is_requeued_only_if_it_ran_out_of_time_with_progress(submit, name):
    sweep, variables, requeued, status, error = ENDINGS[name]
    done = submit("fedscale", "sweep", "fedavg", SWEEP=sweep, **variables)
    assert ("scontrol requeue 20017" in done.calls, done.returncode) == (requeued, status)
    assert error in done.stderr and done.stderr.count("\n") == bool(error)


@pytest.mark.slow
def test_a_task_of_an_array_gets_its_index_and_requeues_only_itself(submit):
    array = {"SLURM_ARRAY_JOB_ID": "20017", "SLURM_ARRAY_TASK_ID": "3"}
    words = ("fedscale", "sweep", "--seeds", "%a", "--name", "part%a")
    *_, sweep, requeue = submit(*words, SWEEP=SAVES + trains_until("USR1"), **array).calls
    assert sweep.startswith("fedscale sweep --seeds 3 --name part3 ")
    assert requeue == "scontrol requeue 20017_3"


@pytest.mark.slow
@pytest.mark.parametrize("broken", ["--head", "--address"])
def test_a_node_gets_three_tries_to_start(submit, broken):
    done = submit("mine.py", BROKEN=broken, FAILURES="2", SLURM_JOB_NODELIST="n1,n2")
    assert (done.returncode, done.stderr, len(done.calls)) == (0, "", 3)
    done = submit("mine.py", BROKEN=broken, FAILURES="3", SLURM_JOB_NODELIST="n1,n2")
    log = "timed out\n" * 3 + ("giving up on node n2\n" if broken == "--address" else "")
    assert done.returncode == 1 and done.stderr.startswith(f"{log}error: Ray did not")
    assert all(call.startswith("ray start") for call in done.calls)


def test_wrong_uses_are_rejected_before_ray_starts(submit):
    for done in (submit(), submit("mine.py", SLURM_JOB_ID="")):
        assert (done.returncode, done.calls) == (2, []) and "use sbatch" in done.stderr


def test_the_command_line_prints_the_script(capsys):
    assert run_command(cli, ["slurm"]) == 0
    assert capsys.readouterr().out == SCRIPT.read_text()
