"""Keep values, statistics and hashes of private samples out of a model file's metadata.

The privacy guarantee covers only what was computed with noise. Anything else is left out if the
model can do without it. Otherwise, saving is refused unless the user declares it public.
"""

from __future__ import annotations

import json
import logging
import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fedscale.config import ConfigError, RunConfig
from fedscale.config.subsets import message_writer
from fedscale.core.payload import ClientStats
from fedscale.data.custom.metadata import ARRAYS_PREFIX
from fedscale.data.custom.table import join_first
from fedscale.data.format_statistics import CLASS_NAMES, PUBLIC, Statistic, statistics
from fedscale.engine import problems
from fedscale.engine.api import Run
from fedscale.local.poisson import uses_dp_sgd
from fedscale.models.saved_weights import FROZEN_SOURCE
from fedscale.saved.rebuilding import ANY_NAME
from fedscale.tasks.causal_lm import Tokens

log = logging.getLogger(__name__)

_MIN_CLASS_SAMPLES = 5
"""The name of a class with fewer training samples says something about these samples."""
_HASHES = {
    "data": ("sha256", "split_sha256", "public_sha256", "code"),
    "privacy": ("sha256",),
    "warm_start": ("path", "run"),  # They can contain run IDs, which hash the data.
}
_PERSONAL_MODELS = Statistic(
    "the personal models, which were trained without noise",
    "use privacy.name=dp_sgd or a method without personal models",
    value=None,
)
_SEEDED = (
    "the noise of this run follows from its seed, so the model is not private; to share a model, "
    "train it again with privacy.randomness=key"
)


def is_needed(config: RunConfig) -> bool:
    """Return whether a run adds noise to protect the user's own data."""
    return config.privacy is not None and config.privacy._protects_own_data(config)


def check_before_training(config: RunConfig, path: str | Path) -> None:
    """Raise a ConfigError if the run's model file would reveal statistics of private samples."""
    if not is_needed(config):
        return
    problem = problems.load_problem(config)
    problems.check_partition(config, problem.dataset)
    _, client_stats = problems.partition_data(config, problem.dataset)
    _refuse_statistics(config, problems.describe_dataset(config, problem), client_stats, path)


def check_export(config: RunConfig) -> None:
    """Refuse to export an adapter that was trained without noise, and warn of seeded noise."""
    if not is_needed(config):
        return
    if _has_unprotected_models(config):
        raise ConfigError(
            f"the adapter would reveal {_PERSONAL_MODELS.name}; either {_PERSONAL_MODELS.remedy}, "
            "or export from a model file that you have saved with public_statistics=True"
        )
    _warn_if_seeded(config)


def metadata(
    run: Run, path: str | Path, has_one_model: bool, public_statistics: bool
) -> dict[str, str]:
    """Return the metadata of a private run's model file.

    Raises:
        ConfigError: the model needs statistics that the user has not declared public.
    """
    config = run.config
    input_format = dict(run.samples)
    if not public_statistics:
        _refuse_statistics(config, input_format, run.client_stats, path)
        input_format["preprocessing"] = _without_means(input_format.get("preprocessing", ""))
    if not _predicts_classes(config, input_format):  # The names are, for example, label ranges.
        input_format["names"] = [str(index) for index in range(len(input_format["names"]))]
    if FROZEN_SOURCE in input_format:  # The file itself has the frozen weights.
        input_format[FROZEN_SOURCE] = input_format[FROZEN_SOURCE] | {"run": ""}

    # Sample-level privacy treats the clients as public, but names are kept only if they are needed.
    may_name_clients = public_statistics or uses_dp_sgd(config)
    if "client_names" in input_format and (has_one_model or not may_name_clients):
        del input_format["client_names"]
        input_format[ANY_NAME] = has_one_model

    _warn_if_seeded(config)
    return {"config": _config_without_hashes(config), "samples": json.dumps(input_format)}


def _warn_if_seeded(config: RunConfig) -> None:
    if config.privacy is not None and not config.privacy.sha256:
        write = message_writer(default=log.warning)
        write(f"warning: {_SEEDED}")


def _refuse_statistics(
    config: RunConfig, input_format: Mapping[str, Any], client_stats: ClientStats, path: str | Path
) -> None:
    harmless = set(input_format.get(PUBLIC, ()))
    if not _names_rare_class(config, input_format, client_stats):
        harmless.add(CLASS_NAMES)
    revealed = [each for each in statistics(input_format) if each.name not in harmless]
    if _has_unprotected_models(config):
        revealed.append(_PERSONAL_MODELS)
    if not revealed:
        return
    names = join_first([each.name for each in revealed])
    remedies = ", ".join(dict.fromkeys(each.remedy for each in revealed))
    raise ConfigError(
        f"save-model={path}: the file would reveal statistics of the private samples ({names}); "
        f"either {remedies}, or declare them public with --public-statistics (in Python: "
        "public_statistics=True)"
    )


def _has_unprotected_models(config: RunConfig) -> bool:
    """Return whether clients train layers without noise, as client-level privacy lets them."""
    builds_models = config.algorithm is not None and config.algorithm._evaluates_separately
    return not uses_dp_sgd(config) and (config.personalized or builds_models)


def _predicts_classes(config: RunConfig, input_format: Mapping[str, Any]) -> bool:
    return input_format.get("unit") is None and not isinstance(config.task, Tokens)


def _names_rare_class(
    config: RunConfig, input_format: Mapping[str, Any], client_stats: ClientStats
) -> bool:
    """Return whether a few samples, or one protected client, have added a name to the classes."""
    has_one_class_per_sample = "targets" not in input_format
    if not (has_one_class_per_sample and _predicts_classes(config, input_format)):
        return False
    counts = client_stats["labels"]  # (clients, classes)
    is_rare = counts.sum(axis=0) < _MIN_CLASS_SAMPLES
    if not uses_dp_sgd(config):
        is_rare |= (counts > 0).sum(axis=0) == 1
    names = input_format.get("names", ())
    return any(is_rare[index] and name != str(index) for index, name in enumerate(names))


def _without_means(preprocessing: str) -> str:
    """Remove the column means, which only replace missing values, from a table's preprocessing."""
    settings = json.loads(preprocessing or "{}")
    if "columns" not in settings:
        return preprocessing
    settings["columns"] = [column | {"mean": math.nan} for column in settings["columns"]]
    return json.dumps(settings)


def _config_without_hashes(config: RunConfig) -> str:
    tree = json.loads(config.json_text())
    for slot, names in _HASHES.items():
        settings = tree.get(slot, {})
        settings.update({name: "" for name in names if name in settings})
    for name in ("name", "public"):  # Data in memory is named after its hash.
        if str(tree["data"].get(name)).startswith(ARRAYS_PREFIX):
            tree["data"][name] = ARRAYS_PREFIX
    return json.dumps(tree, sort_keys=True, separators=(",", ":"))
