"""A private sweep on a table resumes exactly after a kill, and stores no key or secret."""

import os
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import fedscale as fs
from fedscale.cli.main import cli
from fedscale.core import privacy_key
from fedscale.sweep.options import run_command
from tests.support.inline_tune import inline_tune
from tests.support.tiny_run import untimed

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

TOKEN = "made-up-7f3a9c1e55"
SOURCE = """
import os
import time

import fedscale as fs


class Waits(fs.Algorithm):
    api_token: str = ""

    def aggregate(self, server, updates):
        assert self.api_token.startswith("made-up-")
        print("logging in with", self.api_token)
        if server.round == 3 and os.path.exists("wait"):
            os.remove("wait")
            time.sleep(300)
        return super().aggregate(server, updates)
"""
COMMAND = (
    f"sweep waits.py:Waits algorithm.api_token={TOKEN} data.name=patients.csv data.partition=iid "
    "data.clients=4 backbone.name=linear regime.participation=0.5 rounds=4 eval_every=1 "
    "privacy.name=dp_sgd privacy.epsilon=2 --seeds 0 --workers 2 --address local --name main"
).split()


def holders(folder, secrets):
    """Return the files that contain a secret, as bytes or in the hexadecimal form of a pickle."""
    forms = [form for secret in secrets for form in (secret, secret.hex().encode())]
    found = []
    for path in filter(Path.is_file, Path(folder).rglob("*")):
        content = path.read_bytes()
        if path.suffix == ".parquet":
            content += pd.read_parquet(path).to_csv().encode()
        if any(form in content for form in forms):
            found.append(path)
    return found


@pytest.fixture
def scratch():
    """Return a folder for Ray's and Ray Tune's files, whose path is short enough for sockets."""
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        yield folder


def test_a_killed_sweep_with_two_workers_resumes_exactly(cache, scratch, tmp_path, monkeypatch):
    monkeypatch.delenv(privacy_key.VARIABLE)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    features = np.random.default_rng(0).normal(size=(120, 3))
    table = pd.DataFrame(features, columns=[*"abc"]).assign(label=features.argmax(1))
    table.to_csv("patients.csv", index=False)
    Path("waits.py").write_text(SOURCE)
    Path("wait").touch()

    command = [sys.executable, "-m", "fedscale.cli", *COMMAND]
    with open("output", "w") as output:
        process = subprocess.Popen(
            command,
            stdout=output,
            stderr=output,
            env=os.environ | {"TMPDIR": scratch},
            start_new_session=True,
        )
    try:
        while Path("wait").exists():
            assert process.poll() is None, Path("output").read_text()
            time.sleep(0.2)
    finally:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()
    before = fs.load("results/main")
    assert before["round"].tolist() == [1, 2]

    with inline_tune(table=False):
        assert run_command(cli, COMMAND) == 0
        assert run_command(cli, [*COMMAND, "--results", "undisturbed"]) == 0
    assert fs.load("results/main")["train_seconds"][:2].equals(before["train_seconds"])
    folders = "results/main", "undisturbed/main"
    for name in ("rounds", "clients"):
        resumed, expected = (untimed(fs.load(folder, name)) for folder in folders)
        pd.testing.assert_frame_equal(resumed, expected, check_exact=True)
    run_id = before["run_id"][0]
    resumed, expected = (fs.load_run(each, run_id, algorithm="waits.py:Waits") for each in folders)
    np.testing.assert_array_equal(resumed.payload["head.weight"], expected.payload["head.weight"])

    fs.save_model(resumed, "results/model.safetensors")
    key = privacy_key.load()
    seed = privacy_key.derive_seed(key, run_id)
    seed_forms = [seed.to_bytes(32, "big"), seed.to_bytes(32, "little"), str(int(seed)).encode()]
    secrets = [key, *seed_forms, TOKEN.encode()]
    assert holders(tmp_path, secrets) == [privacy_key.key_file()]
    assert list(Path(scratch).rglob("experiment_state*"))
    # The killed process has left what the method itself printed.
    assert all(path.name.startswith("fedscale-output-") for path in holders(scratch, secrets))
