"""Load a finished run from its result tables and its checkpoint.

A sweep's folder has tables such as `runs` (one row per run) and `rounds`, which `schemas.SCHEMAS`
lists. The checkpoint has the clients' tensors (`payload`), their sample and label counts (`facts`),
and a description of the input format (`samples`). A slot is the kind of a component, such as
"backbone" for the model.
"""

from __future__ import annotations

import json
import warnings
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedscale.config import ConfigError, RunConfig, from_json
from fedscale.config.other_pythons import stored_hashes
from fedscale.core.part import CORRECTION_PREFIX
from fedscale.data import stored_runs
from fedscale.engine.api import Run
from fedscale.models.saved_weights import completed_runs, locate_source, missing_checkpoint
from fedscale.store.checkpoints import checkpoint, verified_checkpoint
from fedscale.store.checkpoints.state import PopulationPayload
from fedscale.store.history import provenance
from fedscale.store.io import files
from fedscale.store.parquet import reading, schemas

if TYPE_CHECKING:
    import pandas as pd

_LISTED_RUNS = 10


def load_run(folder: str | Path, run_id: str, *, changed: bool = False, **own: Any) -> Run:
    """Load a saved run in the form that `run` returns, e.g. for `load_model` or `save_model`.

    Args:
        folder: the sweep's folder or URI, such as `results/dfrost_eps`.
        run_id: the run's ID in the result tables.
        changed: whether to accept a custom model whose code has changed since the run.
        own: the run's custom components by kind, such as `backbone="net.py:make"`. They are needed
            because saved results contain no code.

    Raises:
        ConfigError: the run has no checkpoint, a custom component is missing, or the model's code
            has changed.
        StoreError: the results cannot be read, or a completed run's checkpoint is not from its
            last round.

    Examples:
        >>> import fedscale as fs
        >>> small = {"data.name": "synthetic", "backbone.name": "linear", "data.clients": 4}
        >>> run = fs.run(fs.preset("fedavg", rounds=2, **small), results="results")
        >>> fs.load_run("results/runs", run.config.run_id).summary["round"]
        2
    """
    run_id = str(run_id).partition("~")[0]  # A program may take it from a checkpoint's file name.
    saved = None
    if reading.is_sweep(folder):  # The checkpoint is read first, because it is written last.
        saved = verified_checkpoint.of_results(folder, run_id)
    tables = {name: reading.load(folder, name, {"run_id": run_id}) for name in schemas.SCHEMAS}
    if not saved and tables["runs"]["status"].eq("completed").any():
        raise ConfigError(f"{files.display_path(folder)}: {missing_checkpoint(run_id)}")
    if not saved or not saved.samples or saved.round not in {*tables["rounds"]["round"]}:
        raise ConfigError(
            f"{files.display_path(folder)}: there is no checkpoint of the run {run_id!r}; "
            "use the ID of a run that has reached an evaluation"
        )
    record = tables["runs"].to_dict("records")[0]  # the run's only row of the `runs` table
    with stored_runs.restoring(), stored_hashes(folder):
        config = from_json(record["config"], **own)
    # The run ID includes a hash of custom code, so it differs if that code has changed.
    if config.run_id != run_id and (slots := _changed_components(config, record["config"])):
        _report_changed_code(config, record, slots, accept_changed_model=changed)
    if config.warm_start:
        path = locate_source(config.warm_start.path, saved.samples, str(folder))
        warm_start = config.warm_start.model_copy(update={"path": path})
        config = config.model_copy(update={"warm_start": warm_start})

    frames = {
        name: _result_frame(table, record, last_round=saved.round)
        for name, table in tables.items()
        if name != "runs"
    }
    result = saved.result()  # the best round's checkpoint under early stopping, else `saved`
    rounds = frames["rounds"]
    final_round: Any = rounds[rounds["round"] == result.round].to_dict("records")[0]
    run_columns = [
        name for name in schemas.SCHEMAS["runs"].names if name not in ("config", "reason")
    ]
    return Run(
        **frames,
        payload=PopulationPayload.of(result.payload).load(),
        summary={name: record[name] for name in run_columns if name in record} | final_round,
        config=config,
        client_stats=saved.facts,
        samples=dict(saved.samples),
    )


def is_sweep_folder(path: str | Path) -> bool:
    """Return whether a path names a folder of results rather than a model file."""
    is_remote = "://" in str(path) and not str(path).endswith(checkpoint.EXTENSION)
    return is_remote or Path(path).expanduser().is_dir()


