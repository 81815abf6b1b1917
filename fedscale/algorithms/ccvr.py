"""CCVR: after FedAvg, the server retrains the classifier on features drawn from Gaussians."""

from typing import Annotated, Any

import torch
import torch.nn.functional as F
from pydantic import Field, PositiveInt

import fedscale as fs


class CCVR(fs.Algorithm):
    """FedAvg, followed by classifier calibration with virtual representations.

    In the run's last round, the sampled clients upload feature statistics instead of training.
    Deviations: the paper asks every client, which needs `regime.participation=1`; features are not
    transformed by ReLU and Tukey's power, so that the model keeps its architecture; and calibration
    uses full-batch Adam. The output layer's rows of classes that no client reports stay unchanged.
    """

    key = "ccvr"
    paper = "Luo et al. 2021, arXiv:2106.05001"
    mechanism = "prototypes"
    sends = "model; at the end, feature statistics"
    uploads = ("model", "statistics")
    needs = frozenset({"classes", "server"})

    samples: PositiveInt = 100
    """Number of virtual features per class."""
    steps: PositiveInt = 100
    """Number of calibration steps."""
    lr: Annotated[float, Field(gt=0)] = 0.01
    """Learning rate of the calibration."""

    def search_space(self, run: Any) -> dict[str, object]:
        """Return the range of the calibration's learning rate."""
        return {"lr": "0.0001..0.1:log"}

    def check(self, run: Any) -> None:
        """Require a last round that has one feature extractor and needs no model updates."""
        name = self.as_setting
        # FedBuff is asynchronous, so its clients hold different versions of the model.
        if run.regime.key == "fedbuff":
            raise ValueError(f"{name}: features must come from one model; use regime.name=server")
        attack = run.attack if run.attack and run.attack.changes_updates else None
        if part := run.compression or attack or run.transform:
            raise ValueError(f"{name}: feature statistics are no model; remove {part.as_setting}")
        if run.rounds < 2:
            raise ValueError(f"{name}: the last round only calibrates; set rounds to at least 2")

    def check_model(self, server: fs.Server) -> None:
        """Require a linear classifier."""
        if not isinstance(fs.output_layer(server.model), torch.nn.Linear):
            raise ValueError("calibration needs a linear classifier; end the model with nn.Linear")

    def client_update(self, client: fs.Client, message: dict[str, Any]) -> dict[str, Any]:
        """Train as in FedAvg; in the last round, upload each class's size, mean and covariance."""
        if client.round < client.config.rounds:
            return super().client_update(client, message)
        model = client.model.eval()
        with torch.no_grad():
            # `fs.features` returns the input of the output layer, and the model's outputs.
            batches = [(fs.features(model, x)[0], y) for x, y in client.loader(augment=False)]
        z = torch.cat([features for features, _ in batches])
        y = torch.cat([labels for _, labels in batches])
        statistics = {}
        for k in y.unique().tolist():
            z_k = z[y == k].flatten(1)
            statistics[k] = (len(z_k), z_k.mean(0), z_k.T.cov(correction=0))
        return {"statistics": statistics}

    def aggregate(self, server: fs.Server, updates: list[fs.Update]) -> None:
        """Average the models; in the last round, calibrate the classifier."""
        super().aggregate(server, updates)
        reports = [update["statistics"] for update in updates if "statistics" in update]
        if not reports:
            return
        classes = sorted({k for report in reports for k in report})
        virtual = [self.draw([report[k] for report in reports if k in report]) for k in classes]
        z = torch.cat(virtual)
        y = torch.arange(len(classes), device=server.device).repeat_interleave(self.samples)
        head = fs.output_layer(server.model)
        optimizer = torch.optim.Adam(head.parameters(), self.lr)
        for _ in range(self.steps):
            optimizer.zero_grad()
            F.cross_entropy(head(z)[:, classes], y).backward()
            optimizer.step()

    def draw(self, statistics: list[Any]) -> torch.Tensor:
        """Sample from the Gaussian of a class, given its clients' sizes, means and covariances."""
        total = sum(n for n, _, _ in statistics)
        mean: Any = sum(n * mu for n, mu, _ in statistics) / total
        # The pooled scatter is that within the clients plus that between their means.
        scatter: Any = sum(
            n * (sigma + (mu - mean).outer(mu - mean)) for n, mu, sigma in statistics
        )
        # The covariance is often singular, which rules out a Cholesky factor.
        eigenvalues, eigenvectors = torch.linalg.eigh(scatter.double() / max(1, total - 1))
        covariance_root = (eigenvectors * eigenvalues.clamp(min=0).sqrt()).to(mean)
        return mean + torch.randn(self.samples, len(mean), device=mean.device) @ covariance_root.T
