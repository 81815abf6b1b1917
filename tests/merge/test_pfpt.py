import itertools

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch.distributions import Bernoulli, Independent, Normal

from fedscale.merge import pfpt

KEYS = {"loops": 5, "limit": 100, "seed": 0, "round": 1}
NETWORKS = {"seed": 0, "round": 1, "client": 0}


def random_prompts(sizes, d=6, seed=0, scale=1.0):
    """Return one float32 prompt set per size."""
    rng = np.random.default_rng(seed)
    return [torch.from_numpy(rng.normal(0, scale, (n, d)).astype(np.float32)) for n in sizes]


def padded(sets, fill=0.0, more=0):
    counts = torch.tensor([len(part) for part in sets])
    prompts = torch.full((len(sets), int(counts.max()) + more, sets[0].shape[1]), fill)
    for row, part in zip(prompts, sets, strict=True):
        row[: len(part)] = part
    return prompts, counts


def complete_support(m):
    return torch.ones(m, m, dtype=torch.bool)


def sigmoid_network(x, layers):
    first, bias, last, last_bias = layers
    return torch.sigmoid(torch.relu(x @ first.T + bias) @ last.T + last_bias)


def dense_scores(part, candidates, scale, use, c):
    """Compute PFPT's assignment scores with `torch.distributions`."""
    normal = Independent(Normal(candidates, sigmoid_network(candidates, scale)), 1)
    count = Bernoulli(sigmoid_network(candidates, use)[:, 0])
    return normal.log_prob(part[:, None]) + count.log_prob(c)


def dense_assign(actual):
    """Return the best one-to-one assignment for a score matrix, by brute force."""
    every = itertools.permutations(range(actual.shape[1]), len(actual))
    return max(every, key=lambda chosen: actual[np.arange(len(chosen)), chosen].sum())


def dense_merge(sets, loops):
    """Aggregate with a reference PFPT: brute-force assignment and explicit Adam steps."""
    parts = [part.double() for part in sets]
    phi = torch.cat(parts).requires_grad_()
    scale, use = pfpt.initial_networks(phi.shape[1], **NETWORKS)
    weights = [phi, *scale, *use]
    m, v = [[torch.zeros_like(w) for w in weights] for _ in range(2)]

    def scores(part, chosen):
        c = torch.zeros(len(phi), dtype=torch.float64)
        c[list(chosen)] = 1
        return dense_scores(part, phi, scale, use, c)

    columns = [dense_assign(scores(part, ()).detach().numpy()) for part in parts]
    turns = [place for _ in range(loops) for place in range(len(parts))]
    for step, place in enumerate(turns, 1):
        actual = scores(parts[place], columns[place])
        total = actual[torch.arange(len(actual)), list(columns[place])].sum()
        gradients = torch.autograd.grad(-total, weights)
        with torch.no_grad():
            for w, g, a, b in zip(weights, gradients, m, v, strict=True):
                a.mul_(0.9).add_(0.1 * g)
                b.mul_(0.999).add_(0.001 * g * g)
                w -= 1e-3 * (a / (1 - 0.9**step)) / ((b / (1 - 0.999**step)).sqrt() + 1e-8)
        columns[place] = dense_assign(actual.detach().numpy())
    return phi.detach()[sorted(set(itertools.chain(*columns)))]


@pytest.mark.parametrize("offset", [0.0, 1e4])
def test_log_densities_are_gaussian(offset):
    w, phi = (part.double() + offset for part in random_prompts([5, 7]))
    s = torch.rand(7, 6, generator=torch.manual_seed(0)).double() + 0.01
    oracle = Independent(Normal(phi, s), 1).log_prob(w[:, None])
    torch.testing.assert_close(pfpt.log_densities(w, phi, s.log()), oracle, rtol=1e-9, atol=1e-7)


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("scale", [0.05, 1.0])
def test_assignment_is_optimal(seed, scale):
    """With and without counts; near prompts compete for candidates, far ones keep their own."""
    parts = [part.double() for part in random_prompts([2, 3, 1], seed=seed, scale=scale)]
    candidates = torch.cat(parts)
    networks = pfpt.initial_networks(6, seed=seed, round=1, client=0)
    for before in (None, (4, 1), (0, 5, 2)):
        c = torch.zeros(6, dtype=torch.float64)
        c[list(before or ())] = 1
        columns = None if before is None else torch.tensor(before)
        for part in parts:
            reference = dense_scores(part, candidates, *networks, c).detach()
            actual = pfpt.scores(part, candidates, columns, *networks).detach()
            torch.testing.assert_close(actual, reference)
            assert pfpt.assign(actual).tolist() == list(dense_assign(reference.numpy()))


