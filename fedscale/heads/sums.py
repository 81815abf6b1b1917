"""Closed-form classifiers from feature statistics: ridge regression (FedOPAL, AFL) and FedCGS.

Each client sends sums over its features once. Aggregation gives it the mean over all M clients, or
an estimate of it under gossip, and multiplying by M recovers the global sums.

With the feature vector h of length d and the one-hot label y of length K, the statistics are:

- "gram", the Gram matrix Σ h hᵀ, of which only the upper triangle is stored, as a vector;
- "sums", the per-class feature sums Σ h yᵀ, of shape (d, K);
- "counts", the number of samples in each class, of shape (K,).
"""

from __future__ import annotations

from collections.abc import Set
from typing import ClassVar

import numpy as np

from fedscale.core.lazy import torch
from fedscale.core.part import Clients, NotNegative, RunSettings
from fedscale.core.payload import Payload, find_distinct_models
from fedscale.heads.base import STATS, Head


class Sums(Head):
    """Base class of heads computed from summed feature statistics. Subclasses implement `solve`."""

    needs: ClassVar[Set[str]] = {"classes"}  # The task must be classification.
    counted: ClassVar[bool] = False
    """Whether clients also send their number of samples per class."""

    def feature_statistics(self, clients: Clients) -> Payload:
        """Compute the feature statistics that each client sends for a closed-form classifier.

        These are the upper triangle of the Gram matrix, the per-class feature sums and, if the
        classifier needs them, the class counts.
        """
        from fedscale.local import statistics

        statistic_names = ("gram", "sums", "counts") if self.counted else ("gram", "sums")
        rows_by_name: dict[str, list[torch.Tensor]] = {}
        feature_dimension = clients.model.width
        num_classes = clients.client_stats["labels"].shape[1]  # (M, K) label counts
        for index in range(len(clients.ids)):
            labelled_batches = clients.features(index)
            of_client = statistics.client_statistics(
                labelled_batches, feature_dimension, num_classes
            )
            for name in statistic_names:
                rows_by_name.setdefault(name, []).append(getattr(of_client, name))
        # A `Payload` is a dict of tensors with one row per client. `under` prefixes their names
        # with `STATS`, which marks them as statistics to send.
        stacked = {name: torch.stack(rows) for name, rows in rows_by_name.items()}
        return Payload(stacked).under(STATS)

    def eval_parameters(self, clients: Clients) -> Payload:
        """Compute each client's classifier head from its aggregated feature statistics.

        The head is computed only once for clients whose statistics are identical.

        Raises:
            SingularSystemError: The statistics are rank-deficient and `lam` is 0.
        """
        if f"{STATS}.gram" not in clients.payload:  # No statistics have been computed yet.
            return Payload()
        # `inside` selects the tensors with the prefix `STATS`, and removes it from their names.
        means = clients.payload.inside(STATS)
        num_clients = len(clients.client_stats["samples"])
        # For three clients with the statistics A, A and B, `distinct_rows` is [0, 2], the first
        # client with each value, and `solution_index` is [0, 0, 1], the value of each client.
        distinct_rows, solution_index = find_distinct_models(means)
        totals = (means.at(row) * num_clients for row in distinct_rows)  # `at` selects one client.
        solutions = [
            self.solve(_denoise(total) if clients.run.privacy else total) for total in totals
        ]
        # Indexing copies each solution to its clients, with the shapes (clients, K, d) and
        # (clients, K).
        weight = torch.stack([w.T.float() for w, _ in solutions])[solution_index]
        bias = torch.stack([b.float() for _, b in solutions])[solution_index]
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
        # `average` has the head that `eval_parameters` computed from the mean statistics of all
        # clients, if there are any yet. `deployed` has the head of each client.
        if "head.weight" not in average:
            return {}
        pooled_weight = np.asarray(average["head.weight"], dtype=np.float64)
        client_weights = np.asarray(deployed["head.weight"], dtype=np.float64)  # (clients, K, d)
        pooled_norm = np.linalg.norm(pooled_weight)
        differences = (client_weights - pooled_weight).reshape(len(client_weights), -1)
        errors = np.linalg.norm(differences, axis=1)
        return {"head_error": float(errors.mean() / pooled_norm)} if pooled_norm else {}


def _denoise(sums: Payload) -> Payload:
    """Repair a Gram matrix that differential privacy noise has made indefinite.

    The magnitude of the most negative eigenvalue estimates the noise level and becomes a lower
    bound on all eigenvalues. This post-processing uses no privacy budget.
    """
    from fedscale.local.statistics import pack_symmetric, unpack_symmetric

    eigenvalues, eigenvectors = torch.linalg.eigh(unpack_symmetric(sums["gram"]))
    # The eigenvalues ascend. If none is negative, this bound is at most 0 and changes nothing.
    noise_level = -eigenvalues[0]
    raised_eigenvalues = eigenvalues.clamp(min=noise_level)
    # The product is V diag(raised_eigenvalues) Vᵀ, with the eigenvectors V.
    return sums | {"gram": pack_symmetric((eigenvectors * raised_eigenvalues) @ eigenvectors.T)}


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
    """A Gaussian classifier with one mean per class and a shared covariance.

    Deviations: the authors' script has no regularization (`head.lam=0`). It gives CIFAR's 32-pixel
    images to ResNet-18, whereas `fedscale reproduce fedopal` resizes them to 224 pixels, which
    changes the features; `backbone.image_size` sets the size.
    """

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
