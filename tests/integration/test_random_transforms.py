"""A sweep on a dataset with random transforms resumes exactly, and agrees across workers."""

import os
import runpy
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import pandas as pd
import pytest

import fedscale as fs
from tests.support.augmented import write_folder
from tests.support.inline_tune import inline_tune
from tests.support.tiny_run import untimed

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

PROJECT = """
import random

import numpy as np
from torchvision import datasets, transforms


def add_noise(x):
    return x + 0.1 * random.random() * np.random.randn()


class Photos(datasets.ImageFolder):
    def __init__(self):
        steps = [transforms.RandAugment(), transforms.ToTensor(), add_noise]
        super().__init__("photos", transforms.Compose(steps))
"""
SCRIPT = """
import os
import sys
import time

import project
from torchvision import transforms

import fedscale as fs


class Waits(fs.Algorithm):
    def aggregate(self, server, updates):
        if server.round == 3 and os.path.exists("wait"):
            os.remove("wait")
            time.sleep(300)
        return super().aggregate(server, updates)


keys = {"data.clients": 4, "data.partition": "iid", "backbone.name": "linear", "rounds": 4}
keys |= {"regime.participation": 1, "eval_every": 1, "data": project.Photos()}
keys |= {"augment": transforms.RandomVerticalFlip()}
sweep = fs.Sweep(Waits(), overrides=keys, seeds=1, name="main")
sweep.run(workers=int(sys.argv[1]), results=sys.argv[2], address="local")
"""


def start(workers, results, scratch):
    with open("output", "w") as output:
        return subprocess.Popen(
            [sys.executable, "script.py", str(workers), results],
            stdout=output,
            stderr=output,
            env=os.environ | {"TMPDIR": scratch},
            start_new_session=True,
        )


def run_in_this_process(workers, results):
    with inline_tune(table=False), pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "argv", ["script.py", str(workers), results])
        patch.syspath_prepend(Path.cwd())
        runpy.run_path("script.py", run_name="__main__")
    del sys.modules["project"]


def test_a_killed_sweep_resumes_exactly_and_two_workers_agree(cache):
    write_folder(Path("photos"), 60, side=12)
    Path("project.py").write_text(PROJECT)
    Path("script.py").write_text(SCRIPT)
    Path("wait").touch()
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as scratch:
        process = start(2, "resumed", scratch)
        try:
            while Path("wait").exists():
                assert process.poll() is None, Path("output").read_text()
                time.sleep(0.2)
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()
    before = fs.load("resumed/main")
    assert before["round"].tolist() == [1, 2]
    for workers, results in ((2, "resumed"), (2, "whole"), (1, "one")):
        run_in_this_process(workers, results)

    resumed, whole, one = (fs.load(f"{name}/main") for name in ("resumed", "whole", "one"))
    assert resumed["train_seconds"][:2].equals(before["train_seconds"])
    assert whole["round"].tolist() == [1, 2, 3, 4]
    pd.testing.assert_frame_equal(untimed(resumed), untimed(whole), check_exact=True)
    assert one["run_id"].equals(whole["run_id"])
    assert one["loss"].tolist() == pytest.approx(whole["loss"].tolist(), abs=1e-5)