def test_counts_decide_between_equally_likely_candidates():
    """Log b where c = 1, log(1 − b) where c = 0: at b > 1/2 a client stays, at b < 1/2 it moves."""
    part = torch.zeros(1, 3, dtype=torch.float64)
    candidates = torch.zeros(2, 3, dtype=torch.float64)
    scale, use = pfpt.initial_networks(3, **NETWORKS)
    for bias, expected in [(10.0, 1), (-10.0, 0)]:
        fixed = (*use[:3], torch.full((1,), bias, dtype=torch.float64))
        actual = pfpt.scores(part, candidates, torch.tensor([1]), scale, fixed).detach()
        assert pfpt.assign(actual).item() == expected


@pytest.mark.slow_except("0.02-13-0", "0.1-31-0")
@pytest.mark.parametrize("loops", [0, 1, 3])
@pytest.mark.parametrize(("scale", "seed"), [(0.02, 13), (0.02, 14), (0.1, 31), (1.0, 0)])
def test_aggregation_matches_the_reference(loops, scale, seed):
    sets = random_prompts([2, 1, 3], d=2, seed=seed, scale=scale)
    actual = pfpt.merge(sets, loops=loops, **NETWORKS)
    torch.testing.assert_close(actual.double(), dense_merge(sets, loops), rtol=0, atol=1e-6)


@pytest.mark.slow
@settings(max_examples=25, deadline=None)
@given(
    sizes=st.lists(st.integers(1, 5), min_size=2, max_size=4),
    scale=st.sampled_from([1e-3, 0.1, 3.0]),
    loops=st.integers(0, 4),
    seed=st.integers(0, 1000),
)
def test_survivors_are_candidates_moved_by_adam_alone(sizes, scale, loops, seed):
    sets = random_prompts(sizes, seed=seed, scale=scale)
    actual = pfpt.merge(sets, loops=loops, **NETWORKS)
    assert max(sizes) <= len(actual) <= sum(sizes)
    gaps = (actual[:, None] - torch.cat(sets)[None]).abs().amax(2)
    # |m̂|/√v̂ is at most (1 − β1)/√(1 − β2) < 3.2 from one step to the next.
    assert float(gaps.amin(1).max()) <= 3.2e-3 * loops * len(sets) + 1e-6
    if loops == 0:
        assert len({tuple(row.tolist()) for row in actual}) == len(actual)


@pytest.mark.slow
def test_more_iterations_merge_more_prompts():
    """Similar prompts merge after 50 iterations but not after 5; distant prompts never merge."""
    shared = random_prompts([10], d=64, scale=0.03)[0]
    for apart, after_5, after_50 in ((0.01, (20, 50), (10, 15)), (0.5, (50, 50), (50, 50))):
        moved = random_prompts([10] * 5, d=64, seed=1, scale=apart)
        sets = [shared + change for change in moved]
        for loops, (least, most) in ((5, after_5), (50, after_50)):
            assert least <= len(pfpt.merge(sets, loops=loops, **NETWORKS)) <= most


