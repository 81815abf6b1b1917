"""The corrected bugs that leave run IDs unchanged, and the runs that each of them may affect.

The table `CORRECTIONS`, at the end of this file, has one entry per bug. The functions before it are
its longer conditions, and each can be read on its own. The upgrade pages of the manual list the
same bugs.

The conditions read a run's components, such as `run.backbone` (the model) or `run.privacy`. A
component that the run lacks is None. A component's `key` is its name in the settings, and its
`origin` is None if the component is built in.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from fedscale.algorithms.runtime.declarations import exchanges, referenced_names
from fedscale.algorithms.runtime.loss_hook import has_custom_loss
from fedscale.config.kept_classifier import copies_kept_classifier
from fedscale.config.run import RunConfig
from fedscale.core.factories import CallableComponent
from fedscale.core.introspection.classes import is_builtin_class
from fedscale.core.part import Part, has_custom_hook, overrides_hook
from fedscale.merge.barycenter import Barycenter
from fedscale.merge.complete_graph import has_complete_graph
from fedscale.merge.robust import RobustMerge
from fedscale.models.full.custom import ModuleBackbone
from fedscale.models.lora_targets import PATTERN_SYNTAX
from fedscale.models.pretrained.named import PretrainedBackbone
from fedscale.models.prompted.text import Aligned
from fedscale.regimes.asynchronous import AsyncGossip, Asynchronous
from fedscale.regimes.push_sum import PushSum
from fedscale.store import warning_kinds
from fedscale.store.history.provenance import started_before


class Correction(NamedTuple):
    """A corrected bug that leaves run IDs unchanged.

    Two kinds of run are involved. A planned run is one that the current sweep asks for, and has a
    `RunConfig`. A stored run has already been trained, and is only a row of the sweep's `runs`
    table. If `may_affect` holds for a planned run, the warning names the stored runs from before
    `release` that the sweep may reuse for it. The last two fields narrow these down.
    """

    release: str
    """The first release without the bug."""
    may_affect: Callable[[RunConfig], object]
    """Returns a true value if a planned run with this configuration can be affected."""
    cause: str
    """The condition that completes the sentence "the stored runs are wrong if ...".

    A quoted phrase in it, such as 'Your model', is a heading in upgrading-older.md.
    """
    may_affect_stored: Callable[[Any], Any] = lambda stored: True
    """Returns which stored runs can be affected, for a bug that depends on how they were trained.

    It takes a DataFrame with one row per stored run, and returns either one bool per run or a
    single bool for all of them.
    """
    required_setting: str = ""
    """The key of a setting without which the bug cannot occur, or "" if there is none.

    For example, a wrong simulated time needs "devices.name". A stored run without that setting is
    not reported, even if it resembles a planned run that has the setting.
    """


def _may_depend_on_complete_graph(run: RunConfig) -> bool:
    """Return whether a run without a new ID may depend on the buckets or the order of senders."""
    if run.graph is None or run.merge.correction:
        return False
    has_buckets = isinstance(run.merge, RobustMerge) and run.merge.bucket_size > 1
    if run.data.clients.bit_count() == 1:  # a power of two
        is_sensitive = bool(run.merge.origin) or isinstance(run.merge, Barycenter)
    else:
        is_sensitive = has_buckets
    # The settings do not reveal whether a file or a custom topology gives a complete graph.
    is_unknown = bool(run.graph.origin) or run.graph.key == "edge_list"
    return is_sensitive and (is_unknown or has_complete_graph(dict(run)))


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
    return _has_warning(stored, "are those of")  # It reads "rounds 1 to N are those of RUN_ID".


def _omitted_sites(stored: Any) -> Any:
    """Return which stored runs may have left out a site because of its model's predictions."""
    warnings = stored.reindex(columns=["warnings"])["warnings"]
    return warnings.map(lambda text: warning_kinds.OMITTED_SITES in warning_kinds.of_run("", text))


def _has_warning(stored: Any, phrase: str) -> Any:
    """Return which stored runs have a warning that contains `phrase`."""
    # `reindex` selects a column, and fills it with NaN if an older release did not write it.
    warnings = stored.reindex(columns=["warnings"])["warnings"]
    return warnings.map(lambda text: phrase in str(text))


def _trains_custom_model(run: RunConfig) -> bool:
    """Return whether a run trains the user's module, or a pretrained model with weight decay."""
    # A `ModuleBackbone` wraps a `torch.nn.Module`. Its subclass `PretrainedBackbone` is for named
    # models, such as `timm:resnet18`, which also have an `origin`.
    if not (run.trains and run.backbone.origin and isinstance(run.backbone, ModuleBackbone)):
        return False
    if isinstance(run.backbone, PretrainedBackbone):
        return bool(run.optimizer.weight_decay)
    return True


