"""Count a round's synchronizations and copied bytes on the tests' simulated GPU.

Command: python benchmarks/gpu_transfers.py

FedAvg trains 10 of 100 clients on a ResNet-18 of full depth with 4 to 32 channels, alone and with
differential privacy, compression or a robust rule; D-PSGD trains 10 clients. The counts are those
of the second round, without evaluation, and bytes are given in multiples of the model's size. They
say nothing about the speed on a real GPU, and do not depend on the processor.

Round                                  Waits  To the GPU  To the host
FedAvg                                     4         1.1          1.0
with differential privacy (GroupNorm)      8         3.1          1.0
with the coordinate-wise median            7         2.2          1.0
with top-k, without error feedback         7         2.2          1.0
with top-k and error feedback              8        13.1         10.9
D-PSGD                                     4        10.1         10.0

The ten clients train together as one group; each further group would add its own waits. The last
two rows also return what each client keeps to the host. Random crops and flips of cached images add
no waits. An `fs.Algorithm` that mixes after every mini-batch waits at most 10 times per step,
however many nodes and tensors it has.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import timm
from torch import nn

import fedscale as fs
from fedscale.engine.rounds.execution import StepExecutor

SETTINGS = {
    "rounds": 2,
    "eval_every": 2,
    "data.clients": 100,
    "data.partition": "iid",
    "data.train_size": 800,
    "data.test_size": 10,
    "regime.participation": 0.1,
    "local.batch_size": 4,
    "local.epochs": 1,
}
PRIVACY = {"privacy.clip": 1.0, "privacy.noise": 0.01}
TOP_K = {"compression.name": "topk"}
GOSSIP = {"data.clients": 10, "data.train_size": 80, "regime.participation": 1, "local.steps": 2}


def narrow_resnet(num_classes: int, norm: Callable[..., nn.Module] = nn.BatchNorm2d) -> nn.Module:
    """Return a ResNet-18 with a sixteenth of the usual channels after the first layer."""
    return timm.create_model(
        "resnet18", num_classes=num_classes, in_chans=1, channels=(4, 8, 16, 32), norm_layer=norm
    )


def narrow_group_norm_resnet(num_classes: int) -> nn.Module:
    """Return the model with GroupNorm, as is usual with differential privacy."""
    return narrow_resnet(num_classes, lambda channels, **_: nn.GroupNorm(2, channels))


def measure(name: str, settings: dict[str, Any], method: str = "fedavg") -> None:
    """Print the counts of a run's last round, and the lines that wait for the GPU."""
    from tests.support.fake_gpu import simulated_gpu

    submit, counts = StepExecutor.submit, list[tuple[Counter[str], int, int]]()

    def counted(self: StepExecutor, step: Any) -> Any:
        sites, up, down = Counter(gpu.wait_sites), gpu.bytes_to_gpu, gpu.bytes_to_host
        pending = submit(self, step)
        counts.append((gpu.wait_sites - sites, gpu.bytes_to_gpu - up, gpu.bytes_to_host - down))
        return pending

    config = fs.preset(
        method, "offline", {"workers": 0, "cpus_per_worker": 1, **SETTINGS, **settings}, []
    )
    with simulated_gpu() as gpu, mock.patch.object(StepExecutor, "submit", counted):
        payload = fs.run(config).payload
    model = sum(value[0].nbytes for key, value in payload.items() if not key.startswith("kept."))
    sites, up, down = counts[-1]
    print(
        f"{name}: {sites.total()} synchronizations, {up / model:.1f} models to the GPU, "
        f"{down / model:.1f} to the host\n  {dict(sites)}",
        flush=True,
    )


if __name__ == "__main__":
    sys.path.insert(0, str(Path(__file__).parents[1]))
    batch_norm, group_norm = {"backbone": narrow_resnet}, {"backbone": narrow_group_norm_resnet}
    measure("FedAvg", batch_norm)
    measure("privacy, GroupNorm", group_norm | PRIVACY)
    measure("median", batch_norm | {"merge.name": "median"})
    measure("top-k", batch_norm | TOP_K | {"compression.error_feedback": False})
    measure("top-k, error feedback", batch_norm | TOP_K)
    measure("D-PSGD", batch_norm | GOSSIP, "dpsgd")
