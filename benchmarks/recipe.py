"""Time a whole training recipe on a ResNet-18, beside a plain PyTorch loop.

Command: python benchmarks/recipe.py

The recipe has AdamW with two parameter groups, `OneCycleLR` per batch, MixUp, label smoothing,
clipping and a moving average. Two clients take eight steps of 32 random images in each round of
FedAvg. The systems take turns on one thread, and the first round is not timed.
"""

from __future__ import annotations

import copy
import statistics
import time
from collections.abc import Callable
from functools import partial

import numpy as np
import torch
from named import Fedscale
from torch import nn, optim
from torch.optim import swa_utils
from torchvision.models import resnet18
from torchvision.transforms import v2

import fedscale as fs
from fedscale.engine.problems import load_problem

CLIENTS, STEPS, BATCH_SIZE, CLASSES, ROUNDS = 2, 8, 32, 10, 6
LR, MAX_NORM, DECAY = 0.001, 1.0, 0.9
SAMPLES = CLIENTS * STEPS * BATCH_SIZE
IMAGES = np.random.default_rng(0).standard_normal((SAMPLES + CLASSES, 3, 32, 32), np.float32)
LABELS = np.arange(len(IMAGES)) % CLASSES
MIXUP = v2.MixUp(num_classes=CLASSES)
CRITERION = nn.CrossEntropyLoss(label_smoothing=0.1)


def make_optimizer(model: nn.Module, lr: float) -> optim.Optimizer:
    """Return AdamW, with a lower rate and no decay for biases and normalization layers."""
    matrices = [value for value in model.parameters() if value.ndim > 1]
    vectors = [value for value in model.parameters() if value.ndim <= 1]
    groups = [{"params": matrices}, {"params": vectors, "lr": lr / 5, "weight_decay": 0}]
    return optim.AdamW(groups, lr, weight_decay=0.05)


def make_scheduler(
    optimizer: optim.Optimizer, rounds: int, steps_per_round: int = STEPS
) -> optim.lr_scheduler.LRScheduler:
    """Return one cycle over all steps."""
    peaks = [group["lr"] for group in optimizer.param_groups]
    return optim.lr_scheduler.OneCycleLR(optimizer, peaks, rounds * steps_per_round + 1)


def fedscale_rounds() -> Callable[[], object]:
    """Return a function that runs fedscale's next round."""
    settings = {
        "data": ((IMAGES[:SAMPLES], LABELS[:SAMPLES]), (IMAGES[SAMPLES:], LABELS[SAMPLES:])),
        "data.clients": CLIENTS,
        "data.partition": "iid",
        "regime.participation": 1,
        "backbone": resnet18(num_classes=CLASSES),
        "optimizer": make_optimizer,
        "optimizer.max_grad_norm": MAX_NORM,
        "local.lr": LR,
        "local.lr_schedule": make_scheduler,
        "local.batch_size": BATCH_SIZE,
        "local.epochs": 1,
        "batch_transform": MIXUP,
        "loss": CRITERION,
        "weight_averaging.decay": DECAY,
    }
    config = fs.preset("fedavg", rounds=ROUNDS, cpus_per_worker=1, gpus_per_worker="0", **settings)
    system = Fedscale(config, load_problem(config))
    return lambda: system.train(system.sample())


def loop_rounds() -> Callable[[], object]:
    """Return the same for a loop with a module, an optimizer and a scheduler per client."""
    server = resnet18(num_classes=CLASSES)
    moving = swa_utils.get_ema_multi_avg_fn(DECAY)
    average = swa_utils.AveragedModel(server, multi_avg_fn=moving, use_buffers=True)
    models = [copy.deepcopy(server) for _ in range(CLIENTS)]
    optimizers = [make_optimizer(model, LR) for model in models]
    schedulers = list(map(partial(make_scheduler, rounds=ROUNDS), optimizers))
    images, labels = torch.from_numpy(IMAGES), torch.from_numpy(LABELS)

    def train() -> None:
        for model, optimizer, scheduler in zip(models, optimizers, schedulers, strict=True):
            model.load_state_dict(server.state_dict())
            optimizer.state.clear()
            for rows in torch.randint(SAMPLES, (STEPS, BATCH_SIZE)):
                x, y = MIXUP(images[rows], labels[rows])
                optimizer.zero_grad()
                CRITERION(model(x), y).backward()
                nn.utils.clip_grad_norm_(model.parameters(), MAX_NORM)
                optimizer.step()
                scheduler.step()
        states = [model.state_dict() for model in models]
        server.load_state_dict({k: sum(each[k] for each in states) / CLIENTS for k in states[0]})
        average.update_parameters(server)

    return train


def cpu_seconds(train: Callable[[], object]) -> float:
    """Return the CPU time of one round."""
    started = time.process_time()
    train()
    return time.process_time() - started


if __name__ == "__main__":
    torch.set_num_threads(1)
    ours, loop = fedscale_rounds(), loop_rounds()
    ratios = []
    for number in range(1, ROUNDS + 1):
        ratios.append(cpu_seconds(ours) / cpu_seconds(loop))
        print(f"round {number}: {ratios[-1]:.2f}", flush=True)
    print(f"fedscale takes {statistics.median(ratios[1:]):.2f} of the loop's time")
