"""Warn when a sweep reuses results that a bug in an older release may have affected.

These bugs depend on what a model, file or custom component contains, or on the order of runs, which
a configuration does not reveal. The runs therefore keep their IDs, and the user decides whether to
repeat them. docs/upgrading.md lists the same corrections as `_CORRECTIONS`.

The table `_CORRECTIONS` has one entry per bug. The conditions that it uses come before it, and
`reuse_warnings`, which applies it to a sweep's stored runs, comes after it.

The conditions read a run's components, such as `run.backbone` (the model) or `run.privacy`. A
component that the run lacks is None. A component's `key` is its name in the settings, and its
`origin` is None if the component is built in.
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


class _Correction(NamedTuple):
    """A corrected bug that leaves run IDs unchanged.

    Two kinds of run are involved. A planned run is one that the current sweep asks for, and has a
    `RunConfig`. A stored run has already been trained, and is only a row of the sweep's `runs`
    table. If `may_affect` holds for a planned run, the warning names the stored runs from before
    `release` that the sweep may reuse for it. `stored_if` and `needs` narrow these down.
    """

    release: str
    """The first release without the bug."""
    may_affect: Callable[[RunConfig], object]
    """Returns a true value if a planned run with this configuration can be affected."""
    cause: str
    """The condition that completes the sentence "the stored runs are wrong if ...".

    A quoted phrase in it, such as 'Your model', is a heading in docs/upgrading.md.
    """
    stored_if: Callable[[Any], Any] = lambda stored: True
    """Returns which stored runs can be affected, for a bug that depends on how they were trained.

    It takes a DataFrame with one row per stored run, and returns either one bool per run or a
    single bool for all of them.
    """
    needs: str = ""
    """The key of a setting without which the bug cannot occur, or "" if there is none.

    For example, a wrong simulated time needs "devices.name". A stored run without that setting is
    not reported, even if it resembles a planned run that has the setting.
    """


def _has_local_layers(run: RunConfig) -> bool:
    """Return whether a custom component keeps some layers on the clients."""
    # `run.parts` lists all components. A hook is a component's method that the engine calls, and it
    # is custom if it is defined outside fedscale. The hook `not_sent` names the local layers.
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
    """Return whether the server's message can have another size than a client's message."""
    overrides_size = any(type(part).message_bytes is not Part.message_bytes for part in run.parts)
    # With `from_statistics`, clients upload feature statistics and download the fitted classifier.
    # `run.merge` is the aggregation rule. The rule "products" (FedEx-LoRA) also sends a residual
    # for each LoRA layer, and the rule "pfpt" changes the number of soft prompts.
    return overrides_size or run.head.from_statistics or run.merge.key in ("products", "pfpt")


def _continued_a_shorter_run(stored: Any) -> Any:
    """Return which stored runs were continued from a shorter run, as their warnings tell."""
    # `reindex` selects a column, and fills it with NaN if an older release did not write it.
    warnings = stored.reindex(columns=["warnings"])["warnings"]
    # The warning reads "rounds 1 to N are those of RUN_ID".
    return warnings.map(lambda text: "are those of" in str(text))


def _trains_custom_model(run: RunConfig) -> bool:
    """Return whether a run trains the user's module, or a pretrained model with weight decay."""
    # A `ModuleBackbone` wraps a `torch.nn.Module`. Its subclass `PretrainedBackbone` is for named
    # models, such as `timm:resnet18`, which also have an `origin`.
    if not (run.trains and run.backbone.origin and isinstance(run.backbone, ModuleBackbone)):
        return False
    if isinstance(run.backbone, PretrainedBackbone):
        return bool(run.optimizer.weight_decay)
    return True


def _has_algorithm(run: RunConfig, *names: str) -> bool:
    """Return whether a run uses one of the named built-in algorithms, or a subclass of it."""
    bases = filter(is_builtin_class, type(run.algorithm).__mro__)
    return any(getattr(base, "key", "") in names for base in bases)


_SAFE_WIDTH = 16
"""From this many channels on, no processor used oneDNN's faulty 1 × 1 convolution."""


def _trains_thin_resnet(run: RunConfig) -> bool:
    """Return whether a built-in ResNet has few enough channels for oneDNN's faulty convolution."""
    is_resnet = run.backbone.key in ("resnet18", "resnet20")
    return is_resnet and getattr(run.backbone, "width", _SAFE_WIDTH) < _SAFE_WIDTH


