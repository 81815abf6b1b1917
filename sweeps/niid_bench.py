"""The model and training of NIID-Bench (arXiv 2102.02079); `niid-fmnist` has its partition too."""

import torch
from torch import Tensor, nn

import fedscale as fs
from fedscale.report import declare


class Net(nn.Sequential):
    """The benchmark's small convolutional network."""

    def __init__(self, shape: tuple[int, int, int], num_classes: int) -> None:
        side = ((shape[1] - 4) // 2 - 4) // 2
        super().__init__(
            *(nn.Conv2d(shape[0], 6, 5), nn.ReLU(), nn.MaxPool2d(2)),
            *(nn.Conv2d(6, 16, 5), nn.ReLU(), nn.MaxPool2d(2), nn.Flatten()),
            *(nn.Linear(16 * side**2, 120), nn.ReLU(), nn.Linear(120, 84), nn.ReLU()),
            nn.Linear(84, num_classes),
        )

    def forward(self, x: Tensor) -> Tensor:
        """Return logits. Images are scaled to [0, 1]; colour images are augmented in training."""
        x = (fs.crops_and_flips(x) if self.training and x.shape[1] == 3 else x) / 2 + 0.5
        return super().forward(x.contiguous(memory_format=torch.channels_last))  # faster on CPUs


SWEEP = fs.Sweep(
    name="niid_bench",
    about="Compare FedAvg, FedProx and SCAFFOLD in the setting of NIID-Bench.",
    methods=("fedavg", "fedprox", "scaffold"),
    cases={
        "Dirichlet, α = 0.5": {"data.partition": "dirichlet", "data.alpha": 0.5},
        "3 labels each": {"data.partition": "labels_per_client", "data.labels_per_client": 3},
    },
    overrides={
        "backbone": Net,
        "data.clients": 10,
        "regime.participation": 1.0,
        **{"local.lr": 0.01, "local.epochs": 10, "local.batch_size": 64},
        "optimizer.momentum": 0.9,
    },
    offline={"rounds": 10, "eval_every": 5},
    paper={"data.name": "fmnist", "rounds": 50, "eval_every": 10},
    report=declare("case"),
)

if __name__ == "__main__":
    SWEEP.main()
