"""`fedscale doctor --gpu`: compare small runs on a GPU with the CPU and with a PyTorch loop."""

from __future__ import annotations

import platform
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from importlib import metadata
from pathlib import Path
from typing import Any

import numpy as np
import torch
from rich.filesize import decimal
from torch import nn

from fedscale.cluster import capacity, gpu_software, gpus, sessions
from fedscale.config import ConfigError, preset
from fedscale.core import machine
from fedscale.core.version import __version__
from fedscale.engine import api, client_actors
from fedscale.engine.problems import resolve_precision
from fedscale.store.io.files import describe_error

TOLERANCE = 1e-3
"""The largest accepted relative difference between the results on the GPU and on the CPU."""
BFLOAT16_TOLERANCE = 5e-2
"""The same for the losses in bfloat16. Parameters are not judged, since Adam amplifies rounding."""
COMMON = {"workers": 0, "precision": "float32", "data.clients": 4, "data.test_size": 50}
"""The settings of every run. `workers=0` trains in the process that runs the check."""
SMALL = {"data.train_size": 160, "local.epochs": 1, "rounds": 2, "eval_every": 1}
"""Further settings of the comparisons with the CPU."""
FAMILIES: dict[str, tuple[str, dict[str, Any]]] = {
    "server": ("fedavg", {"regime.participation": 1}),
    "client state": ("scaffold", {"regime.participation": 1}),
    "fs.Algorithm": ("fedper", {"regime.participation": 1}),
    "client_loss": ("fedlc", {"regime.participation": 1, "backbone.name": "mlp"}),
    "gossip": ("dpsgd", {"graph.degree": 2}),
    "asynchronous": ("fedasync", {"regime.concurrency": 2}),
    "clusters": ("ssdfl", {"graph.degree": 2, "rounds": 1, "regime.tau_a": 2}),
    "prompt tuning": ("dfrost", {"graph.degree": 2, "merge.steps": 5}),
    "one-shot": ("fedopal", {"rounds": 1}),
}
"""One method of each family, and its settings."""
SHARED = {"float32": "server", "bfloat16": "prompt tuning"}
"""For each precision, the family that also runs on two workers with half a GPU each, if it can."""
LOOP = {"data.clients": 20, "data.train_size": 2000, "local.batch_size": 10, "local.epochs": 1}
"""Further settings of the speed comparison with a PyTorch loop."""

Outcome = tuple[str, bool]
"""A line of the report, and whether its check has passed."""


def write_report(path: Path, address: str) -> bool:
    """Check the GPUs of the cluster at `address`, write `path`, and return whether all passed."""
    try:
        file = path.open("w", encoding="utf-8", buffering=1)  # A crash keeps the earlier lines.
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror}; change to a writable folder") from None
    print("\nstarting a Ray worker on a GPU ...", flush=True)
    results = []
    with file, sessions.session(address):
        for line, passed in _checks(address):
            print(line, flush=True)
            print(line, file=file)
            results.append(passed)
    print(f"{sum(results)} of {len(results)} checks passed. For a bug report, paste {path}.")
    return all(results)


def _checks(address: str) -> Iterator[Outcome]:
    """Run the checks one by one. This process needs no GPU."""
    nodes = capacity.possible_nodes(address)
    if not any(node.gpus for node in nodes):
        raise ConfigError(f"--gpu: the Ray cluster at {address} has no GPU; add a node with one")
    capacity.admit(preset("fedavg", workers=1, gpus_per_worker=1), address)

    checks: dict[str, Callable[[], Outcome]] = {
        "worker": _describe_worker,
        "libraries": _check_libraries,
    }
    for family, (method, settings) in FAMILIES.items():
        run_settings = COMMON | SMALL | settings
        checks[f"{family} ({method})"] = partial(_compare_with_cpu, method, run_settings, {})
    checks["speed (fedavg)"] = partial(_compare_with_loop, COMMON | LOOP)
    # These checks share one worker, because each new one spends seconds on imports.
    with closing(client_actors.RayPool(count=1, cpus=1, gpus=1)) as pool:
        try:
            pool.wait()
        except client_actors.WorkerStartError as error:
            raise ConfigError(f"--gpu: no GPU is free: {error}") from None
        for name, check in checks.items():
            yield _attempt(name, partial(_on_worker, pool, check))

    share = 1.0 if gpus.has_exclusive_gpu(address) else 0.5
    workers = min(2, capacity.count_fitting_workers(nodes, cpus=1, share=share))
    for precision, family in SHARED.items():
        method, settings = FAMILIES[family]
        on_gpu = {"workers": workers, "gpus_per_worker": share, "precision": precision}
        check = partial(_compare_with_cpu, method, COMMON | SMALL | settings, on_gpu)
        yield _attempt(f"{workers} × {share:g} GPU in {precision} ({method})", check)


