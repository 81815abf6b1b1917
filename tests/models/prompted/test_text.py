"""PromptFL, FedOTP and FedPrompt, beside plain loops written from their equations."""

import numpy as np
import pytest
import torch
from scipy.optimize import minimize

from fedscale.config import ConfigError
from fedscale.models.base import Nano
from fedscale.models.prompted import tower
from fedscale.models.prompted.fast import FastPrompted
from fedscale.models.prompted.learner import PromptLearner
from fedscale.models.prompted.text import Aligned, Text
from fedscale.payload import Payload
from tests.engine.test_methods import config, finish, run

WIDTH, CLASSES, TOKENS = 192, 5, 3


def learner(part):
    module, spec = Nano(weights="random").module(), Nano().spec
    kind = tower.AlignedLearner if isinstance(part, Aligned) else tower.TextLearner
    made = tower.Tower(WIDTH, CLASSES, 0, torch.device("cpu"))
    return kind(part, module, spec, made, torch.float32)


def images(count, seed=0):
    return np.random.default_rng(seed).integers(0, 255, (count, 32, 32, 3), dtype=np.uint8)


def norm(x):
    x = x - x.mean()
    return x / (x.square().mean() + 1e-5).sqrt()


def class_vector(made, prompt, k):
    """One class, its sequence token by token, head by head."""
    w = {name: value.double() for name, value in made.layers.items()}
    sequence = [*prompt, made.names[k].double()]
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
    """The plan (V, 2) of FedOTP by a general solver."""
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
    found = minimize(
        value, start, bounds=[(1e-9, 1)] * len(start), constraints=limits, options=options
    )
    assert found.success
    return found.x.reshape(cosines.shape)


def test_plans_are_the_best_ones():
    cosines = np.random.default_rng(0).uniform(-0.3, 0.3, (3, 6, 2))
    for gamma in (0.5, 0.8, 1.0):
        found = tower.transport(torch.tensor(cosines).permute(2, 1, 0), gamma, 0.1).permute(2, 1, 0)
        for each, plan in zip(cosines, found.numpy(), strict=True):
            np.testing.assert_allclose(plan, best_plan(each, gamma, 0.1), atol=1e-3)


@pytest.mark.parametrize("part", [Text(count=TOKENS), Aligned(count=TOKENS)], ids=lambda p: p.key)
def test_gradients_are_those_of_plain_loops(part):
    made, counts = learner(part), [2, 1]
    shape = {"count": TOKENS, "patch": 8, "num_classes": CLASSES, "init": "per_client", "seed": 1}
    payload = made.initial([0, 1], **shape)
    x, y = made.inputs(images(3)), torch.tensor([0, 4, 2])
    grads, losses = made.gradients(payload, x, y, counts)
    plain = {name: value.double().requires_grad_() for name, value in payload.items()}
    total, place = [], 0
    for client, count in enumerate(counts):
        w = [
            [class_vector(made.tower, p[client], k) for k in range(CLASSES)] for p in plain.values()
        ]
        loss = 0
        for _ in range(count):
            h = [row / row.norm() for row in x[place].double()]
            logits = []
            for k in range(CLASSES):
                s = torch.stack([torch.stack([each[k] @ row for each in w]) for row in h])
                alike = s[0, 0]
                if isinstance(part, Aligned):
                    plan = tower.transport(s.detach().T[..., None], 0.8, 0.1)[..., 0].T
                    alike = (plan * s).sum()
                logits.append(alike / part.tau)
            loss = loss + torch.logsumexp(torch.stack(logits), 0) - logits[y[place]]
            place += 1
        total.append(loss / count)
    right = torch.autograd.grad(sum(total), list(plain.values()))
    torch.testing.assert_close(losses.double(), torch.stack(total).detach(), rtol=1e-4, atol=1e-4)
    for name, g in zip(plain, right, strict=True):
        torch.testing.assert_close(grads[name].double(), g, rtol=1e-3, atol=1e-4)


def test_text_prompts_are_the_weights_of_a_linear_head():
    """FedOPAL's remark: with frozen features they move the class vectors and nothing else."""
    made = learner(Text(count=TOKENS))
    payload = made.initial([0], count=TOKENS, patch=8, num_classes=CLASSES, seed=0)
    frozen = FastPrompted(Nano(weights="random").module(), Nano().spec)
    head = Payload(
        {
            "prompts": torch.zeros(1, 0, WIDTH),
            "head.weight": made.vectors(payload)[:, 0] / made.part.tau,
            "head.bias": torch.zeros(1, CLASSES),
        }
    )
    linear = PromptLearner(frozen, normalise=True)
    found = linear.logits(head, linear.inputs(images(20)))
    right = made.logits(payload, made.inputs(images(20)))
    torch.testing.assert_close(found, right, rtol=1e-3, atol=1e-3)


@pytest.mark.parametrize(
    ("method", "own"), [("fedotp", "own.prompts"), ("fedprompt", "head.weight")]
)
def test_prompts_alone_travel(method, own):
    found = finish(run(config(method)))
    payload, c = found.payload(), found.config
    row = found.tables["rounds"][-1]
    one = 4 * c.prompts.count * WIDTH
    assert row["bytes_sent"] == row["bytes_prompts"] == c.data.clients * one
    assert (payload["prompts"] == payload["prompts"][:1]).all()
    assert not np.allclose(payload[own][0], payload[own][1])


@pytest.mark.parametrize(
    ("keys", "told"),
    [
        ({"prompts.count": 0}, "prompts.count=0: must be at least 1 when prompts.name=text"),
        ({"head.name": "ridge"}, "head.name=ridge: prompts.name=text makes the classifier"),
        ({"head.normalise": True}, "head.normalise=True: prompts.name=text makes the classifier"),
        ({"merge.head": "local"}, "merge.head=local: must be mixed when prompts.name=text"),
        ({"merge.name": "pfpt"}, "prompts.name=text: must be all when merge.name=pfpt"),
    ],
)
def test_what_text_prompts_have_no_use_for_is_refused(keys, told):
    with pytest.raises(ConfigError, match=told):
        config("promptfl", **keys)
