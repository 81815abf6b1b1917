"""Closed-form classifiers from feature statistics: ridge regression (FedOPAL, AFL) and FedCGS.

Each client sends sums over its features once. Aggregation gives it the mean over all M clients, or
an estimate of it under gossip, and multiplying by M recovers the global sums.

The statistics are tensors in the clients' `Payload`, a dict with a row per client. `under(STATS)`
adds their name prefix, `inside(STATS)` selects them and removes it, and `at(row)` selects a client.
"""

from __future__ import annotations

from collections.abc import Set
from typing import ClassVar

import numpy as np

from fedscale.heads.base import STATS, Head
from fedscale.lazy import torch
from fedscale.part import Clients, NotNegative, RunSettings
from fedscale.payload import Payload, find_distinct_models


class Sums(Head):
    """Base class of heads computed from summed feature statistics. Subclasses implement `solve`."""

    needs: ClassVar[Set[str]] = {"classes"}
    counted: ClassVar[bool] = False
    """Whether clients also send their number of samples per class."""

    def feature_statistics(self, clients: Clients) -> Payload:
        """Compute the feature statistics that each client sends for a closed-form classifier.

        These are the upper triangle of the Gram matrix, the per-class feature sums and, if the
        classifier needs them, the class counts.
        """
        from fedscale.local import statistics

        by_name: dict[str, list[torch.Tensor]] = {}
        width = clients.model.width
        classes = clients.client_stats["labels"].shape[1]
        for index in range(len(clients.ids)):
            sums = statistics.client_statistics(clients.features(index), width, classes)
            for name in ("gram", "sums", *(["counts"] if self.counted else [])):
                by_name.setdefault(name, []).append(getattr(sums, name))
        return Payload({name: torch.stack(rows) for name, rows in by_name.items()}).under(STATS)

    def eval_parameters(self, clients: Clients) -> Payload:
        """Compute each client's classifier head from its aggregated feature statistics.

        The head is computed only once for clients whose statistics are identical.

        Raises:
            SingularSystemError: The statistics are rank-deficient and `lam` is 0.
        """
        if f"{STATS}.gram" not in clients.payload:
            return Payload()
        statistics = clients.payload.inside(STATS)
        population = len(clients.client_stats["samples"])
        # Client c has the same statistics as the client in row `distinct_rows[solution_index[c]]`.
        distinct_rows, solution_index = find_distinct_models(statistics)
        totals = (statistics.at(row) * population for row in distinct_rows)
        solved = [self.solve(_denoise(sums) if clients.run.privacy else sums) for sums in totals]
        weight = torch.stack([w.T.float() for w, _ in solved])[solution_index]
        bias = torch.stack([b.float() for _, b in solved])[solution_index]
        return Payload({"head.weight": weight, "head.bias": bias})

    def solve(self, sums: Payload) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the classifier's float64 weight (features, classes) and bias (classes,).

        `sums` holds the Gram matrix and per-class feature sums, added over all clients.
        """
        raise NotImplementedError(
            f"the classifier head {type(self).__name__} must implement solve(), which computes the "
            "weight and bias from the summed feature statistics"
        )

    def measure(self, deployed: Payload, average: Payload) -> dict[str, float]:
        """Return `head_error`, the mean relative error of the clients' classifier weights.

        Client u's error is ‖W_u − W‖ / ‖W‖, where W is the head computed from the pooled feature
        statistics of all clients.
        """
        if "head.weight" not in average:
            return {}
        # `average` has the head of the averaged model, and `deployed` the head of each client.
        exact = np.asarray(average["head.weight"], dtype=np.float64)
        heads = np.asarray(deployed["head.weight"], dtype=np.float64)
        exact_norm = np.linalg.norm(exact)
        gaps = np.linalg.norm((heads - exact).reshape(len(heads), -1), axis=1)
        return {"head_error": float(gaps.mean() / exact_norm)} if exact_norm else {}


def _denoise(sums: Payload) -> Payload:
    """Repair a Gram matrix that differential privacy noise has made indefinite.

    The magnitude of the most negative eigenvalue estimates the noise level and becomes a lower
    bound on all eigenvalues. This post-processing uses no privacy budget.
    """
    from fedscale.local.statistics import pack_symmetric, unpack_symmetric

    values, vectors = torch.linalg.eigh(unpack_symmetric(sums["gram"]))
    noise_level = -values[0]  # The eigenvalues ascend.
    raised_values = values.clamp(min=noise_level)
    return sums | {"gram": pack_symmetric((vectors * raised_values) @ vectors.T)}


class Ridge(Sums):
    """Closed-form ridge regression, equation (9) of FedOPAL. Without prompts, this is AFL."""

    key: ClassVar[str] = "ridge"

    lam: NotNegative = 1e-6
    """Ridge regularization weight λ in W = (Σ h hᵀ + λI)⁻¹ Σ h yᵀ."""

    def search_space(self, run: RunSettings) -> dict[str, object]:
        """Return the search range for the regularization weight `lam`."""
        return {"lam": "1e-6..1e5:log"}

    def solve(self, sums: Payload) -> tuple[torch.Tensor, torch.Tensor]:
        """Return ridge regression weights and a zero bias from the summed feature statistics."""
        from fedscale.heads.analytic import ridge_solve
        from fedscale.local.statistics import unpack_symmetric

        weight = ridge_solve(unpack_symmetric(sums["gram"]), sums["sums"], self.lam)
        return weight, torch.zeros(weight.shape[1], dtype=torch.float64)


class FedCGS(Sums):
    """A Gaussian classifier with one mean per class and a shared covariance."""

    key: ClassVar[str] = "fedcgs"
    counted: ClassVar[bool] = True

    lam: NotNegative = 1e-3
    """Regularization weight γ, added to the diagonal of the covariance."""

    def search_space(self, run: RunSettings) -> dict[str, object]:
        """Return the search range for the regularization weight `lam`."""
        return {"lam": "1e-6..100:log"}

    def solve(self, sums: Payload) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the Gaussian classifier's weights and bias from the summed feature statistics."""
        from fedscale.heads import fedcgs
        from fedscale.local.statistics import unpack_symmetric

        gram = unpack_symmetric(sums["gram"])
        return fedcgs.fit_head(sums["sums"], sums["counts"], gram, self.lam)
