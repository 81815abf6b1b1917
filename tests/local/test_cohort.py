import numpy as np
import pytest
import torch
import torch.nn.functional as F
from timm.models.vision_transformer import VisionTransformer

from fedscale.core import seeds
from fedscale.core.payload import Payload
from fedscale.engine import devices
from fedscale.local import cohort
from fedscale.local.base import Train
from fedscale.local.batching import BatchSchedule, client_streams
from fedscale.local.optimizers import SGD, Adam
from fedscale.models.base import Nano
from fedscale.models.prompted.fast import FastPrompted
from fedscale.models.prompted.learner import PromptLearner

SPEC = Nano().spec
SIZES = [9, 0, 14, 4, 7, 1]
CLASSES, WIDTH, COUNT, BATCH = 5, 24, 3, 4
LOCAL = Train(lr=2e-2, prompt_lr=6e-2, decay=0.5, epochs=2, batch_size=BATCH)
ADAM, MOMENTUM = Adam(), SGD(momentum=0.9)


@pytest.fixture(scope="module")
def module():
    torch.manual_seed(0)
    vit = VisionTransformer(
        img_size=32, patch_size=8, embed_dim=WIDTH, depth=3, num_heads=3, num_classes=0
    )
    for p in vit.parameters():
        p.data += 0.1 * torch.randn_like(p)
    return vit.eval().requires_grad_(False)


@pytest.fixture(scope="module", params=["float32", "bfloat16"])
def any_model(request, module):
    return FastPrompted(module, SPEC, precision=request.param)


@pytest.fixture(scope="module")
def model(module):
    return FastPrompted(module, SPEC)


def payload(clients=6, seed=1):
    """A payload that differs between clients, with heads away from zero."""
    rng = torch.Generator().manual_seed(seed)
    return {
        "prompts": torch.randn(clients, COUNT, WIDTH, generator=rng),
        "head.weight": 0.3 * torch.randn(clients, CLASSES, WIDTH, generator=rng),
        "head.bias": 0.3 * torch.randn(clients, CLASSES, generator=rng),
    }


def data(model, sizes=SIZES):
    total = sum(sizes)
    rng = np.random.default_rng(2)
    images = rng.integers(0, 256, (total, 32, 32, 3), dtype=np.uint8)
    labels = torch.from_numpy(rng.integers(0, CLASSES, total))
    rows = np.split(rng.permutation(total), np.cumsum(sizes)[:-1])
    return cohort.CohortData(model.tokens(images), labels, rows)


def train(model, start, samples, rule=ADAM, clients=None, active=None, local=LOCAL, **options):
    clients = range(10, 10 + len(samples.rows)) if clients is None else clients
    active = np.ones(len(clients), dtype=bool) if active is None else active
    return cohort.train(
        PromptLearner(model),
        start,
        samples,
        local,
        rule,
        seed=3,
        round=2,
        clients=clients,
        active=active,
        **options,
    )


def only(samples, clients):
    return cohort.CohortData(samples.inputs, samples.labels, [samples.rows[c] for c in clients])


def pick(start, clients):
    return {name: value[list(clients)] for name, value in start.items()}


def plain_loss(module, tokens, labels, weights):
    """Loss of one client's batch through timm's own blocks."""
    prompts = weights["prompts"].expand(len(tokens), -1, -1)
    x = module.norm(module.blocks(torch.cat([tokens[:, :1], prompts, tokens[:, 1:]], 1)))
    return F.cross_entropy(F.linear(x[:, 0], weights["head.weight"], weights["head.bias"]), labels)


def relative_error(a, b):
    return float((a - b).norm() / b.norm())