def freezes_custom_body(run: RunConfig) -> bool:
    """Return whether a run trains only the head or LoRA adapters of the user's module."""
    backbone = run.backbone
    if not isinstance(backbone, ModuleBackbone) or isinstance(backbone, PretrainedBackbone):
        return False  # The affected runs of a named model have new IDs.
    return bool(backbone.origin) and backbone.train != "all"


def _aligns_patches_of_hybrid(run: RunConfig) -> object:
    """Return a true value if FedOTP's prompts meet a ViT that embeds its patches with a CNN."""
    return isinstance(run.prompts, Aligned) and run.backbone.origin and run.backbone.spec.grid


def _has_algorithm(run: RunConfig, *names: str) -> bool:
    """Return whether a run uses one of the named built-in algorithms, or a subclass of it."""
    bases = filter(is_builtin_class, type(run.algorithm).__mro__)
    return any(getattr(base, "key", "") in names for base in bases)


def _has_custom_algorithm(run: RunConfig) -> bool:
    """Return whether a run's `Algorithm` is the user's."""
    return run.algorithm is not None and not is_builtin_class(type(run.algorithm))


def _may_borrow_a_loss(run: RunConfig) -> bool:
    """Return whether the user's algorithm extends FedLC, or calls any class's `client_update`."""
    if not _has_custom_algorithm(run):
        return False
    return _has_algorithm(run, "fedlc") or "client_update" in referenced_names(type(run.algorithm))


def _uses_opacus(run: RunConfig) -> bool:
    if not _has_custom_algorithm(run):
        return False
    opacus_names = {"make_private", "make_private_with_epsilon", "GradSampleModule"}
    return not opacus_names.isdisjoint(referenced_names(type(run.algorithm)))


def _had_loss_hook(stored: Any) -> Any:
    """Return which stored runs were last trained by a release with the hook `client_loss`."""
    versions = stored.reindex(columns=["versions"])["versions"]
    return versions.map(lambda text: not started_before("0.8.0", text, warnings=""))


def _may_misapply_deadline(run: RunConfig) -> bool:
    """Return whether partial work may have had another length than the clock assumed."""
    built_in = "fedfomo", "fedmd", "fedrep"
    has_other_length = _has_custom_algorithm(run) or _has_algorithm(run, *built_in)
    return has_other_length and getattr(run.devices, "late", "") == "partial"


def _times_custom_nodes(run: RunConfig) -> object:
    """Return a true value if simulated time counts the operations in a gossip node's own hooks."""
    has_node_hooks = run.algorithm and run.algorithm._has_server_hooks and not run.regime.server
    return has_node_hooks and _has_custom_algorithm(run) and _measures_flops(run)


def _mixes_with_custom_code(run: RunConfig) -> object:
    """Return a true value if the user's `aggregate` decides whether the results have `rho`."""
    if run.algorithm is None or run.regime.server:
        return False
    return has_custom_hook(run.algorithm, "aggregate") and getattr(run.algorithm, "protocol", "")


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
    if is_builtin_class(type(run.task)) or run.task.target_type == "multiclass":
        return False
    return isinstance(run.metric, CallableComponent)  # This class wraps a plain function.


def _may_copy_kept_classifier(run: RunConfig) -> bool:
    """Return whether a run that has kept its ID may have trained copies of a kept classifier."""
    if run.algorithm is None or not copies_kept_classifier(run.backbone, run.algorithm):
        return False
    return _has_custom_algorithm(run) or not run.algorithm.correction


