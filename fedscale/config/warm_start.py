"""The settings that start a run from the weights of a saved run."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, ClassVar, Literal

from pydantic import model_validator

from fedscale.core.credentials import without_credentials
from fedscale.core.part import ConfigError, Part, RunSettings

if TYPE_CHECKING:
    from fedscale.models.saved_weights import SavedWeights
    from fedscale.store.history.versions import Use

_given_paths: dict[str, str] = {}
"""The paths that this process was given, by their stored form, which lacks any credentials."""


class WarmStart(Part):
    """Start from the weights of a saved run, with any method, partition or attack."""

    # The prefix of these settings, this class's name in `warm_start.name`, and the settings that
    # are computed from others.
    slot: ClassVar[str] = "warm_start"
    key: ClassVar[str] = "saved"
    derived: ClassVar[tuple[str, ...]] = ("sha256",)

    path: str = ""
    """A sweep's folder or URI, such as `results/clean`, or a file from `--save-model`."""
    run: str = ""
    """A method, or run IDs joined by `+`, if the folder has several runs per seed."""
    head: Literal["saved", "new"] = "saved"
    """`new` initializes the output layer afresh, for other classes, targets or another task."""
    sha256: str = ""
    """Hash of the weights, which is set automatically and replaces their location in the run ID."""

    @model_validator(mode="before")
    @classmethod
    def _identify_weights(cls, values: object) -> object:
        """Make the path absolute and add the weights' hash, unless the hash is already given."""
        if not isinstance(values, Mapping) or not values.get("path") or values.get("sha256"):
            return values
        from fedscale.models import saved_weights
        from fedscale.store.io import files  # These import pyarrow.

        try:
            path = files.absolute_path(str(values["path"]))
            digest = saved_weights.identify(path, str(values.get("run", ""))).digest
        except files.StoreError as error:
            raise ConfigError(f"warm_start.path={values['path']}: {error}") from None
        _given_paths[without_credentials(path)] = path
        return {**values, "path": path, "sha256": digest}

    def check(self, run: RunSettings) -> None:
        """Require a path. Its weights are compared with the model when the data is loaded."""
        if not self.path:
            raise ValueError(
                "warm_start: no saved run was given; set warm_start.path to a sweep's folder or "
                "to a file from --save-model"
            )

    def _with_origin(self, use: Use) -> Use:
        """Add to the record of these weights which runs have trained them, and from what."""
        from fedscale.models import saved_weights
        from fedscale.store.io import files

        with suppress(files.StoreError):
            found = saved_weights.identify(_given_paths.get(self.path, self.path), self.run)
            if found.digest == self.sha256:
                return replace(
                    use,
                    sources=list(found.run_digests),
                    source_digests=list(found.run_digests.values()),
                    continues=found.started_from,
                )
        return use

    def _load(self, test_client: str, fold: int | None = None) -> tuple[SavedWeights, ...]:
        """Return the weights of each saved seed, or raise a ConfigError if they have changed."""
        from fedscale.models import saved_weights
        from fedscale.store.io import files

        path = _given_paths.get(self.path, self.path)
        try:
            if copy := saved_weights.find_copy(path, self.run, self.sha256):
                return (copy,)
            saved = saved_weights.read(path, self.run)
            if saved_weights.digest(saved) == self.sha256:
                return saved_weights.for_test_set(saved, test_client, fold)
        except files.StoreError as error:
            raise ConfigError(f"warm_start.path={self.path}: {error}") from None
        raise ConfigError(
            f"warm_start.path={self.path}: the weights have changed since this run was "
            "configured; restore them, or configure the run again"
        )
