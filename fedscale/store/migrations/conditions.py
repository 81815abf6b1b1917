"""The longer conditions of the list in `corrections`. Each says whether a run may be affected."""

from __future__ import annotations

import math
import re

from fedscale.store import warning_kinds
from fedscale.store.migrations.old_warnings import kinds_of_run
from fedscale.store.migrations.stored_run import StoredRun

_NAMED_MODELS = ("timm:", "hf:")
_WITHOUT_BATCH_NORM = re.compile(r"[:/](vit[_-]|deit|swin|convnext|clip|dinov2)")
_WITH_PLAIN_HEAD = re.compile(
    r"[:/](resnet|resnext|wide_resnet|densenet|(tf_)?efficientnet[_v-]|vit[_-]|deit|swin|convnext"
    r"|mobilenet|regnet|vgg|clip|dinov2)"
)
"""The families of pretrained models whose head every release read correctly, unless distilled."""
_POOLS_PATCHES = re.compile(r"_gap_|_reg\d")
_HYBRID_VIT = re.compile(r"vit_\w*(_r\d*_|resnet)|hybrid")
_LORA_PATTERN = re.compile(r"[*?|()\[\]\\^$]|\.\+")
_ASYNCHRONOUS = ("async_gossip", "fedasync", "fedbuff")
_NEGLIGIBLE_CHANCE = 1e-3
_SAFE_WIDTH = 16
"""From this many channels on, no processor used oneDNN's faulty 1 × 1 convolution."""
_WITHOUT_WEIGHTS = (
    "2nn",
    "emnist_cnn",
    "fedavg_cnn",
    "leaf_lstm",
    "lenet",
    "linear",
    "lstm",
    "mlp",
    "resnet18",
    "resnet20",
)


def has_named_model(run: StoredRun) -> bool:
    """Return whether the model comes from timm or from the Hugging Face Hub."""
    return run.name("backbone").startswith(_NAMED_MODELS)


def has_outside_model(run: StoredRun) -> bool:
    """Return whether the model is the user's, or a named one."""
    return run.is_custom("backbone") or has_named_model(run)


def has_prompts(run: StoredRun) -> bool:
    """Return whether the clients train soft prompts."""
    return bool(run.name("prompts") and run.get("prompts.count", 0))


def _trains_layers(run: StoredRun) -> bool:
    return bool(run.name("local")) and run.get("backbone.train") != "prompts"


def depends_on_complete_graph(run: StoredRun) -> bool:
    """Return whether the buckets or the order of the senders on a complete graph may matter."""
    has_label = run.get("merge.code") and not run.is_custom("merge")
    if not run.name("graph") or has_label or samples_clients(run):
        return False
    clients = int(run.get("data.clients", 0))
    if clients.bit_count() == 1:  # a power of two
        is_sensitive = run.is_custom("merge") or run.name("merge") == "barycenter"
    else:
        is_tied = run.name("merge") == "krum" and clients == 3
        is_sensitive = is_tied or run.get("merge.bucket_size", 1) > 1
    return is_sensitive and clients > 1 and _may_be_complete(run, clients)


def _may_be_complete(run: StoredRun, clients: int) -> bool:
    name = run.name("graph")
    if run.is_custom("graph") or name in ("complete", "edge_list") or clients <= 3:
        return True
    others = clients - 1
    if name == "erdos_renyi":
        probability = run.get("graph.probability", 0) or run.get("graph.degree", 0) / others
        chance = min(1, probability) ** (clients * others / 2)
    elif name == "random_geometric":  # At least, all others must lie near one client.
        chance = min(1, math.pi * run.get("graph.radius", 0) ** 2) ** others
    else:
        return bool(max(run.get("graph.degree", 0), run.get("graph.neighbours", 0)) >= others)
    graphs = run.get("steps", 1) if run.get("graph.resample") else 1
    return bool(chance * graphs > _NEGLIGIBLE_CHANCE)


def samples_clients(run: StoredRun) -> bool:
    """Return whether only some clients participate in a round."""
    return bool(run.get("regime.participation", 1) < 1 or run.get("regime.clients_per_round"))


