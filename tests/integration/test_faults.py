"""Signals and crashes in real sweeps: the final results equal those of an undisturbed sweep."""

import io
import json
import os
import re
import runpy
import shlex
import shutil
import signal
import subprocess
import sys
import time
from contextlib import redirect_stdout, suppress
from functools import cache
from glob import glob
from pathlib import Path

import pandas as pd
import psutil
import pytest

import fedscale
from fedscale.core.machine import cpu_count, total_memory
from fedscale.store.io.files import StoreError
from tests.support import fork_server
from tests.support.inline_tune import inline_tune
from tests.support.small_sweeps import interrupt_at
from tests.support.tiny_run import untimed

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

ROUNDS = 16
SMALL = {
    "data.name": "synthetic",
    "data.synthetic_samples": 200,
    "data.clients": 4,
    "backbone.name": "linear",
}
TRIAL_TITLES = ("ray::ResourceTrainable", "ray::Trial")
"""The title of a trial's process during a round and between two rounds."""
SCRIPT = f"""
import ctypes
import os
import resource
import sys
import time

import fedscale as fs


def wait_to_be_killed(marker):
    if os.path.exists(marker):
        with open(marker, "w") as file:
            file.write(str(os.getpid()))
        time.sleep(300)


class Controlled(fs.Local):
    def __setstate__(self, state):
        super().__setstate__(state)
        # A Ray process receives the second run when it is reset, or when it starts.
        if self.lr == 0.02 and sys.argv[0] != "study.py":
            wait_to_be_killed("receiving")

    def train(self, me):
        # The tests steer training with marker files, which do not change the run ID.
        if os.path.exists("crash") and self.lr == 0.01:
            print("calling the solver")
            resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
            ctypes.string_at(0)
        wait_to_be_killed("training")
        if os.path.exists("slow"):
            time.sleep(0.5)
        return super().train(me)


fs.Sweep(
    "fedavg",
    name="faults",
    local=Controlled(),
    grid={{"local.lr": fs.Axis((0.01, 0.02), low=0.001, high=0.1)}},
    seeds=1,
    rounds={ROUNDS},
    eval_every=1,
    cpus_per_worker={cpu_count()},  # one run at a time
    overrides={SMALL},
    report=lambda results, name: [],
).main()
"""
SIGINT_DURING_A_SNAPSHOT = """
import os
import signal
import time

from fedscale.sweep.tune_runner import import_tune

import_tune()
from ray.train._internal import storage

upload = storage._upload_to_fs_path


def interrupted_upload(**arguments):
    if os.path.exists("stopping"):
        os.remove("stopping")
        os.killpg(0, signal.SIGINT)
        for _ in range(200):
            upload(**arguments)
            time.sleep(0.01)
    upload(**arguments)


storage._upload_to_fs_path = interrupted_upload
"""
"""Once a marker exists, makes Ray Tune's next copy of its snapshot slow, and sends SIGINT in it."""


class FakeMemory:
    """A file that a command reads as /proc/meminfo, so that no memory is really used up."""

    def __init__(self, path):
        self.path = path
        self.total_kb = total_memory() // 1024 - 1  # Ray would prefer an equal limit of a cgroup.
        self.path.touch()
        self.set_available(0.9)
        mount = f"mount --bind {shlex.quote(str(path))} /proc/meminfo"
        # Only the memory monitor must see the file, so the workers can be forked outside.
        script = f'{mount} && {fork_server.ALLOW_THIS_MOUNT_NAMESPACE} && exec "$@"'
        self.launcher = ["unshare", "--map-root-user", "--mount", "sh", "-c", script, "sh"]
        if not shutil.which("unshare") or subprocess.run([*self.launcher, "true"]).returncode:
            pytest.skip("needs a mount namespace")

    def set_available(self, share):
        lines = Path("/proc/meminfo").read_text().splitlines()
        values = {name: int(value) for name, value, *_ in map(str.split, lines)}
        values["MemTotal:"] = self.total_kb
        values["MemFree:"] = values["MemAvailable:"] = int(share * self.total_kb)
        with self.path.open("r+") as file:  # Readers must never find it empty.
            file.write("".join(f"{name} {value:15} kB\n" for name, value in values.items()))


