"""A sweep trains on however many GPUs arrive, or says early what it lacks."""

import io
import json
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
import torch
import yaml
from rich.console import Console

import fedscale as fs
from fedscale.cluster import capacity
from fedscale.data.catalogue import CATALOGUE, Split
from fedscale.engine import devices
from fedscale.local import ondemand
from fedscale.store import activity
from fedscale.sweep import shipped
from fedscale.sweep.execution import admission
from fedscale.sweep.planning.plan import Plan
from tests.support.fake_gpu import simulated_gpu

HEAD, NODE = capacity.Machine(0), capacity.Machine(4, 1)
A10G_BYTES = 23.6e9


@pytest.fixture
def admit(monkeypatch, tmp_path):
    """Admit the paper's ε sweep to the cluster of cluster.yaml, and return its GPU share."""
    cluster = yaml.safe_load((Path(fs.__file__).parents[1] / "cluster.yaml").read_text())
    (tmp_path / "ray_bootstrap_config.yaml").write_text(json.dumps(cluster))
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr("ray.util.placement_group", Mock())
    monkeypatch.setattr("ray.util.remove_placement_group", Mock())

    def run(granted, workers, output):
        """`granted` has the number of GPU nodes in each half second."""
        counts = list(granted)
        monkeypatch.setattr(capacity, "live_nodes", lambda: [HEAD, *counts[0] * [NODE]])
        monkeypatch.setattr(capacity, "time", Mock(monotonic=float, sleep=lambda _: counts.pop(0)))
        sweep = shipped.load(shipped.find("dfrost_eps"))
        options = {"seeds": (0,), "dry_run": True, "shared_path": True, "workers": workers}
        plan = Plan.make(sweep, replace(sweep._request("paper"), **options))
        console = Console(file=output, soft_wrap=True)
        return admission.admit(plan._replace(address="127.0.0.1:6379"), None, console)

    return run


@pytest.mark.parametrize("granted", [1, 3, 8])
def test_the_default_trains_on_any_number_of_gpus_with_the_same_share(admit, granted):
    output = io.StringIO()
    assert admit([0, granted], 1, output) == 1
    assert "warning" not in output.getvalue() and "still waiting" not in output.getvalue()
    assert capacity.count_fitting_workers([HEAD, *granted * [NODE]], 1, 1) == granted


def test_a_run_that_needs_several_nodes_says_what_would_start(admit, monkeypatch):
    states = []
    monkeypatch.setattr(activity, "report", lambda *state: states.append(state))
    output = io.StringIO()
    admit([0, 3, 3, 4], 4, output)
    warning, first, partial, _ = output.getvalue().splitlines()
    assert "needs 4 nodes at once" in warning and "with --workers 1, every started node" in warning
    assert "a run needs 4 workers at once, each with 1 CPUs and 1 GPU" in first
    assert "with --workers 3 or gpus_per_worker=0.5, a run would start now" in partial
    assert states == [("waiting", first), ("waiting", partial)]


def test_no_option_is_suggested_that_lacks_cpus_or_memory():
    node = capacity.Machine(4, 1, memory=10e9)
    assert "gpus_per_worker=0.25" in capacity.describe_shortage([node], 1, 1, 4)
    assert "gpus_per_worker" not in capacity.describe_shortage([node], 2, 1, 4)
    assert "gpus_per_worker" not in capacity.describe_shortage([node], 1, 1, 4, int(3e9))


@pytest.mark.parametrize("gpu_bytes, stays_on_gpu", [(A10G_BYTES, True), (15.6e9, False)])
def test_one_worker_keeps_the_papers_inputs_on_a_card_with_24_gb(
    monkeypatch, gpu_bytes, stays_on_gpu
):
    count = sum(domain.train_size for domain in CATALOGUE["five"])
    split = Split((np.zeros((count, 1), np.uint8),), np.zeros(count, int), np.zeros(count, int))
    monkeypatch.setattr(ondemand, "_fill_cache", lambda inputs, like: like)
    monkeypatch.setattr(ondemand.machine, "total_memory", lambda: 16e9)

    def tokens(samples):  # ViT-B/32's, in bfloat16
        return torch.zeros(len(samples), 50, 768, dtype=torch.bfloat16, device="cuda")

    with simulated_gpu(memory=int(gpu_bytes)):
        spare_bytes = devices.spare_bytes("cuda")
        inputs = ondemand.load_inputs(split, np.arange(count), tokens, 1, Mock(), spare_bytes)
    assert isinstance(inputs, torch.Tensor) == stays_on_gpu


def test_only_the_training_inputs_get_the_spare_memory(monkeypatch):
    spare_by_size = {}

    def load(split, rows, prepare, share, warn, spare_bytes):
        spare_by_size[len(split)] = spare_bytes
        return ondemand.load_inputs(split, rows, prepare)

    monkeypatch.setattr("fedscale.engine.context.load_inputs", load)
    data = {"data.name": "fashion", "data.train_size": 40, "data.test_size": 20, "data.clients": 2}
    data |= {"data.partition": "iid", "backbone.name": "linear", "graph.name": "complete"}
    with simulated_gpu(memory=int(A10G_BYTES)):
        fs.run(fs.preset("dpsgd", rounds=1, workers=0, **data))
    assert spare_by_size == {40: pytest.approx(9.6e9), 20: 0}
