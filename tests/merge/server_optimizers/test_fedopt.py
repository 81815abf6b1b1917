"""Server optimizers against a plain PyTorch loop written from the papers' equations."""

import numpy as np
import pytest
import torch
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import fedscale as fs
from fedscale.regimes.base import sample_clients
from tests.support.tabular import CLASSES, FEATURES, assert_close, config, dataset, start
from tests.support.tiny_run import finish, same


def flat(payload):
    return torch.tensor(np.append(payload["head.weight"][0], payload["head.bias"][0]))


def client_update(x, inputs, labels, mu):
    model = torch.nn.Linear(FEATURES, CLASSES)
    vector_to_parameters(x.clone(), model.parameters())
    sgd = torch.optim.SGD(model.parameters(), 0.1)
    for _ in range(2):
        sgd.zero_grad()
        proximal = mu / 2 * (parameters_to_vector(model.parameters()) - x).square().sum()
        (torch.nn.functional.cross_entropy(model(inputs), labels) + proximal).backward()
        sgd.step()
    return parameters_to_vector(model.parameters()).detach() - x


@pytest.mark.parametrize("mu", [0, 0.5])
@pytest.mark.parametrize("method", ["fedavgm", "fedadam", "fedyogi", "fedadagrad"])
def test_matches_a_plain_loop(method, mu):
    keys = {"server.lr": 0.05, "server.momentum": 0.7, "regime.clients_per_round": 3, "rounds": 6}
    run = start(config(method, **keys, **({"local.name": "fedprox", "local.mu": mu} if mu else {})))
    inputs, labels = map(torch.tensor, dataset(120)[0])
    x, m, v = flat(run.payload()), 0, 1e-6
    for round in range(1, 7):
        cohort = [run.parts[c] for c in np.flatnonzero(sample_clients(run.config, 0.25, round))]
        delta = sum(len(rows) * client_update(x, inputs[rows], labels[rows], mu) for rows in cohort)
        delta /= sum(map(len, cohort))
        if method == "fedavgm":
            m = 0.7 * m + delta
            x = x + 0.05 * m
            continue
        m = 0.7 * m + 0.3 * delta
        v = {
            "fedadagrad": v + delta**2,
            "fedadam": 0.99 * v + 0.01 * delta**2,
            "fedyogi": v - 0.01 * delta**2 * torch.sign(v - delta**2),
        }[method]
        x = x + 0.05 * m / (v.sqrt() + 1e-3)
    torch.testing.assert_close(flat(finish(run).payload()), x, atol=5e-6, rtol=0)


@pytest.mark.slow_except("fedavg")
@pytest.mark.parametrize("method", ["fedavg", "scaffold", "feddyn", "ditto"])
def test_sgd_with_unit_learning_rate_changes_nothing(method):
    with_server = fs.run(config(method, **{"server.name": "sgd"}))
    assert_close(with_server.payload, fs.run(config(method)).payload)


def test_the_server_step_can_follow_the_clients_schedule():
    class Cosine(fs.ServerOptimizer):
        def init(self, params):
            return 0 * params

        def update(self, params, delta, state, round):
            momentum = 0.9 * state + delta
            return params + [1, 0.75, 0.25][round - 1] * momentum, momentum

    keys = {"rounds": 3, "local.lr_schedule": "cosine"}
    scheduled = fs.run(config("fedavgm", **keys, **{"server.follow_schedule": True}))
    expected = fs.run(config(server=Cosine(), **keys))
    torch.testing.assert_close(flat(scheduled.payload), flat(expected.payload))


def test_state_is_stored_once_and_resumes(tmp_path):
    run = config("fedyogi")
    start(run, tmp_path).advance()
    resumed = finish(start(run, tmp_path, resume=True))
    assert same(resumed.payload(), fs.run(run).payload)
    assert not resumed.pool.workers[0].state.private


def test_personal_heads_are_not_optimized():
    payload = fs.run(config("fedadam", **{"backbone.name": "mlp", "merge.head": "local"})).payload
    assert not payload["kept.server.m.head.weight"].any()
    assert payload["kept.server.m.body.1.weight"].any()


def test_custom_optimizer_from_a_file(tmp_path):
    (tmp_path / "half.py").write_text(
        "import fedscale as fs\n"
        "class Half(fs.ServerOptimizer):\n"
        "    def update(self, params, delta, state, round):\n"
        "        return params + 0.5 * delta, state\n"
    )
    custom = fs.run(config(**{"server.name": f"{tmp_path}/half.py:Half"}))
    assert same(custom.payload, fs.run(config(**{"server.lr": 0.5})).payload)


@pytest.mark.parametrize("method", ["local", "afl", "pfpt", "dpsgd"])
def test_runs_without_a_global_model_are_rejected(method):
    with pytest.raises(fs.ConfigError, match=r"server\.name=adam"):
        fs.preset(method, **{"server.name": "adam"})