def test_server_aggregates_only_sampled_clients():
    """Clients 0 and 2 of four send; the reference has no other sets."""
    sets = random_prompts([2, 4, 3, 1], d=2, seed=13, scale=0.02)
    support = torch.tensor([[True, False, True, False]] * 4)
    prompts, counts = padded(sets)
    merged, sizes = pfpt.merge_neighbourhoods(support, prompts, counts, clients=[0] * 4, **KEYS)
    reference = dense_merge([sets[0], sets[2]], KEYS["loops"])
    assert sizes.tolist() == [len(reference)] * 4
    for each in merged:
        torch.testing.assert_close(each.double(), reference, rtol=0, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("neighbours", [2, 5])
@pytest.mark.parametrize("n", [1, 3, 10])
def test_identical_prompt_sets_collapse_to_about_one_set(neighbours, n):
    """Between two clients' turns candidates move, so that a second one may fit better."""
    sets = random_prompts([n], d=33, seed=n) * neighbours
    assert len(pfpt.merge(sets, loops=0, **NETWORKS)) == n
    assert n <= len(pfpt.merge(sets, loops=50, **NETWORKS)) <= n + 1 + n // 5


@pytest.mark.slow
def test_prompt_counts_grow_under_drift_until_the_limit():
    """As in figure 5, prompt sets grow when the clients of a ring drift between rounds."""
    m = 8
    ring = torch.eye(m, dtype=torch.bool)
    for step in (-1, 1):
        ring |= torch.eye(m, dtype=torch.bool).roll(step, 0)
    prompts, counts = padded(random_prompts([2] * m))
    means = [2.0]
    generator = torch.manual_seed(0)
    keys = {**KEYS, "limit": 60}
    for round in range(1, 4):
        prompts = prompts + torch.randn(prompts.shape, generator=generator)
        prompts, counts = pfpt.merge_neighbourhoods(
            ring, prompts, counts, clients=range(m), **{**keys, "round": round}
        )
        means.append(float(counts.double().mean()))
    assert all(after > 2 * before for before, after in itertools.pairwise(means))
    with pytest.raises(pfpt.TooManyPromptsError) as caught:
        prompts = prompts + torch.randn(prompts.shape, generator=generator)
        pfpt.merge_neighbourhoods(
            ring, prompts, counts, clients=range(m), **{**keys, "round": 4, "limit": 60}
        )
    message = str(caught.value)
    assert message.startswith("merge.limit=60: client 0 has ") and "\n" not in message
    assert "round 4" in message and isinstance(caught.value, ValueError)


def test_prompt_limit_is_inclusive():
    sets = random_prompts([3, 4])
    prompts, counts = padded(sets)
    _, sizes = pfpt.merge_neighbourhoods(
        complete_support(2), prompts, counts, clients=range(2), **{**KEYS, "limit": 7}
    )
    assert sizes.tolist() == [7, 7]
    with pytest.raises(
        pfpt.TooManyPromptsError, match=r"limit=6: client 0 has 7 prompts .* round 1"
    ):
        pfpt.merge_neighbourhoods(
            complete_support(2), prompts, counts, clients=range(2), **{**KEYS, "limit": 6}
        )


@pytest.mark.slow_except("7.0")
@pytest.mark.parametrize("fill", [7.0, torch.nan, torch.inf])
def test_padding_is_ignored(fill):
    sets = random_prompts([3, 2, 4])
    support = torch.tensor([[True, True, False], [True, True, True], [False, True, True]])
    keys = {"clients": range(3), **KEYS}
    plain, sizes = pfpt.merge_neighbourhoods(support, *padded(sets), **keys)
    other, same = pfpt.merge_neighbourhoods(support, *padded(sets, fill, more=3), **keys)
    assert sizes.tolist() == same.tolist() == [5, 9, 6] and sizes.dtype == torch.int64
    assert torch.equal(plain, other) and plain.shape == (3, 9, 6)
    for row, size in zip(plain, sizes.tolist(), strict=True):
        assert not row[size:].any() and row[:size].abs().amax(1).min() > 0


@pytest.mark.slow
def test_result_depends_only_on_the_seed_and_neighbourhood():
    prompts, counts = padded(random_prompts([3, 2, 4, 5], scale=0.05))
    support = torch.tensor([[1, 1, 0, 1], [1, 1, 1, 0], [0, 1, 1, 1], [1, 0, 1, 1]]).bool()
    keys = {"clients": range(4), **KEYS}
    whole, sizes = pfpt.merge_neighbourhoods(support, prompts, counts, **keys)
    with torch.no_grad():
        again, _ = pfpt.merge_neighbourhoods(support, prompts, counts, **keys)
    assert torch.equal(whole, again) and not whole.requires_grad
    for client in (2, 0):
        alone, size = pfpt.merge_neighbourhoods(
            support[[client]], prompts, counts, clients=[client], **KEYS
        )
        assert torch.equal(alone[0], whole[client, : int(sizes[client])])
        assert size.tolist() == [alone.shape[1]]
    sets = random_prompts([3, 3])
    base = pfpt.merge(sets, loops=5, **NETWORKS)
    for change in ("seed", "round", "client"):
        other = pfpt.merge(sets, loops=5, **{**NETWORKS, change: 2})
        assert other.shape != base.shape or not torch.equal(other, base)


def test_an_isolated_client_keeps_its_prompts_bit_for_bit():
    sets = random_prompts([3, 2, 4, 1])
    sets[0][1, 2], sets[0][2, 3] = torch.nan, -0.0
    prompts, counts = padded(sets)
    counts[3] = 0  # Padding for a client outside every neighbourhood.
    support = torch.tensor([[True, False, False, False], [False, True, True, False]])
    merged, sizes = pfpt.merge_neighbourhoods(support, prompts, counts, clients=[0, 1], **KEYS)
    assert sizes.tolist() == [3, 6]
    assert merged[0, :3].numpy().tobytes() == sets[0].numpy().tobytes()
    merged[0, 0, 0] = 5.0
    assert prompts[0, 0, 0] != 5.0


def test_dtypes_are_preserved_and_empty_input_is_allowed():
    for dtype in (torch.float64, torch.bfloat16):
        prompts, counts = padded(random_prompts([2, 2]))
        merged, _ = pfpt.merge_neighbourhoods(
            complete_support(2), prompts.to(dtype), counts.int(), clients=range(2), **KEYS
        )
        assert merged.dtype == dtype
    none, sizes = pfpt.merge_neighbourhoods(
        torch.zeros(0, 2, dtype=torch.bool), prompts, counts, clients=[], **KEYS
    )
    assert none.shape == (0, 0, 6) and sizes.shape == (0,)


@pytest.mark.parametrize("value", [torch.nan, torch.inf, -torch.inf])
def test_a_diverged_neighbour_is_named(value):
    prompts, counts = padded(random_prompts([3, 4]))
    prompts[1, 3, 0] = value
    with pytest.raises(ValueError, match="client 1 in round 1 are not finite"):
        pfpt.merge_neighbourhoods(complete_support(2), prompts, counts, clients=range(2), **KEYS)


@pytest.mark.slow
def test_large_prompts_merge_or_are_refused_in_one_line():
    for size in 10.0 ** np.arange(-45, 39, 3):
        prompts, counts = padded(random_prompts([3, 4], scale=float(size)))
        try:
            merged, sizes = pfpt.merge_neighbourhoods(
                complete_support(2), prompts, counts, clients=range(2), **KEYS
            )
            assert merged.isfinite().all() and sizes.min() >= 4
        except ValueError as error:
            assert size > 100 and "\n" not in str(error) and "client 0 received" in str(error)


BAD = {
    "client 0 is not in its own": {"support": ~torch.eye(2, dtype=torch.bool)},
    "client 2 is not": {"clients": [0, 2]},
    "client -1 is not": {"clients": [0, -1]},
    "1 receivers got inconsistent": {"clients": [0]},
    "int64, prompts .*; pass a boolean": {"support": torch.ones(2, 2, dtype=torch.int64)},
    r"prompts is \(2, 4\)": {"prompts": torch.zeros(2, 4)},
    r"prompts is \(2, 4, 0\)": {"prompts": torch.zeros(2, 4, 0)},
    r"counts is \(3,\)": {"counts": torch.ones(3, dtype=torch.int64)},
    r"counts is \(2,\) torch.float32": {"counts": torch.ones(2)},
    "counts: client 1 has 0 prompts.* from 1 to 4": {"counts": torch.tensor([3, 0])},
    "counts: client 0 has 5 prompts.* from 1 to 4": {"counts": torch.tensor([5, 4])},
    "loops=-1": {"loops": -1},
    "merge.limit=0: .* at least 1": {"limit": 0},
    "seed, round and client": {"seed": -1},
}


@pytest.mark.parametrize("message", BAD)
def test_invalid_input_raises_one_line_errors(message):
    prompts, counts = padded(random_prompts([3, 4]))
    keys = {
        "support": complete_support(2),
        "prompts": prompts,
        "counts": counts,
        "clients": range(2),
    }
    with pytest.raises(ValueError, match=message) as caught:
        pfpt.merge_neighbourhoods(**{**keys, **KEYS, **BAD[message]})
    assert "\n" not in str(caught.value)
