"""Keep a frozen backbone's features on disk, so that other runs and restarts can reuse them.

A split is cut into fixed blocks, which depend on neither the partition nor the workers. Each block
is a file whose name hashes the backbone's settings and the samples. Processes that need the same
blocks divide them by file locks.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import safetensors.torch
import torch
from filelock import FileLock, Timeout

from fedscale.cluster.heartbeat import report_progress
from fedscale.config import RunConfig
from fedscale.data.builtin.sources import cache_directory
from fedscale.data.catalogue import Split
from fedscale.engine.problems import precision_of
from fedscale.local.ondemand import preprocess_rows
from fedscale.models.base import Frozen
from fedscale.models.feature_storage import stores_features
from fedscale.models.learner import Learner
from fedscale.store.io import files

BLOCK_SIZE = 512
"""Samples per file. An interruption loses at most one block per process."""
TOLERANCES = {"float32": 1e-3, "tf32": 0.02, "bfloat16": 0.1}
"""The relative error of a feature vector that another processor or batch size can explain."""


def load_features(
    run: RunConfig, learner: Learner, split: Split, rows: np.ndarray
) -> torch.Tensor | None:
    """Return the features of a split's samples `rows`, or None if these are not stored."""
    if len(rows) < BLOCK_SIZE or not stores_features() or not _has_fixed_features(run):
        return None
    # A module on the plain path takes images, and not features.
    if preprocess_rows(split, rows[:1], learner.inputs).numel() != learner.width:
        return None
    store = _FeatureStore(run, learner, split, precision_of(run, str(learner.device)))
    numbers, block_of_row = np.unique(rows // BLOCK_SIZE, return_inverse=True)
    blocks = dict(store.blocks(numbers.tolist()))
    features = torch.cat([blocks[number] for number in sorted(blocks)])
    positions = block_of_row * BLOCK_SIZE + rows % BLOCK_SIZE
    return features[torch.from_numpy(positions)].to(learner.device)


def _has_fixed_features(run: RunConfig) -> bool:
    """Return whether the backbone's settings alone determine an image's features."""
    backbone = run.backbone
    if not isinstance(backbone, Frozen) or backbone.texts or backbone.weights == "random":
        return False
    has_prompts = bool(run.prompts and run.prompts.held)
    return backbone.frozen and not (has_prompts or run.warm_start or run.algorithm)


@dataclass(frozen=True)
class _FeatureStore:
    run: RunConfig
    learner: Learner
    split: Split
    precision: str

    def blocks(self, numbers: list[int]) -> Iterator[tuple[int, torch.Tensor]]:
        """Yield each block with its number, leaving those of other processes until last."""
        busy = []
        for number in numbers:
            try:
                yield number, self._block(number, wait=False)
            except Timeout:
                busy.append(number)
        for number in busy:
            yield number, self._block(number, wait=True)

    def _block(self, number: int, wait: bool) -> torch.Tensor:
        first = number * BLOCK_SIZE
        rows = np.arange(first, min(first + BLOCK_SIZE, len(self.split)))
        path = self._path(rows)
        with FileLock(path.with_suffix(".lock"), timeout=-1 if wait else 0):
            features = self._read(path, rows)
            if features is None:
                features = self._compute(rows)
                content = safetensors.torch.save({"features": features})
                files.write_bytes(str(path.parent), path.name, content)
                progress = f"{rows[-1] + 1:,} of {len(self.split):,} images"
                name = self.run.backbone.display_name
                report_progress(self.run.run_id, f"{name}: stored the features of {progress}")
        return features

    def _path(self, rows: np.ndarray) -> Path:
        backbone = self.run.backbone
        settings = sorted(backbone.model_dump().items())
        identity = backbone.display_name, settings, backbone.correction, self.run.code("backbone")
        digest = hashlib.sha256(repr((*identity, self.precision)).encode())
        for positions, images in self.split.groups(rows):
            digest.update(repr((positions.tolist(), images.shape)).encode())
            digest.update(images.tobytes())
        return cache_directory() / "features" / f"{digest.hexdigest()[:32]}.safetensors"

    def _read(self, path: Path, rows: np.ndarray) -> torch.Tensor | None:
        """Return a stored block, unless it is missing, unreadable or outdated."""
        try:
            features = safetensors.torch.load(path.read_bytes())["features"]
        except FileNotFoundError, safetensors.SafetensorError:
            return None
        # Published weights and libraries can change under the same settings.
        (expected,) = self._compute(rows[:1])
        if features.shape != (len(rows), *expected.shape):
            return None
        error = torch.dist(features[0], expected)
        limit = TOLERANCES[self.precision] * torch.linalg.vector_norm(expected)
        return features if error <= limit else None

    def _compute(self, rows: np.ndarray) -> torch.Tensor:
        return preprocess_rows(self.split, rows, self.learner.inputs).cpu()
