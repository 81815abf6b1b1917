"""Infer from a sweep's results which settings tell its runs apart.

A summary table must show these settings, or one of its rows would average different configurations.
`varying_keys` compares runs of the same method, and `differing_conditions` those of different
methods. A key is the name of a setting, such as `local.lr`, and a column of the results.
"""

from __future__ import annotations

from collections.abc import Sequence

import pandas as pd

from fedscale.core.keys import NOISE_SOURCE_KEYS, selector_key
from fedscale.report.values.differences import TOP_LEVEL_KEYS

_SPLIT_HASH = "data.split_sha256"
"""This setting follows from others, such as early stopping, which tables show in its place."""
_CALIBRATION = "privacy.calibration"
"""The default of this setting follows from others, such as `regime.participation`."""
_SUBSET_SIZES = ("data.train_size", "data.test_size")
"""The defaults of these settings follow from the dataset."""


def setting_columns(records: pd.DataFrame) -> list[str]:
    """Return the columns of the settings that affect results."""
    # `TOP_LEVEL_KEYS` are the settings without a dot, such as `rounds`.
    keys = [name for name in records.columns if "." in name or name in TOP_LEVEL_KEYS]
    # `local.lr_schedule` already names the scheduler.
    omitted = (_SPLIT_HASH, *NOISE_SOURCE_KEYS, "scheduler.name")
    return [name for name in keys if name not in omitted]


def varying_keys(records: pd.DataFrame) -> list[str]:
    """Infer from a sweep's results which settings were swept, and return their names.

    A setting counts if it differs between runs of the same method and scenario (`case`). Seeds and
    worker counts never count. A setting that some runs merely lack counts only if nothing else
    distinguishes those runs. A custom component's code hash counts if the code changed.

    Args:
        records: Any table that `fedscale.load` returns.
    """
    runs = records.drop_duplicates("run_id")
    keys = not_constant(runs, setting_columns(runs))
    group_columns = [name for name in ("label", "method", "case") if name in runs.columns]
    varying = _keys_with_several_values(runs, keys, group_columns)
    varying += _keys_that_some_runs_lack(runs, keys, group_columns, found=varying)
    for digest in [name for name in varying if name.endswith("sha256")]:
        # A file's hash is needed only if its name does not tell the runs apart.
        others = [name for name in varying if name != digest]
        names = [name for name in others if name.startswith(digest.partition(".")[0])]
        if not varies_within(runs, [*group_columns, *names], digest):
            varying = others
    if "data.name" in varying:
        by_dataset = [*group_columns, "data.name"]
        sizes = [name for name in _SUBSET_SIZES if name in varying]
        implied = [name for name in sizes if not varies_within(runs, by_dataset, name)]
        varying = [name for name in varying if name not in implied]
    if _CALIBRATION in varying:
        others = [name for name in varying if name != _CALIBRATION]
        if not varies_within(runs, [*group_columns, *others], _CALIBRATION):
            varying = others
    return ["case", *varying] if has_cases(records) else varying


def not_constant(runs: pd.DataFrame, keys: list[str]) -> list[str]:
    """Leave out the keys in which all runs agree, which are most, before slower comparisons."""
    return [name for name in keys if len(runs[name].unique()) > 1]


def _keys_with_several_values(
    runs: pd.DataFrame, keys: list[str], group_columns: list[str]
) -> list[str]:
    """Return the `keys` that have several values within a group of runs, such as one method's.

    For example, `local.lr` counts if FedAvg has runs with 0.1 and 0.01. It does not count if FedAvg
    always has 0.1 and SCAFFOLD always has 0.01.
    """
    if not keys:
        return []
    value_counts = runs.groupby(group_columns, dropna=False)[keys].nunique()
    # A column such as `merge.code` holds the hash of a custom component's code.
    code_keys = [name for name in keys if name.endswith(".code")]
    varying = [name for name in keys if (value_counts[name] > 1).any() and name not in code_keys]
    return varying + [name for name in code_keys if _code_varies(runs, name)]


