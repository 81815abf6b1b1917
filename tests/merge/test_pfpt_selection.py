"""PFPT's prompt selection, against a plain training loop for one client at a time."""

from collections import Counter

import numpy as np
import pytest
import torch
import torch.nn.functional as F

import fedscale as fs
from fedscale.core.payload import PROMPT_COUNTS, Payload
from fedscale.local.cohort import batches
from fedscale.merge import pfpt
from tests.algorithms.examples import Plain
from tests.support import tiny_run

pytestmark = pytest.mark.usefixtures("small_transformers")

CLIENTS, COUNT = 4, 2
KEYS = tiny_run.KEYS | {
    "rounds": 2,
    "eval_every": 100,
    "data.clients": CLIENTS,
    "prompts.pool": 11,
    "prompts.count": COUNT,
    "local.steps": 2,
    "local.decay": 1,
    "merge.loops": 1,
}


def start(**overrides):
    return tiny_run.orchestrator(tiny_run.config("pfpt_pp", KEYS, **overrides))


def clients_of(session):
    return session.pool.workers[0].context.view(np.arange(CLIENTS), Payload(), uses_data=True)


def batch_loss(backbone, pool, weight, bias, x, y):
    """Return the loss of one batch, and the prompts that most of its images select."""
    cosine = F.cosine_similarity(x[:, -1, None], pool[None], dim=2)
    votes = Counter(i for row in cosine for i in row.argsort(descending=True)[:COUNT].tolist())
    chosen = sorted(votes, key=lambda i: (-votes[i], i))[:COUNT]
    features = backbone.features(x[:, :-1], pool[None, chosen], [len(x)])
    loss = F.cross_entropy(F.linear(features, weight, bias), y)
    return loss - 0.01 * cosine[:, chosen].sum() / len(x), chosen


@pytest.fixture
def aggregated(monkeypatch):
    """Record the clients' prompt sets and the result of every aggregation."""
    calls, merge = [], pfpt.merge

    def record(sets, **keys):
        calls.append((torch.stack(sets), merge(sets, **keys)))
        return calls[-1][1]

    monkeypatch.setattr(pfpt, "merge", record)
    return calls


