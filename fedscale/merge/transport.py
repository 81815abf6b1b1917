"""D-FROST's optimal transport solver, which summarizes many prompts by a smaller set.

`ot_merge` is the entry point, and its docstring defines the notation. It checks the prompts and
calls `_alternate`, which iterates in the lower-dimensional coordinates from `_coordinates`.

The solver takes about 1 % of a round and always uses float64, because in float32 a softmax of costs
divided by a small epsilon loses all precision.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from fedscale.core.lazy import F, no_grad, torch


@dataclass(frozen=True, eq=False)
class OTMerge:
    """The result of reducing N prompts to n by S iterations of optimal transport (`ot_merge`).

    Attributes:
        phi: (…, n, d) the output prompts.
        plan: (…, N, n) the transport plan; each row sums to 1/N, or to 0 for padding.
        mass: (…, n) the mass transported to each output prompt; a prompt without mass is zero.
        delta: (…, S) the change in each iteration, as the sum of the Frobenius norms of the changes
            in the plan and in the prompts. The plan starts uniform. It is 0 after an early stop.
        objective: (…, 2S + 1) the objective at the start and after each update of the plan or the
            prompts, evaluated at the final epsilon; None unless it was requested.
    """

    phi: torch.Tensor
    plan: torch.Tensor
    mass: torch.Tensor
    delta: torch.Tensor
    objective: torch.Tensor | None


@no_grad
def ot_merge(
    omega: torch.Tensor,
    phi0: torch.Tensor,
    *,
    epsilon: float = 0.01,
    lam: float = 1e-3,
    sigma2: float = 1.0,
    steps: int = 50,
    mask: torch.Tensor | None = None,
    schedule: str = "fixed",
    epsilon_init: float = 1.0,
    tolerance: float = 0.0,
    objective: bool = False,
) -> OTMerge:
    """Reduce the prompts `omega` to n representatives by optimal transport, starting at `phi0`.

    Each iteration updates the cost C, the transport plan P and the representatives φ, given the N
    input prompts z. Equation numbers refer to the D-FROST paper.

        C_ai = ‖z_a − φ_i‖² / (2 sigma2)                        (6)
        P_ai = (1/N) softmax_i(−C_ai / epsilon)                 (8)
        φ_i  = Σ_a P_ai z_a / (Σ_a P_ai + lam)                  (9)

    This never increases J = <P, C> + epsilon Σ P (log P − 1) + lam/(2 sigma2) Σ ‖φ_i‖² (7).

    Args:
        omega: (…, N, d) prompts of the neighbourhood, equal mass each.
        phi0: (…, n, d) initial representatives, with the same leading axes, dtype and device.
        steps: S, the number of alternations.
        lam: the L2 regularization weight, at least 0; the convergence bound needs lam > 0.
        mask: (…, N) bool, False for padding, whose values are ignored.
        schedule: "fixed", or "anneal": geometric from epsilon_init at the first step to epsilon
            at the last.
        tolerance: each batch element stops independently once its delta falls below this; 0 runs
            all steps. Use 0 with "anneal", which reaches epsilon only at the last step.
        objective: whether to return the objective J.

    Raises:
        ValueError: a prompt is not finite or is too large.
    """
    if mask is None:
        mask = torch.ones(omega.shape[:-1], dtype=torch.bool, device=omega.device)
    # The input prompts are called z from here on, as in the equations. Padding becomes zero.
    z = torch.where(mask.unsqueeze(-1), omega, 0).double()
    start = phi0.double()
    smallest_epsilon = min(epsilon, epsilon_init) if schedule == "anneal" else epsilon
    _check_values(z, start, sigma2, smallest_epsilon)
    # With lam = 0, equation (9) would be 0 / 0 for a representative without mass. It becomes 0.
    lam = max(lam, 1e-300)
    epsilons = _epsilons(schedule, epsilon, epsilon_init, steps)
    transposed_plan, delta, objective_values = _alternate(
        z, start, mask, epsilons, lam=lam, sigma2=sigma2, tolerance=tolerance, objective=objective
    )
    # `_alternate` has computed φ only in reduced coordinates, so equation (9) is applied once more
    # to the original prompts.
    mass = transposed_plan.sum(-1)
    phi = transposed_plan @ z / (mass + lam).unsqueeze(-1)
    return OTMerge(
        phi=phi.to(omega.dtype),
        plan=transposed_plan.mT.to(omega.dtype),
        mass=mass.to(omega.dtype),
        delta=delta,
        objective=torch.stack(objective_values, -1) if objective else None,
    )


def _alternate(
    z: torch.Tensor,
    phi0: torch.Tensor,
    mask: torch.Tensor,
    epsilons: Sequence[float],
    *,
    lam: float,
    sigma2: float,
    tolerance: float,
    objective: bool,
) -> tuple[torch.Tensor, torch.Tensor, list[torch.Tensor]]:
    """Alternate between updating the transport plan and the aggregated prompts.

    Return the final plan, transposed to (…, n, N), the change in each iteration (…, S), and the
    2S + 1 values of the objective, or an empty list if they are not requested.
    """
    steps = len(epsilons)
    final_epsilon = epsilons[-1]
    n = phi0.shape[-2]
    # Each input prompt has the mass 1/N, and padding has none. The shape is (…, 1, N).
    input_mass = (mask.double() / mask.sum(-1, keepdim=True)).unsqueeze(-2)
    # `phi` and `inputs` are φ and z in reduced coordinates. These are also shifted, so the original
    # zero vector lies at `origin`, and the norm ‖φ‖ in the objective is that of `phi - origin`.
    phi, origin, inputs = _coordinates(phi0, z, mask)
    # P and C are held transposed, (…, n, N), because a softmax over short rows is seven times
    # slower. The first plan spreads each input's mass evenly over the n representatives.
    plan = (input_mass / n).expand(*input_mass.shape[:-2], n, input_mass.shape[-1])
    cost = _cost(phi, inputs, sigma2)
    delta = torch.zeros(*mask.shape[:-1], steps, dtype=torch.float64, device=z.device)
    # `is_running` has the shape (…, 1, 1). A batch element that stops early keeps its plan and φ.
    is_running = torch.ones_like(input_mass[..., :1], dtype=torch.bool)
    objective_values: list[torch.Tensor] = []

    def record_objective() -> None:
        """Append the objective of the current plan and prompts, if it is requested."""
        if objective:
            objective_values.append(
                _objective(plan, cost, phi - origin, final_epsilon, lam, sigma2)
            )

    record_objective()

    for step, step_epsilon in enumerate(epsilons):
        plan_before = plan
        phi_before = phi

        # Update the plan by equation (8).
        plan = torch.where(is_running, input_mass * torch.softmax(-cost / step_epsilon, -2), plan)
        record_objective()

        # Update φ by equation (9). It is the weighted mean of the inputs and of one more point, the
        # zero vector, with the weight lam. That point lies at `origin` in these coordinates.
        weighted_sum = plan @ inputs + lam * origin
        phi = torch.where(is_running, weighted_sum / (plan.sum(-1, keepdim=True) + lam), phi)
        cost = _cost(phi, inputs, sigma2)
        record_objective()

        delta[..., step] = _frobenius(plan - plan_before) + _frobenius(phi - phi_before)
        if tolerance > 0:
            is_running = is_running & (delta[..., step, None, None] >= tolerance)
        # Stopping changes no result, and the test would wait for a GPU in every iteration.
        if z.is_cpu and tolerance > 0 and not is_running.any():
            break
        if z.is_cpu and epsilons[0] == final_epsilon and not delta[..., step].any():
            break  # At a fixed point, every further iteration would repeat this one exactly.

    if objective:  # After an early stop, the last value is repeated up to the full length.
        missing_values = 2 * steps + 1 - len(objective_values)
        objective_values += [objective_values[-1]] * missing_values
    return plan, delta, objective_values


def _coordinates(
    phi0: torch.Tensor, z: torch.Tensor, mask: torch.Tensor
) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
    """Express prompts in fewer dimensions without changing their distances, to save computation.

    Return the new coordinates of the n initial representatives `phi0`, of the zero vector, and of
    the N input prompts `z`. Every later representative is a weighted mean of these n + 1 + N
    points, so the solver needs at most that many dimensions.
    """
    n = phi0.shape[-2]
    points = torch.cat([phi0, torch.zeros_like(phi0[..., :1, :]), z], -2)  # (…, n + 1 + N, d)

    # Subtracting the shortest prompt from all points keeps the rounding error of the QR
    # factorization small. The zero vector and padding are not prompts, so the flags are n times
    # True, then False, and then `mask`.
    is_prompt = torch.ones_like(points[..., 0], dtype=torch.bool)
    is_prompt[..., n:] = F.pad(mask, (1, 0), value=False)
    length = torch.linalg.vector_norm(points, dim=-1).masked_fill(~is_prompt, torch.inf)
    # `gather` needs the index of the shortest prompt in the shape (…, 1, d).
    shortest = length.argmin(-1)[..., None, None].expand(*length.shape[:-1], 1, z.shape[-1])
    points = points - points.gather(-2, shortest)

    # If pointsᵀ = Q·R, the columns of R are the points in the orthonormal basis Q. This reduces the
    # dimension only if there are fewer points than dimensions.
    if points.shape[-2] < points.shape[-1]:
        points = torch.linalg.qr(points.mT, mode="r").R.mT.contiguous()
    phi, origin, inputs = points.split([n, 1, z.shape[-2]], -2)
    return phi.contiguous(), origin, inputs.contiguous()


def _cost(phi: torch.Tensor, inputs: torch.Tensor, sigma2: float) -> torch.Tensor:
    """Return the transposed cost (…, n, N) of equation (6)."""
    # The default mode expands ‖x − y‖² to ‖x‖² + ‖y‖² − 2 x·y, which would lose small distances
    # between points with large norms.
    mode = "donot_use_mm_for_euclid_dist"
    return torch.cdist(phi, inputs, compute_mode=mode).square() / (2 * sigma2)


def _objective(
    plan: torch.Tensor,
    cost: torch.Tensor,
    phi: torch.Tensor,
    epsilon: float,
    lam: float,
    sigma2: float,
) -> torch.Tensor:
    """Return the objective J of equation (7)."""
    transport = (plan * cost).sum((-2, -1))
    # `entr(P)` is −P log P, so this is Σ P (log P − 1).
    entropy = -(torch.special.entr(plan) + plan).sum((-2, -1))
    return transport + epsilon * entropy + lam / (2 * sigma2) * phi.square().sum((-2, -1))


def _check_values(z: torch.Tensor, phi0: torch.Tensor, sigma2: float, epsilon: float) -> None:
    """Raise a ValueError if cost / epsilon could approach 1e308, the limit of float64."""
    largest = float(torch.maximum(z.abs().amax(), phi0.abs().amax()).clamp(min=1e-300))
    if not math.isfinite(largest):  # The maximum is NaN if any value is.
        _refuse_if_not_finite("omega", z)
        _refuse_if_not_finite("phi0", phi0)
    # A squared distance in d dimensions is at most 4 · d · largest². The bounds are compared as
    # logarithms, which cannot overflow. Dividing by epsilon increases a cost only if epsilon < 1.
    log_cost = 2 * math.log10(largest) + math.log10(4 * z.shape[-1] / sigma2)
    log_cost_over_epsilon = log_cost - min(0.0, math.log10(epsilon))
    if log_cost_over_epsilon > 300:
        raise ValueError(
            f"prompt values up to {largest:g} are too large for float64, because the optimal "
            f"transport costs would overflow at epsilon={epsilon:g}; lower local.prompt_lr or "
            "raise merge.epsilon"
        )


def _refuse_if_not_finite(name: str, values: torch.Tensor) -> None:
    if not values.isfinite().all():
        index = tuple((~values.isfinite()).nonzero()[0].tolist())
        raise ValueError(
            f"{name}: the prompts contain {float(values[index])} at {index}, but optimal transport "
            "needs finite values; if training diverged, lower local.prompt_lr"
        )


def _frobenius(difference: torch.Tensor) -> torch.Tensor:
    return torch.linalg.vector_norm(difference, dim=(-2, -1))


def _epsilons(schedule: str, epsilon: float, epsilon_init: float, steps: int) -> list[float]:
    """Return the epsilon of each step. Annealing is geometric, starting at `epsilon_init`."""
    if schedule == "fixed" or steps == 1:
        return [epsilon] * steps
    # The share falls from 1 at the first step to 0 at the last.
    remaining_shares = [(steps - s) / (steps - 1) for s in range(1, steps + 1)]
    return [epsilon ** (1 - share) * epsilon_init**share for share in remaining_shares]
