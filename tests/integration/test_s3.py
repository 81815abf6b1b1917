"""Results, checkpoints and leases on a local S3 mock."""

import json
import os
import re
import signal
import socket
import subprocess
import sys
import threading
import time
import urllib.error
import urllib.request
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from urllib.parse import quote

import numpy as np
import pandas as pd
import pytest

from fedscale import load, preset, run
from fedscale.cli.main import cli
from fedscale.store.checkpoints import checkpoint
from fedscale.store.io import files, lock
from fedscale.store.io.files import StoreError
from fedscale.store.parquet import packs, reading, schemas, store
from fedscale.sweep.options import run_command
from tests.support import records, small_sweeps, tabular
from tests.support.edited_project import SMALL, fedscale, write_method
from tests.support.inline_tune import without_table
from tests.support.tiny_run import finish, same, untimed

SWEEP = f"sweep fedavg,fedprox {small_sweeps.SMALL} rounds=1 --seeds 0 --name main --address local"
BUCKET = "bucket"


def place(port, bucket=BUCKET, path="some results", user=""):
    endpoint = quote(f"http://127.0.0.1:{port}", safe="")
    return f"s3://{user}{bucket}/{path}?endpoint_override={endpoint}&scheme=http"


@contextmanager
def silent_port():
    """A port that takes connections and never answers."""
    with socket.create_server(("127.0.0.1", 0), backlog=100) as server:
        yield server.getsockname()[1]


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    """Start an S3 mock with one bucket and one user; yield its port and credentials."""
    import boto3

    port = free_port()
    log = tmp_path_factory.mktemp("s3") / "log"
    with log.open("w") as sink:
        process = subprocess.Popen(
            [sys.executable, "-m", "moto.server", "-H", "127.0.0.1", "-p", str(port)],
            stdout=sink,
            stderr=sink,
        )
    url = f"http://127.0.0.1:{port}"
    try:
        for _ in range(300):
            try:
                urllib.request.urlopen(f"{url}/moto-api/", timeout=5).read()
                break
            except urllib.error.URLError:
                assert process.poll() is None, log.read_text()
                time.sleep(0.1)
        anyone = {"aws_access_key_id": "any", "aws_secret_access_key": "any"}
        made = {"endpoint_url": url, "region_name": "us-east-1", **anyone}
        boto3.client("s3", **made).create_bucket(Bucket=BUCKET)
        iam = boto3.client("iam", **made)
        iam.create_user(UserName="user")
        allow = {"Effect": "Allow", "Action": "s3:*", "Resource": "*"}
        policy = json.dumps({"Version": "2012-10-17", "Statement": [allow]})
        iam.put_user_policy(UserName="user", PolicyName="all", PolicyDocument=policy)
        key = iam.create_access_key(UserName="user")["AccessKey"]
        # From here on every request is refused that is not signed with that key.
        plain = {"Content-Type": "text/plain"}
        request = urllib.request.Request(f"{url}/moto-api/reset-auth", b"0", plain)
        urllib.request.urlopen(request, timeout=5).read()
        yield (
            port,
            {
                "AWS_ACCESS_KEY_ID": key["AccessKeyId"],
                "AWS_SECRET_ACCESS_KEY": key["SecretAccessKey"],
                "AWS_EC2_METADATA_DISABLED": "true",
            },
        )
    finally:
        process.kill()
        process.wait()


@pytest.fixture
def root(server, monkeypatch, request):
    """Return a URI in the mock's bucket, with credentials set in the environment."""
    for name, value in server[1].items():
        monkeypatch.setenv(name, value)
    return place(server[0], path=f"some results/{request.node.name}")


def names(root):
    system, folder = files.locate(root)
    selector = files.fs.FileSelector(folder, recursive=True, allow_not_found=True)
    result = system.get_file_info(selector)
    return sorted(info.path.removeprefix(f"{folder}/") for info in result if info.is_file)


