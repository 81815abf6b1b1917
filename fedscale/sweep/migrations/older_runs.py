"""Find results that an older release saved for the same command under a different run ID.

A run ID hashes the dict `run.content()`. An older release may have built that dict differently in
three independent ways:

1. A setting had another default.
2. Custom code or data had another hash.
3. The dict lacked the label of a bug fix that has since changed a built-in component's results.

For example, the same command may give these entries:

                    current release      older release
    merge.loops     50                   5
    data.sha256     "9f2c…"              "41d7…"
    merge.code      "corrected: …"       (absent)

The search hashes every combination of such changes, and looks for the resulting IDs among the
stored runs. If a stored run computes the same as the planned one, the sweep reuses it. Otherwise,
the sweep prints the settings that reproduce the old run.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Collection, Iterator
from contextlib import suppress
from itertools import combinations, product
from typing import Any, NamedTuple

from fedscale.config.run import RunConfig, run_id_of
from fedscale.core.containers.mappings import without
from fedscale.core.keys import LATER as NEUTRAL_VALUES
from fedscale.core.lazy import nx
from fedscale.core.part import CORRECTION_PREFIX
from fedscale.data.custom.loading import with_earlier_hashes
from fedscale.saved.migrations.source_hash import SOURCE_HASH_LENGTH, source_hash
from fedscale.store.checkpoints import checkpoint
from fedscale.store.io import files
from fedscale.store.parquet import packs
from fedscale.store.parquet.index import RunIndex
from fedscale.store.parquet.listing import LIVE, folder_of, list_results
from fedscale.store.parquet.schemas import update_run_row
from fedscale.store.parquet.tables import concatenate_tables, read_file, select_runs

CHANGED_DEFAULTS: tuple[tuple[str, Any, Any, tuple[str, ...]], ...] = (
    ("graph.connect", "allow", "bridge", ("ssdfl", "sdfl", "pdfl", "stc", "cstc", "tthf")),
    ("local.prompt_lr", 0.02, 0.001, ("fedopal", "fedopal_restat", "fedopal_gossip")),
    ("merge.loops", 5, 50, ("pfpt", "pfpt_dec")),
    ("data.scale", "none", "standard", ()),
    ("algorithm.own_best_round", False, True, ()),
    ("algorithm.refit_before_eval", False, True, ()),
    ("algorithm.restart_lr", False, True, ()),
    ("early_stopping.tie_break", "earliest", "loss", ()),
    ("local.drop_tiny_batch", False, True, ()),
    ("merge.tau", 0.1, 0.0, ()),
    ("prompts.start", "noise", "patches", ()),
    ("privacy.calibration", "all_rounds", "sampled_rounds", ()),
)
"""Key, old default, current default, and the affected methods (empty for all methods)."""


_Content = dict[str, Any]
"""The settings that a run ID hashes, by dotted key."""


class _OlderId(NamedTuple):
    """An ID that an older release may have given to a planned run."""

    run_id: str
    defaults: dict[str, Any]
    """The old default values that this ID assumes, by setting."""
    predates_fix: bool
    """Whether a bug fix has since changed the run's results."""


def match_older_runs(
    root: str, sweep: str, planned: Collection[RunConfig], stored: Any
) -> list[str]:
    """Reuse results that older releases stored under other run IDs; return messages to print.

    A stored run is reused only if it computes the same as one of the planned runs.

    Args:
        root: the results folder or URI.
        sweep: name of the sweep. The caller holds its lock.
        planned: the runs that the sweep asks for.
        stored: the sweep's `runs` table, without the invalidated runs.
    """
    hints = Counter[str]()  # the number of similar runs that are not reused, by explanation
    adopted_ids: dict[str, str] = {}  # old ID → current ID of the runs that are reused
    for run, older in _find_older_runs(planned, stored):
        is_reusable = not older.predates_fix and _is_equivalent(run, older.defaults)
        if is_reusable:
            with suppress(files.StoreError):  # A damaged run is trained again.
                _adopt(root, sweep, older.run_id, run)
                adopted_ids[older.run_id] = run.run_id
        else:
            hints[_why_not_reused(older)] += 1

    messages = [f"{count} stored run(s) {hint}" for hint, count in hints.items()]
    if adopted := len(adopted_ids):
        packs.pack(root, sweep)  # This moves the copied rows into files that hold several runs.
        messages.append(f"{adopted} stored run(s) with older run IDs are equivalent and are reused")
    return messages


