"""ε, λ, μ, τ_a and τ_r act as in the papers' equations, from the configuration to the weights.

Each test uses values other than the defaults, and checks that its reference depends on them.
"""

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from scipy.special import softmax
from sklearn.linear_model import Ridge

from fedscale.engine import blocks
from fedscale.models.pretrained import registry, weights
from tests.engine.test_orchestrator import train_locally
from tests.support import reference, tabular
from tests.support.tiny_run import config, execute, finish, orchestrator

pytestmark = pytest.mark.usefixtures("small_transformers")


def assert_matches_only(actual, expected, others, tolerance=1e-6):
    np.testing.assert_allclose(actual, expected, rtol=0, atol=tolerance)
    for other in others:
        assert np.abs(other - expected).max() > 10 * tolerance


def test_epsilon_and_lambda_of_dfrost_match_equations_6_to_9():
    solver = {"epsilon": 0.3, "lam": 0.05, "sigma2": 2.0, "steps": 2}
    run = orchestrator(config(rounds=1, **{f"merge.{key}": solver[key] for key in solver}))
    before, step = run.payload(), next(run.steps)
    execute(run, step)
    trained = train_locally(run, step, before)["prompts"]

    def merged(starts=before["prompts"], **changes):
        prompts = []
        for row, start in zip(np.asarray(step.weights), starts, strict=True):
            received = np.concatenate(trained[row != 0])
            prompts.append(reference.ot_merge(received, start, **solver | changes)[0])
        return np.array(prompts)

    others = merged(epsilon=0.15), merged(lam=0.025), merged(starts=trained)
    assert_matches_only(run.payload()["prompts"], merged(), others)


def samples(split, indices):
    return np.concatenate(split.images)[indices if split.rows is None else split.rows[indices]]


def features(network, images, prompts):
    pixels = torch.tensor(images).permute(0, 3, 1, 2) / 127.5 - 1
    tokens = network.embed(pixels)
    tokens = torch.cat([tokens, prompts.expand(len(tokens), -1, -1)], 1)
    return network.norm(network.blocks(tokens))[:, 0]


def tune_prompts(network, initial, images, labels, mu):
    """Take three full-batch steps on FedOPAL's loss (6)."""
    names = "prompts", "head.weight", "head.bias"
    prompts, weight, bias = (torch.tensor(initial[name][0]).requires_grad_() for name in names)
    anchor = prompts.detach().clone()
    optimizer = torch.optim.SGD([{"params": prompts, "lr": 10}, {"params": [weight, bias]}], 0.1)
    for _ in range(3):
        logits = F.linear(features(network, images, prompts), weight, bias)
        loss = F.cross_entropy(logits, torch.tensor(labels))
        optimizer.zero_grad()
        (loss + mu / 2 * (prompts - anchor).square().sum()).backward()
        optimizer.step()
    return prompts.detach()


def test_mu_and_lambda_of_fedopal_match_equations_6_to_9():
    settings = {"local.mu": 0.04, "head.lam": 5.0, "data.clients": 4, "data.name": "scenes"}
    settings |= {"local.epochs": 3, "local.batch_size": 40, "local.lr": 0.1, "local.prompt_lr": 10}
    settings |= {"data.train_size": 10, "data.partition": "iid"}
    run = config("fedopal", rounds=1, optimizer="sgd", **settings)
    session = tabular.start(run)
    initial = session.payload()
    context = session.pool.workers[0].context
    network = weights.build_random(registry.find(f"{registry.BUNDLED_PREFIX}skills"))
    train = context.problem.dataset.train
    clients = [(samples(train, rows), train.labels[rows]) for rows in context.partition]

    def tuned(mu):
        return torch.stack([tune_prompts(network, initial, *client, mu) for client in clients])

    prompts = tuned(0.04)
    pairs = zip(clients, prompts, strict=True)
    pooled = torch.cat([features(network, images, own) for (images, _), own in pairs])
    targets = np.eye(initial["head.bias"].shape[1])[
        np.concatenate([labels for _, labels in clients])
    ]

    def head(lam):
        return Ridge(lam, fit_intercept=False).fit(pooled.double().numpy(), targets).coef_

    final = finish(session).payload()
    solved = run.head.eval_parameters(context.view(context.ids, blocks.tensors(final, "cpu")))
    assert_matches_only(final["prompts"][0], prompts.mean(0).numpy(), [tuned(0.02).mean(0).numpy()])
    assert_matches_only(solved["head.weight"][0], head(5.0), [head(2.5)], tolerance=1e-5)


def test_tau_a_and_tau_r_of_ssdfl_match_equations_11_and_18():
    settings = {"regime.tau_a": 4, "regime.tau_r": 2, "optimizer.name": "sgd", "local.epochs": 1}
    settings |= {"graph.name": "ring", "regime.clustering": "paper"}
    run = tabular.config("ssdfl", 8, rounds=2, **settings)
    session = tabular.start(run)
    initial = session.payload()
    context = session.pool.workers[0].context
    train = context.problem.dataset.train
    final = finish(session).payload()

    graph = run.graph.network(run).copy()
    across = reference.metropolis(graph)
    cluster = session.client_stats["cluster"]
    assert 1 < len(set(cluster)) < len(graph)
    graph.remove_edges_from([(u, v) for u, v in graph.edges if cluster[u] != cluster[v]])
    within = reference.metropolis(graph)

    def parameters(payload):
        return np.concatenate([payload["head.weight"], payload["head.bias"][..., None]], 2)

    def gradient(theta, rows):
        x = np.column_stack([samples(train, rows), np.ones(len(rows))])
        errors = softmax(x @ theta.T, 1) - np.eye(tabular.CLASSES)[train.labels[rows]]
        return errors.T @ x / len(rows)

    def cycles(tau_a, tau_r):
        theta = parameters(initial)
        for _ in range(2):
            for _ in range(tau_a):
                gradients = np.array([*map(gradient, theta, context.partition)])
                theta = np.tensordot(within, theta, 1) - 0.1 * gradients
            for _ in range(tau_r):
                theta = np.tensordot(across, theta, 1)
        return theta

    assert_matches_only(parameters(final), cycles(4, 2), [cycles(3, 2), cycles(4, 1)])
