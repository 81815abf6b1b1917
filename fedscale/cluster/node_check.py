"""Check that a node can do the driver's job: the same versions, imports, data and store.

A node that joins later checks itself before it coordinates a run. During its first seconds, it can
still host a further worker of another node's run.
"""

from __future__ import annotations

import importlib.util
import json
import os
import pickle
import uuid
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from fedscale.data.custom.lazy_samples import UnreadableSampleError
from fedscale.store.history import provenance
from fedscale.store.io import files

if TYPE_CHECKING:
    from fedscale.config import RunConfig

_MARKERS = "_driver"
_NOT_COMPARED = ("machine", "python", "optuna")
"""Processors may differ, Ray itself compares Python's version, and only the driver runs Optuna."""


@dataclass(frozen=True)
class NodeCheck:
    """What the driver requires of each node.

    Attributes:
        versions: The driver's package versions.
        working_folder: The driver's working folder. A node needs it only if custom code reads it.
        custom_runs: The driver's pickle of runs that together have all custom components.
        packages: The driver's packages that custom code imports inside functions.
        results: The sweep's folder.
        marker: A file that the driver has just written to that folder.
        problems: Ray's references to the runs' data, some of which may be read from files.
        allows_other_libraries: Whether libraries may differ in more than their patch version.
    """

    versions: dict[str, str]
    working_folder: str
    custom_runs: bytes
    packages: tuple[str, ...]
    results: str
    marker: str
    allows_other_libraries: bool = False
    problems: tuple[Any, ...] = ()

    def prepare_process(self) -> str:
        """Enter the working folder, and return why this process must not train, or ""."""
        enter_folder(self.working_folder)
        for name, version in self._other_versions().items():
            is_patch = version.split(".")[:2] == self.versions[name].split(".")[:2]
            if name == provenance.DISTRIBUTION or not (is_patch or self.allows_other_libraries):
                return f"it has {self._contrast(name, version)}; install the same version"
        try:
            pickle.loads(self.custom_runs)
        except Exception as error:
            cause = files.describe_error(error)
            return f"it cannot load your code ({cause}); install the driver's packages"
        if missing := [name for name in self.packages if not _is_installed(name)]:
            return f"it lacks {', '.join(missing)}, which your code imports; install it"
        with suppress(files.StoreError):  # An outage says nothing about this node.
            if files.read_bytes(self.results, self.marker) is None:
                return (
                    f"its {files.display_path(self.results)} is not the driver's; mount the shared "
                    "disk there, or use an s3:// or gs:// URI"
                )
        return ""

    def _other_versions(self) -> dict[str, str]:
        return {
            name: version
            for name, version in _versions().items()
            if version != self.versions.get(name, version)
        }

    def _contrast(self, name: str, version: str) -> str:
        return f"{name} {version}, but the driver has {self.versions[name]}"

    def submit(self, node_id: str) -> Any:
        """Start `_inspect` on a node, and return Ray's reference to its result."""
        return on_node(node_id, _inspect).remote(self)


def _inspect(check: NodeCheck) -> tuple[str, str]:
    """Return this node's problem and its differing versions, each of which may be ""."""
    differences = [check._contrast(*item) for item in check._other_versions().items()]
    return _find_problem(check), "; ".join(differences)


def _find_problem(check: NodeCheck) -> str:
    if problem := check.prepare_process() or _data_problem(check):
        return problem
    try:
        files.check_writable(check.results)
    except files.StoreError as error:
        return str(error)
    return ""


def _data_problem(check: NodeCheck) -> str:
    """Return why this node cannot read a dataset with random transforms, or ""."""
    import ray

    for reference in check.problems:
        try:
            ray.get(reference).dataset._check_readable()
        except UnreadableSampleError as error:
            return str(error)
        except ray.exceptions.RaySystemError as error:  # Unpickling has failed.
            cause = str(error).strip().splitlines()[-1]
            return f"it cannot load your dataset ({cause}); install the driver's packages"
    return ""


def on_node(node_id: str, function: Any) -> Any:
    """Return `function` as a Ray task that runs on the given node, in a process of its own."""
    import ray
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    # The task reserves nothing, so a busy node answers too. Its process then ends (`max_calls`),
    # because a worker that reused it could no longer be confined to one GPU.
    strategy = NodeAffinitySchedulingStrategy(node_id, soft=False)
    task: Any = ray.remote(num_cpus=0, max_calls=1)(function)
    return task.options(scheduling_strategy=strategy)


@contextmanager
def node_check(
    results: str, runs: Sequence[RunConfig], problems: Iterable[Any] = ()
) -> Iterator[NodeCheck]:
    """Yield the check for a sweep of `runs`. The caller must hold the lock on `results`."""
    from ray import cloudpickle

    custom = {type(part): run for run in runs for part in run.own_parts}
    identities = [identity for run in custom.values() for identity in run._identities.values()]
    packages = {name.partition(".")[0] for identity in identities for name in identity.packages}
    marker = f"{_MARKERS}/{uuid.uuid4().hex}"
    files.write_bytes(results, marker, b"")
    try:
        yield NodeCheck(
            versions=_versions(),
            working_folder=working_folder(),
            custom_runs=cloudpickle.dumps(list(custom.values())),
            packages=tuple(sorted(filter(_is_installed, packages))),
            results=results,
            marker=marker,
            problems=tuple(problems),
        )
    finally:
        with suppress(files.StoreError):  # This also removes the markers of killed drivers.
            files.remove_folder(*files.locate(files.join(results, _MARKERS)))


def working_folder() -> str:
    """Return this process's working folder, or "" if it has been deleted."""
    try:
        return os.getcwd()
    except OSError:
        return ""


def enter_folder(folder: str) -> None:
    """Resolve relative paths as the driver does, if this node has its working folder."""
    with suppress(OSError):
        os.chdir(folder)


def _versions() -> dict[str, str]:
    """Return the versions that must agree, without builds such as "+cpu" or "+cu126"."""
    versions = json.loads(provenance.versions())
    return {
        name: version.partition("+")[0]
        for name, version in versions.items()
        if name not in _NOT_COMPARED
    }


def _is_installed(package: str) -> bool:
    try:
        return importlib.util.find_spec(package) is not None
    except ImportError, ValueError:
        return False