def _find_older_runs(
    planned: Collection[RunConfig], stored_runs: Any
) -> Iterator[tuple[RunConfig, _OlderId]]:
    """Yield each planned run that is stored only under an older ID, together with that ID."""
    stored_ids = set(stored_runs["run_id"])
    unplanned_rows = stored_runs[~stored_runs["run_id"].isin([run.run_id for run in planned])]
    unmatched_ids = set(unplanned_rows["run_id"])
    if not unmatched_ids:
        return
    missing_runs = [run for run in planned if run.run_id not in stored_ids]
    if not missing_runs:
        return

    # Release 0.1b (commit ff312ef) identified a custom component by a hash of its source text. Such
    # hashes are computed only if a stored run has one.
    tries_source_hashes = any(map(_has_source_hash, unplanned_rows["config"]))
    for run in missing_runs:
        for older_id in _older_ids(run, tries_source_hashes):
            if older_id.run_id in unmatched_ids:
                # A stored run matches at most one planned run.
                unmatched_ids.remove(older_id.run_id)
                yield run, older_id
                break


def _has_source_hash(config: str) -> bool:
    """Return whether a stored JSON configuration has a code hash in the short, older format."""
    components = (value for value in json.loads(config).values() if isinstance(value, dict))
    return any(
        len(str(component.get("code", ""))) == SOURCE_HASH_LENGTH for component in components
    )


def _older_ids(run: RunConfig, tries_source_hashes: bool) -> Iterator[_OlderId]:
    """Yield the IDs that older releases may have given to this run, fewest old defaults first."""
    content = run.content()
    fix_labels = {key for key, value in content.items() if str(value).startswith(CORRECTION_PREFIX)}
    for old_defaults, older_content in _older_contents(run, content, tries_source_hashes):
        yield _OlderId(run_id_of(older_content), old_defaults, predates_fix=False)
        if fix_labels:
            # Without a correction, a component has either no label or an empty one.
            emptied = older_content | dict.fromkeys(fix_labels, "")
            for before_fixes in (without(older_content, *fix_labels), emptied):
                yield _OlderId(run_id_of(before_fixes), old_defaults, predates_fix=True)


def _older_contents(
    run: RunConfig, content: _Content, tries_source_hashes: bool
) -> Iterator[tuple[dict[str, Any], _Content]]:
    """Yield (old defaults, content) for every combination of old defaults and older hashes."""
    default_choices = _old_default_subsets(run.method, content)
    hash_variants = _hash_variants(run, content, tries_source_hashes)
    for defaults, variant in product(default_choices, hash_variants):
        yield defaults, _with_old_defaults(variant, defaults)


def _old_default_subsets(method: str, content: _Content) -> Iterator[dict[str, Any]]:
    """Yield every subset of the old defaults that apply to a run, starting with the empty one.

    The defaults changed at different times, so a stored run may have any of these subsets.
    """
    old_defaults = [
        (key, old)
        for key, old, current, methods in CHANGED_DEFAULTS
        if content.get(key) == current and (not methods or method in methods)
    ]
    for count in range(len(old_defaults) + 1):
        for subset in combinations(old_defaults, count):
            yield dict(subset)


def _hash_variants(run: RunConfig, content: _Content, tries_source_hashes: bool) -> list[_Content]:
    """Return a run's `content`, followed by its forms with older hashes of custom code and data."""
    code_variants = [content]
    if tries_source_hashes:
        code_variants.append({**content, **_source_hashes(run)})
    # `with_earlier_hashes` returns a copy for each hash that the run's datasets used to have.
    data_variants = [
        earlier for variant in code_variants for earlier in with_earlier_hashes(variant)
    ]
    return code_variants + data_variants


