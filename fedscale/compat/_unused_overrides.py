"""Build a run although an older program passes overrides that the run's method does not use.

The first release accepted most settings for every method, so its programs could give the same
overrides to all of their methods.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from fedscale._containers.mappings import without
from fedscale.compat import settings
from fedscale.compat.decorators import warn_once
from fedscale.part import ConfigError

if TYPE_CHECKING:
    from fedscale.config import RunConfig


_Overrides = Mapping[str, Any]
MakeRun = Callable[[_Overrides, list[str] | None], "RunConfig"]
"""The current `preset` for a fixed method and scale, called as `make(overrides, spare)`.

`spare` decides what happens to an override that the method does not use:

- `make(overrides, None)` raises a ConfigError.
- `make(overrides, some_list)` skips the override, and appends its key to the list.
"""


def build_leniently(make: MakeRun, changes: _Overrides, spare: list[str] | None) -> RunConfig:
    """Build a run configuration, dropping overrides that older programs pass but the method lacks.

    For example, an older program may pass `merge.epsilon` to a method whose aggregation rule has no
    such setting. The dropped keys are appended to `spare` or, if that is None, named in a warning.
    """
    try:
        return make(changes, spare)
    except ConfigError as error:
        rejection = error  # It is raised below if dropping overrides is not a valid remedy.

    reduced = _build_without_unused(make, changes)
    if reduced is None:
        raise rejection from None
    run, unused_keys = reduced
    # Only the settings that the first release accepted for every method may be dropped.
    if not all(settings.was_universal(key) for key in unused_keys):
        raise rejection from None
    if spare is not None:
        spare += unused_keys
        return run
    if _would_lose_weights(run, changes, unused_keys):  # A warning is too weak in this case.
        raise rejection from None
    warn_once(f"{run.method} has no use for {', '.join(unused_keys)}; ignoring these settings")
    return run


def _build_without_unused(make: MakeRun, changes: _Overrides) -> tuple[RunConfig, list[str]] | None:
    """Build a run without the overrides that its method does not use; return it and their keys.

    Return None if the run is invalid even without them.
    """
    unused_keys: list[str] = []
    try:
        return make(changes, unused_keys), unused_keys  # `make` fills the list.
    except ConfigError:
        if "diagnostics" in changes:
            return _build_without_diagnostics(make, changes)
        return None


def _build_without_diagnostics(make: MakeRun, changes: _Overrides) -> tuple[RunConfig, list[str]]:
    """Build a run without `diagnostics` and other unused overrides; return it and their keys.

    `diagnostics=True` records the quantities in a method's convergence bound. If the method has no
    such bound, `make` raises an error for this setting, even if it may skip unused overrides.
    """
    unused_keys = ["diagnostics"]
    other_changes = without(changes, "diagnostics")
    return make(other_changes, unused_keys), unused_keys


def _would_lose_weights(run: RunConfig, changes: _Overrides, unused_keys: list[str]) -> bool:
    """Return whether dropping `unused_keys` would ignore a weights file that used to be loaded."""
    names_weights_file = changes.get("backbone.weights", "random") not in ("random", "pretrained")
    drops_weights_file = names_weights_file and "backbone.weights" in unused_keys
    # For the CNN, the first release ignored the file too.
    return drops_weights_file and run.backbone.key != "cnn"