# Each entry gives the release, the condition on a planned run, and the cause. A warning names only
# the first causes that apply, so the privacy bugs of a release come before its other bugs.
CORRECTIONS = (
    Correction(
        "0.14.0",
        _may_depend_on_complete_graph,
        "the graph is complete, and the rule uses merge.bucket_size with a number of clients that "
        "is no power of two, or expects the client's own model first with one that is",
    ),
    Correction(
        "0.13.0",
        _may_copy_kept_classifier,
        "they trained models from new_model(), which had the kept classifier except with "
        "backbone.train=head on the fast paths",
        required_setting="backbone.keep_classifier",
    ),
    Correction(
        "0.13.0",
        lambda run: isinstance(run.merge, Barycenter) and run.merge.epsilon,
        "merge.epsilon is too small for Sinkhorn's algorithm to converge, of which runs now warn",
        required_setting="merge.epsilon",
    ),
    Correction(
        "0.12.0",
        freezes_custom_body,
        "the model's prediction combines several layers, of which only the last was trained",
    ),
    Correction(
        "0.12.0",
        _aligns_patches_of_hybrid,
        "the model is a hybrid of CNN and ViT, whose CLS token FedOTP took for a patch",
    ),
    Correction(
        "0.11.0",
        lambda run: run.privacy and run.warm_start,
        "they started from a private run, whose noise they repeated and whose ε they left out",
        required_setting="warm_start.name",
    ),
    Correction(
        "0.11.0",
        lambda run: run.metric,
        "you use a metric by site, and a model never predicted one of a site's classes",
        may_affect_stored=_omitted_sites,
    ),
    Correction(
        "0.10.0",
        _uses_opacus,
        "they log privacy_epsilon, or train convolutions with Opacus",
    ),
    Correction(
        "0.10.0",
        lambda run: run.warm_start and run.task.target_type == "continuous",
        "they started from a model of another regression target, and kept its scale",
        required_setting="warm_start.name",
    ),
    Correction(
        "0.9.0",
        lambda run: getattr(run.backbone, "batch_norm", False) or _trains_custom_model(run),
        "a batch normalization layer got one value per channel from a last batch of one sample",
    ),
    Correction(
        "0.9.0",
        lambda run: run.warm_start,
        "they started from a method that never trains its shared model, such as local_only",
        may_affect_stored=lambda stored: _has_warning(stored, "the saved method's own state"),
    ),
    Correction(
        "0.9.0",
        _may_borrow_a_loss,
        "the algorithm builds on FedLC's client_update(), or delegates to another algorithm that "
        "has a client_loss()",
        may_affect_stored=_had_loss_hook,
    ),
    Correction(
        "0.9.0",
        lambda run: run.fast_paths and has_custom_loss(run.algorithm),
        "client_loss() skips a batch, has infinite class weights or uses a bare `except:`",
        may_affect_stored=_had_loss_hook,
    ),
    Correction(
        "0.8.0",
        lambda run: run.warm_start,
        "their warm start had other data than the runs before it, or was better than early "
        "stopping's best round",
        required_setting="warm_start.sha256",
    ),
    Correction(
        "0.8.0",
        _may_misapply_deadline,
        "the algorithm has its own training loop, which ignored the deadline, or passes epochs or "
        "a loader to client.train(), which stopped at the wrong step",
        required_setting="devices.deadline",
    ),
    Correction(
        "0.8.0",
        lambda run: run.algorithm and has_custom_loss(run.algorithm),
        "they should have trained with client_loss(), as new runs do (otherwise, rename it)",
    ),
    Correction(
        "0.8.0",
        _times_custom_nodes,
        "you compare simulated times and a node uses server.client, whose operations could be "
        "miscounted",
        required_setting="devices.name",
    ),
    Correction(
        "0.8.0",
        lambda run: _has_custom_algorithm(run) and getattr(run.early_stopping, "patience", 0),
        "the algorithm or its base class reads config.rounds, and stopped before its last phase",
        required_setting="early_stopping.patience",
    ),
    Correction(
        "0.8.0",
        lambda run: exchanges(run.algorithm) > 1,
        "only a function outside the class reads client.exchange, so that rounds had one exchange",
        may_affect_stored=lambda stored: _has_warning(stored, "so a round has one exchange"),
    ),
    Correction(
        "0.8.0",
        _mixes_with_custom_code,
        "you use rho and aggregate() mixes without super(), whose weights could be misjudged",
    ),
    Correction(
        "0.8.0",
        lambda run: run.devices and run.devices.key == "csv" and run.data.key == "natural",
        "the device file spells every client's name with other punctuation than the data",
        required_setting="devices.file",
    ),
    Correction(
        "0.7.0",
        _trains_thin_resnet,
        "they ran on a CPU, where oneDNN could corrupt the gradients of a thin ResNet's shortcuts",
    ),
    Correction(
        "0.7.0",
        # The devices "csv" are read from a file. Unseen clients are held out from training.
        lambda run: run.devices and run.devices.key == "csv" and run.data.unseen_clients,
        "the device file names its clients, who got other clients' devices",
        required_setting="data.unseen_clients",
    ),
    Correction(
        "0.6.0",
        _trains_custom_model,
        "the model has a feature listed under 'Your model', such as hooks or padding_idx",
    ),
    Correction(
        "0.6.0",
        _has_custom_algorithm,
        "the algorithm does something listed under 'Your method', such as selecting samples by "
        "boolean mask",
    ),
    Correction(
        "0.6.0",
        lambda run: run.algorithm and run.data.unseen_clients,
        "you use the unseen clients' score of a method with private weights",
        required_setting="data.unseen_clients",
    ),
    Correction(
        "0.6.0",
        lambda run: _has_algorithm(run, "fedbabu", "fedper", "fedrep", "lg_fedavg"),
        "you use bytes_downloaded or simulated times, which included the clients' private layers",
    ),
    Correction(
        "0.6.0",
        lambda run: _has_algorithm(run, "cfl", "fedproto") and _clients_may_miss_rounds(run),
        "clients missed rounds, which left CFL's groups unsplit and FedProto's prototypes stale",
    ),
    Correction(
        "0.5.0",
        lambda run: run.privacy and has_custom_hook(run.privacy, "clip_update"),
        "clip_update() can exceed the L2 bound, which makes privacy_epsilon too small",
        required_setting="privacy.name",
    ),
    Correction(
        "0.5.0",
        lambda run: run.privacy and (run.regime.origin or has_custom_hook(run.merge, "merge")),
        "a custom protocol or aggregation rule reads client data, which voids privacy_epsilon",
        required_setting="privacy.name",
    ),
    Correction(
        "0.5.0",
        lambda run: run.privacy and run.trains and (run.local.origin or run.optimizer.origin),
        "custom training uses other clients' data or statistics, which voids privacy_epsilon",
        required_setting="privacy.name",
    ),
    Correction(
        "0.5.0",
        lambda run: run.devices and _downloads_differ_from_uploads(run),
        "you compare simulated times, which had a wrong size for the server's message",
        required_setting="devices.name",
    ),
    Correction(
        "0.5.0",
        # `backbone.texts` is true for a model that takes text as input.
        lambda run: _measures_flops(run) and run.lora and run.backbone.texts,
        "you compare simulated times, which left out a part of LoRA's operations",
        required_setting="devices.name",
    ),
    Correction(
        "0.5.0",
        lambda run: isinstance(run.regime, AsyncGossip),
        "sending a model takes a noticeable part of a client's time, because exchanges did not "
        "share its links",
    ),
    Correction(
        "0.5.0",
        lambda run: isinstance(run.regime, PushSum) or (run.graph and run.merge.origin),
        "you use bytes_downloaded, which left out push-sum's weights and a rule's "
        "neighbourhood.loss",
    ),
    Correction(
        "0.5.0",
        lambda run: _measures_flops(run) and run.backbone.origin,
        "you compare simulated times and the model has grouped convolutions, bilinear layers or "
        "matrix-vector products",
        required_setting="devices.name",
    ),
    Correction(
        "0.5.0",
        _gossips_between_unequal_devices,
        "you compare simulated times and some clients download more slowly than they train",
        required_setting="devices.name",
    ),
    Correction(
        "0.5.0",
        _has_hook_that_reads_data,
        "a custom hook reads data in a way listed under 'Your method', such as clients.features",
    ),
    Correction(
        "0.5.0",
        # With these settings, the last round is evaluated differently from the other rounds.
        lambda run: run.eval_every > 1 or run.data.eval_size,
        "you use their intermediate evaluations, which include the last one of a shorter run",
        may_affect_stored=_continued_a_shorter_run,
    ),
    Correction(
        "0.5.0",
        # With `graph.resample`, the communication graph changes during the run.
        lambda run: run.compression and run.graph and run.graph.resample,
        "you use their bytes or simulated times, whose first rounds are those of a shorter run",
        may_affect_stored=_continued_a_shorter_run,
        required_setting="compression.name",
    ),
    Correction(
        "0.5.0",
        lambda run: run.devices and run.devices.key == "csv",
        "the device file has rates in bytes, client names, other column names or error cells",
        required_setting="devices.file",
    ),
    Correction(
        "0.5.0",
        lambda run: run.graph and run.graph.key == "edge_list" and getattr(run.graph, "file", ""),
        "the edge list names the receiver first or has an invalid first row or error cells",
        required_setting="graph.file",
    ),
    Correction(
        "0.5.0",
        # The search succeeds if the targets are a regular expression and not a list of names.
        lambda run: run.lora and PATTERN_SYNTAX.search(run.lora.target_modules),
        "lora.target_modules matches a layer that was left out, such as lm_head or an embedding",
        required_setting="lora.target_modules",
    ),
    Correction(
        "0.5.0",
        _uses_chat_template,
        "the model's chat template prints the date or random text",
    ),
    Correction(
        "0.5.0",
        lambda run: run.task.key == "generation",
        "you use rouge_l or exact_match of answers that are not ASCII",
    ),
    Correction(
        "0.4.0",
        _has_prompts_on_custom_or_named_model,
        "they followed a run without prompts on the same worker",
        may_affect_stored=_any_run_lacks_prompts,
    ),
    Correction(
        "0.4.0",
        lambda run: run.backbone.origin and not isinstance(run.backbone, PretrainedBackbone),
        "the model applies dropout in eval mode",
    ),
    Correction(
        "0.4.0",
        _personalizes_custom_model,
        "the personalized model has BatchNorm layers",
    ),
    Correction("0.4.0", _has_local_layers, "not_sent() returns layer names such as 'bn'"),
    Correction(
        "0.4.0",
        _has_metric_function_on_custom_task,
        "the metric evaluates several regression outputs",
    ),
)