def load_selected_run(
    folder: str | Path, selected: str, seed: int | None, own: dict[str, Any]
) -> Run:
    """Load a sweep's only completed run with the method or ID `selected`, and with `seed`."""
    place = files.display_path(folder)
    try:
        runs = completed_runs(str(folder), selected, "run")
    except files.StoreError as error:
        raise ConfigError(f"{place}: {error}") from None
    matching = runs if seed is None else runs[runs["seed"] == seed]
    if len(matching) != 1:
        examples = runs if matching.empty else matching
        choices = ", ".join(_described_runs(examples))
        raise ConfigError(
            f"{place}: {len(matching)} completed runs match; select one with the arguments run and "
            f"seed, for example from {choices}"
        )
    return load_run(folder, matching["run_id"].iloc[0], **own)


def _described_runs(runs: pd.DataFrame) -> list[str]:
    """Return some runs' IDs, each with its method, its seed and what else tells it apart."""
    from fedscale.report.values.varying import varying_keys  # It imports pandas.

    # The fold and the held-out client have a wording of their own.
    swept = [key for key in varying_keys(runs) if key not in ("data.fold", "data.test_client")]
    texts = []
    keys = [key for key in ("seed", "data.fold", "data.test_client", "method") if key in runs]
    for _, run in runs.sort_values(keys).head(_LISTED_RUNS).iterrows():
        facts = [run["label"] or run["method"], f"seed {run['seed']}"]
        facts += [f"{key}={_value_text(value)}" for key, value in run[swept].dropna().items()]
        if run.get("data.folds", 0) > 0:
            facts.append(f"fold {int(run['data.fold'])}")
        if isinstance(client := run.get("data.test_client"), str) and client:
            facts.append(f"tested on {client}")
        texts.append(f"{run['run_id']} ({', '.join(facts)})")
    return texts


def _value_text(value: object) -> str:
    return f"{value:g}" if isinstance(value, float) else str(value)


def _result_frame(table: pd.DataFrame, record: dict[Any, Any], last_round: int) -> pd.DataFrame:
    """Return a table up to `last_round`, without the columns of the run's `record` but its ID."""
    # `reading.load` joins the record's columns to every table; `Run` has them in `summary`.
    frame = table[[column for column in table if column not in record or column == "run_id"]]
    if "round" in frame:  # an interrupted run may have rows beyond its checkpoint
        frame = frame[frame["round"] <= last_round]
    return frame


def _changed_components(config: RunConfig, stored: str) -> list[str]:
    """Return the components, such as "merge", whose code differs from that in a run's JSON."""
    tree = json.loads(stored)
    settings = config.flat()  # It has dotted keys, such as "merge.code", whereas `tree` is nested.
    changed = []
    for part in config.parts:
        code = tree.get(part.slot, {}).get("code", "")
        if settings.get(f"{part.slot}.code", "") != code:
            changed.append(part.slot)
    return changed


def _report_changed_code(
    config: RunConfig, record: dict[Any, Any], slots: list[str], accept_changed_model: bool
) -> None:
    """Warn that the code of the components `slots` differs from the code of a saved run.

    If a custom model's code differs although the software versions are the same, raise a
    ConfigError instead, unless `accept_changed_model` is set.
    """
    # These are the custom components (`own_parts`) that the user has edited. A code version with
    # `CORRECTION_PREFIX` marks a bug fix in fedscale instead.
    edited = {
        part.slot: f"{part.slot}={part.display_name}"
        for part in config.own_parts
        if part.slot in slots
        and not str(config.flat()[f"{part.slot}.code"]).startswith(CORRECTION_PREFIX)
    }
    names = " and ".join(edited.values()) or "fedscale"
    what_changed = f"{record['run_id']}: {names} changed since the run, so predictions may differ"
    # In another Python version, even unedited code may have a different hash.
    if edited and provenance.has_other_python(record["versions"]):
        what_changed = (
            f"{record['run_id']}: cannot check whether {names} changed since the run, because "
            "another version of Python hashed the code; if it did, predictions may differ"
        )
    if "backbone" in edited and not accept_changed_model:
        has_same_versions = not provenance.changed_versions(record["versions"])
        if has_same_versions:
            raise ConfigError(
                f"{what_changed}; pass the model code that the run was trained with, or call "
                "load_run with changed=True if the edited model computes the same outputs"
            )
    warnings.warn(what_changed, stacklevel=3)