def _code_varies(runs: pd.DataFrame, code_key: str) -> bool:
    """Return whether one component has several hashes in a column such as `merge.code`."""
    prefix = code_key.removesuffix(".code")
    # This column says which component a run uses.
    name_key = "data.partition" if prefix == "data" else f"{prefix}.name"
    return bool((runs.groupby(name_key)[code_key].nunique() > 1).any())


def _keys_that_some_runs_lack(
    runs: pd.DataFrame, keys: list[str], group_columns: list[str], found: list[str]
) -> list[str]:
    """Return further `keys` that are needed to tell all runs apart, besides those already `found`.

    For example, a method may have runs with `privacy.epsilon=1` and runs without privacy. That
    setting has only one value, so `_keys_with_several_values` overlooks it.
    """
    identifying = [*group_columns, "seed", *found]
    added: list[str] = []
    for name in _selectors_first(keys):
        distinct_runs = _count_combinations(runs, [*identifying, *added])
        if distinct_runs == len(runs):
            break
        if _count_combinations(runs, [*identifying, *added, name]) > distinct_runs:
            added.append(name)
    return added


def _selectors_first(keys: list[str]) -> list[str]:
    """Put a key such as `compression.name` before the settings of the component that it selects."""
    ordered = []
    for key in keys:
        selector = selector_key(key.partition(".")[0])
        ordered += [selector, key] if selector in keys else [key]
    return [*dict.fromkeys(ordered)]


def has_cases(records: pd.DataFrame) -> bool:
    """Return whether any run belongs to a case, which is a named scenario of the sweep."""
    return "case" in records.columns and bool((records["case"].fillna("") != "").any())


def differing_conditions(runs: pd.DataFrame, keys: Sequence[str]) -> list[str]:
    """Return the data, round count and precision settings that a table must show besides `keys`.

    `varying_keys` compares only runs of the same method, whereas this function compares different
    methods. For example, it finds `data.name` if one sweep has written FedAvg on MNIST to a folder,
    and another sweep has added SCAFFOLD on CIFAR-10.
    """
    swept = runs[runs["label"] == ""]  # without references
    # Cases differ by design, so a setting counts only if it varies within a case.
    case_keys = ["case"] if "case" in keys else []
    differing = _differing_data_keys(swept, case_keys, shown=keys)
    for name in ("rounds", "precision"):
        if name in runs.columns and varies_within(swept, case_keys, name):
            differing.append(name)
    return [name for name in differing if name not in keys]


def _differing_data_keys(
    runs: pd.DataFrame, case_keys: list[str], shown: Sequence[str]
) -> list[str]:
    """Return enough data settings to tell apart the runs that have different data.

    Data settings often change together, such as a dataset's name and its hash. Only the first of
    them is returned, and settings that the table already has in `shown` come first.
    """
    data_keys = [
        name
        for name in runs.columns
        if name.startswith("data.") and not name.endswith((".code", ".eval_size", _SPLIT_HASH))
    ]

    def priority(name: str) -> tuple[bool, bool, bool]:
        """Return a sort key that prefers the settings with these properties, in this order."""
        is_shown = name in shown
        is_in_all_runs = not runs[name].isna().any()
        is_dataset_name = name == "data.name"
        return not is_shown, not is_in_all_runs, not is_dataset_name  # False sorts before True.

    differing: list[str] = []
    for name in sorted(not_constant(runs, data_keys), key=priority):
        if varies_within(runs, [*case_keys, *differing], name):
            differing.append(name)
    return differing


def varies_within(runs: pd.DataFrame, fixed: list[str], name: str) -> bool:
    """Return whether some runs agree in all columns `fixed`, but differ in the column `name`."""
    return _count_combinations(runs, [*fixed, name]) > _count_combinations(runs, fixed)


def _count_combinations(runs: pd.DataFrame, names: list[str]) -> int:
    """Return how many distinct combinations of values the columns `names` have."""
    if not names:
        return 1
    return len(runs[names].drop_duplicates())