def test_gradients_match_a_plain_loop(model, module):
    samples, start = data(model), payload()
    clients = [c for c, size in enumerate(SIZES) if size]
    flat = torch.from_numpy(np.concatenate([samples.rows[c] for c in clients]))
    counts = [SIZES[c] for c in clients]
    tokens, labels = samples.inputs[flat], samples.labels[flat]
    actual, losses = PromptLearner(model).gradients(pick(start, clients), tokens, labels, counts)
    parts = zip(tokens.split(counts), labels.split(counts), strict=True)
    for i, (x, y) in enumerate(parts):
        weights = {k: v[clients[i]].clone().requires_grad_() for k, v in start.items()}
        loss = plain_loss(module, x, y, weights)
        assert float(losses[i]) == pytest.approx(float(loss.detach()), rel=1e-5)
        for k, expected in zip(
            weights, torch.autograd.grad(loss, list(weights.values())), strict=True
        ):
            assert relative_error(actual[k][i], expected) < 1e-5


@pytest.mark.slow_except("momentum")
@pytest.mark.parametrize("rule", [ADAM, MOMENTUM], ids=["adam", "momentum"])
def test_training_matches_a_plain_loop_per_client(model, module, rule):
    # With seed 1 a gradient is as small as Adam's ε, so its step depends on rounding.
    samples, start = data(model), payload(seed=2)
    before = {k: v.clone() for k, v in start.items()}
    fit = train(model, start, samples, rule)
    assert all(torch.equal(start[k], before[k]) for k in start)
    for c, rows in enumerate(samples.rows):
        weights = {k: v[c].clone().requires_grad_() for k, v in start.items()}
        groups = [  # In round 2, both learning rates have decayed once.
            {"params": [weights["prompts"]], "lr": LOCAL.prompt_lr * LOCAL.decay},
            {
                "params": [weights["head.weight"], weights["head.bias"]],
                "lr": LOCAL.lr * LOCAL.decay,
            },
        ]
        if rule is ADAM:
            optimizer = torch.optim.Adam(groups)
        else:
            optimizer = torch.optim.SGD(groups, momentum=rule.momentum)
        rng, losses = seeds.stream(3, "batches", 2, 10 + c), []
        for _ in range(LOCAL.epochs):
            order = torch.from_numpy(rows[rng.permutation(len(rows))])
            for batch in order.split(BATCH) if len(order) else ():
                optimizer.zero_grad()
                loss = plain_loss(module, samples.inputs[batch], samples.labels[batch], weights)
                loss.backward()
                optimizer.step()
                losses.append(float(loss.detach()))
        assert int(fit.steps[c]) == len(losses)
        if not losses:
            assert torch.isnan(fit.loss[c])
            continue
        assert float(fit.loss[c]) == pytest.approx(np.mean(losses), rel=1e-4)
        for k, expected in weights.items():
            moved = expected.detach() - start[k][c]
            assert relative_error(fit.params[k][c] - start[k][c], moved) < 1e-3


@pytest.mark.slow
def test_results_do_not_depend_on_the_cohort(any_model):
    """The tolerance allows for kernels whose rounding depends on the number of rows."""
    samples, start = data(any_model), payload()
    together = train(any_model, start, samples, MOMENTUM)
    tolerance = 1e-5 if any_model.precision == "float32" else 1e-2
    for clients in ([0], [5], [2, 3], [4, 0, 5]):
        numbers = [10 + c for c in clients]
        selected, subset = pick(start, clients), only(samples, clients)
        alone = train(any_model, selected, subset, MOMENTUM, clients=numbers)
        for k in start:
            assert (
                relative_error(
                    alone.params[k] - selected[k], together.params[k][clients] - selected[k]
                )
                < tolerance
            )
        torch.testing.assert_close(alone.loss, together.loss[clients], rtol=tolerance, atol=0)


