"""`--download`: put a sweep's datasets and models into the caches, for nodes without internet."""

from __future__ import annotations

from collections.abc import Sequence

from rich.console import Console

from fedscale.config import ConfigError, RunConfig
from fedscale.core import machine
from fedscale.data.builtin import sources
from fedscale.models.errors import WeightsUnavailableError
from fedscale.sweep.execution.interrupt import StopHandler
from fedscale.sweep.tune_runner import load_problems


def download(runs: Sequence[RunConfig], console: Console) -> None:
    """Load each dataset and model of `runs` once, in the same way as the sweep will.

    This also covers tokenizers, public datasets and what custom code downloads when it is built.

    Raises:
        ConfigError: A download failed, or a model does not accept its data.
    """
    from huggingface_hub import constants

    from fedscale.engine.problems import problem_key

    # This lets Ctrl-C interrupt a download cleanly.
    stop = StopHandler(console)
    # A problem is a dataset with pretrained weights, and the backbone is the model.
    distinct_runs = {(problem_key(run), run.backbone): run for run in runs}
    for run in distinct_runs.values():
        # A login node may have little memory, which other users also need.
        if run.backbone.loaded_weight_bytes(run) > machine.total_memory() // 2:
            _download_without_loading(run)
        else:
            load_problems([run], stop)
        console.print(f"ready: {run.data.name} with {run.backbone.as_setting}", highlight=False)
    console.print(
        f"jobs need the same environment variables and access to {sources.cache_directory()} and "
        f"{constants.HF_HOME}",
        highlight=False,
    )


def _download_without_loading(run: RunConfig) -> None:
    """Download a run's data and a language model that is too large for a login node's memory."""
    from fedscale.engine.public_data import load_public_dataset
    from fedscale.models.language import library
    from fedscale.models.language.component import Language

    backbone = run.backbone
    try:
        if isinstance(backbone, Language) and backbone.weights == "pretrained":
            library.fetch_files(backbone.model, backbone.sha256)
        dataset, _ = backbone.read(run, run.data.load())  # downloads the tokenizer
    except (sources.DataUnavailableError, WeightsUnavailableError, ValueError) as error:
        raise ConfigError(str(error)) from None
    # Some methods also use a public dataset, as for distillation. `grey` applies only to images.
    load_public_dataset(run, dataset, grey=False)
