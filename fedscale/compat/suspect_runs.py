"""Warn when a sweep reuses results that a bug in an older release may have affected.

These bugs depend on what a model, file or custom component contains, or on the order of runs, which
a configuration does not reveal. The runs therefore keep their IDs, and the user decides whether to
repeat them. docs/upgrading.md lists the same corrections as `_CORRECTIONS`.

The conditions read a run's components, such as `run.backbone` (the model), `run.merge` (the
aggregation rule), `run.regime` (the communication protocol) and `run.devices` (the simulated
hardware). A component that the run lacks is None. Its `key` is its built-in name, and its `origin`
is None unless its class is custom. `run.parts` lists all components.

The conditions come first, then the table `_CORRECTIONS`, and then `reuse_warnings`, which applies
the table. `stored` and `old` are pandas DataFrames with one row per stored run. Their columns are
read with `reindex`, which gives NaN for a column that an older release did not write.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

from fedscale.compat.members import is_builtin_class
from fedscale.config.run import RunConfig
from fedscale.models._lora_targets import PATTERN_SYNTAX
from fedscale.models.factories import CallableComponent
from fedscale.models.full.custom import ModuleBackbone
from fedscale.models.named import PretrainedBackbone
from fedscale.part import Part, has_custom_hook, overrides_hook
from fedscale.records.provenance import started_before
from fedscale.regimes.asynchronous import AsyncGossip, Asynchronous
from fedscale.regimes.push_sum import PushSum

_LISTED_RUNS = 3
"""A warning names at most this many run IDs as examples."""
_LISTED_CAUSES = 2
"""A warning names at most this many causes, so that it can be read; the manual has all of them."""
_SAFE_WIDTH = 16
"""From this many channels on, no processor used oneDNN's faulty 1 × 1 convolution."""


class _Correction(NamedTuple):
    """A corrected bug that leaves run IDs unchanged."""

    release: str
    """The first release without the bug."""
    may_affect: Callable[[RunConfig], object]
    """Whether a run with this configuration can be affected."""
    cause: str
    """The condition that completes the sentence "the stored runs are wrong if ..."."""
    stored_if: Callable[[Any], Any] = lambda stored: True
    """A further condition on the table of runs from before `release`; one bool, or one per run."""
    needs: str = ""
    """A setting, such as "devices.name", without which a stored run is never affected."""


def _has_local_layers(run: RunConfig) -> bool:
    """Return whether a custom component keeps some layers on the clients."""
    return any(has_custom_hook(part, "not_sent") for part in run.parts)


def _has_hook_that_reads_data(run: RunConfig) -> bool:
    """Return whether a custom component defines a hook that can read the clients' data."""
    hooks = (
        "initial",
        "train",
        "merge",
        "receive",
        "eval_parameters",
        "finalize",
        "collect_client_stats",
        "feature_statistics",
    )
    for part in run.parts:
        for hook in hooks:
            if callable(getattr(type(part), hook, None)) and has_custom_hook(part, hook):
                return True
    return False


def _downloads_differ_from_uploads(run: RunConfig) -> bool:
    has_own_size = any(type(part).message_bytes is not Part.message_bytes for part in run.parts)
    return has_own_size or run.head.from_statistics or run.merge.key in ("products", "pfpt")


def _continued_a_shorter_run(stored: Any) -> Any:
    """Return which stored runs were continued from a shorter run, as their warnings tell."""
    warnings = stored.reindex(columns=["warnings"])["warnings"]
    # The warning reads "rounds 1 to N are those of RUN_ID".
    return warnings.map(lambda text: "are those of" in str(text))


def _trains_custom_model(run: RunConfig) -> bool:
    """Return whether a run trains the user's module, or a pretrained model with weight decay."""
    if not (run.trains and run.backbone.origin and isinstance(run.backbone, ModuleBackbone)):
        return False
    return not isinstance(run.backbone, PretrainedBackbone) or bool(run.optimizer.weight_decay)


def _has_algorithm(run: RunConfig, *names: str) -> bool:
    """Return whether a run uses one of the named built-in algorithms, or a subclass of it."""
    bases = filter(is_builtin_class, type(run.algorithm).__mro__)
    return any(getattr(base, "key", "") in names for base in bases)