@pytest.mark.slow_except("3")
@pytest.mark.parametrize("chunk", [1, 3, 4, 9, 10**6])
def test_gradients_do_not_depend_on_the_pass_size(model, chunk):
    samples, start = data(model), payload()
    clients = [c for c, size in enumerate(SIZES) if size]
    flat = torch.from_numpy(np.concatenate([samples.rows[c] for c in clients]))
    args = (samples.inputs[flat], samples.labels[flat], [SIZES[c] for c in clients])
    whole, losses = PromptLearner(model).gradients(pick(start, clients), *args)
    actual, other = PromptLearner(model).gradients(pick(start, clients), *args, chunk=chunk)
    torch.testing.assert_close(other, losses, rtol=1e-6, atol=0)
    for k in whole:
        assert relative_error(actual[k], whole[k]) < 2e-6


@pytest.mark.slow_except("float32")
def test_projected_tokens_give_the_same_result(any_model):
    samples, start = data(any_model), payload()
    wide = cohort.CohortData(any_model.project(samples.inputs), samples.labels, samples.rows)
    a, b = (train(any_model, start, each).params for each in (samples, wide))
    for k in start:
        torch.testing.assert_close(a[k], b[k], rtol=1e-6, atol=1e-6)


def test_each_epoch_uses_every_sample_once():
    rows = np.arange(100, 111)
    options = {"batch_size": 4, "seed": 0, "round": 1, "client": 7}
    batches = cohort.batches(rows, epochs=3, **options)
    assert [len(c) for c in batches] == [4, 4, 3] * 3
    epochs = [np.concatenate(batches[i : i + 3]) for i in (0, 3, 6)]
    for epoch in epochs:
        assert sorted(epoch) == list(rows)
    assert len({tuple(epoch) for epoch in epochs}) == 3
    # Fewer epochs are a prefix; a different key gives a different order.
    short = cohort.batches(rows, epochs=1, **options)
    assert all(np.array_equal(a, b) for a, b in zip(short, batches, strict=False))
    for change in ({"round": 2}, {"client": 8}, {"seed": 1}):
        other = cohort.batches(rows, epochs=1, **{**options, **change})
        assert not np.array_equal(np.concatenate(other), epochs[0])


@pytest.mark.parametrize("seed", [0, 7, 2**32, 2**128 - 1, 2**128, 2**200])
@pytest.mark.parametrize("clients", [[], range(3), np.array([2**32 - 1, 999_999, 0])], ids=len)
def test_client_streams_match_numpy_seeding(seed, clients):
    for purpose, round in (("batches", 0), ("dropout", 10**6)):
        for client, rng in zip(clients, client_streams(seed, purpose, round, clients), strict=True):
            key = seeds.PURPOSES.index(purpose), round, int(client)
            expected = np.random.default_rng(np.random.SeedSequence(seed, spawn_key=key))
            assert rng.bit_generator.state == expected.bit_generator.state


@pytest.mark.parametrize("limit", [0, 1, 5])
@pytest.mark.parametrize("size", [1, 4, 100])
@pytest.mark.parametrize("tile_size", [1, 2, 6])
def test_schedule_matches_per_client_batches(size, limit, tile_size):
    rows = np.split(np.arange(sum(SIZES), dtype=np.int32)[::-1], np.cumsum(SIZES)[:-1])
    active, local = np.arange(6) != 3, Train(batch_size=size, epochs=3, steps=limit)
    schedule = BatchSchedule(rows, active, local, client_streams(1, "batches", 2, range(6)))
    actual = [[] for _ in rows]
    for tile, batches in schedule.tiles(tile_size, torch.device("cpu")):
        for batch in batches:
            assert batch.first_client == tile.start
            assert batch.device_rows.tolist() == batch.rows.tolist()
            for position, indices in zip(tile, batch.device_rows.split(batch.counts), strict=False):
                actual[schedule.order[position]].append(indices.tolist())
    options = {"batch_size": size, "limit": limit, "seed": 1, "round": 2}
    for c in range(6):
        expected = cohort.batches(rows[c], epochs=3 * active[c], client=c, **options)
        assert actual[c] == [batch.tolist() for batch in expected]


