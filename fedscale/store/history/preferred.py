"""Record which versions of its runs a sweep shows, and recognize the reruns of an experiment."""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import NamedTuple

from fedscale.store.history import reruns, revisions
from fedscale.store.io.files import Place


def prefer_code(folder: Place, configs: Iterable[str]) -> None:
    """Save the code hashes and evaluation settings that a sweep currently uses.

    If the folder has results from several versions of these, tables prefer the saved version.

    Args:
        folder: The sweep's folder.
        configs: JSON configurations of the sweep's runs.
    """
    versions: set[str] = set()
    for config in configs:
        code_version = RerunKey.of(config).code
        versions.add(code_version)
        evaluation_version = reruns.evaluation_version(json.loads(config))
        versions.add(evaluation_version)
    if not versions:
        return
    saved = reruns.read_preferred(folder)
    # The current versions move to the end of the list, which marks them as the most recent.
    earlier = [version for version in saved if version not in versions]
    revisions.write(folder, reruns.PREFERRED, json.dumps(earlier + sorted(versions)).encode())


class RerunKey(NamedTuple):
    """A run's settings, seed and code hashes, used to detect reruns of the same experiment."""

    settings: str
    """JSON of the settings that affect the final result, excluding seed and code."""
    seed: int
    code: str
    """JSON of each component's code hash."""

    @staticmethod
    def of(config: str) -> RerunKey:
        """Split a JSON run configuration into its settings, its seed and its code hashes."""
        tree = json.loads(config)
        settings, code = reruns.split_config(tree)
        return RerunKey(
            json.dumps(settings, sort_keys=True), tree["seed"], json.dumps(code, sort_keys=True)
        )
