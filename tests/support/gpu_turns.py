"""Make the simulated GPUs of a cluster train in lockstep, to show that none idles while runs wait.

A GPU may train its n-th run only when all other GPUs have begun their n-th, or when no run is left
to begin. A sweep that leaves a GPU idle while a run waits therefore never ends, however fast or
slow the machines are.
"""

import json
import os
import time
from collections import defaultdict

MEMORY = 5 * 10**9
"""The GPU's memory shrinks with the model, so that it holds one run, as at the paper's scale."""


def expect(folder, gpus, runs):
    """Begin the lockstep. Until then, runs are neither held nor logged."""
    folder.mkdir()
    (folder / "log").touch()
    (folder / "expected.new").write_text(json.dumps({"gpus": gpus, "runs": runs}))
    (folder / "expected.new").rename(folder / "expected")


def events(folder):
    """Return the logged events in their order. A run is "begun", and then "active" repeatedly."""
    *lines, _unfinished = (folder / "log").read_text().split("\n")
    return [json.loads(line) for line in lines]


def runs_by_gpu(folder):
    runs = defaultdict(set)
    for event in events(folder):
        runs[event["gpu"]].add(event["run"])
    return runs


def longest_pause(folder):
    """Return the longest time in seconds between the last call of a run and its GPU's next run."""
    last_call, pauses = {}, [0.0]
    for event in events(folder):
        if event["kind"] == "begun" and event["gpu"] in last_call:
            pauses.append(event["time"] - last_call[event["gpu"]])
        last_call[event["gpu"]] = event["time"]
    return max(pauses)


def install(worker_class, folder):
    """Log the runs of this process's workers, and hold each run until its turn has come."""
    from fedscale.engine import client_actors

    setup, dispatch, gpu = worker_class.setup, client_actors._dispatch, os.environ["ADDRESS"]
    current_run = None

    def log(kind):
        event = {"gpu": gpu, "run": current_run, "kind": kind, "time": time.time()}
        with (folder / "log").open("a") as file:
            file.write(json.dumps(event) + "\n")

    def set_up_in_turn(worker, run, *args):
        nonlocal current_run
        if (folder / "expected").exists() and worker.device == "cuda":
            current_run = run.run_id
            log("begun")
            while not may_train(folder, gpu):
                time.sleep(0.2)
        return setup(worker, run, *args)

    def dispatch_and_log(*args):
        result = dispatch(*args)
        if current_run:
            log("active")
        return result

    worker_class.setup = set_up_in_turn
    client_actors._dispatch = dispatch_and_log


def may_train(folder, gpu):
    expected = json.loads((folder / "expected").read_text())
    begun = runs_by_gpu(folder)
    num_level_gpus = sum(len(runs) >= len(begun[gpu]) for runs in begun.values())
    num_begun_runs = len(set().union(*begun.values()))
    return num_level_gpus >= expected["gpus"] or num_begun_runs >= expected["runs"]
