"""Measure what privacy and compression add to a round of the CNN workload of peers.py.

    python benchmarks/update_costs.py

Ten clients train on 600 random images each, in one thread. The added stages are timed inside the
round, in CPU seconds, because they are smaller than the variation between rounds.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any
from unittest.mock import patch

import numpy as np

import fedscale as fs
from fedscale.engine import incoming
from fedscale.engine.orchestrator import RoundOrchestrator
from fedscale.engine.pools import InlinePool
from fedscale.engine.problems import load_problem
from fedscale.engine.training import LocalTrainer

WORKLOAD = {
    "data.partition": "iid",
    "data.clients": 10,
    "backbone.channels": "16-32",
    "local": {"lr": 0.05, "epochs": 1, "batch_size": 20},
    "regime.participation": 1,
    "eval_every": 1,
}
CASES: list[dict[str, Any]] = [
    {},
    *({"privacy.noise": 0.01, "privacy.mode": mode} for mode in ("auto", "local")),
    *({"compression.name": name} for name in ("topk", "randk", "quantize")),
]


def timed(function: Callable[..., Any], seconds: list[float]) -> Callable[..., Any]:
    """Wrap a function so that each call appends its CPU time to `seconds`."""

    def wrapper(*args: Any) -> Any:
        started = time.process_time()
        result = function(*args)
        seconds.append(time.process_time() - started)
        return result

    return wrapper


def main() -> None:
    """Print the duration of each case's second round and the share of the added stages."""
    x = np.random.default_rng(0).integers(256, size=(6010, 28, 28), dtype=np.uint8)
    y = np.arange(len(x)) % 10
    for case in CASES:
        data = {"data": ((x[10:], y[10:]), (x[:10], y[:10]))}
        config = fs.preset("fedavg", "paper", data | WORKLOAD | case)
        problem, seconds = load_problem(config), list[float]()
        run = RoundOrchestrator(config, problem, problem.dataset, InlinePool(1, "cpu"))
        run.advance()
        with (
            patch.object(LocalTrainer, "_transform", timed(LocalTrainer._transform, seconds)),
            patch.object(incoming, "add_server_noise", timed(incoming.add_server_noise, seconds)),
        ):
            timed(run.advance, seconds)()
        total, added = seconds[-1], sum(seconds[:-1])
        print(f"{total:.2f} s per round, stages add {added / (total - added):.1%}: {case}")


if __name__ == "__main__":
    main()
