"""PFPT's probabilistic matching, which merges several clients' prompt sets into one set.

A client's prompts form an unordered set, so PFPT matches prompts instead of averaging them. Every
received prompt starts as a candidate φ_i for the result. Each client assigns each of its prompts
w_l to a different candidate, so as to maximize the total of

    score[l, i] = log N(w_l; φ_i, diag s(φ_i)²) + log Bern(c_i; b(φ_i)).

s(φ_i) is the candidate's vector of standard deviations, and b(φ_i) is the probability that a client
uses the candidate. Each is the sigmoid of a small network's output. c_i is 1 if the client's
current assignment uses candidate i, and 0 otherwise. The Bernoulli term is therefore log b(φ_i) for
a used candidate and log(1 − b(φ_i)) for an unused one.

`merge` alternates between assigning the prompts and training the candidates and the networks, and
returns the candidates in use. `std_network` computes s, and `usage_network` computes b.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from fedscale.core import seeds
from fedscale.core.lazy import F, torch

LEARNING_RATE = 1e-3
"""Adam's learning rate for the candidates and the two networks."""
HIDDEN = 128
"""The hidden units of each network."""
Layers = Sequence["torch.Tensor"]
"""The parameters of a two-layer network for prompts of width d: the first layer's weight (128, d)
and bias (128,), and the second layer's weight (outputs, 128) and bias (outputs,)."""


def merge(
    sets: Sequence[torch.Tensor], *, loops: int, seed: int, round: int, client: int
) -> torch.Tensor:
    """Merge several clients' prompt sets into one set by PFPT's probabilistic matching.

    Every input prompt starts as a candidate. The candidates are optimized, and those matched to at
    least one input prompt are returned.

    The computation uses float64, because Adam would amplify rounding errors in tiny gradients.

    Args:
        sets: one non-empty (prompts, width) tensor per client.
        loops: the number of matching iterations.
        seed, round: the run's seed and the communication round.
        client: the aggregating client, which seeds the networks together with `seed` and `round`.

    Returns:
        The merged prompts, which are at least as many as in the largest input set.

    Raises:
        ValueError: prompts so large that scores overflow.
    """
    client_sets = [prompts.detach().cpu().double() for prompts in sets]
    candidates = torch.cat(client_sets).requires_grad_()
    std_network, usage_network = initial_networks(
        candidates.shape[1], seed=seed, round=round, client=client
    )
    optimizer = torch.optim.Adam(
        [candidates, *std_network, *usage_network], lr=LEARNING_RATE, fused=True
    )
    try:
        # `matches[k]` has the index of the candidate that is assigned to each prompt of set k. The
        # authors draw the first assignment at random. Here, it is the best one when all c_i are 0.
        with torch.no_grad():
            matches = [
                assign(scores(prompts, candidates, None, std_network, usage_network))
                for prompts in client_sets
            ]
        # As in the authors' code, each iteration visits the clients in turn. A client takes one
        # Adam step on the scores of its assignment, and is then reassigned by the scores from
        # before that step.
        for _ in range(loops):
            for k, prompts in enumerate(client_sets):
                with torch.no_grad():
                    scores_before_step = scores(
                        prompts, candidates, matches[k], std_network, usage_network
                    )
                optimizer.zero_grad()
                with torch.enable_grad():
                    _assigned_loss(
                        prompts, candidates[matches[k]], std_network, usage_network
                    ).backward()
                optimizer.step()
                matches[k] = assign(scores_before_step)
    except FloatingPointError as error:
        magnitude = max(float(prompts.abs().max()) for prompts in client_sets)
        raise ValueError(
            f"client {client} received prompts with values up to {magnitude:g} in round {round}, "
            "which overflow PFPT's matching scores; lower local.prompt_lr"
        ) from error
    used_indices = torch.cat(matches).unique()
    return candidates.detach()[used_indices].to(sets[0])


def initial_networks(width: int, *, seed: int, round: int, client: int) -> tuple[Layers, Layers]:
    """Initialize PFPT's two float64 MLPs, which take a candidate prompt of size d = `width`.

    One predicts the candidate's standard deviations (d-128-d), and the other the probability that a
    client uses the candidate (d-128-1).

    Weights and biases are uniform in ±1/√(inputs of the layer); ReLU lies between the layers.
    """
    rng = seeds.stream(seed, "pfpt", round, client)

    def uniform(shape: tuple[int, ...], bound: float) -> torch.Tensor:
        return torch.from_numpy(rng.uniform(-bound, bound, shape)).requires_grad_()

    def layer(inputs: int, outputs: int) -> tuple[torch.Tensor, torch.Tensor]:
        bound = inputs**-0.5
        weight = uniform((outputs, inputs), bound)
        bias = uniform((outputs,), bound)
        return weight, bias

    def network(outputs: int) -> Layers:
        return (*layer(width, HIDDEN), *layer(HIDDEN, outputs))

    return network(outputs=width), network(outputs=1)


