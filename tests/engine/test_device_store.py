"""State that stays on the simulated GPU: what is copied, and that its place changes no result."""

import numpy as np
import pandas as pd
import pytest
import torch

import fedscale as fs
from fedscale.algorithms.runtime import values
from fedscale.engine import devices
from fedscale.engine.rounds import aggregation
from tests.support import gpu_rounds, tabular
from tests.support.fake_gpu import simulated_gpu
from tests.support.tiny_run import finish, same, untimed


@pytest.mark.slow_except("scaffold")
@pytest.mark.parametrize("case", gpu_rounds.CASES)
def test_a_round_rarely_waits_and_copies_no_state(case):
    usage = gpu_rounds.second_round(case)
    assert usage.waits.total() <= 10, usage.waits
    assert usage.models_to_gpu <= 1.5
    assert usage.models_to_host <= 0.1


class Momentum(fs.Algorithm):
    """Each client keeps tensors in `client.state`, and edits them in place."""

    def client_update(self, client, message):
        client.train(client.model)
        weights = client.model.state_dict()
        averages = client.state.setdefault("average", {k: v * 0 for k, v in weights.items()})
        for name, average in averages.items():
            average.lerp_(weights[name], 0.5)
        return {"model": averages}


class Extrapolating(fs.Algorithm):
    """The messages, the updates and the server's state all have tensors, which hooks edit."""

    def broadcast(self, server, client_id):
        server.state.setdefault("calls", torch.zeros(1, device=server.device)).add_(1)
        return {"model": server.model.state_dict(), "step": server.state.get("step", {})}

    def client_update(self, client, message):
        client.train(client.model)
        weights = client.model.state_dict()
        for name, step in message["step"].items():
            weights[name] += step.mul_(0.5)
        return {"model": weights, "change": {k: weights[k] - message["model"][k] for k in weights}}

    def aggregate(self, server, updates):
        super().aggregate(server, updates)
        server.state["step"] = {
            name: sum(u["change"][name].mul_(u.weight) for u in updates) / server.state["calls"]
            for name in updates[0]["change"]
        }


RING = {"graph.name": "ring", "graph.resample": False}
SAMPLED = {"regime.participation": 0.5}
RUNS = {
    "scaffold": ("scaffold", SAMPLED),
    "ditto": ("ditto", SAMPLED),
    "fedadam": ("fedadam", SAMPLED),
    "error feedback": ("fedavg", SAMPLED | {"compression.name": "topk"}),
    "client.state": ("fedavg", SAMPLED | {"algorithm": Momentum()}),
    "server.state": ("fedadam", SAMPLED | {"algorithm": Extrapolating()}),
    "nodes' server.state": ("dpsgd", RING | {"algorithm": Extrapolating()}),
    "several exchanges": ("mime", SAMPLED),
    "gossip": ("dpsgd", RING | {"optimizer.name": "adam", "optimizer.carry": True}),
    "qg_dsgdm": ("qg_dsgdm", RING | {"regime.mix_after": "batch", "local.steps": 2}),
}

TWO_WORKERS = [(name, 2) for name in ("scaffold", "nodes' server.state")]


def configured(name, workers):
    method, settings = RUNS[name]
    return tabular.config(method, clients=6, workers=workers, **settings)


def outcome(run):
    return dict(run.payload()), untimed(pd.DataFrame([run.last()]))


def assert_identical(actual, expected):
    assert same(actual[0], expected[0])
    assert actual[1].equals(expected[1])


@pytest.mark.slow_except("scaffold-1")
@pytest.mark.parametrize(("name", "workers"), [*((name, 1) for name in RUNS), *TWO_WORKERS])
def test_state_that_does_not_fit_gives_the_same_result(name, workers, monkeypatch):
    def run_with(budget):
        monkeypatch.setattr(devices, "state_budget", lambda device: budget)
        with simulated_gpu() as gpu:
            run = finish(tabular.start(configured(name, workers), device="cuda"))
            return outcome(run), gpu.bytes_to_gpu

    expected, fewest_bytes = run_with(2**30)
    # A model has 84 bytes, so the second budget holds some of the tensors and not others.
    for budget in (0, 300):
        actual, copied_bytes = run_with(budget)
        assert_identical(actual, expected)
        assert budget or copied_bytes > fewest_bytes
    on_cpu = finish(tabular.start(configured(name, workers))).payload()
    for entry, value in expected[0].items():
        if value.dtype.kind == "f":  # The other entries are encoded values.
            np.testing.assert_allclose(value, on_cpu[entry], atol=1e-5, err_msg=entry)


@pytest.mark.slow_except("scaffold-2")
@pytest.mark.parametrize("workers", [1, 2])
@pytest.mark.parametrize("name", RUNS)
def test_a_killed_run_resumes_exactly(name, workers, tmp_path):
    config = configured(name, workers)
    with simulated_gpu():
        expected = outcome(finish(tabular.start(config, tmp_path / "whole", device="cuda")))
        tabular.start(config, tmp_path / "killed", device="cuda").advance()
        resumed = tabular.start(config, tmp_path / "killed", resume=True, device="cuda")
        assert resumed.committed == 2
        assert_identical(outcome(finish(resumed)), expected)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["server.state", "several exchanges"])
def test_held_values_are_freed(name):
    with simulated_gpu():
        run = tabular.start(configured(name, 1), device="cuda")
        before = set(values._referenced)
        finish(run)
        assert len(set(values._referenced) - before) == 1  # the server's latest state


class Distilling(fs.Algorithm):
    """The loss uses a layer from the message, which is rightly not trained."""

    def broadcast(self, server, client_id):
        teacher = torch.nn.Linear(server.num_classes, server.num_classes).to(server.device)
        return {"model": server.model.state_dict(), "teacher": teacher.state_dict()}

    def client_update(self, client, message):
        teacher = torch.nn.Linear(client.num_classes, client.num_classes).to(client.device)
        teacher.load_state_dict(message["teacher"])
        client.train(client.model, lambda model, x, y: client.loss(teacher(model(x)), y))
        return {"model": client.model.state_dict()}


@pytest.mark.slow
def test_a_teacher_on_the_gpu_is_not_taken_for_new_parameters():
    with simulated_gpu():
        config = tabular.config("fedavg", clients=3, algorithm=Distilling())
        run = finish(tabular.start(config, device="cuda"))
    assert not any("never trained" in warning for warning in run.warnings)


def test_gossip_is_mixed_without_tf32(monkeypatch):
    combine, launches = aggregation._combine, []

    def counted(*args):
        products, rounded = gpu.operators["mm"], gpu.tf32_operators.total()
        models = combine(*args)
        launches.append((gpu.operators["mm"] - products, gpu.tf32_operators.total() - rounded))
        return models

    monkeypatch.setattr(aggregation, "_combine", counted)
    config = tabular.config("dpsgd", clients=6, precision="tf32", **RING)
    with simulated_gpu() as gpu:
        finish(tabular.start(config, device="cuda"))
    assert gpu.tf32_operators["bmm"]  # Training does use it.
    assert launches == [(2, 0)] * config.rounds  # one product for the weight, and one for the bias