def _trains_thin_resnet(run: RunConfig) -> bool:
    """Return whether a built-in ResNet has the shortcuts that `models/full/_onednn.py` guards."""
    is_resnet = run.backbone.key in ("resnet18", "resnet20")
    return is_resnet and getattr(run.backbone, "width", _SAFE_WIDTH) < _SAFE_WIDTH


def _simulates_slow_downloads(run: RunConfig) -> bool:
    """Return whether devices may differ in speed in synchronous rounds without a server."""
    if not run.devices or run.regime.server or isinstance(run.regime, Asynchronous):
        return False
    return bool(run.devices.origin) or run.devices.key != "uniform"


def _uses_chat_template(run: RunConfig) -> bool:
    """Return whether `backbone.template` allows a chat template and has an effect in this run."""
    if getattr(run.backbone, "template", "") not in ("auto", "chat"):
        return False
    return "template" not in run.backbone.ignored_settings(run)


def _personalizes_custom_model(run: RunConfig) -> bool:
    if not run.backbone.origin or run.backbone.frozen:
        return False
    if _has_local_layers(run):
        return True
    return bool(run.local and overrides_hook(run.local, "eval_parameters"))


def _any_run_lacks_prompts(stored: Any) -> Any:
    """Return one bool for the whole table, because such a run may have preceded any other."""
    return stored.reindex(columns=["prompts.count"]).eq(0).any(axis=None)