def scores(
    prompts: torch.Tensor,
    candidates: torch.Tensor,
    columns: torch.Tensor | None,
    scale: Layers,
    use: Layers,
) -> torch.Tensor:
    """Score how well each of a client's n prompts matches each of I candidate global prompts.

    Each of the (n, I) scores is a log-likelihood with two terms: a Gaussian density of the prompt
    around the candidate, and a Bernoulli term for whether the client currently uses the candidate.

    Args:
        prompts: (n, d) the client's prompts.
        candidates: (I, d) the candidate prompts.
        columns: (n,) the client's current assignment, or None before the first one. For each
            prompt, it has the index of its candidate, which is a column of the scores.
        scale: the network that predicts a candidate's standard deviations.
        use: the network that predicts the probability that a client uses a candidate.
    """
    log_s = F.logsigmoid(_mlp_logits(candidates, scale))
    usage_logit = _mlp_logits(candidates, use)[:, 0]
    is_used = torch.zeros(len(candidates), dtype=torch.bool)
    if columns is not None:
        is_used[columns] = True
    log_density = log_densities(prompts, candidates, log_s)
    # This adds log b for the used candidates, and log(1 − b) = log sigmoid(−logit) for the others.
    return log_density + F.logsigmoid(torch.where(is_used, usage_logit, -usage_logit))


def log_densities(
    prompts: torch.Tensor, candidates: torch.Tensor, log_s: torch.Tensor
) -> torch.Tensor:
    """Return each prompt's log-density under a diagonal Gaussian around each candidate prompt.

    `log_s` holds the log standard deviations. The result has shape (prompts, candidates).
    """
    # With the precision p = 1 / s² and sums over the d dimensions, the log-density is
    #     −Σ p (w − φ)² / 2 − Σ log s − (d / 2) log 2π
    #     = Σ w φ p − Σ w² p / 2 − (Σ φ² p / 2 + Σ log s + (d / 2) log 2π).
    # The first two sums are matrix products over all pairs, and the bracket is a constant for each
    # candidate. Subtracting a common centre leaves w − φ unchanged, but reduces the cancellation
    # between these terms.
    centre = candidates.detach().mean(0)
    w = prompts - centre  # (prompts, d)
    phi = candidates - centre  # (candidates, d)
    d = phi.shape[1]
    precision = torch.exp(-2 * log_s)
    phi_p = phi * precision
    constant = (phi * phi_p).sum(1) / 2 + log_s.sum(1) + d / 2 * math.log(2 * math.pi)
    return w @ phi_p.T - w.square() @ precision.T / 2 - constant


def assign(scores: torch.Tensor) -> torch.Tensor:
    """Match a client's prompts one-to-one to candidate prompts, maximizing the total score.

    `scores` has shape (prompts, candidates). Return the index of each prompt's candidate.

    Raises:
        FloatingPointError: a score is not finite.
    """
    from scipy.optimize import linear_sum_assignment

    if not scores.isfinite().all():
        raise FloatingPointError
    _, candidate_indices = linear_sum_assignment(scores.numpy(), maximize=True)
    return torch.from_numpy(candidate_indices)


def _assigned_loss(
    prompts: torch.Tensor, assigned: torch.Tensor, std_network: Layers, usage_network: Layers
) -> torch.Tensor:
    """Return the negative total score of prompts at their `assigned` candidates, up to a constant.

    Only these candidates have a gradient, so the backward pass can skip all others.
    """
    # For a prompt w at its candidate φ, the negative score is ‖(w − φ) / s‖² / 2 + Σ log s − log b.
    # The authors' code multiplies the term log b by the client's number of prompts, which this
    # implementation does not do.
    log_s = F.logsigmoid(_mlp_logits(assigned, std_network))
    distance = ((prompts - assigned) * torch.exp(-log_s)).square().sum() / 2
    return distance + log_s.sum() - F.logsigmoid(_mlp_logits(assigned, usage_network)).sum()


def _mlp_logits(x: torch.Tensor, layers: Layers) -> torch.Tensor:
    """Apply the MLP with weights `layers` to each row of `x` and return the logits."""
    weight, bias, last_weight, last_bias = layers
    return F.linear(F.relu(F.linear(x, weight, bias)), last_weight, last_bias)