def _gossips_between_unequal_devices(run: RunConfig) -> bool:
    """Return whether devices may differ in speed in synchronous rounds without a server."""
    # `run.devices` is the simulated hardware, and `run.regime` is the communication protocol.
    if not run.devices or run.regime.server or isinstance(run.regime, Asynchronous):
        return False
    has_custom_devices = bool(run.devices.origin)
    return has_custom_devices or run.devices.key != "uniform"  # "uniform" devices are all equal.


def _uses_chat_template(run: RunConfig) -> bool:
    """Return whether `backbone.template` allows a chat template and has an effect in this run."""
    if getattr(run.backbone, "template", "") not in ("auto", "chat"):
        return False
    return "template" not in run.backbone.ignored_settings(run)


def _personalizes_custom_model(run: RunConfig) -> bool:
    """Return whether each client evaluates its own version of a custom, trainable model."""
    if not run.backbone.origin or run.backbone.frozen:
        return False
    if _has_local_layers(run):
        return True
    # `run.local` is the local training, whose hook `eval_parameters` chooses the evaluated weights.
    return bool(run.local and overrides_hook(run.local, "eval_parameters"))


def _any_run_lacks_prompts(stored: Any) -> Any:
    """Return whether any stored run has no prompts, as a single bool for the whole table.

    A run without prompts could spoil every later run on the same worker.
    """
    return stored.reindex(columns=["prompts.count"]).eq(0).any(axis=None)


def _measures_flops(run: RunConfig) -> object:
    """Return a true value if simulated times rely on operations that are counted on the model."""
    # A nonzero `sample_flops` states the operations per sample instead.
    return run.devices and not run.devices.sample_flops


def _clients_may_miss_rounds(run: RunConfig) -> object:
    """Return a true value if clients are sampled, or have simulated devices that may drop out."""
    # A protocol offers "all clients" if every client participates in every round.
    samples_clients = "all clients" not in run.regime.offers
    return samples_clients or run.devices


def _has_prompts_on_custom_or_named_model(run: RunConfig) -> object:
    """Return a true value if a run has prompts on a custom, `timm:` or `hf:` model.

    Causal language models, which predict tokens, do not count.
    """
    if not run.backbone.origin or getattr(run.backbone, "predicts_tokens", False):
        return False
    return run.prompts and run.prompts.held  # `held` is the number of prompts per client.


def _has_metric_function_on_custom_task(run: RunConfig) -> bool:
    """Return whether the user's function scores a custom task that is not multiclass."""
    if is_builtin_class(type(run.task)) or run.task._target_type == "multiclass":
        return False
    return isinstance(run.metric, CallableComponent)  # This class wraps a plain function.


# Each entry gives the release, the condition on a planned run, and the cause. A warning names only
# the first causes that apply, so the privacy bugs of a release come before its other bugs.
_CORRECTIONS = (
    _Correction(
        "0.7.0",
        _trains_thin_resnet,
        "they ran on a CPU, where oneDNN could corrupt the gradients of a thin ResNet's shortcuts",
    ),
    _Correction(
        "0.7.0",
        # The devices "csv" are read from a file. Unseen clients are held out from training.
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
        lambda run: _has_algorithm(run, "cfl", "fedproto") and _clients_may_miss_rounds(run),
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
        # `backbone.texts` is true for a model that takes text as input.
        lambda run: _measures_flops(run) and run.lora and run.backbone.texts,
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
        lambda run: _measures_flops(run) and run.backbone.origin,
        "you compare simulated times and the model has grouped convolutions, bilinear layers or "
        "matrix-vector products",
        needs="devices.name",
    ),
    _Correction(
        "0.5.0",
        _gossips_between_unequal_devices,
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
        # With these settings, the last round is evaluated differently from the other rounds.
        lambda run: run.eval_every > 1 or run.data.eval_size,
        "you use their intermediate evaluations, which include the last one of a shorter run",
        stored_if=_continued_a_shorter_run,
    ),
    _Correction(
        "0.5.0",
        # With `graph.resample`, the communication graph changes during the run.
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
        # The search succeeds if the targets are a regular expression and not a list of names.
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
        _has_prompts_on_custom_or_named_model,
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
        _has_metric_function_on_custom_task,
        "the metric evaluates several regression outputs",
    ),
)


