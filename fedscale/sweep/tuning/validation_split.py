"""Hold out a part of a run's training data, on which the trials of `--tune` are scored."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fedscale.config import ConfigError, RunConfig
from fedscale.data.component import source_domains
from fedscale.sweep.estimates.sample_counts import split_size

VALIDATION = 0.2
"""The fraction of the training data that is held out unless `data.validation` is set."""
MIN_VALIDATION_SAMPLES = 10
"""With fewer validation samples, the scores are too coarse to rank the trials."""


def hold_out(run: RunConfig, overrides: Mapping[str, Any]) -> RunConfig:
    """Return a configuration that is evaluated on held-out training data, not on the test set."""
    fraction = _validation_fraction(run, overrides)
    try:
        run = run.replace({"data.validation": fraction})
    except ConfigError as error:
        if str(error).startswith("data.validation"):  # The message already names the setting.
            raise
        raise ConfigError(
            f"data.validation={fraction}: the data is too small to split for tuning, because too "
            f"few training samples would remain ({error}); use more data or a smaller validation "
            "fraction"
        ) from None
    data = run.data
    if not data.validation:
        raise ConfigError(
            "data.validation=0: tuning needs validation data; use 0.2, for example, to hold out "
            "20 % of the training set"
        )
    if not run.total_steps:
        raise ConfigError(
            "rounds=0: there is nothing to tune without training; use at least one round"
        )
    if data._uses_validation_files and data.dataset_metadata:
        if data.dataset_metadata._validation < MIN_VALIDATION_SAMPLES:
            raise ConfigError(
                f"data.name={data.name}: the validation set has fewer than "
                f"{MIN_VALIDATION_SAMPLES} samples, too few for tuning; add samples to it"
            )
        return run
    # A run may combine several source datasets, called domains. The split leaves at least one
    # training sample for each class of each domain.
    size = split_size(run, train=True)
    min_training_size = sum(domain.classes for domain in source_domains(data))
    held_out = min(round(data.validation * size), size - min_training_size)
    if held_out < MIN_VALIDATION_SAMPLES:
        raise ConfigError(
            f"data.validation={fraction}: the data is too small to split for tuning, because "
            f"{size} training samples give fewer than {MIN_VALIDATION_SAMPLES} validation samples; "
            "use more data or a larger fraction"
        )
    return run


def _validation_fraction(run: RunConfig, overrides: Mapping[str, Any]) -> Any:
    """Return the fraction of the training data to hold out, preferring the user's choice."""
    if "data.validation" in overrides:
        return overrides["data.validation"]
    # The user may also override the whole component with an object of the run's `Data` class. Its
    # setting `validation` is 0 unless the user has set it.
    given_data: Any = overrides.get("data")
    is_data_component = isinstance(given_data, type(run.data))
    if is_data_component and given_data.validation:
        return given_data.validation
    return run.data.validation or VALIDATION
