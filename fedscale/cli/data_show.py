"""`fedscale data show`: partition a dataset, describe the result and save its figure."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from fedscale.config import ConfigError, parse_overrides
from fedscale.config.named_data import with_natural_clients
from fedscale.config.settings import apply_overrides
from fedscale.config.slots import requested_task
from fedscale.config.user_errors import wrap_component_error
from fedscale.core.containers.mappings import select_prefix
from fedscale.data.base import Data, Dirichlet
from fedscale.data.builtin import sources
from fedscale.data.show import PartitionSummary
from fedscale.models.base import Backbone
from fedscale.models.builtin.cnn import CNN
from fedscale.models.errors import WeightsUnavailableError


def show_partition(name: str, words: Sequence[str], seed: int, out: str | None) -> None:
    """Describe and plot the partition of the dataset `name` with the KEY=VALUE settings `words`."""
    overrides = _parse_settings(name, words)
    backbone_settings = select_prefix(overrides, "backbone.")
    # `apply_overrides(default, base class, settings)` applies the settings to a default component.
    # They may also select another subclass of the base class, as `data.partition=iid` does.
    backbone = apply_overrides(CNN(), Backbone, backbone_settings) if backbone_settings else None
    default = Dirichlet(clients=20)
    if task := requested_task(overrides):
        default = default.reading(task.target_type == "continuous", task.target_type == "masks")
    data_settings = select_prefix(overrides, "data.")
    data_config = apply_overrides(default, Data, data_settings)
    assert isinstance(data_config, Data)
    data_config = with_natural_clients(data_config, data_settings)
    try:
        summary = PartitionSummary.of(data_config, seed)
        example = summary.example(backbone)  # These lines preview a text sample, if there is one.
    except (ValueError, WeightsUnavailableError, sources.DataUnavailableError) as error:
        raise ConfigError(str(error)) from None
    except Exception as error:
        is_built_in = data_config.origin is None
        if is_built_in:
            raise
        # The partition is the user's own class, so the error is reported as a mistake in it.
        raise wrap_component_error(data_config, error) from None
    path = _save_figure(summary, out)
    print(*summary.lines(), *example, f"wrote {path}", sep="\n")


def _parse_settings(name: str, words: Sequence[str]) -> dict[str, Any]:
    """Return the command's overrides, and reject those that do not affect what it shows."""
    overrides = {"data.name": name, **parse_overrides(words)}
    for key, value in overrides.items():
        is_other_setting = not key.startswith(("data.", "backbone.")) and key != "task.name"
        is_second_dataset = key == "data.name" and value != name
        if is_other_setting or is_second_dataset:
            raise ConfigError(
                f"{key}={value}: `fedscale data show` takes one dataset name, followed only by "
                "data.* settings, task.name and a language model's backbone.* settings; remove "
                "this argument"
            )
    return overrides


def _save_figure(summary: PartitionSummary, out: str | None) -> Path:
    """Save the figure to `out`, or else to NAME-PARTITION.png, and return its path."""
    partition_name = summary.data.display_name.partition(":")[0]
    path = Path(out or f"{summary.dataset.name}-{partition_name}.png")
    if path.suffix not in (".png", ".pdf", ".svg"):
        raise ConfigError(
            f"--out {out}: the plot cannot be saved in this format; the file name must end in "
            ".png, .pdf or .svg"
        )
    try:
        summary.figure().savefig(path, dpi=200)
    except OSError as error:
        raise ConfigError(
            f"--out {path}: the plot could not be saved ({error.strerror or error}); choose a "
            "writable path"
        ) from None
    return path