def test_steps_use_the_seeded_batches(model, monkeypatch):
    """Each step uses the samples from `batches`, with clients sorted by their step count."""
    samples, start, seen = data(model), payload(), []
    plain = PromptLearner.gradients

    def spy(learner, params, tokens, labels, counts, **options):
        seen.append((tokens, labels, list(counts)))
        return plain(learner, params, tokens, labels, counts, **options)

    monkeypatch.setattr(PromptLearner, "gradients", spy)
    train(model, start, samples)
    assert [counts for _, _, counts in seen] == [
        [4, 4, 4, 4, 1],
        [4, 4, 3, 4, 1],
        [4, 1, 4],
        [2, 4, 3],
        [4, 4],
        [4, 1],
        [4],
        [2],
    ]
    longest = cohort.batches(
        samples.rows[2], batch_size=BATCH, epochs=2, seed=3, round=2, client=12
    )
    for (tokens, labels, counts), batch in zip(seen, longest, strict=True):
        assert torch.equal(tokens[: counts[0]], samples.inputs[torch.from_numpy(batch)])
        assert torch.equal(labels[: counts[0]], samples.labels[torch.from_numpy(batch)])


def test_idle_and_empty_clients_keep_their_state(model):
    samples, start = data(model), payload()
    active = np.array([True, True, False, True, False, True])
    fit = train(model, start, samples, active=active)
    for c, size in enumerate(SIZES):
        moved = active[c] and size > 0
        assert bool(fit.steps[c] > 0) == moved
        assert bool(torch.isnan(fit.loss[c])) == (not moved)
        assert torch.equal(fit.params["prompts"][c], start["prompts"][c]) == (not moved)
        assert torch.equal(fit.params["head.bias"][c], start["head.bias"][c]) == (not moved)
    assert not any(diverged(fit))
    none = train(model, start, samples, active=np.zeros(6, dtype=bool))
    assert all(torch.equal(none.params[k], start[k]) for k in start)
    assert none.steps.tolist() == [0] * 6


def diverged(fit):
    return ((fit.steps > 0) & ~fit.loss.isfinite()).tolist()


@pytest.mark.slow
def test_a_diverged_client_does_not_affect_others(any_model):
    samples, start = data(any_model), payload()
    expected = train(any_model, start, samples).params
    broken = {k: v.clone() for k, v in start.items()}
    broken["prompts"][2, 0, 0] = torch.nan
    fit = train(any_model, broken, samples)
    assert diverged(fit) == [c == 2 for c in range(6)]
    assert torch.isnan(fit.params["prompts"][2]).any()
    others = [c for c in range(6) if c != 2]
    for k in start:
        torch.testing.assert_close(fit.params[k][others], expected[k][others], rtol=1e-6, atol=1e-6)


def test_a_huge_learning_rate_gives_a_non_finite_loss(model):
    local = Train(lr=1e30, epochs=2, batch_size=BATCH)
    actual = diverged(train(model, payload(), data(model), MOMENTUM, local=local))
    assert actual[0] and actual[2]


def test_prompt_lr_zero_falls_back_to_lr(model):
    samples, start = data(model), payload()
    rates = (Train(lr=1e-2, prompt_lr=r, epochs=2, batch_size=BATCH) for r in (0.0, 1e-2))
    a, b = (train(model, start, samples, local=local).params for local in rates)
    assert all(torch.equal(a[k], b[k]) for k in a)
    assert not torch.equal(a["prompts"], train(model, start, samples).params["prompts"])


def test_optimizer_state_resets_unless_given(model):
    samples, start = data(model), payload()
    first, again = (train(model, start, samples, MOMENTUM) for _ in range(2))
    assert all(torch.equal(first.params[k], again.params[k]) for k in start)
    on = train(model, start, samples, MOMENTUM, memory=first.moments)
    assert not torch.equal(on.params["prompts"], first.params["prompts"])
    assert on.moments["steps"].tolist() == (2 * first.steps).tolist()