# `sample_flops` is 0 if the operations are counted on the model, `regime.offers` holds the
# protocol's capabilities, and `prompts.held` is the number of prompts per client.
_CORRECTIONS = (
    _Correction(
        "0.7.0",
        _trains_thin_resnet,
        "they ran on a CPU, where oneDNN could corrupt the gradients of a thin ResNet's shortcuts",
    ),
    _Correction(
        "0.7.0",
        lambda run: run.devices and run.devices.key == "csv" and run.data.unseen_clients,
        "the device file names its clients, who got other clients' devices",
        needs="data.unseen_clients",
    ),
    _Correction(
        "0.6.0",
        _trains_custom_model,
        "the model has a feature listed under 'Your model', such as hooks or padding_idx",
    ),
    _Correction(
        "0.6.0",
        lambda run: run.algorithm and not is_builtin_class(type(run.algorithm)),
        "the algorithm does something listed under 'Your method', such as selecting samples by "
        "boolean mask",
    ),
    _Correction(
        "0.6.0",
        lambda run: run.algorithm and run.data.unseen_clients,
        "you use the unseen clients' score of a method with private weights",
        needs="data.unseen_clients",
    ),
    _Correction(
        "0.6.0",
        lambda run: _has_algorithm(run, "fedbabu", "fedper", "fedrep", "lg_fedavg"),
        "you use bytes_downloaded or simulated times, which included the clients' private layers",
    ),
    _Correction(
        "0.6.0",
        lambda run: (
            _has_algorithm(run, "cfl", "fedproto")
            and ("all clients" not in run.regime.offers or run.devices)
        ),
        "clients missed rounds, which left CFL's groups unsplit and FedProto's prototypes stale",
    ),
    _Correction(
        "0.5.0",
        lambda run: run.privacy and has_custom_hook(run.privacy, "clip_update"),
        "clip_update() can exceed the L2 bound, which makes privacy_epsilon too small",
        needs="privacy.name",
    ),
    _Correction(
        "0.5.0",
        lambda run: run.privacy and (run.regime.origin or has_custom_hook(run.merge, "merge")),
        "a custom protocol or aggregation rule reads client data, which voids privacy_epsilon",
        needs="privacy.name",
    ),
    _Correction(
        "0.5.0",
        lambda run: run.privacy and run.trains and (run.local.origin or run.optimizer.origin),
        "custom training uses other clients' data or statistics, which voids privacy_epsilon",
        needs="privacy.name",
    ),
    _Correction(
        "0.5.0",
        lambda run: run.devices and _downloads_differ_from_uploads(run),
        "you compare simulated times, which had a wrong size for the server's message",
        needs="devices.name",
    ),
    _Correction(
        "0.5.0",
        lambda run: (
            run.devices and not run.devices.sample_flops and run.lora and run.backbone.texts
        ),
        "you compare simulated times, which left out a part of LoRA's operations",
        needs="devices.name",
    ),
    _Correction(
        "0.5.0",
        lambda run: isinstance(run.regime, AsyncGossip),
        "sending a model takes a noticeable part of a client's time, because exchanges did not "
        "share its links",
    ),
    _Correction(
        "0.5.0",
        lambda run: isinstance(run.regime, PushSum) or (run.graph and run.merge.origin),
        "you use bytes_downloaded, which left out push-sum's weights and a rule's "
        "neighbourhood.loss",
    ),
    _Correction(
        "0.5.0",
        lambda run: run.devices and not run.devices.sample_flops and run.backbone.origin,
        "you compare simulated times and the model has grouped convolutions, bilinear layers or "
        "matrix-vector products",
        needs="devices.name",
    ),
    _Correction(
        "0.5.0",
        _simulates_slow_downloads,
        "you compare simulated times and some clients download more slowly than they train",
        needs="devices.name",
    ),
    _Correction(
        "0.5.0",
        _has_hook_that_reads_data,
        "a custom hook reads data in a way listed under 'Your method', such as clients.features",
    ),
    _Correction(
        "0.5.0",
        lambda run: run.eval_every > 1 or run.data.eval_size,
        "you use their intermediate evaluations, which include the last one of a shorter run",
        stored_if=_continued_a_shorter_run,
    ),
    _Correction(
        "0.5.0",
        lambda run: run.compression and run.graph and run.graph.resample,
        "you use their bytes or simulated times, whose first rounds are those of a shorter run",
        stored_if=_continued_a_shorter_run,
        needs="compression.name",
    ),
    _Correction(
        "0.5.0",
        lambda run: run.devices and run.devices.key == "csv",
        "the device file has rates in bytes, client names, other column names or error cells",
        needs="devices.file",
    ),
    _Correction(
        "0.5.0",
        lambda run: run.graph and run.graph.key == "edge_list" and getattr(run.graph, "file", ""),
        "the edge list names the receiver first or has an invalid first row or error cells",
        needs="graph.file",
    ),
    _Correction(
        "0.5.0",
        lambda run: run.lora and PATTERN_SYNTAX.search(run.lora.target_modules),
        "lora.target_modules matches a layer that was left out, such as lm_head or an embedding",
        needs="lora.target_modules",
    ),
    _Correction(
        "0.5.0",
        _uses_chat_template,
        "the model's chat template prints the date or random text",
    ),
    _Correction(
        "0.5.0",
        lambda run: run.task.key == "generation",
        "you use rouge_l or exact_match of answers that are not ASCII",
    ),
    _Correction(
        "0.4.0",
        lambda run: (
            run.backbone.origin
            and not getattr(run.backbone, "predicts_tokens", False)
            and run.prompts
            and run.prompts.held
        ),
        "they followed a run without prompts on the same worker",
        stored_if=_any_run_lacks_prompts,
    ),
    _Correction(
        "0.4.0",
        lambda run: run.backbone.origin and not isinstance(run.backbone, PretrainedBackbone),
        "the model applies dropout in eval mode",
    ),
    _Correction(
        "0.4.0",
        _personalizes_custom_model,
        "the personalized model has BatchNorm layers",
    ),
    _Correction("0.4.0", _has_local_layers, "not_sent() returns layer names such as 'bn'"),
    _Correction(
        "0.4.0",
        lambda run: (
            not is_builtin_class(type(run.task))
            and run.task._target_type != "multiclass"
            and isinstance(run.metric, CallableComponent)
        ),
        "the metric evaluates several regression outputs",
    ),
)
"""A warning names the first causes that apply, so each release lists its privacy bugs first."""


# The next two functions wrap `sweep.dry_run.describe` and `sweep.tuning_stage.tune`, which they
# receive as `original`. With `--tune`, a sweep has one plan for validation and one for test runs.


def warn_in_dry_run(original: Any, plan: Any, console: Any, tuning: Any = None) -> None:
    """Describe a sweep for `--dry-run`, and name the stored runs that may be wrong."""
    original(plan, console, tuning)
    for stage in filter(None, (tuning, plan)):
        _print_warnings(stage, console)


