"""The closed list of corrections that invalidate runs which releases before 0.14 stored.

Most of these corrections changed results without changing run IDs, so a stored run looks like the
one that a command asks for. **The list is closed.** From 0.14 on, a correction that changes a
result changes the run's ID, through its component's `correction`.

Each entry is a condition on what a run has stored: its release, settings and warnings, the sizes of
its clients, and its source as text. Tables can thus apply it without running the user's code. If
these facts cannot tell, as for custom code whose source was not stored, the run counts as affected.

`invalidated.find` applies the list to a sweep, and everything else follows that one verdict:

- `StoredSweep` gives the runs the status "invalidated". Tables and `fedscale.load` leave out their
  results, with a notice. `replaced=True`, `load_run` and `load_model` still return them.
- No command reuses, resumes or extends them, and a search that has scored one starts again. Before
  a sweep trains such a run, it moves the stored one to its subfolder `_invalidated`.

Corrections that changed run IDs are listed too, if the stored facts point to the affected runs,
because these would otherwise count until they are repeated. Corrections of the readers of data
files are not: such a run has the right result for the samples that were read.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from fedscale.store.migrations import conditions
from fedscale.store.migrations.stored_run import Release, StoredRun


class Correction(NamedTuple):
    """A corrected bug, and the stored runs that it may have affected."""

    release: Release
    """The first release without the bug."""
    fault: str
    """The words that complete "releases before 0.9 could ..."."""
    may_affect: Callable[[StoredRun], object]
    since: Release = ()
    """The first release with the bug."""

    def applies_to(self, run: StoredRun) -> bool:
        """Return whether a release with the bug has trained the run, and may have affected it."""
        first, last = run.releases
        return first < self.release and last >= self.since and bool(self.may_affect(run))

    @property
    def cause(self) -> str:
        """The reason why an affected run does not count."""
        return f"releases before {'.'.join(map(str, self.release))} could {self.fault}"


def cause_of(run: StoredRun) -> str:
    """Return why a stored run does not count, or "" if it does."""
    causes = (correction.cause for correction in CORRECTIONS if correction.applies_to(run))
    return next(causes, "")


LAST_RELEASE = (0, 14)
"""No run that this release or a later one has started is affected."""

CORRECTIONS = (
    Correction(
        (0, 4),
        "take too few aggregation steps in PFPT",
        lambda run: run.is_uncorrected("merge", "pfpt"),
    ),
    Correction(
        (0, 4),
        "sample the topology among clients that did not participate",
        lambda run: run.is_uncorrected("regime", "gossip") and conditions.samples_clients(run),
    ),
    Correction(
        (0, 4),
        "replace a custom topology's mixing matrix",
        lambda run: run.is_custom("graph"),
    ),
    Correction(
        (0, 4),
        "misread language models and the inputs of Hugging Face models",
        lambda run: run.name("task") == "tokens" or run.name("backbone").startswith("hf:"),
    ),
    Correction(
        (0, 4),
        "ignore the prompts of a model that is not built in",
        lambda run: conditions.has_prompts(run) and conditions.has_outside_model(run),
    ),
    Correction(
        (0, 4),
        "apply a custom model's dropout in eval mode",
        lambda run: run.model_may_mention("dropout"),
    ),
    Correction(
        (0, 4),
        "share the statistics of personalized BatchNorm layers",
        conditions.personalizes_outside_model,
    ),
    Correction(
        (0, 4),
        "pass predicted classes to a metric that takes other values",
        conditions.has_misread_metric_input,
    ),
    Correction((0, 5), "understate privacy_epsilon", conditions.has_unaccounted_privacy),
    Correction(
        (0, 5),
        "give a custom hook wrong features, pixels or losses, or ignore its not_sent()",
        lambda run: run.is_custom("local", "merge", "head", "regime", "prompts", "optimizer"),
    ),
    Correction(
        (0, 5),
        "simulate the download of the server's message with a wrong size",
        lambda run: run.name("devices") and conditions.has_other_download_size(run),
    ),
    Correction(
        (0, 5),
        "miscount the operations of LoRA and of some layers for the simulated time",
        lambda run: conditions.counts_operations(run) and conditions.has_outside_model(run),
    ),
    Correction(
        (0, 5),
        "give each simultaneous exchange a link's whole bandwidth",
        lambda run: run.name("regime") == "async_gossip",
    ),
    Correction(
        (0, 5),
        "let a slow link download two rounds' messages at once",
        conditions.gossips_between_unequal_devices,
    ),
    Correction(
        (0, 5),
        "leave push-sum's weights out of bytes_downloaded",
        lambda run: run.name("regime") == "push_sum",
    ),
    Correction(
        (0, 5),
        "keep the evaluations and traffic of a shorter run",
        conditions.continues_shorter_run,
    ),
    Correction((0, 5), "misread a device file", lambda run: run.name("devices") == "csv"),
    Correction((0, 5), "misread an edge list", lambda run: run.get("graph.file")),
    Correction((0, 5), "skip some of lora.target_modules", conditions.has_lora_pattern),
    Correction(
        (0, 5),
        "train on a chat template's date or random text",
        conditions.may_use_chat_template,
    ),
    Correction(
        (0, 5),
        "score generated answers wrongly unless they were ASCII",
        lambda run: run.name("task") == "generation",
    ),
    Correction(
        (0, 6),
        "mistrain a model with hooks, unused parameters or state of its own",
        conditions.trains_outside_model,
    ),
    Correction(
        (0, 6),
        "mistrain a custom algorithm, such as one with parameter groups",
        lambda run: run.is_custom("algorithm"),
    ),
    Correction(
        (0, 6),
        "train the unseen clients of a method with private weights",
        lambda run: run.name("algorithm") and run.get("data.unseen_clients"),
    ),
    Correction(
        (0, 6),
        "count private layers in bytes_downloaded and the simulated time",
        lambda run: run.name("algorithm") in ("fedbabu", "fedper", "fedrep", "lg_fedavg"),
    ),
    Correction(
        (0, 6),
        "mishandle the clients that missed rounds in CFL and FedProto",
        lambda run: (
            run.name("algorithm") in ("cfl", "fedproto")
            and (conditions.samples_clients(run) or run.name("devices"))
        ),
    ),
    Correction(
        (0, 6),
        "skip FedMD's private pre-training",
        lambda run: run.is_uncorrected("algorithm", "fedmd"),
    ),
    Correction(
        (0, 7),
        "corrupt the gradient of a thin strided 1 × 1 convolution on a CPU",
        conditions.trains_thin_convolution,
    ),
    Correction(
        (0, 7),
        "mix the parts of a model that a custom algorithm did not send",
        lambda run: run.name("graph") and run.is_custom("algorithm"),
    ),
    Correction((0, 7), "ignore backbone.weights", conditions.ignores_weights_file),
    Correction(
        (0, 7),
        "give clients the wrong rows of a device file",
        lambda run: run.name("devices") == "csv" and run.get("data.unseen_clients"),
    ),
    Correction(
        (0, 7),
        "reset the kept optimizer state in a custom protocol",
        lambda run: run.get("optimizer.carry") and run.may_mention("regime", "describe"),
    ),
    Correction(
        (0, 7),
        "ignore a custom default_statistics_clip",
        lambda run: (
            run.name("head") not in ("", "trained")
            and run.name("privacy")
            and run.is_custom("privacy", "head")
        ),
    ),
    Correction(
        (0, 8),
        "mismatch a warm start's data, and overlook its model in early stopping",
        lambda run: run.name("warm_start"),
    ),
    Correction((0, 8), "ignore the deadline of partial work", conditions.ignores_deadline),
    Correction(
        (0, 8),
        "ignore a custom algorithm's client_loss()",
        lambda run: run.may_mention("algorithm", "client_loss"),
    ),
    Correction(
        (0, 8),
        "miscount the operations of server.client for the simulated time",
        lambda run: conditions.counts_operations(run) and run.may_mention("algorithm", r"\.client"),
    ),
    Correction(
        (0, 8),
        "stop a custom algorithm before its last phase",
        lambda run: run.get("early_stopping.patience") and run.may_mention("algorithm", "rounds"),
    ),
    Correction(
        (0, 8),
        "give a custom algorithm only one exchange per round",
        lambda run: run.has_warning("so a round has one exchange"),
    ),
    Correction(
        (0, 8),
        "misjudge rho for a custom aggregate()",
        lambda run: run.name("graph") and run.may_mention("algorithm", "aggregate"),
    ),
    Correction(
        (0, 8),
        "assign a device file's rows by position instead of by name",
        lambda run: run.name("devices") == "csv" and run.name("data") == "natural",
    ),
    Correction(
        (0, 9),
        "apply batch normalization to a last batch of one sample",
        conditions.normalizes_single_sample,
    ),
    Correction(
        (0, 9),
        "start from the untrained shared model of a method such as local_only",
        lambda run: run.name("warm_start") and run.has_warning("the saved method's own state"),
    ),
    Correction(
        (0, 9),
        "start from a model that was trained on test samples",
        conditions.starts_from_leaked_samples,
    ),
    Correction(
        (0, 9),
        "ignore the loss of an algorithm that a custom one builds on",
        lambda run: run.may_mention("algorithm", r"\bFedLC\b|(?<!super\(\))\.client_update"),
        since=(0, 8),
    ),
    Correction(
        (0, 9),
        "mishandle a client_loss() that skips batches, catches errors or is infinite",
        conditions.has_fragile_loss,
        since=(0, 8),
    ),
    Correction(
        (0, 10),
        "corrupt Opacus's gradients, and average a logged privacy_epsilon",
        lambda run: run.may_mention(
            "algorithm", "opacus|make_private|GradSampleModule|privacy_epsilon"
        ),
    ),
    Correction(
        (0, 10),
        "keep the scale of another regression target in a warm start",
        lambda run: (
            run.name("warm_start") and (run.name("task") == "numbers" or run.is_custom("task"))
        ),
    ),
    Correction(
        (0, 10),
        "take a custom field drop_last for the built-in setting",
        lambda run: run.get("local.drop_last") and run.may_mention("local", "drop_last"),
        since=(0, 9),
    ),
    Correction(
        (0, 11),
        "repeat the noise and omit the ε of a private warm start's source",
        lambda run: run.name("privacy") and run.name("warm_start"),
    ),
    Correction(
        (0, 11),
        "leave out the sites at which the predictions made a metric undefined",
        conditions.omits_sites,
        since=(0, 10),
    ),
    Correction(
        (0, 11),
        "change the pooled score of a metric that keeps state",
        conditions.has_metric_with_state,
        since=(0, 10),
    ),
    Correction(
        (0, 11),
        "give settings the wrong type on Python 3.14",
        lambda run: any(python.startswith("3.14.") for python in run.pythons_before((0, 11))),
    ),
    Correction(
        (0, 12),
        "train only the last of a custom model's classifiers",
        conditions.freezes_custom_classifier,
    ),
    Correction((0, 12), "misread a pretrained model's head", conditions.has_misread_head),
    Correction(
        (0, 12),
        "take a hybrid ViT's CLS token for a patch in FedOTP",
        conditions.aligns_patches_of_hybrid,
    ),
    Correction(
        (0, 12),
        "pass no gradients through a model with prompts to a custom algorithm's module",
        lambda run: conditions.has_prompts(run) and run.may_mention("algorithm", r"\bnn\b|grad"),
    ),
    Correction(
        (0, 13),
        "give the models from new_model() the kept classifier",
        conditions.copies_kept_classifier,
    ),
    Correction(
        (0, 13),
        "ignore the class order of a kept classifier",
        lambda run: run.get("backbone.keep_classifier") and run.name("backbone").startswith("hf:"),
    ),
    Correction(
        (0, 13),
        "leave the barycenter's Sinkhorn iterations unconverged",
        lambda run: (
            (run.name("merge") == "barycenter" or run.may_mention("merge", "Barycenter"))
            and run.get("merge.epsilon")
        ),
    ),
    Correction(
        (0, 14),
        "give a rule other buckets or another order of senders on a complete graph",
        conditions.depends_on_complete_graph,
    ),
    Correction(
        (0, 14),
        "distil from a weighted sum instead of a mean in Co-Boosting",
        lambda run: run.is_uncorrected("merge", "coboosting"),
    ),
)
"""A run's notice names the first entry that applies."""
