"""Decentralized, semi-decentralized and one-shot federated learning as Ray-distributed sweeps.

The public API consists of `run`, `preset`, `Sweep`, `load` and the component base classes. Names
are imported on first use, so importing the package loads neither PyTorch nor Ray.
"""

from __future__ import annotations

import fedscale.identity.shadowing  # noqa: F401 - must come first: it affects later imports

# isort: split
import sys
from importlib import import_module, metadata
from typing import TYPE_CHECKING, Any

from fedscale._version import __version__ as __version__

if TYPE_CHECKING:
    from fedscale._saved.models import export_adapter, load_model, save_model
    from fedscale._saved.runs import load_run
    from fedscale.algorithms._runtime.addressing import To
    from fedscale.algorithms._runtime.averaging import average
    from fedscale.algorithms._runtime.base import Algorithm
    from fedscale.algorithms._runtime.parties import Client, Server, Update
    from fedscale.benchmarks._base import Benchmark
    from fedscale.config import ConfigError, RunConfig, preset
    from fedscale.data.base import Data
    from fedscale.engine.api import Run, run
    from fedscale.engine.errors import DivergedError
    from fedscale.engine.pools import WorkerLostError, WorkerStartError
    from fedscale.graphs.base import Graph
    from fedscale.graphs.mixing import metropolis, sparse_metropolis
    from fedscale.graphs.topology import NotConnectedError
    from fedscale.heads.base import Head
    from fedscale.local.base import Local
    from fedscale.local.optimizers import Optimizer
    from fedscale.merge.base import Merge
    from fedscale.merge.robust import RobustMerge
    from fedscale.metrics._component import Metric
    from fedscale.models._modules import body_and_head, features, output_layer
    from fedscale.models._submodels import average_submodels, submodel_indices
    from fedscale.models.base import Backbone, Prompts
    from fedscale.models.full.augment import crops_and_flips
    from fedscale.part import Step
    from fedscale.payload import Payload
    from fedscale.records.files import StoreError
    from fedscale.regimes.base import Regime
    from fedscale.report._effects.api import effects
    from fedscale.report._export.comparison import Comparison, compare
    from fedscale.report._loading import load
    from fedscale.report._search.study import load_study
    from fedscale.server_optimizers.base import ServerOptimizer
    from fedscale.sweep import Axis, Sweep
    from fedscale.tasks._segmentation import Segmentation
    from fedscale.tasks.base import Task
    from fedscale.tasks.classification import Classification
    from fedscale.tasks.classification import Classification as Classes
    from fedscale.tasks.regression import Regression
    from fedscale.tasks.regression import Regression as Numbers
    from fedscale.timing.devices import Device, Devices
    from fedscale.updates._transform import Transform
    from fedscale.updates.attacks import Attack
    from fedscale.updates.compression import Compression
    from fedscale.updates.privacy import Privacy

# The module, relative to this package, from which `__getattr__` imports each public name.
_MODULE_OF = {
    "Algorithm": "algorithms._runtime.base",
    "Benchmark": "benchmarks._base",
    "Client": "algorithms._runtime.parties",
    "Server": "algorithms._runtime.parties",
    "Update": "algorithms._runtime.parties",
    "To": "algorithms._runtime.addressing",
    "average": "algorithms._runtime.averaging",
    "body_and_head": "models._modules",
    "features": "models._modules",
    "output_layer": "models._modules",
    "average_submodels": "models._submodels",
    "submodel_indices": "models._submodels",
    "Transform": "updates._transform",
    "run": "engine.api",
    "Run": "engine.api",
    "RunConfig": "config",
    "ConfigError": "config",
    "DivergedError": "engine.errors",
    "WorkerLostError": "engine.pools",
    "WorkerStartError": "engine.pools",
    "NotConnectedError": "graphs.topology",
    "StoreError": "records.files",
    "preset": "config",
    "load": "report._loading",
    "effects": "report._effects.api",
    "load_study": "report._search.study",
    "compare": "report._export.comparison",
    "Comparison": "report._export.comparison",
    "load_model": "_saved.models",
    "load_run": "_saved.runs",
    "export_adapter": "_saved.models",
    "save_model": "_saved.models",
    "Sweep": "sweep",
    "Axis": "sweep",
    "Task": "tasks.base",
    "Classification": "tasks.classification",
    "Regression": "tasks.regression",
    "Segmentation": "tasks._segmentation",
    "Data": "data.base",
    "Device": "timing.devices",
    "Devices": "timing.devices",
    "Backbone": "models.base",
    "Prompts": "models.base",
    "crops_and_flips": "models.full.augment",
    "Local": "local.base",
    "Optimizer": "local.optimizers",
    "Merge": "merge.base",
    "ServerOptimizer": "server_optimizers.base",
    "RobustMerge": "merge.robust",
    "Privacy": "updates.privacy",
    "Attack": "updates.attacks",
    "Compression": "updates.compression",
    "Graph": "graphs.base",
    "Regime": "regimes.base",
    "Head": "heads.base",
    "Metric": "metrics._component",
    "Step": "part",
    "Payload": "payload",
    "metropolis": "graphs.mixing",
    "sparse_metropolis": "graphs.mixing",
}
_EARLIER_NAMES = {"Classes": "Classification", "Numbers": "Regression"}
__all__ = [
    "Algorithm",
    "Attack",
    "Axis",
    "Backbone",
    "Benchmark",
    "Classes",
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
    "Merge",
    "Metric",
    "NotConnectedError",
    "Numbers",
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
    from fedscale.install import pip_command, reinstall_command

    raise ImportError(
        f"another project named fedscale ({other}) is installed and uses the same import name; "
        f"remove it with: {pip_command('uninstall', 'fedscale')} && {reinstall_command()}"
    )


def __getattr__(name: str) -> Any:
    name = _EARLIER_NAMES.get(name, name)
    if name in _MODULE_OF:
        return getattr(import_module(f"fedscale.{_MODULE_OF[name]}"), name)
    raise AttributeError(f"module 'fedscale' has no attribute {name!r}")


_check_environment()