def warn_before_tuning(original: Any, plan: Any, final: Any, console: Any, *args: Any) -> Any:
    """Name the stored validation runs that may be wrong, then run the trials of `--tune`."""
    _print_warnings(plan, console)
    return original(plan, final, console, *args)


def _print_warnings(plan: Any, console: Any) -> None:
    if plan.request.fresh:  # No stored run is reused.
        return
    # `plan.every` lists the planned runs, and `plan.recorded()` reads the stored `runs` table.
    for line in reuse_warnings(plan.every, plan.recorded()):
        console.print(line, highlight=False)


def reuse_warnings(planned: Collection[RunConfig], stored: Any) -> list[str]:
    """Return a short warning for each release that corrected results which a sweep may reuse.

    `stored` is the sweep's `runs` table. A stored run counts if it has the same components as a
    planned run, because searches and longer runs also reuse results with other run IDs.
    """
    # A run's package versions and warnings show which release started it.
    provenances = stored.reindex(columns=["versions", "warnings"]).to_numpy()
    lines = []
    for release in sorted({correction.release for correction in _CORRECTIONS}):
        old = stored.loc[[started_before(release, *provenance) for provenance in provenances]]
        found = set(_affected_runs(release, planned, old))
        if not found:
            continue
        run_ids = sorted({run_id for run_id, _ in found})
        causes = {cause for _, cause in found}
        ordered = [correction.cause for correction in _CORRECTIONS if correction.cause in causes]
        lines.append(_format_warning(release, run_ids, ordered))
    return lines


def _format_warning(release: str, run_ids: Sequence[str], causes: Sequence[str]) -> str:
    """Return two sentences: which runs may be wrong and why, and what the user can do."""
    names = ", ".join(run_ids[:_LISTED_RUNS])
    if len(run_ids) > _LISTED_RUNS:
        names += ", ..."
    conditions = ", or if ".join(causes[:_LISTED_CAUSES])
    if len(causes) > _LISTED_CAUSES:
        conditions += f", or in {len(causes) - _LISTED_CAUSES} other case(s)"
    return (
        f"warning: {len(run_ids)} stored run(s) predate fedscale {release} ({names}) and are wrong "
        f"if {conditions}. Check docs/upgrading.md, and rerun them with --fresh if a case applies."
    )


def _affected_runs(
    release: str, planned: Collection[RunConfig], old: Any
) -> Iterator[tuple[str, str]]:
    """Yield (run ID, cause) for the runs in `old` that a correction in `release` may affect."""
    if old.empty:
        return
    corrections = [correction for correction in _CORRECTIONS if correction.release == release]
    # The conditions on the stored runs are the same for every planned run.
    meets_stored_if = {correction: correction.stored_if(old) for correction in corrections}
    corrections = [correction for correction in corrections if np.any(meets_stored_if[correction])]
    has_setting = {correction: _has_setting(old, correction.needs) for correction in corrections}
    for run in planned:
        applicable = [correction for correction in corrections if correction.may_affect(run)]
        if not applicable:
            continue
        # The following masks have one entry per stored run.
        components = _component_settings(run)
        stored_components = old.reindex(columns=list(components))
        has_same_components = stored_components.eq(list(components.values())).all(axis=1)
        is_same_run = old["run_id"].eq(run.run_id)
        for correction in applicable:
            # `may_affect` has tested only the planned run. Another run with the same components
            # counts too, unless it lacks the setting that the bug needs.
            is_similar_run = has_same_components & has_setting[correction]
            is_affected = (is_same_run | is_similar_run) & meets_stored_if[correction]
            for run_id in old.loc[is_affected, "run_id"]:
                yield run_id, correction.cause


def _has_setting(stored: Any, key: str) -> Any:
    """Return which stored runs have the setting `key` switched on; all of them if `key` is ""."""
    if not key:
        return True
    values = stored.reindex(columns=[key])[key].astype(object)
    return values.notna() & ~values.isin([0, ""])


def _component_settings(run: RunConfig) -> dict[str, Any]:
    """Return the settings that identify a run's method, model and custom code."""
    # A setting such as `merge.code` is the hash of a custom component's code.
    names = ("method", "backbone.name", "local.name")
    return {
        key: value
        for key, value in run.flat().items()
        if key in names or (key.endswith(".code") and value)
    }