class SweepProcess:
    """Runs the script above in a folder, each time in a new process group."""

    def __init__(self, folder):
        self.folder, self.results, self.process = folder, folder / "results" / "faults", None
        folder.mkdir(exist_ok=True)
        (folder / "study.py").write_text(SCRIPT)

    def set_marker(self, marker):
        for name in ("slow", "crash"):
            (self.folder / name).unlink(missing_ok=True)
        if marker:
            (self.folder / marker).touch()

    def start(self, *flags, marker="slow", launcher=()):
        self.set_marker(marker)
        # Like a background job in CI, the sweep has no stdin and inherits an ignored SIGINT.
        background = ["sh", "-c", 'trap "" INT; exec "$@"', "sh"]
        self.process = subprocess.Popen(
            [*launcher, *background, sys.executable, "study.py", "--address", "local", *flags],
            cwd=self.folder,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )

    def finish(self, status):
        stdout, stderr = self.process.communicate(timeout=300)
        stderr = re.sub(r"^results/faults now contains your source code .*\n", "", stderr)
        assert (self.process.returncode, stderr) == (status, ""), stdout + stderr
        return stdout

    def run_inline(self, *flags, status=0):
        """Run the script to its end in this process, for steps that test no signal or crash."""
        self.set_marker(None)
        with inline_tune(table=False), pytest.MonkeyPatch.context() as patch:
            patch.chdir(self.folder)
            patch.setattr(sys, "argv", ["study.py", "--address", "local", *flags])
            with redirect_stdout(io.StringIO()) as stdout, pytest.raises(SystemExit) as ended:
                runpy.run_path("study.py", run_name="__main__")
        assert (ended.value.code or 0) == status, stdout.getvalue()
        return stdout.getvalue()

    def saved_rounds(self):
        try:
            return len(fedscale.load(self.results))
        except StoreError:
            return 0

    def wait_until(self, condition):
        while not condition():
            assert self.process.poll() is None, self.process.communicate()
            time.sleep(0.2)

    def wait_for_more_rounds(self, count=1):
        target = self.saved_rounds() + count

        @cache  # Loading takes too long for polling, so it is repeated only for other files.
        def has_enough(paths):
            return self.saved_rounds() >= target

        pattern = f"{self.results}/**/*.parquet"
        self.wait_until(lambda: has_enough(frozenset(glob(pattern, recursive=True))))

    def descendants(self):
        return psutil.Process(self.process.pid).children(recursive=True)

    def trial_processes(self):
        """Return the sweep's trial processes. Those that were forked are not its descendants."""
        return [
            process
            for process in psutil.process_iter(["cmdline", "cwd"])
            if process.info["cwd"] == str(self.folder)
            and " ".join(process.info["cmdline"] or ()).startswith(TRIAL_TITLES)
        ]

    def run_out_of_memory(self, memory, marker, again=False):
        """Make Ray's memory monitor kill the process that waits at a marker; return its title."""
        path = self.folder / marker
        self.wait_until(path.read_text)
        victim = psutil.Process(int(path.read_text()))
        title = " ".join(victim.cmdline())
        path.unlink()
        if again:
            path.touch()
        memory.set_available(0.01)
        victim.wait(timeout=60)
        memory.set_available(0.9)
        return title

    def assert_results_equal(self, other):
        for table in ("runs", "rounds", "clients"):
            left, right = (untimed(fedscale.load(each.results, table)) for each in (self, other))
            pd.testing.assert_frame_equal(left, right, check_exact=True)


@pytest.fixture
def sweep(tmp_path):
    sweep = SweepProcess(tmp_path)
    yield sweep
    if sweep.process and sweep.process.poll() is None:
        os.killpg(sweep.process.pid, signal.SIGKILL)
        sweep.process.wait()


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory):
    sweep = SweepProcess(tmp_path_factory.mktemp("undisturbed"))
    sweep.run_inline()
    return sweep


@pytest.fixture
def own_workers(monkeypatch):
    """Start workers as the sweep's descendants, so that its signals reach them."""
    monkeypatch.delenv(fork_server.VARIABLE, raising=False)


@pytest.mark.usefixtures("own_workers")
def test_sigint_and_sigterm_stop_gracefully_and_the_sweep_resumes(sweep, undisturbed):
    """Ctrl-C and batch systems signal the whole group. test_slurm.py signals only the driver."""
    for number in (signal.SIGINT, signal.SIGTERM):
        sweep.start()
        sweep.wait_for_more_rounds()
        os.killpg(sweep.process.pid, number)
        stdout = sweep.finish(130)
        assert "stopping gracefully" in stdout
        assert re.search(r"stopped; [01] of 2 runs are complete", stdout)
        program, *arguments = shlex.split(stdout.split("resume with: ")[1])
        assert program.endswith("python") and arguments == ["study.py", "--address", "local"]
    remaining = 2 * ROUNDS - sweep.saved_rounds()
    resumed = int(re.search(r"(\d+) rounds in total", sweep.run_inline())[1])
    assert 0 < remaining <= resumed < 2 * ROUNDS
    sweep.assert_results_equal(undisturbed)


