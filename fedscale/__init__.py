"""Decentralized, semi-decentralized and one-shot federated learning as Ray-distributed sweeps.

The public API consists of `run`, `preset`, `Sweep`, `load` and the component base classes. Names
are imported on first use, so importing the package loads neither PyTorch nor Ray.
"""

from __future__ import annotations

import sys
from importlib import import_module, metadata
from typing import TYPE_CHECKING, Any

from fedscale.core.version import __version__ as __version__

if TYPE_CHECKING:
    from fedscale.algorithms.runtime.addressing import To
    from fedscale.algorithms.runtime.averaging import average
    from fedscale.algorithms.runtime.base import Algorithm
    from fedscale.algorithms.runtime.parties import Client, Server, Update
    from fedscale.benchmarks.definition.base import Benchmark
    from fedscale.config import ConfigError, RunConfig, preset
    from fedscale.core.part import Step
    from fedscale.core.payload import Payload
    from fedscale.data.base import Data
    from fedscale.engine.api import Run, run
    from fedscale.engine.client_actors import WorkerLostError, WorkerStartError
    from fedscale.engine.errors import DivergedError
    from fedscale.heads.base import Head
    from fedscale.local.augment import Augment
    from fedscale.local.base import Local
    from fedscale.local.batch_transform import BatchTransform
    from fedscale.local.loss import Loss
    from fedscale.local.optimizers import Optimizer
    from fedscale.merge.base import Merge
    from fedscale.merge.robust import RobustMerge
    from fedscale.merge.server_optimizers.base import ServerOptimizer
    from fedscale.models.base import Backbone, Prompts
    from fedscale.models.full.augment import crops_and_flips
    from fedscale.models.modules import body_and_head, features, output_layer
    from fedscale.models.submodels import average_submodels, submodel_indices
    from fedscale.regimes.base import Regime
    from fedscale.regimes.graphs.base import Graph
    from fedscale.regimes.graphs.mixing import metropolis, sparse_metropolis
    from fedscale.regimes.graphs.topology import NotConnectedError
    from fedscale.regimes.timing.devices import Device, Devices
    from fedscale.report.compare.comparison import Comparison, compare
    from fedscale.report.effects.api import effects
    from fedscale.report.search.study import load_study
    from fedscale.report.values.loading import load
    from fedscale.saved.models import export_adapter, load_model, save_model
    from fedscale.saved.runs import load_run
    from fedscale.store.io.files import StoreError
    from fedscale.sweep import Axis, Sweep
    from fedscale.tasks.base import Task
    from fedscale.tasks.classification import Classification
    from fedscale.tasks.metrics.component import Metric
    from fedscale.tasks.regression import Regression
    from fedscale.tasks.segmentation import Segmentation
    from fedscale.updates.attacks import Attack
    from fedscale.updates.compression import Compression
    from fedscale.updates.privacy import Privacy
    from fedscale.updates.transform import Transform

# The module, relative to this package, from which `__getattr__` imports each public name.
_MODULE_OF = {
    "Algorithm": "algorithms.runtime.base",
    "Benchmark": "benchmarks.definition.base",
    "Client": "algorithms.runtime.parties",
    "Server": "algorithms.runtime.parties",
    "Update": "algorithms.runtime.parties",
    "To": "algorithms.runtime.addressing",
    "average": "algorithms.runtime.averaging",
    "body_and_head": "models.modules",
    "features": "models.modules",
    "output_layer": "models.modules",
    "average_submodels": "models.submodels",
    "submodel_indices": "models.submodels",
    "Transform": "updates.transform",
    "run": "engine.api",
    "Run": "engine.api",
    "RunConfig": "config",
    "ConfigError": "config",
    "DivergedError": "engine.errors",
    "WorkerLostError": "engine.client_actors",
    "WorkerStartError": "engine.client_actors",
    "NotConnectedError": "regimes.graphs.topology",
    "StoreError": "store.io.files",
    "preset": "config",
    "load": "report.values.loading",
    "effects": "report.effects.api",
    "load_study": "report.search.study",
    "compare": "report.compare.comparison",
    "Comparison": "report.compare.comparison",
    "load_model": "saved.models",
    "load_run": "saved.runs",
    "export_adapter": "saved.models",
    "save_model": "saved.models",
    "Sweep": "sweep",
    "Axis": "sweep",
    "Task": "tasks.base",
    "Classification": "tasks.classification",
    "Regression": "tasks.regression",
    "Segmentation": "tasks.segmentation",
    "Data": "data.base",
    "Device": "regimes.timing.devices",
    "Devices": "regimes.timing.devices",
    "Backbone": "models.base",
    "Prompts": "models.base",
    "crops_and_flips": "models.full.augment",
    "Augment": "local.augment",
    "BatchTransform": "local.batch_transform",
    "Loss": "local.loss",
    "Local": "local.base",
    "Optimizer": "local.optimizers",
    "Merge": "merge.base",
    "ServerOptimizer": "merge.server_optimizers.base",
    "RobustMerge": "merge.robust",
    "Privacy": "updates.privacy",
    "Attack": "updates.attacks",
    "Compression": "updates.compression",
    "Graph": "regimes.graphs.base",
    "Regime": "regimes.base",
    "Head": "heads.base",
    "Metric": "tasks.metrics.component",
    "Step": "core.part",
    "Payload": "core.payload",
    "metropolis": "regimes.graphs.mixing",
    "sparse_metropolis": "regimes.graphs.mixing",
}
__all__ = [
    "Algorithm",
    "Attack",
    "Augment",
    "Axis",
    "Backbone",
    "BatchTransform",
    "Benchmark",
    "Classification",
    "Client",
    "Comparison",
    "Compression",
    "ConfigError",
    "Data",
    "Device",
    "Devices",
    "DivergedError",
    "Graph",
    "Head",
    "Local",
    "Loss",
    "Merge",
    "Metric",
    "NotConnectedError",
    "Optimizer",
    "Payload",
    "Privacy",
    "Prompts",
    "Regime",
    "Regression",
    "RobustMerge",
    "Run",
    "RunConfig",
    "Segmentation",
    "Server",
    "ServerOptimizer",
    "Step",
    "StoreError",
    "Sweep",
    "Task",
    "To",
    "Transform",
    "Update",
    "WorkerLostError",
    "WorkerStartError",
    "average",
    "average_submodels",
    "body_and_head",
    "compare",
    "crops_and_flips",
    "effects",
    "export_adapter",
    "features",
    "load",
    "load_model",
    "load_run",
    "load_study",
    "metropolis",
    "output_layer",
    "preset",
    "run",
    "save_model",
    "sparse_metropolis",
    "submodel_indices",
]


def _check_environment() -> None:
    if sys.platform == "win32":
        raise ImportError("fedscale does not run natively on Windows; install it in WSL")
    try:
        # This project's distribution is fedscale-sweeps, so "fedscale" is an unrelated one.
        other = metadata.version("fedscale")
    except metadata.PackageNotFoundError:
        return
    from fedscale.core.install import pip_command, reinstall_command

    raise ImportError(
        f"another project named fedscale ({other}) is installed and uses the same import name; "
        f"remove it with: {pip_command('uninstall', 'fedscale')} && {reinstall_command()}"
    )


def __getattr__(name: str) -> Any:
    if name in _MODULE_OF:
        return getattr(import_module(f"fedscale.{_MODULE_OF[name]}"), name)
    raise AttributeError(f"module 'fedscale' has no attribute {name!r}")


_check_environment()