def copies_kept_classifier(run: StoredRun) -> bool:
    """Return whether models from `new_model()` may have started with the kept classifier."""
    caches_features = run.get("backbone.train") == "head" and run.get("fast_paths", default=True)
    if not run.get("backbone.keep_classifier") or (caches_features and _has_plain_head(run)):
        return False
    if run.is_uncorrected("algorithm", "fedem", "ifca"):
        return bool(max(run.get("algorithm.components", 1), run.get("algorithm.clusters", 1)) > 1)
    return run.is_uncorrected("algorithm", "fml") or run.may_mention("algorithm", "new_model")


def _has_plain_head(run: StoredRun) -> bool:
    name = run.name("backbone")
    return bool(_WITH_PLAIN_HEAD.search(name)) and "distilled" not in name


def has_misread_head(run: StoredRun) -> bool:
    """Return whether a named vision model may have lost a part of its head, or its pooling."""
    is_vision_model = has_named_model(run) and "backbone.image_size" in run.row
    if not is_vision_model or run.get("backbone.code"):
        return False
    train = run.get("backbone.train")
    if train == "prompts":
        is_unknown = run.name("backbone").startswith("hf:") and not _has_plain_head(run)
        return is_unknown or bool(_POOLS_PATCHES.search(run.name("backbone")))
    is_from_scratch = train == "all" and run.get("backbone.weights") == "random"
    return not (is_from_scratch or _has_plain_head(run))


def freezes_custom_classifier(run: StoredRun) -> bool:
    """Return whether the user's model has a frozen body, and may combine several classifiers."""
    # A model without a `forward` of its own is a sequence of layers, with one last layer.
    return run.get("backbone.train") in ("head", "lora") and run.model_may_mention("forward")


def aligns_patches_of_hybrid(run: StoredRun) -> bool:
    """Return whether FedOTP's prompts may have met a ViT that embeds its patches with a CNN."""
    is_hybrid = run.is_custom("backbone") or bool(_HYBRID_VIT.search(run.name("backbone")))
    return run.name("prompts") == "aligned" and is_hybrid


def omits_sites(run: StoredRun) -> bool:
    """Return whether a metric was undefined at some sites, possibly because of the predictions."""
    only_by_labels = r"(roc_auc|average_precision|recall|r2)_score\b"
    return run.has_warning(rf"\b(?!{only_by_labels})\w+ is undefined on some clients' own")


def has_metric_with_state(run: StoredRun) -> bool:
    """Return whether the user's metric may keep state between its calls for natural clients."""
    if run.name("data") != "natural" or run.name("metric").startswith("sklearn."):
        return False
    return run.may_mention("metric", r"\b(self|global|nonlocal|append|extend|update)\b|\+=|\] =")


def normalizes_single_sample(run: StoredRun) -> bool:
    """Return whether batch normalization may have got a batch with one sample."""
    has_batch_norm = (
        run.get("backbone.batch_norm")
        or run.model_may_mention(r"(?i:batch_?norm)")
        or _may_have_pretrained_batch_norm(run)
    )
    return bool(has_batch_norm) and _trains_layers(run) and _may_have_single_sample(run)


def _may_have_pretrained_batch_norm(run: StoredRun) -> bool:
    is_vision_model = has_named_model(run) and "backbone.image_size" in run.row
    return is_vision_model and not _WITHOUT_BATCH_NORM.search(run.name("backbone"))


def _may_have_single_sample(run: StoredRun) -> bool:
    has_other_batches = (
        run.name("algorithm")
        or run.is_custom("local", "regime")
        or run.name("regime") == "centralized"
    )
    if has_other_batches:
        return True
    sizes = run.read_client_sizes()
    if len(sizes) < run.get("data.clients", 0):
        return True
    batch_size = int(run.get("local.batch_size", 1))
    if not batch_size:  # A batch has all of a client's samples.
        return 1 in sizes
    return batch_size == 1 or any(size % batch_size == 1 for size in sizes)


def starts_from_leaked_samples(run: StoredRun) -> bool:
    """Return whether a warm start has warned that its model had seen the test samples."""
    kinds = kinds_of_run(run.get(warning_kinds.COLUMN, None), run.get("warnings"))
    return bool(run.name("warm_start")) and warning_kinds.TEST_OVERLAP in kinds


def has_fragile_loss(run: StoredRun) -> bool:
    """Return whether the user's `client_loss` may skip a batch, catch errors or be infinite."""
    if not (run.get("fast_paths", default=True) and run.may_mention("algorithm", "client_loss")):
        return False
    return run.get("status") == "diverged" or run.may_mention("algorithm", r"\bif\b|except\s*:")