def _on_worker(pool: client_actors.RayPool, check: Callable[[], Outcome]) -> Outcome:
    outcome: Outcome = pool.get(pool.call(0, lambda _worker: check()))
    return outcome


def _attempt(name: str, check: Callable[[], Outcome]) -> Outcome:
    try:
        text, passed = check()
    except Exception as error:  # The report must list every failure.
        text = describe_error(error)
        passed = False
    return f"{'ok' if passed else 'FAILED':6} {name}: {text}", passed


def _describe_worker() -> Outcome:
    facts = [
        f"{torch.cuda.get_device_name()} with {decimal(machine.gpu_memory())}",
        f"precision=auto means {resolve_precision('auto', 'cuda')}",
        f"fedscale {__version__}",
        f"torch {torch.__version__}",
        f"ray {metadata.version('ray')}",
        f"Python {platform.python_version()}",
        platform.platform(),
    ]
    return ", ".join(facts), True


def _check_libraries() -> Outcome:
    """Call cuDNN and the operator that may need Triton, and name the conflicts on this node."""
    conflicts = "".join(f"\n       conflict: {text}" for text in gpu_software.conflicts())
    try:
        images = torch.ones(2, 1, 28, 28, device="cuda")
        _model(10).to("cuda")(images).sum().backward()
        columns = torch.ones(2, 8, 1, device="cuda")
        torch.bmm(columns, columns.mT)
        torch.cuda.synchronize()
    except Exception as error:  # Triton raises several types.
        return f"{describe_error(error)}{conflicts}", False
    return f"a convolution and a batched outer product work{conflicts}", True


def _run(method: str, settings: dict[str, Any]) -> api.Run:
    """Run a method at the scale `offline`, which uses small bundled data and models."""
    return api.run(preset(method, "offline", {"gpus_per_worker": 1} | settings))


def _compare_with_cpu(method: str, settings: dict[str, Any], on_gpu: dict[str, Any]) -> Outcome:
    """Run a method on both devices, with the further settings `on_gpu` for the GPU."""
    cpu = _run(method, settings | {"gpus_per_worker": 0})
    gpu = _run(method, settings | on_gpu)
    # `rounds` is a DataFrame with one row per round, and `payload` holds the final parameters.
    losses = [run.rounds["loss"].dropna().to_numpy() for run in (cpu, gpu)]
    float_names = [name for name, value in cpu.payload.items() if value.dtype.kind == "f"]
    weights = [np.concatenate([run.payload[k].ravel() for k in float_names]) for run in (cpu, gpu)]
    gaps = [
        np.linalg.norm(on_gpu - on_cpu) / np.linalg.norm(on_cpu)
        for on_cpu, on_gpu in (losses, weights)
    ]
    text = f"the losses differ from the CPU's by {gaps[0]:.1e}, the parameters by {gaps[1]:.1e}"
    if gpu.config.precision == "bfloat16":
        return text, bool(gaps[0] <= BFLOAT16_TOLERANCE)
    return text, all(gap <= TOLERANCE for gap in gaps)


def _model(num_classes: int) -> nn.Module:
    layers = nn.Conv2d(1, 32, 5), nn.ReLU(), nn.MaxPool2d(2), nn.Flatten()
    # The convolution and the pooling reduce 28 × 28 pixels to 12 × 12.
    return nn.Sequential(*layers, nn.Linear(32 * 12 * 12, num_classes))


def _compare_with_loop(settings: dict[str, Any]) -> Outcome:
    """Time the second round of FedAvg, and a loop that takes the same number of SGD steps."""
    fedavg = {"backbone": _model, "regime.participation": 1, "data.partition": "iid", "rounds": 2}
    last_round = _run("fedavg", settings | fedavg).rounds.iloc[-1]
    model = _model(10).to("cuda")
    batch_size = settings["local.batch_size"]
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    images = torch.rand(settings["data.train_size"], 1, 28, 28, device="cuda")
    labels = torch.randint(10, (len(images),), device="cuda")
    for _ in range(2):  # The first epoch warms up.
        started = time.perf_counter()
        for x, y in zip(images.split(batch_size), labels.split(batch_size), strict=True):
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(x), y).backward()
            optimizer.step()
        torch.cuda.synchronize()
    loop = time.perf_counter() - started
    seconds = last_round["train_seconds"] + last_round["merge_seconds"]
    # The timing is only reported, so this check always passes.
    return f"a round takes {seconds:.3f} s, and a PyTorch loop's steps take {loop:.3f} s", True