@pytest.mark.slow
@pytest.mark.parametrize("limit", [100, 11])
def test_the_server_aggregates_every_version_of_the_selected_prompts(limit, aggregated):
    settings = {"merge.limit": limit, "optimizer.name": "sgd", "local.lr": 0.03}
    session, discarded = start(**settings), 0
    for round in (1, 2):
        state = {name: torch.tensor(value[0]) for name, value in session.payload().items()}
        pool = state["prompts"][: state[PROMPT_COUNTS]]
        session = tiny_run.finish(start(**settings, rounds=round))
        me, used, versions = clients_of(session), set(), []
        for client, rows in enumerate(me.data.rows):
            params = [pool, state["head.weight"], state["head.bias"]]
            params = [each.clone().requires_grad_() for each in params]
            optimizer = torch.optim.SGD(params, lr=0.03)
            keys = {"batch_size": 4, "epochs": 1, "seed": 0, "limit": 2}
            for batch in batches(rows, round=round, client=client, **keys):
                x, y = me.data.inputs[batch], me.data.labels[batch].long()
                loss, chosen = batch_loss(me.model.model, *params, x, y)
                optimizer.zero_grad()
                loss.backward()
                optimizer.step()
                used.update(chosen)
            versions.append(params[0].detach())
        moved = {i: sum(float((each[i] - pool[i]).norm()) for each in versions) for i in used}
        kept = sorted(sorted(used, key=moved.get, reverse=True)[: limit // CLIENTS])
        assert len(used) < len(pool) or round > 1
        discarded += len(used) - len(kept)
        sets, merged = aggregated[-1]
        torch.testing.assert_close(sets, torch.stack(versions)[:, kept], rtol=0, atol=1e-5)
        after = session.payload()
        assert (after[PROMPT_COUNTS] == len(merged)).all() and len(merged) <= limit
        assert (after["prompts"][:, : len(merged)] == merged.numpy()).all()
    assert bool(discarded) == (limit == 11)


def test_a_batch_votes_as_a_whole_and_never_for_padding():
    me = clients_of(tiny_run.finish(start(rounds=1)))
    learner, x, y = me.model, me.data.inputs[np.arange(10)], me.data.labels[:10].long()
    payload = Payload(
        {
            # Zero padding is more similar to each query than these prompts are.
            "prompts": torch.randn(2, 6, learner.width) * 0.3 - x[:, -1].mean(0),
            "head.weight": torch.randn(2, int(y.max()) + 1, learner.width),
            "head.bias": torch.zeros(2, int(y.max()) + 1),
            PROMPT_COUNTS: torch.tensor([6, 4]),
        }
    )
    payload["prompts"][1, 4:] = 0
    grads, _ = learner.gradients(payload, x, y, [5, 5], chunk=2)
    logits = learner.outputs(payload, x.unflatten(0, (2, 5)), training=True).logits
    for client, size in enumerate([6, 4]):
        rows, own = slice(5 * client, 5 * client + 5), payload.at(client)
        pool = own["prompts"].clone().requires_grad_()
        head = own["head.weight"], own["head.bias"]
        loss, chosen = batch_loss(learner.model, pool[:size], *head, x[rows], y[rows])
        torch.testing.assert_close(grads["prompts"][client], torch.autograd.grad(loss, pool)[0])
        features = learner.model.features(x[rows, :-1], pool[None, chosen], [5])
        torch.testing.assert_close(logits[client], F.linear(features, *head), atol=1e-4, rtol=0)
    alone = torch.cat([learner.logits(payload, image[None]) for image in x[:3]], 1)
    torch.testing.assert_close(learner.logits(payload, x)[:, :3], alone, atol=1e-4, rtol=0)


def test_an_algorithm_selects_the_same_prompts(aggregated):
    keys = {"rounds": 1, "optimizer.name": "sgd", "regime.participation": 0.5}
    tiny_run.finish(start(**keys))
    tiny_run.finish(start(**keys, algorithm=Plain()))
    torch.testing.assert_close(aggregated[1][0], aggregated[0][0], rtol=0, atol=1e-5)


def test_the_pool_size_does_not_change_the_selection_rule():
    assert fs.preset("pfpt_pp", **{"prompts.pool": 12}).prompts.key == "batch_pool"


def test_a_pool_that_nobody_trained_is_kept():
    pool = torch.randn(5, 3)
    assert pfpt._trained_rows(pool, pool.expand(2, 5, 3), 2, 10).tolist() == [0, 1, 2, 3, 4]


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"regime.name": "gossip"}, "one pool that a server shares"),
        ({"optimizer.name": "adamw"}, "set optimizer.weight_decay=0"),
        ({"merge.limit": 19}, "at least prompts.pool=20"),
    ],
)
def test_settings_that_break_the_selection_are_refused(keys, message):
    with pytest.raises(fs.ConfigError, match=message):
        fs.preset("pfpt_pp", **keys)


@pytest.mark.parametrize(
    ("method", "scale", "keys", "warns"),
    [
        ("pfpt", "offline", {}, True),
        ("pfpt_dec", "offline", {}, True),
        ("pfpt", "pretrained", {"backbone.name": "skills"}, True),
        ("pfpt", "offline", {"local.prompt_lr": 0.003}, False),
        ("pfpt", "paper", {}, False),
        ("pfpt_pp", "offline", {}, False),
    ],
)
def test_presets_that_nearly_freeze_the_prompts_say_so(method, scale, keys, warns):
    run = fs.preset(method, scale, keys)
    assert ["pfpt_pp" in text for text in run.merge._warnings(run, None)] == [True] * warns