def reuse_warnings(planned: Collection[RunConfig], stored: Any) -> list[str]:
    """Return a short warning for each release that corrected results which a sweep may reuse.

    `stored` is the sweep's `runs` table. A stored run counts if it has the same components as a
    planned run, because searches and longer runs also reuse results with other run IDs.
    """
    # A run's package versions and warnings show which release started it.
    provenances = stored.reindex(columns=["versions", "warnings"]).to_numpy()
    lines = []
    for release in sorted({correction.release for correction in _CORRECTIONS}):
        is_old = [started_before(release, *provenance) for provenance in provenances]
        old = stored.loc[is_old]
        found = set(_affected_runs(release, planned, old))  # Pairs of (run ID, cause)
        if not found:
            continue
        run_ids = sorted({run_id for run_id, _ in found})
        causes = {cause for _, cause in found}
        ordered = [correction.cause for correction in _CORRECTIONS if correction.cause in causes]
        lines.append(_format_warning(release, run_ids, ordered))
    return lines


_LISTED_RUNS = 3
"""A warning names at most this many run IDs as examples."""
_LISTED_CAUSES = 2
"""A warning names at most this many causes, so that it can be read; the manual has all of them."""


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
    """Yield (run ID, cause) for the stored runs that a correction in `release` may affect.

    `old` is a DataFrame with one row for each stored run from before that release.
    """
    if old.empty:
        return
    corrections = [correction for correction in _CORRECTIONS if correction.release == release]
    # The conditions `stored_if` and `needs` concern only the stored runs, so they are evaluated
    # before the loop. Each gives one bool per stored run, or a single bool for all of them.
    meets_stored_if = {correction: correction.stored_if(old) for correction in corrections}
    relevant = [correction for correction in corrections if np.any(meets_stored_if[correction])]
    has_setting = {correction: _has_setting(old, correction.needs) for correction in relevant}
    for run in planned:
        applicable = [correction for correction in relevant if correction.may_affect(run)]
        if not applicable:
            continue
        # The following masks have one entry per stored run.
        has_same_components = _has_same_components(old, run)
        is_same_run = old["run_id"].eq(run.run_id)
        for correction in applicable:
            # The sweep may reuse the planned run itself, or a similar one, such as a shorter run.
            # A similar run counts only if it has the setting that the bug needs.
            is_similar_run = has_same_components & has_setting[correction]
            is_affected = (is_same_run | is_similar_run) & meets_stored_if[correction]
            for run_id in old.loc[is_affected, "run_id"]:
                yield run_id, correction.cause


def _has_same_components(stored: Any, run: RunConfig) -> Any:
    """Return which stored runs have the same method, model and custom code as a planned run."""
    components = _component_settings(run)
    stored_components = stored.reindex(columns=list(components))
    return stored_components.eq(list(components.values())).all(axis=1)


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


# The next two functions add the warnings to a sweep's output. The decorator `backward_compatible`
# wraps each around a function of the package `sweep`. A call of that function then arrives here,
# with the undecorated function as `original`, followed by the arguments of the call.


def warn_in_dry_run(original: Any, plan: Any, console: Any, tuning: Any = None) -> None:
    """Describe a sweep for `--dry-run`, and name the stored runs that may be wrong."""
    # `original` is `sweep.dry_run.describe`, and `plan` lists the sweep's runs. With `--tune`,
    # `tuning` is a second plan, which lists the validation runs that precede them.
    original(plan, console, tuning)
    for stage in filter(None, (tuning, plan)):
        _print_warnings(stage, console)


def warn_before_tuning(original: Any, plan: Any, final: Any, console: Any, *args: Any) -> Any:
    """Name the stored validation runs that may be wrong, then run the trials of `--tune`."""
    # `original` is `sweep.tuning_stage.tune`. Its first argument is the plan of the validation
    # runs, and `final` is the plan of the test runs that follow them.
    validation_plan = plan
    _print_warnings(validation_plan, console)
    return original(validation_plan, final, console, *args)


def _print_warnings(plan: Any, console: Any) -> None:
    """Print the `reuse_warnings` for the runs of a plan."""
    if plan.request.fresh:  # With `--fresh`, no stored run is reused.
        return
    planned_runs = plan.every
    stored_runs = plan.recorded()  # This reads the sweep's `runs` table.
    for line in reuse_warnings(planned_runs, stored_runs):
        console.print(line, highlight=False)