@pytest.mark.usefixtures("own_workers")
def test_second_sigint_stops_immediately_and_leaves_no_processes_or_files(sweep, tmp_path_factory):
    """It arrives during the snapshot with which Ray Tune begins its graceful stop."""
    temporary = tmp_path_factory.mktemp("temporary")
    (sweep.folder / "study.py").write_text(SIGINT_DURING_A_SNAPSHOT + SCRIPT)
    sweep.start(launcher=["env", f"TMPDIR={temporary}"])
    sweep.wait_for_more_rounds()
    descendants = sweep.descendants()
    (sweep.folder / "stopping").touch()
    os.killpg(sweep.process.pid, signal.SIGINT)
    stdout = sweep.finish(130)
    assert not (sweep.folder / "stopping").exists()
    assert stdout.count("stopping gracefully") == 1 and re.search(
        r"resume with: \S*python ", stdout
    )
    rounds = fedscale.load(sweep.results)
    assert len(rounds) and not rounds.duplicated(["run_id", "round"]).any()
    survivors = psutil.wait_procs(descendants, timeout=10)[1]
    assert all(process.status() == psutil.STATUS_ZOMBIE for process in survivors)
    assert list(temporary.glob("fedscale-*")) == []


def test_sigint_before_the_first_run_stops_the_sweep(sweep):
    sweep.start()
    sweep.wait_until((sweep.results / "_lock").exists)
    os.killpg(sweep.process.pid, signal.SIGINT)
    stdout = sweep.finish(130)
    assert "0 of 2 runs are complete" in stdout and re.search(r"resume with: \S*python ", stdout)


def test_search_resumes_identically_after_an_interruption_and_a_driver_kill(sweep, tmp_path):
    """The third trial waits for the two random ones. A fourth would depend on the timing."""
    flags = ["rounds=4", "data.validation=0.25", "--workers", "0"]
    flags += ["--search", "optuna", "--num-samples"]
    reference = SweepProcess(tmp_path / "reference")
    reference.run_inline(*flags, "3")
    with interrupt_at(seed=0, last_round=3):
        sweep.run_inline(*flags, "3", status=130)
    sweep.start(*flags, "3")
    sweep.wait_for_more_rounds(9 - sweep.saved_rounds())  # the first of the third trial
    sweep.process.kill()
    sweep.process.communicate()
    sweep.run_inline(*flags, "3")
    sweep.assert_results_equal(reference)
    expected, events = (
        json.loads((each.results / "_search.json").read_text())[-1]["events"]
        for each in (reference, sweep)
    )
    assert sorted(events) == sorted(expected)
    assert len({(kind, number) for kind, number, _ in events}) == len(events) == 6
    assert fedscale.load(sweep.results, "runs")["status"].tolist() == ["completed"] * 3
    assert "run 1/1" in sweep.run_inline(*flags, "4")


def test_run_whose_workers_always_die_fails_without_stopping_the_sweep(sweep, undisturbed):
    sweep.start(marker="crash")
    stdout = sweep.finish(1)
    runs = fedscale.load(sweep.results, "runs").set_index("local.lr")
    assert runs["status"].to_dict() == {0.01: "failed", 0.02: "completed"}
    failed = runs.loc[0.01]
    assert re.match(r"WorkerLost.*\b6 ", failed["reason"])
    assert f"{failed['run_id']}: failed: {failed['reason']}" in stdout
    assert re.search(r"Segmentation fault\) at study.py:\d+ in train", failed["reason"])
    assert "memory" not in stdout and "(raylet)" not in stdout
    log = (sweep.results / "_logs" / f"{failed['run_id']}.log").read_text()
    # The first attempt trains in the trial's own process, and the others in workers.
    assert log.count("calling the solver\n") == log.count("Fatal Python error") == 7
    assert re.search(r'study.py", line \d+ in train', log) and "Unhandled error" not in log
    sweep.run_inline()
    sweep.assert_results_equal(undisturbed)


def test_sweep_completes_after_kills_by_signals_and_by_the_memory_monitor(sweep, undisturbed):
    memory = FakeMemory(sweep.folder / "meminfo")
    sweep.start(launcher=memory.launcher)
    sweep.wait_for_more_rounds()
    (sweep.folder / "training").touch()
    assert "train" in sweep.run_out_of_memory(memory, "training")
    (sweep.folder / "receiving").touch()
    for _ in range(2):
        sweep.wait_for_more_rounds(2)
        killed = 0
        for process in sweep.trial_processes():
            with suppress(psutil.NoSuchProcess):
                process.kill()
                killed += 1
        assert killed
    (sweep.folder / "slow").unlink()
    assert "reset" in sweep.run_out_of_memory(memory, "receiving", again=True)
    assert "reset" not in sweep.run_out_of_memory(memory, "receiving")  # This process is new.
    stdout = sweep.finish(0)
    assert stdout.count("is restarted; its process died with: out of memory") == 1
    assert "(raylet)" not in stdout
    sweep.assert_results_equal(undisturbed)
