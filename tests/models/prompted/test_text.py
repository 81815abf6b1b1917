"""PromptFL, FedOTP and FedPrompt, compared with plain loops written from their equations."""

import weakref

import numpy as np
import pytest
import torch
from scipy.optimize import minimize

from fedscale.config import ConfigError
from fedscale.core.payload import Payload
from fedscale.models.base import Nano
from fedscale.models.prompted import tower
from fedscale.models.prompted.fast import FastPrompted
from fedscale.models.prompted.learner import PromptLearner
from fedscale.models.prompted.text import Aligned, Text
from tests.engine.test_methods import config, finish, run

WIDTH, CLASSES, TOKENS = 192, 5, 3


def learner(part):
    module, spec = Nano(weights="random").module(), Nano().spec
    kind = tower.AlignedLearner if isinstance(part, Aligned) else tower.TextLearner
    encoder = tower.Tower(WIDTH, CLASSES, 0, torch.device("cpu"))
    return kind(part, module, spec, encoder, torch.float32)


def images(count, seed=0):
    return np.random.default_rng(seed).integers(0, 255, (count, 32, 32, 3), dtype=np.uint8)


def norm(x):
    x = x - x.mean()
    return x / (x.square().mean() + 1e-5).sqrt()


def class_vector(encoder, prompt, k):
    """Compute the embedding of class k with explicit loops over tokens and heads."""
    w = {name: value.double() for name, value in encoder.layers.items()}
    sequence = [*prompt, encoder.names[k].double()]
    read, last = [], norm(sequence[-1])
    for head in range(3):
        part = slice(64 * head, 64 * head + 64)
        q = (last @ w["q"])[part]
        scores = torch.stack([q @ (norm(x) @ w["k"])[part] / 8 for x in sequence])
        share = torch.exp(scores) / torch.exp(scores).sum()
        read.append(sum(a * (norm(x) @ w["v"])[part] for a, x in zip(share, sequence, strict=True)))
    x = sequence[-1] + torch.cat(read) @ w["out"]
    x = norm(x + torch.nn.functional.gelu(norm(x) @ w["up"]) @ w["down"])
    return x / x.norm()


def best_plan(cosines, gamma, epsilon):
    """Solve FedOTP's transport problem (V, 2) with a general-purpose optimizer."""
    patches, cost = len(cosines), 1 - cosines

    def value(t):
        t = t.reshape(cosines.shape)
        return (t * cost).sum() + epsilon * (t * (np.log(t) - 1)).sum()

    limits = [
        {"type": "ineq", "fun": lambda t: 1 / patches - t.reshape(cosines.shape).sum(1)},
        {"type": "eq", "fun": lambda t: t.reshape(cosines.shape).sum(0) - gamma / 2},
    ]
    start = np.full(cosines.size, gamma / cosines.size)
    options = {"ftol": 1e-12, "maxiter": 500}
    result = minimize(
        value, start, bounds=[(1e-9, 1)] * len(start), constraints=limits, options=options
    )
    assert result.success
    return result.x.reshape(cosines.shape)


def test_transport_plans_are_optimal():
    cosines = np.random.default_rng(0).uniform(-0.3, 0.3, (3, 6, 2))
    for gamma in (0.5, 0.8, 1.0):
        result = tower.transport(torch.tensor(cosines).permute(2, 1, 0), gamma, 0.1).permute(
            2, 1, 0
        )
        for each, plan in zip(cosines, result.numpy(), strict=True):
            np.testing.assert_allclose(plan, best_plan(each, gamma, 0.1), atol=1e-3)


