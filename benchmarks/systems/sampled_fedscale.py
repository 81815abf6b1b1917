"""Run a case of population.py through `fedscale.run`, with results and checkpoints on disk."""

from __future__ import annotations

import tempfile
import time
from pathlib import Path
from typing import Any
from unittest.mock import patch

import sampled
from lockstep import Case, Meter, peak_gb, serve

import fedscale as fs
from fedscale.config import RunConfig
from fedscale.engine import memory, orchestrator
from fedscale.engine.problems import load_problem
from fedscale.engine.rounds.execution import PendingStep, StepExecutor


def configuration(case: Case, train: Any) -> RunConfig:
    """Return the configuration of a case for the training data (inputs, labels)."""
    gossip = {"graph.name": "regular", "graph.degree": 4, "regime.participation": 1.0}
    settings = {
        "rounds": case.rounds,
        "eval_every": case.rounds,
        "workers": 0,
        "cpus_per_worker": 1,
        "gpus_per_worker": "0",
        "data.clients": case.clients,
        "data.partition": "iid",
        "local.batch_size": sampled.BATCH_SIZE,
        "local.epochs": 1,
        "local.lr": sampled.LEARNING_RATE,
        **({"regime.clients_per_round": case.cohort} if case.cohort else gossip),
        **case.settings,
    }
    data = train, sampled.generate(case.model, sampled.TEST_SAMPLES, seed=1)
    return fs.preset(case.method, data=data, backbone=sampled.MODELS[case.model], **settings)


def run(case: Case, meter: Meter) -> dict[str, float]:
    """Run a case and return its accuracy, memory, memory estimate and checkpoint size."""
    train = sampled.generate(case.model, case.clients * sampled.SAMPLES)
    meter.start()
    config, collect = configuration(case, train), StepExecutor.collect

    def timed(executor: StepExecutor, pending: PendingStep) -> dict[str, Any]:
        row = collect(executor, pending)
        meter.end_round()
        return row

    # The public callback would require an evaluation in every round, which the baselines lack.
    with (
        patch.object(StepExecutor, "collect", timed),
        patch.object(orchestrator, "WINDOW", 0),
        tempfile.TemporaryDirectory() as folder,
    ):
        result = fs.run(config, results=folder)
        saved = sum(path.stat().st_size for path in Path(folder).rglob("*.safetensors"))
    return {
        "last_s": time.process_time() - meter.started,
        "peak_gb": peak_gb(),
        "estimate_gb": memory.estimate(config, load_problem(config)).total_bytes / 1e9,
        "data_gb": sum(array.nbytes for array in train) / 1e9,
        "checkpoint_mb": saved / 1e6,
        "accuracy": result.summary["accuracy_mean"],
    }


if __name__ == "__main__":
    serve(run)