@pytest.mark.slow
def test_results_match_a_local_folder(root, tmp_path):
    for where in (root, tmp_path):
        assert reading.completed_run_ids(where, "eps") == frozenset()
        records.write_sweep(where, epsilons=(0.01, 0.1), seeds=(0, 1))
    sweep = files.join(root, "eps")
    for table in schemas.SCHEMAS:
        here, there = (reading.load(place, table) for place in (tmp_path / "eps", sweep))
        pd.testing.assert_frame_equal(there, here)
    inside = [str(p.relative_to(tmp_path)) for p in tmp_path.rglob("*") if p.is_file()]
    assert names(root) == sorted(inside)
    assert reading.sweeps(root) == ["eps"]
    before = reading.load(sweep)
    assert packs.pack(root, "eps", sorted(set(before["run_id"]))[:4]) == 4
    assert packs.pack(root, "eps") == 2
    pd.testing.assert_frame_equal(reading.load(sweep), before)
    assert not [name for name in names(root) if "_live" in name]
    done = reading.completed_run_ids(root, "eps")
    assert done == reading.completed_run_ids(tmp_path, "eps") and len(done) == 6
    gone = min(done)
    packs.remove_or_unpack(root, "eps", delete=[gone])
    packs.remove_or_unpack(root, "eps", delete=[gone])
    assert reading.completed_run_ids(root, "eps") == done - {gone}
    assert not any(gone in name for name in names(root))