def _source_hashes(run: RunConfig) -> dict[str, str]:
    """Return the settings by which release 0.1b identified the run's custom components.

    These are each component's name and source hash, under keys such as `merge.name` and
    `merge.code`. A component is omitted if its hash does not cover all the code that it uses.
    """
    settings = {}
    for component in run.own_parts:  # the custom components
        with suppress(TypeError, ValueError, RuntimeError):  # 0.1b could not hash it either.
            if (digest := source_hash(type(component))).is_complete:
                settings[f"{component.slot}.{component.selector}"] = component.display_name
                settings[f"{component.slot}.code"] = digest.code
    return settings


def _with_old_defaults(content: _Content, defaults: dict[str, Any]) -> _Content:
    """Return the content that a run has with the old `defaults`.

    A setting that a later release has added is left out of run IDs while it has its neutral value,
    which gives the earlier behaviour. For example, data.scale=none removes the entry `data.scale`.
    """
    neutral_keys = {key for key, value in defaults.items() if NEUTRAL_VALUES.get(key) == value}
    return without(content | defaults, *neutral_keys)


def _is_equivalent(run: RunConfig, defaults: dict[str, Any]) -> bool:
    """Return whether the run would give the same results with an older release's `defaults`.

    `defaults` maps setting keys to their old default values. The answer is True if it is empty, or
    if it contains only `graph.connect` and the run's graph is fixed and already connected.
    """
    if not defaults:
        return True
    if defaults.keys() != {"graph.connect"} or run.graph.resample:
        return False
    # `graph.connect` only says how to treat a disconnected graph, so it has no effect otherwise.
    old_run = run.replace(defaults)
    return bool(nx.is_connected(old_run.graph.network(old_run)))


def _adopt(root: str, sweep: str, old_id: str, run: RunConfig) -> None:
    """Copy the checkpoint and results stored under `old_id` to the run's current ID.

    A completed original is kept, so that programs which refer to its ID still find its results. An
    unfinished one is deleted: training continues only in the copy, so the original would stay in
    the results as a run that never finishes.
    """
    system, folder = folder_of(root, sweep)
    tables = _read_tables(system, folder, old_id)
    # Of the `runs` table, only this run's row is kept, and it gets the current configuration.
    (row,) = select_runs(tables["runs"], [old_id]).to_pylist()
    tables["runs"] = update_run_row(row, config=run.json_text())
    if saved := checkpoint.read(files.join(root, sweep), old_id):
        checkpoint.write(root, sweep, run.run_id, saved)
    # `unpack_run` writes the rows of `old_id` under the new ID, into the folder of unpacked runs
    # (`LIVE`). It writes the `runs` row last, so an interrupted copy is simply repeated.
    packs.unpack_run(system, f"{folder}/{LIVE}/{run.run_id}", old_id, tables, run.run_id)
    if row["status"] != "completed":
        packs.remove_or_unpack(root, sweep, delete=[old_id])
        checkpoint.remove(root, sweep, old_id)


def _read_tables(system: Any, folder: str, run_id: str) -> dict[str, Any]:
    """Return the Arrow tables that contain a run's rows, by name. They may hold other runs too."""
    listing = list_results(system, folder)
    # The run's rows are either in a pack, whose files hold several runs, or in files of its own.
    copy = RunIndex.read(listing).chosen[run_id]
    if copy.pack:
        return packs.read_pack(listing, copy.pack)
    index = RunIndex(listing, {copy.file: read_file(system, "runs", copy.file)})
    results = index.read_own_files(copy)
    # "runs" comes last.
    return {name: concatenate_tables(results[name]) for name in packs.ORDER if results[name]}


def _why_not_reused(older: _OlderId) -> str:
    """Return the end of the message about stored runs that are similar but are not reused."""
    settings = " ".join(f"{key}={value}" for key, value in older.defaults.items())
    if not older.predates_fix:
        return (
            f"differ only in a default that has changed; to reuse or resume them, add: {settings}"
        )
    advice = f"; for their old defaults, add: {settings}" if settings else ""
    return f"predate a correction that affects their results and are trained again{advice}"
