"""The workload of whole_run.py for the baselines, which run none of fedscale's training code.

Usage: whole.py SYSTEM CASE, where CASE has the fields of `Case` as JSON.
"""

from __future__ import annotations

import importlib
import json
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
import sampled
import torch
import torch.nn.functional as F
import whole_models
from lockstep import child_gb, child_seconds, finish, peak_gb, wait_for_turn
from torch import Tensor, nn

TUNED_LOOPS = {"channels-last": False, "channels-last-bf16": True}
"""Whether each tuned loop uses bfloat16."""


@dataclass(frozen=True)
class Case:
    """A run on the samples in the file `data`. The peers' scripts take it for a lockstep case."""

    model: str
    rounds: int
    clients: int
    cohort: int
    batch_size: int
    lr: float
    data: str
    seed: int

    @property
    def models(self) -> dict[str, Callable[[], nn.Module]]:
        """The model's factory, by its name."""
        return {self.model: getattr(whole_models, self.model)}

    def baseline(self) -> Baseline:
        """Load the data and build the model."""
        return Baseline(self)


class Baseline(sampled.Baseline):
    """A model, and the clients' images normalized in advance."""

    def __init__(self, case: Case) -> None:
        torch.manual_seed(case.seed)
        self.case, self.model = case, case.models[case.model]()
        self.batch_size, self.lr = case.batch_size, case.lr
        with np.load(case.data) as saved:
            arrays = {name: torch.from_numpy(saved[name]) for name in saved.files}
        self.x, self.test_x = (_normalized(arrays[name]) for name in ("x", "x_test"))
        self.y, self.test_y = arrays["y"], arrays["y_test"]
        self.rows = arrays["rows"].split(arrays["sizes"].tolist())

    def data(self, client: int) -> tuple[Tensor, Tensor]:
        """Return a client's samples in a new order, without a last batch of one for BatchNorm."""
        rows = self.rows[client][torch.randperm(len(self.rows[client]))]
        rows = rows[:-1] if len(rows) % self.batch_size == 1 < len(rows) else rows
        return self.x[rows], self.y[rows]

    @torch.no_grad()
    def report(self, state: dict[str, Tensor]) -> dict[str, float]:
        """Return the test loss of the final weights."""
        self.model.load_state_dict(state)
        logits = torch.cat([self.model.eval()(batch) for batch in self.test_x.split(200)])
        return {"loss": F.cross_entropy(logits, self.test_y).item()}


def _normalized(images: Tensor) -> Tensor:
    channels_first = images[:, None] if images.ndim == 3 else images.permute(0, 3, 1, 2)
    return channels_first.contiguous() / 127.5 - 1


class Clock:
    """Adds up the CPU seconds after `warm_up` rounds, and lets other systems run between rounds."""

    def __init__(self, warm_up: int = 0) -> None:
        self.warm_up, self.round = warm_up, 0
        self.seconds, self.children_gb = 0.0, 0.0
        self.start()

    def start(self) -> None:
        """Restart the clock."""
        self.children_started, self.started = child_seconds(), time.process_time()

    def end_round(self) -> None:
        """Count a round. Child processes are read now because they end with the last round."""
        self.round += 1
        if self.round > self.warm_up:
            self.stop()
            self.seconds += child_seconds() - self.children_started
        self.children_gb = max(self.children_gb, child_gb())
        wait_for_turn()
        self.start()

    def stop(self) -> None:
        """Add this process's time since the clock was started."""
        self.seconds += time.process_time() - self.started


def main(system: str, fields: str) -> None:
    """Run one system. Flower's first round starts Ray and loads the data, and is not counted."""
    clock = Clock(warm_up=int(system == "flower"))
    values = json.loads(fields)
    values["rounds"] += clock.warm_up
    case = importlib.import_module("whole").Case(**values)  # Flower's actor must find this class.
    model = sampled.load(case).model
    torch.optim.SGD(model.parameters())  # This imports the compiler.
    if system in TUNED_LOOPS:
        whole_models.use_channels_last(model, bfloat16=TUNED_LOOPS[system])
    script = f"sampled_{system}" if system in ("pfl", "flower") else "sampled"
    report = importlib.import_module(script).run(case, clock)
    clock.stop()
    finish({"peak_gb": peak_gb(), **report, "seconds": clock.seconds})


if __name__ == "__main__":
    main(*sys.argv[1:])