@pytest.mark.slow
def test_code_is_stored_restored_and_removed_in_a_bucket(root, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for factor in (1, 2):
        write_method(factor)
        run(preset("mine.py:Mine", **SMALL), results=root)
    old = f"'{root}' version_status=superseded"
    assert fedscale(f"runs show {old} --restore copy") == 0
    assert "1 * UNIT" in Path("copy/mine.py").read_text()
    assert fedscale(f"runs list '{root}'") == fedscale(f"runs remove {old} --yes") == 0
    assert load(root, "runs", replaced=True)["version_status"].tolist() == ["current"]


def test_rounds_are_replaced_and_unregistered_runs_rejected(root):
    name = records.write(root, "s", records.config(), upto=4)
    rows = [records.round_row(r, loss=9.0) for r in range(1, 5)]
    store.write_rows(root, "s", name, "rounds", rows)
    assert list(reading.load(files.join(root, "s"))["loss"]) == [9.0] * 4
    assert len([n for n in names(root) if "/rounds-" in n]) == 1
    store.delete_live_run(root, "s", name)
    with pytest.raises(StoreError, match="no record of this run"):
        store.write_rows(root, "s", name, "rounds", [records.round_row(5)])


@pytest.mark.slow
def test_checkpoint_round_trips_and_damage_is_detected(root):
    state = {"prompts": np.arange(3_000_000, dtype=np.float32)}  # more than one part of an upload
    assert checkpoint.read(files.join(root, "s"), "run") is None
    checkpoint.write(root, "s", "run", checkpoint.Checkpoint(3, state, {}))
    checkpoint.write(root, "s", "run", checkpoint.Checkpoint(4, state, {}))
    result = checkpoint.read(files.join(root, "s"), "run")
    assert result is not None and result.round == 4 and same(result.payload, state)
    files.write_bytes(root, "s/_state/run.safetensors", b"damaged")
    assert checkpoint.read(files.join(root, "s"), "run") is None
    checkpoint.remove(root, "s", "run")
    checkpoint.remove(root, "s", "run")
    assert names(root) == []


@pytest.mark.slow
def test_killed_run_resumes_in_another_process(root):
    """A process is killed between two commits; resuming matches an uninterrupted run."""
    code = f"""
import os, signal, sys
sys.path.insert(0, {str(Path(__file__).parents[2])!r})
from tests.support import tabular
run = tabular.start(tabular.config("dpsgd"), {root!r})
run.advance()
run._advance = lambda: os.kill(os.getpid(), signal.SIGKILL)
run.advance()
"""
    killed = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert killed.returncode == -signal.SIGKILL, killed.stderr
    c = tabular.config("dpsgd")
    uninterrupted = finish(tabular.start(c))
    second = tabular.start(c, root, resume=True)
    assert second.committed == 2
    assert same(finish(second).payload(), uninterrupted.payload())
    assert reading.completed_run_ids(root, "tiny") == {c.run_id}
    for name in ("rounds", "clients"):
        plain = untimed(pd.DataFrame(uninterrupted.tables[name]))
        plain = plain.where(plain.notna(), np.nan)
        stored = reading.load(files.join(root, "tiny"), name)[list(plain.columns)]
        pd.testing.assert_frame_equal(stored, plain, check_dtype=False)


def lease_lost() -> None:
    raise AssertionError("the lease was lost unexpectedly")


@pytest.mark.slow
def test_lease_excludes_other_writers_until_it_expires(root, monkeypatch):
    monkeypatch.setattr(lock, "RENEW_SECONDS", 0.1)
    monkeypatch.setattr(lock, "LEASE_SECONDS", 3600.0)
    monkeypatch.setattr(lock, "MAX_CONTESTED_RENEWALS", 10**6)
    lease_times = lock._lease_times

    def long_after_the_death(*args):
        times = lease_times(*args).items()
        return {path: when - timedelta(hours=2 * path.endswith("-dead")) for path, when in times}

    sweep = files.join(root, "s")
    with lock.hold_lock(sweep, lease_lost), lock.hold_lock(files.join(root, "other"), lease_lost):
        written = lease_times(*files.locate(sweep))
        deadline = time.monotonic() + 120
        while lease_times(*files.locate(sweep)) == written:
            assert time.monotonic() < deadline, "the lease is not renewed"
            time.sleep(0.1)
        assert lock.is_locked(sweep)
        with (
            pytest.raises(
                lock.SweepLockedError, match="another sweep is writing to s3://bucket/"
            ) as caught,
            lock.hold_lock(sweep, lease_lost),
        ):
            pass
        assert "\n" not in str(caught.value)
    assert names(root) == [] and not lock.is_locked(sweep)
    files.write_bytes(root, "s/_writer-dead", b"")
    with pytest.raises(lock.SweepLockedError), lock.hold_lock(sweep, lease_lost):
        pass
    monkeypatch.setattr(lock, "_lease_times", long_after_the_death)
    with lock.hold_lock(sweep, lease_lost):
        assert len(names(root)) == 1 and names(root) != ["s/_writer-dead"]
    assert names(root) == []


@pytest.mark.slow
def test_writer_stops_after_losing_its_lease(root, monkeypatch):
    monkeypatch.setattr(lock, "RENEW_SECONDS", 0.3)
    sweep, stopped = files.join(root, "s"), threading.Event()
    system, folder = files.locate(sweep)
    lease_ages, taken_over = lock._lease_ages, threading.Event()

    def ages_after_the_takeover(*args):
        """Delay the renewals, because one that is under way would write the lease again."""
        if threading.current_thread() is not threading.main_thread():
            taken_over.wait(60)
        return lease_ages(*args)

    monkeypatch.setattr(lock, "_lease_ages", ages_after_the_takeover)
    with lock.hold_lock(sweep, stopped.set):
        lease = names(root)[0]
        files.write_bytes(root, "s/_writer-other", b"")
        system.delete_file(f"{folder}/{lease.removeprefix('s/')}")
        taken_over.set()
        assert stopped.wait(5)
        time.sleep(1)
        assert names(root) == ["s/_writer-other"]


@pytest.mark.slow
def test_writer_stops_when_a_competing_lease_persists(root, monkeypatch):
    monkeypatch.setattr(lock, "RENEW_SECONDS", 0.3)
    sweep, stopped = files.join(root, "s"), threading.Event()
    with lock.hold_lock(sweep, stopped.set):
        files.write_bytes(root, "s/_writer-other", b"")
        assert stopped.wait(5)
    assert names(root) == ["s/_writer-other"]


@pytest.fixture
def sweep(monkeypatch, capfd):
    """Return a function that runs a sweep in this process, with only the given AWS variables."""

    def run_sweep(results, environment):
        for name in [name for name in os.environ if name.startswith("AWS_")]:
            monkeypatch.delenv(name)
        for name, value in ({"AWS_EC2_METADATA_DISABLED": "true"} | environment).items():
            monkeypatch.setenv(name, value)
        arguments = [*SWEEP.split(), "--results", results]
        status = run_command(cli, arguments)
        return subprocess.CompletedProcess(arguments, status, *capfd.readouterr())

    return run_sweep


def assert_refused(done, says, start="error: results=s3://"):
    assert done.returncode == 2 and done.stdout == "", done.stdout
    assert done.stderr.count("\n") == 1 and done.stderr.startswith(start)
    assert re.search(says, done.stderr), done.stderr


@pytest.mark.slow
def test_concurrent_sweep_is_rejected_without_changes(root, server, sweep):
    records.write(root, "main", records.config(), status="running", upto=2)
    with lock.hold_lock(files.join(root, "main"), lease_lost):
        before = names(root)
        assert_refused(sweep(root, server[1]), "another sweep is writing to", start="error: ")
        assert names(root) == before


@pytest.mark.usefixtures("one_cpu")
@pytest.mark.slow
def test_sweep_writes_its_report_to_the_bucket(server, sweep):
    """Ray's processes get the credentials only through the URI."""
    port, environment = server
    key, secret = environment["AWS_ACCESS_KEY_ID"], environment["AWS_SECRET_ACCESS_KEY"]
    results = place(port, path="swept results", user=f"{key}:{quote(secret, safe='')}@")
    done = sweep(results, {})
    assert done.returncode == 0 and done.stderr == "", done.stderr
    assert "run 2/2" in done.stdout and "accuracy %" in done.stdout
    printed = re.findall(r"^results: +(s3://.*?) *(?:\(|$)", done.stdout, re.MULTILINE)
    assert secret not in done.stdout and key not in done.stdout
    assert f"s3://{BUCKET}/swept results/figures/main* (csv, tex, png, svg)" in done.stdout
    for extension in ("csv", "tex", "png", "svg"):
        assert len(files.read_bytes(results, f"figures/main.{extension}")) > 100
    with without_table():
        again = sweep(results, environment)
    assert again.returncode == 0 and "2 of 2 runs are complete in s3://" in again.stdout
    runs = reading.load(printed[0], "runs")
    assert runs["status"].tolist() == ["completed"] * 2


@pytest.mark.slow
def test_missing_bucket_is_reported(server, sweep):
    done = sweep(place(server[0], bucket="none"), server[1])
    assert_refused(done, "NO_SUCH_BUCKET.* in bucket 'none'|none")


@pytest.mark.slow
@pytest.mark.parametrize("change", ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"])
def test_wrong_credentials_are_reported(server, sweep, change):
    done = sweep(place(server[0]), {**server[1], change: "x" * 20})
    assert_refused(done, "INVALID_ACCESS_KEY_ID|SIGNATURE|ACCESS_DENIED")


@pytest.mark.slow
def test_a_key_in_the_uri_is_not_printed(server, sweep):
    done = sweep(place(server[0], user="HIDDENKEY:HIDDENSECRET@"), {})
    assert_refused(done, "s3://bucket/")
    assert "HIDDEN" not in done.stderr


def test_unreachable_server_is_reported(monkeypatch):
    monkeypatch.setattr(files, "ATTEMPTS", 1)
    with pytest.raises(
        StoreError, match=r"^s3://bucket/.*: cannot be written to: .*connect"
    ) as result:
        files.check_writable(place(free_port(), user="HIDDENKEY:HIDDENSECRET@"))
    assert "\n" not in str(result.value) and "HIDDEN" not in str(result.value)


@pytest.mark.slow
def test_sweep_fails_early_if_the_server_is_unreachable():
    """A process of its own also shows what the S3 client prints when it starts and ends."""
    results = place(free_port(), user="a:b@")
    command = [sys.executable, "-m", "fedscale.cli", *SWEEP.split(), "--results", results]
    assert_refused(subprocess.run(command, capture_output=True, text=True, timeout=120), "connect")


@pytest.mark.slow
def test_unresponsive_server_times_out(sweep, monkeypatch):
    monkeypatch.setattr(files, "ATTEMPTS", 1)
    with silent_port() as port:
        keys = {"AWS_ACCESS_KEY_ID": "a", "AWS_SECRET_ACCESS_KEY": "b"}
        assert_refused(sweep(place(port), keys), "Timeout")


def test_unreachable_checkpoint_is_not_treated_as_missing(root, monkeypatch):
    """Otherwise a brief outage would make a run discard its results and restart."""
    monkeypatch.setattr(files, "ATTEMPTS", 1)
    with pytest.raises(StoreError, match=r"_attempts/run: .*connect"):
        checkpoint.read(files.join(place(free_port()), "s"), "run")
