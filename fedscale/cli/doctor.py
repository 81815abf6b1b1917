"""`fedscale doctor`: report the hardware, packages, datasets and weights on this machine."""

from __future__ import annotations

import sys
from importlib import metadata
from pathlib import Path

import torch
from rich.filesize import decimal
from rich.table import Table
from rich.text import Text

import fedscale
from fedscale.cluster import gpu_software, sessions
from fedscale.config import ConfigError
from fedscale.config.methods import METHODS
from fedscale.core import machine
from fedscale.core.install import pip_command
from fedscale.data import catalogue
from fedscale.engine.problems import resolve_precision
from fedscale.models.base import FROZEN_BACKBONES
from fedscale.models.pretrained import weights


def describe_gpus(devices: str = "/dev") -> str:
    """Return the names of the GPUs, or the reason why none can be used."""
    if problem := machine.diagnose_gpus():
        return f"not used (training runs on the CPU): {problem}"
    if num_gpus := machine.local_gpus():
        return ", ".join(map(torch.cuda.get_device_name, range(num_gpus)))
    if any(Path(devices).glob("nvidia[0-9]*")):
        return (
            "not used (training runs on the CPU): the NVIDIA driver is missing or shows no GPU; "
            "check that nvidia-smi lists one, and that it is not hidden from this process"
        )
    return "none (training runs on the CPU)"


def _describe_compiler() -> str:
    lacking = gpu_software.missing_build_tools()
    if not lacking:
        return "found, with Python's headers"
    return (
        f"missing: {lacking}. Runs need neither, but other PyTorch programs on a GPU may; "
        f"{gpu_software.install_build_tools()}"
    )


def _describe_cluster() -> str:
    try:
        address = sessions.resolve("auto")
    except ConfigError as error:
        return str(error)
    return "none running; sweeps start a local one" if address == "local" else address


def overview() -> Table:
    """Return the table that `fedscale doctor` prints about this machine.

    It lists the hardware, package versions, available datasets and model weights, and any running
    Ray cluster.
    """
    table = Table(box=None, pad_edge=False, show_header=False)
    table.add_column(style="bold")
    table.add_column(overflow="fold")
    device = "cuda" if not machine.diagnose_gpus() and machine.local_gpus() else "cpu"
    instruction_set = torch.backends.cpu.get_cpu_capability()
    table.add_row("CPUs", f"{sessions.cpu_count()} ({instruction_set})")
    table.add_row("memory", decimal(machine.total_memory()))
    table.add_row("GPUs", describe_gpus())
    for conflict in gpu_software.conflicts():
        table.add_row("conflict", Text(conflict))
    table.add_row("compiler", Text(_describe_compiler()))
    table.add_row("precision", f"auto means {resolve_precision('auto', device)} here")
    table.add_row("python", sys.version.split()[0])
    table.add_row("fedscale", fedscale.__version__)
    for name in ("ray", "torch", "torchvision", "timm", "optuna"):
        try:
            table.add_row(name, metadata.version(name))
        except metadata.PackageNotFoundError:
            table.add_row(name, f"missing: {pip_command('install', name)}")
    table.add_row("Ray cluster", Text(_describe_cluster()))
    for name in catalogue.CATALOGUE:
        # `text` is the remedy if the dataset is missing.
        is_available, text = catalogue.available(name)
        table.add_row(f"data {name}", text if is_available else f"missing: {text}")
    for backbone_name, backbone_class in FROZEN_BACKBONES.items():
        # `network` describes the model, including the location of its pretrained weights.
        is_available, text = weights.available(backbone_class().network)
        table.add_row(f"weights {backbone_name}", text if is_available else f"missing: {text}")
    table.add_row("methods", ", ".join(METHODS))
    return table