def ignores_deadline(run: StoredRun) -> bool:
    """Return whether partial work may have had another length than the clock assumed."""
    is_built_in = run.name("algorithm") in ("fedfomo", "fedmd", "fedrep")
    has_deadline = run.get("devices.late") == "partial" and run.get("devices.deadline")
    return bool(has_deadline) and (is_built_in or run.is_custom("algorithm"))


def counts_operations(run: StoredRun) -> bool:
    """Return whether simulated times rely on operations that are counted on the model."""
    return bool(run.name("devices")) and not run.get("devices.sample_flops")


def trains_thin_convolution(run: StoredRun) -> bool:
    """Return whether a CPU may have used oneDNN's faulty strided 1 × 1 convolution."""
    is_resnet = run.name("backbone") in ("resnet18", "resnet20")
    is_thin = is_resnet and run.get("backbone.width", _SAFE_WIDTH) < _SAFE_WIDTH
    is_on_cpu = run.get("device", "cpu") == "cpu"
    return is_on_cpu and _trains_layers(run) and (is_thin or run.model_may_mention("Conv"))


def ignores_weights_file(run: StoredRun) -> bool:
    """Return whether the run names a file of weights for a model that loads none."""
    names_file = run.get("backbone.weights") not in ("", "pretrained", "random")
    return names_file and run.name("backbone") in _WITHOUT_WEIGHTS


def trains_outside_model(run: StoredRun) -> bool:
    """Return whether the user's model trains, or a named one with weight decay."""
    decays = has_named_model(run) and run.get("optimizer.weight_decay")
    return _trains_layers(run) and bool(decays or run.is_custom("backbone"))


def has_unaccounted_privacy(run: StoredRun) -> bool:
    """Return whether a private run has a component that its accounting does not cover."""
    is_uncovered = (
        run.is_custom("privacy", "regime", "merge", "local", "optimizer")
        or run.get("devices.budget")
        or run.name("local") in ("scaffold", "d2")
    )
    return bool(run.name("privacy") and is_uncovered)


def has_other_download_size(run: StoredRun) -> bool:
    """Return whether the server's message can have another size than a client's message."""
    return (
        run.name("head") not in ("", "trained")
        or run.name("merge") in ("ntk", "pfpt", "products")
        or run.name("local") == "hetlora"
        or run.is_custom("compression", "server", "transform")
    )


def gossips_between_unequal_devices(run: StoredRun) -> bool:
    """Return whether devices may differ in speed in synchronous rounds without a server."""
    is_synchronous = run.name("graph") and run.name("regime") not in _ASYNCHRONOUS
    return bool(is_synchronous) and run.name("devices") not in ("", "uniform")


def continues_shorter_run(run: StoredRun) -> bool:
    """Return whether the run's first rounds are those of a shorter run that had other ones."""
    evaluates_last_round_apart = run.get("eval_every", 1) > 1 or run.get("data.eval_size")
    compresses_for_graphs = run.name("compression") and run.get("graph.resample")
    return run.has_warning("are those of") and bool(
        evaluates_last_round_apart or compresses_for_graphs
    )


def has_lora_pattern(run: StoredRun) -> bool:
    """Return whether LoRA's targets are a regular expression, or name layers that were skipped."""
    targets = run.get("lora.target_modules")
    return bool(_LORA_PATTERN.search(targets) or re.search("lm_head|embed", targets))


def may_use_chat_template(run: StoredRun) -> bool:
    """Return whether a causal language model may have formatted its examples as a chat."""
    is_causal = run.name("task") in ("tokens", "generation")
    return is_causal and run.get("backbone.template") in ("auto", "chat")


def personalizes_outside_model(run: StoredRun) -> bool:
    """Return whether each client evaluates its own version of a model that is not built in."""
    is_personalized = run.name("local") == "ditto" or run.name("merge") == "fedbn"
    return is_personalized and has_outside_model(run) and _trains_layers(run)


def has_misread_metric_input(run: StoredRun) -> bool:
    """Return whether a metric may have got classes in place of scores or regression outputs."""
    name = run.name("metric")
    if name.startswith("sklearn.") and not run.is_custom("task"):
        return bool(re.search("auc|average_precision|log_loss|brier|top_k|hinge", name))
    return run.is_custom("metric")