def test_correction_arguments_are_aligned_with_clients(model):
    """With plain SGD, `Fit.slope` equals the mean of the corrected gradients."""
    samples, start, seen = data(model), payload(), []

    def correct(grads, params, weights):
        seen.append({k: (weights[k] == start[k][order[: len(weights[k])]]).all() for k in weights})
        return {k: weights[k] for k in grads}

    order = np.argsort([-2 * -(-size // BATCH) for size in SIZES], kind="stable")
    fit = train(model, start, samples, SGD(), correct=correct, aligned={"weights": Payload(start)})
    assert len(seen) == 8 and all(all(each.values()) for each in seen)
    for k, value in fit.mean_gradient.items():
        selected = fit.steps > 0
        torch.testing.assert_close(value[selected], start[k][selected], rtol=1e-3, atol=1e-3)


@pytest.mark.slow_except("bfloat16-None")
@pytest.mark.parametrize("chunk", [None, 1, 5])
def test_evaluation_matches_a_plain_loop(any_model, module, chunk):
    samples, weights = data(any_model), payload()
    tokens, labels = samples.inputs, samples.labels
    for x in (tokens, any_model.project(tokens)):
        expected, loss = PromptLearner(any_model).evaluate(weights, x, labels, chunk=chunk)
        for c in range(len(SIZES)):
            with torch.no_grad():
                h = any_model.features(tokens, weights["prompts"][c : c + 1], [len(tokens)])
                logits = F.linear(h, weights["head.weight"][c], weights["head.bias"][c])
            assert torch.equal(expected[c], logits.argmax(1) == labels)
            assert float(loss[c]) == pytest.approx(float(F.cross_entropy(logits, labels)), rel=1e-5)
            if any_model.precision == "float32":
                with torch.no_grad():
                    plain = plain_loss(
                        module, tokens, labels, {k: v[c] for k, v in weights.items()}
                    )
                assert float(loss[c]) == pytest.approx(float(plain), rel=1e-5)


def test_evaluation_of_a_diverged_client():
    torch.manual_seed(0)
    vit = VisionTransformer(
        img_size=32, patch_size=8, embed_dim=WIDTH, depth=1, num_heads=3, num_classes=0
    )
    model = FastPrompted(vit, SPEC)
    weights = payload(2)
    weights["prompts"][0] = torch.inf
    samples = data(model)
    _, loss = PromptLearner(model).evaluate(weights, samples.inputs, samples.labels)
    assert not torch.isfinite(loss[0])
    assert torch.isfinite(loss[1])


def test_initial_payload(model):
    sizes = {"count": 2, "patch": 4, "num_classes": 3}
    shared = PromptLearner(model).initial(range(4), **sizes, seed=5)
    bound = (6 / (3 * 16 + WIDTH)) ** 0.5
    assert shared["prompts"].shape == (4, 2, WIDTH)
    assert shared["head.weight"].shape == (4, 3, WIDTH)
    assert shared["head.bias"].shape == (4, 3)
    assert all(value.dtype == torch.float32 for value in shared.values())
    assert 0.8 * bound < float(shared["prompts"].abs().max()) <= bound
    assert not shared["head.weight"].any()
    assert (shared["prompts"] == shared["prompts"][0]).all()
    weights = PromptLearner(model).initial(range(4), **sizes, init="per_client", seed=5)["prompts"]
    assert len({tuple(p.flatten().tolist()) for p in weights}) == 4
    block = PromptLearner(model).initial([2, 3], **sizes, init="per_client", seed=5)["prompts"]
    assert torch.equal(block, weights[2:])
    other = PromptLearner(model).initial(range(4), **sizes, seed=6)["prompts"]
    assert not torch.equal(other, shared["prompts"])


def test_allocator_is_unchanged_without_glibc(monkeypatch):
    assert isinstance(devices.keep_freed_memory(), bool)
    monkeypatch.setattr(devices.platform, "libc_ver", lambda: ("", ""))
    assert devices.keep_freed_memory() is False