@pytest.mark.slow_except("text")
@pytest.mark.parametrize("part", [Text(count=TOKENS), Aligned(count=TOKENS)], ids=lambda p: p.key)
def test_gradients_match_plain_loops(part):
    text_learner, counts = learner(part), [2, 1]
    shape = {"count": TOKENS, "patch": 8, "num_classes": CLASSES, "init": "per_client", "seed": 1}
    payload = text_learner.initial([0, 1], **shape)
    x, y = text_learner.inputs(images(3)), torch.tensor([0, 4, 2])
    grads, losses = text_learner.gradients(payload, x, y, counts)
    plain = {name: value.double().requires_grad_() for name, value in payload.items()}
    total, sample = [], 0
    for client, count in enumerate(counts):
        w = [
            [class_vector(text_learner.tower, p[client], k) for k in range(CLASSES)]
            for p in plain.values()
        ]
        loss = 0
        for _ in range(count):
            h = [row / row.norm() for row in x[sample].double()]
            logits = []
            for k in range(CLASSES):
                s = torch.stack([torch.stack([each[k] @ row for each in w]) for row in h])
                similarity = s[0, 0]
                if isinstance(part, Aligned):
                    plan = tower.transport(s.detach().T[..., None], 0.8, 0.1)[..., 0].T
                    similarity = (plan * s).sum()
                logits.append(similarity / part.tau)
            loss = loss + torch.logsumexp(torch.stack(logits), 0) - logits[y[sample]]
            sample += 1
        total.append(loss / count)
    expected = torch.autograd.grad(sum(total), list(plain.values()))
    torch.testing.assert_close(losses.double(), torch.stack(total).detach(), rtol=1e-4, atol=1e-4)
    for name, g in zip(plain, expected, strict=True):
        torch.testing.assert_close(grads[name].double(), g, rtol=1e-3, atol=1e-4)


def test_text_prompts_are_the_weights_of_a_linear_head():
    """As FedOPAL notes, text prompts on frozen features only change the class embeddings."""
    text_learner = learner(Text(count=TOKENS))
    payload = text_learner.initial([0], count=TOKENS, patch=8, num_classes=CLASSES, seed=0)
    frozen = FastPrompted(Nano(weights="random").module(), Nano().spec)
    head = Payload(
        {
            "prompts": torch.zeros(1, 0, WIDTH),
            "head.weight": text_learner.vectors(payload)[:, 0] / text_learner.part.tau,
            "head.bias": torch.zeros(1, CLASSES),
        }
    )
    linear = PromptLearner(frozen, normalise=True)
    result = linear.logits(head, linear.inputs(images(20)))
    expected = text_learner.logits(payload, text_learner.inputs(images(20)))
    torch.testing.assert_close(result, expected, rtol=1e-3, atol=1e-3)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "private"), [("fedotp", "own.prompts"), ("fedprompt", "head.weight")]
)
def test_only_global_prompts_are_communicated(method, private):
    result = finish(run(config(method)))
    payload, c = result.payload(), result.config
    row = result.tables["rounds"][-1]
    one = 4 * c.prompts.count * WIDTH
    assert row["bytes_sent"] == row["bytes_prompts"] == c.data.clients * one
    assert (payload["prompts"] == payload["prompts"][:1]).all()
    assert not np.allclose(payload[private][0], payload[private][1])


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"prompts.count": 0}, "prompts.count=0: prompts.name=text trains only"),
        ({"head.name": "ridge"}, "head.name=ridge: prompts.name=text derives the classifier"),
        ({"head.normalise": True}, "head.normalise=True: prompts.name=text derives the classifier"),
        ({"merge.head": "local"}, "merge.head=local: prompts.name=text has no separate"),
        ({"merge.name": "pfpt"}, "; set prompts.name=all"),
    ],
)
def test_incompatible_settings_are_rejected(keys, message):
    with pytest.raises(ConfigError, match=message):
        config("promptfl", **keys)


def test_encoding_does_not_keep_the_patch_tokens_of_earlier_batches(monkeypatch):
    monkeypatch.setattr(tower, "CHUNK", 2)
    text_learner, storages, alive = learner(Text(count=TOKENS)), [], []

    def record(module, args, tokens):
        alive.append(sum(storage() is not None for storage in storages))
        storages.append(weakref.ref(tokens.untyped_storage()))

    text_learner.module.norm.register_forward_hook(record)
    assert text_learner.inputs(images(6)).shape == (6, 1, WIDTH)
    assert alive == [0, 0, 0]
