"""The workload of population.py, and its plain PyTorch baseline. It does not import fedscale."""

from __future__ import annotations

from functools import cache

import numpy as np
import torch
import torch.nn.functional as F
from lockstep import Case, Meter, serve
from torch import Tensor, nn

SAMPLES, BATCH_SIZE, TEST_SAMPLES, LEARNING_RATE = 20, 10, 200, 0.05
BASELINE_CLIENTS = 100_000
"""Baselines reuse the data of this many clients, so that all systems fit in memory together."""


def linear() -> nn.Module:
    """Return a logistic regression model with 330 parameters."""
    return nn.Sequential(nn.Linear(32, 10))


def mlp() -> nn.Module:
    """Return an MLP with 177,610 parameters."""
    hidden = nn.Linear(32, 400), nn.ReLU(), nn.Linear(400, 400), nn.ReLU()
    return nn.Sequential(*hidden, nn.Linear(400, 10))


def resnet18() -> nn.Module:
    """Return an untrained ResNet-18 for 10 classes."""
    import torchvision

    return torchvision.models.resnet18(num_classes=10)


MODELS = {"linear": linear, "mlp": mlp, "resnet18": resnet18}


def generate(model: str, count: int, seed: int = 0) -> tuple[np.ndarray, np.ndarray]:
    """Return random samples, each labelled with the position of its largest of ten values."""
    rng = np.random.default_rng(seed)
    if model == "resnet18":
        x = rng.integers(0, 256, (count, 32, 32, 3), np.uint8)
    else:
        x = rng.standard_normal((count, 32), np.float32)
    blocks = np.array_split(x.reshape(count, -1), 100)  # Blocks keep the peak memory low.
    return x, np.concatenate([block[:, :10].argmax(1) for block in blocks])


def _tensors(x: np.ndarray, y: np.ndarray) -> tuple[Tensor, Tensor]:
    inputs = torch.from_numpy(x)
    return inputs.permute(0, 3, 1, 2) / 127.5 - 1 if x.ndim == 4 else inputs, torch.from_numpy(y)


class Baseline:
    """The model, data and local training that the baseline systems share."""

    batch_size, lr = BATCH_SIZE, LEARNING_RATE

    def __init__(self, case: Case) -> None:
        torch.manual_seed(0)
        self.case, self.model = case, MODELS[case.model]()
        self.x, self.y = generate(case.model, min(case.clients, BASELINE_CLIENTS) * SAMPLES)

    def data(self, client: int) -> tuple[Tensor, Tensor]:
        """Return a client's inputs and labels."""
        start = client % BASELINE_CLIENTS * SAMPLES
        return _tensors(self.x[start : start + SAMPLES], self.y[start : start + SAMPLES])

    def train(self, state: dict[str, Tensor], client: int) -> dict[str, Tensor]:
        """Train one epoch from `state`; the next call overwrites the returned tensors."""
        self.model.load_state_dict(state)
        optimizer = torch.optim.SGD(self.model.parameters(), self.lr)
        inputs, labels = self.data(client)
        for x, y in zip(inputs.split(self.batch_size), labels.split(self.batch_size), strict=True):
            optimizer.zero_grad()
            F.cross_entropy(self.model(x), y).backward()
            optimizer.step()
        return self.model.state_dict()

    @torch.no_grad()
    def report(self, state: dict[str, Tensor]) -> dict[str, float]:
        """Return the test accuracy of the final weights and the size of the data."""
        self.model.load_state_dict(state)
        x, y = _tensors(*generate(self.case.model, TEST_SAMPLES, seed=1))
        accuracy = (self.model.eval()(x).argmax(1) == y).float().mean().item()
        return {"accuracy": accuracy, "data_gb": (self.x.nbytes + self.y.nbytes) / 1e9}


@cache
def load(case: Case) -> Baseline:
    """Build a baseline once per process. The cases of whole_run.py build their own."""
    return case.baseline() if hasattr(case, "baseline") else Baseline(case)


def run(case: Case, meter: Meter) -> dict[str, float]:
    """Run FedAvg as a loop over the sampled clients."""
    baseline, rng = load(case), np.random.default_rng(getattr(case, "seed", 0))
    state = {name: value.clone() for name, value in baseline.model.state_dict().items()}
    meter.start()
    for _ in range(case.rounds):
        mean = {name: torch.zeros(value.shape) for name, value in state.items()}
        for client in rng.choice(case.clients, case.cohort, replace=False):
            for name, value in baseline.train(state, client).items():
                mean[name].add_(value, alpha=1 / case.cohort)
        state = mean
        meter.end_round()
    return baseline.report(state)


if __name__ == "__main__":
    serve(run)
