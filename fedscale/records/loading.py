"""`fedscale.load`: read a sweep's results into pandas, omitting runs that a rerun replaced.

Editing a custom component, or changing the evaluation settings, gives a sweep's runs new IDs.
Repeating the sweep then adds runs beside the old ones, and the old ones count as replaced.

Each time that a sweep starts, `prefer_code` records both the code and the evaluation settings that
it uses. `drop_superseded` later uses this record to decide which runs are the replaced ones.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

from fedscale.compat.decorators import backward_compatible
from fedscale.records import files, reading
from fedscale.records.files import Place
from fedscale.records.keys import LAYOUT_KEYS, fill_added_settings

if TYPE_CHECKING:
    import pandas as pd

PREFERRED = "_code.json"
"""The file in which a sweep records the code and the evaluation settings that it has used.

The file holds a JSON list of strings, called versions, with the most recently used ones last. It
mixes versions of the code, such as '{"merge": "3f2a"}', with versions of the evaluation settings,
such as "eval_every=5 eval_size=1000". A version is only ever compared with those of its own kind.
"""

REPETITION_KEYS = ("seed", "eval_every", *LAYOUT_KEYS)
"""Keys that may differ between repetitions of the same configuration.

`LAYOUT_KEYS` are resource settings and labels, such as `workers`, which do not affect results.
"""


@backward_compatible("calls.load")
def load(
    path_or_uri: Place,
    table: str = "rounds",
    where: Mapping[str, Any] | None = None,
    *,
    replaced: bool = False,
) -> pd.DataFrame:
    """Load one result table of a sweep as a DataFrame.

    Args:
        path_or_uri: The sweep's folder, such as `results/dfrost_eps` or `s3://bucket/dfrost_eps`.
        table: "rounds", "clients", "runs" or "clusters".
        where: Row filter, as column → value or list of values. `{"label": ""}` excludes baseline
            runs.
        replaced: Also return runs that were superseded by a rerun with changed component code or
            evaluation settings.

    Returns:
        The table, joined with each run's label, method, seed, status, precision and one column per
        setting (null if the run lacks it). Rows are sorted by the settings that vary, then by seed,
        round and client.

    Raises:
        ValueError: The table or a column in `where` is unknown.
        StoreError: The sweep does not exist or has a damaged file.

    Examples:
        >>> import fedscale as fs
        >>> small = {"backbone.name": "mlp", "data.clients": 4, "data.train_size": 200}
        >>> run = fs.run(fs.preset("fedavg", rounds=2, **small), results="results")
        >>> fs.load("results/runs")["round"].tolist()
        [1, 2]
    """
    records = reading.load(path_or_uri, table, where)
    # Reruns can exist only if there is custom code, or if the evaluation settings vary. A custom
    # component has a column with the hash of its source code, such as "merge.code".
    has_custom_code = any(name.endswith(".code") for name in records.columns)
    evaluation_columns = [key for key in ("eval_every", "data.eval_size") if key in records.columns]
    evaluation_varies = (records[evaluation_columns].nunique() > 1).any()
    may_have_reruns = has_custom_code or evaluation_varies
    if replaced or not may_have_reruns:
        return records
    versions_json = files.read_bytes(path_or_uri, PREFERRED)  # None if the file does not exist
    all_runs = reading.load(path_or_uri, "runs")
    preferred_versions = json.loads(versions_json) if versions_json else ()
    current_runs = drop_superseded(all_runs, preferred_versions)
    return records[records["run_id"].isin(current_runs["run_id"])].reset_index(drop=True)


def prefer_code(folder: Place, configs: Iterable[str]) -> None:
    """Save the code hashes and evaluation settings that a sweep currently uses.

    If the folder has results from several versions of these, `load` prefers the saved version.

    Args:
        folder: The sweep's folder.
        configs: JSON configurations of the sweep's runs.
    """
    versions: set[str] = set()
    for config in configs:
        code_version = RerunKey.of(config).code
        versions.add(code_version)
        evaluation_version = _evaluation_version(config)
        versions.add(evaluation_version)
    if not versions:
        return
    content = files.read_bytes(folder, PREFERRED)
    saved = json.loads(content) if content else ()
    # The current versions move to the end of the list, which marks them as the most recent.
    earlier = [version for version in saved if version not in versions]
    files.write_bytes(folder, PREFERRED, json.dumps(earlier + sorted(versions)).encode())


def drop_superseded(runs: pd.DataFrame, preferred: Collection[str] = ()) -> pd.DataFrame:
    """Remove outdated runs from the `runs` table when a configuration was run more than once.

    If a custom component's code changed, only the runs with the newest code are kept, even if they
    cover fewer seeds. Among runs that differ only in how often or on how many samples they were
    evaluated, a completed one is kept: the one that a sweep asked for last, or else the latest.

    Args:
        runs: The `runs` table.
        preferred: The versions that `prefer_code` saved, with the newest last.
    """
    import pandas as pd

    # This frame has the same index as `runs`, and the columns "settings", "seed" and "code".
    rerun_keys = pd.DataFrame(
        map(RerunKey.of, runs["config"]), index=runs.index, columns=RerunKey._fields
    )
    # A more recently used version has a higher rank. Versions that are not listed rank as -1.
    version_ranks = {version: number for number, version in enumerate(preferred)}
    with_latest_code = _keep_latest_code(rerun_keys, runs, version_ranks)
    kept = _keep_one_run_per_seed(with_latest_code, runs, version_ranks)
    return runs[runs.index.isin(kept.index)]


def _keep_latest_code(
    rerun_keys: pd.DataFrame, runs: pd.DataFrame, version_ranks: dict[str, int]
) -> pd.DataFrame:
    """Return the rows of `rerun_keys` that have the latest code among the runs with equal settings.

    The latest code has the highest rank, and ties go to the run that started last. The result
    gains the column "start", the time at which each run started.
    """
    ranked = rerun_keys.assign(
        code_rank=rerun_keys["code"].map(version_ranks).fillna(-1), start=runs["start"]
    )
    oldest_first = ranked.sort_values(["code_rank", "start"], kind="stable")
    # For every row, this is the code of the last row that has the same settings.
    latest_code = oldest_first.groupby("settings")["code"].transform("last")
    return oldest_first[oldest_first["code"] == latest_code]


def _keep_one_run_per_seed(
    rerun_keys: pd.DataFrame, runs: pd.DataFrame, version_ranks: dict[str, int]
) -> pd.DataFrame:
    """Return one row of `rerun_keys` for each combination of settings and seed.

    Completed runs take precedence. Ties go to the evaluation settings with the highest rank, and
    then to the run that started last.
    """
    # `reindex` selects the rows of `runs` that `rerun_keys` has, in the same order.
    complete = runs["status"].eq("completed").reindex(rerun_keys.index)
    evaluation_rank = runs["config"].map(
        lambda text: version_ranks.get(_evaluation_version(text), -1)
    )
    ranked = rerun_keys.assign(
        complete=complete, evaluation_rank=evaluation_rank.reindex(rerun_keys.index)
    )
    best_last = ranked.sort_values(["complete", "evaluation_rank", "start"], kind="stable")
    return best_last.drop_duplicates(["settings", "seed"], keep="last")


def _evaluation_version(config: str) -> str:
    """Return, as text, how often and on how many samples a JSON run configuration evaluates."""
    tree = json.loads(config)
    return f"eval_every={tree.get('eval_every')} eval_size={tree.get('data', {}).get('eval_size')}"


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
        # Older releases stored fewer settings. Filling them in makes their runs comparable.
        tree = fill_added_settings(json.loads(config))
        settings = {key: value for key, value in tree.items() if key not in REPETITION_KEYS}
        # Each component is a nested dict. Its code hash is removed from `settings` and put into
        # `code`. For example, {"merge": {"lr": 1, "code": "3f2a"}} leaves the settings
        # {"merge": {"lr": 1}} and gives the code {"merge": "3f2a"}.
        code: dict[str, Any] = {}
        for key, component in settings.items():
            if isinstance(component, dict):
                code[key] = component.pop("code", "")
        # Like `eval_every`, the number of evaluated samples may differ between reruns.
        settings.get("data", {}).pop("eval_size", None)
        return RerunKey(
            json.dumps(settings, sort_keys=True), tree["seed"], json.dumps(code, sort_keys=True)
        )
