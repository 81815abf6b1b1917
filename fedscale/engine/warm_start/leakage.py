"""Check whether the model of a warm start has trained on samples that the new run holds out.

The check compares the hashes of samples and groups. Where these are missing or inconclusive, it can
still refuse a run that divides the saved run's dataset differently.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, cast

import numpy as np

from fedscale.data.catalogue import Dataset, Split
from fedscale.data.checks.overlap import GROUP_HASHES, Overlap, overlap
from fedscale.data.checks.sample_hashes import sorted_hashes
from fedscale.data.partition.client_splits import ClientPartition
from fedscale.engine.context import RunContext
from fedscale.engine.warm_start.loading import StartingWeights
from fedscale.engine.warm_start.privacy_history import PrivacyHistory, built_in_sources
from fedscale.store.checkpoints.trained_samples import TrainedSamples
from fedscale.store.warning_kinds import (
    TEST_OVERLAP,
    UNCOVERED_START,
    UNKNOWN_OVERLAP,
    VALIDATION_OVERLAP,
    prefixed,
    tagged,
)

_NOT_SPLIT_KEYS = (
    "name",
    "validation",
    "eval_size",
    "eval_clients",
    "split_sha256",
    "use_validation",
)
"""The data settings that do not determine which samples a client is tested on."""
_KINDS = {
    "test": TEST_OVERLAP,
    "validation": VALIDATION_OVERLAP,
    "early-stopping": VALIDATION_OVERLAP,
    "private": "",
}


def trained_samples(context: RunContext) -> TrainedSamples:
    """Return the record of the samples that the run's model trains on, or has before its start."""
    start = context._starting_weights
    earlier = LeakCheck(start).record if start else TrainedSamples({}, is_complete=True, groups={})
    indices = context.partition.indices
    record = earlier.including(sorted_hashes(context.unshifted_samples, indices))
    groups = _groups(context.problem.dataset, context.unshifted_samples, indices)
    return record if groups is None else record.including_groups(np.unique(groups))


def _groups(dataset: Dataset, split: Split, indices: np.ndarray | None) -> np.ndarray | None:
    """Return the group hashes of a split's samples at `indices`, or None without groups."""
    if split._identities is None or GROUP_HASHES not in dataset._identity_names:
        return None
    hashes = split._identities[:, dataset._identity_names.index(GROUP_HASHES)]
    return hashes if indices is None else hashes[indices]


class LeakCheck:
    """Compares a run's test, validation and private samples with those of its saved model."""

    def __init__(self, start: StartingWeights) -> None:
        self.start = start
        self.run = start.run
        self.dataset = start.problem.dataset
        self.partition = cast(ClientPartition, start.partition)
        self.saved_settings = start.saved.settings
        self.settings = start.run.flat()
        self.shares_dataset = bool(_datasets(self.saved_settings) & _datasets(self.settings))
        self.record = start.saved.trained_samples
        if start.encoding_differences or self._tokenizes_differently():
            self.record = self.record._replace(is_complete=False)

    def check(self) -> list[str]:
        """Raise a ConfigError for a leak into the test set or past the privacy budget.

        Return warnings about possible leaks, and about leaks into the validation set.
        """
        texts = [*self._check_privacy(), *self._check_test_set()]
        texts += [tagged(VALIDATION_OVERLAP, text) for text in self._check_validation_sets()]
        texts += self._check_groups()
        if not self.record.is_complete:
            text = (
                "the overlap of the saved model's training samples with this run's test samples is "
                "unknown, so scores may be too high (the check needs the results folder of a run "
                "without privacy, and the same input format)"
            )
            texts.append(tagged(UNKNOWN_OVERLAP, text))
        return [prefixed("warm_start", text) for text in texts]

    def _check_privacy(self) -> Iterator[str]:
        if not self.run.privacy:
            return
        found = self._overlap(self.dataset.train, self.partition.indices)
        if found.exceeds_chance or self.shares_dataset:
            raise self.start.refusal(
                "the saved run was trained on the same data, which this run's privacy budget "
                "would not cover; start from a run on public data, or remove the privacy settings"
            )
        history = PrivacyHistory(self.run, self.start.problem.saved_weights)
        if history.composed:
            yield (
                "privacy_epsilon includes the DP-SGD steps of the saved model, which may have used "
                "the same samples, whereas privacy.epsilon limits only this run's steps"
            )
        if history.has_uncovered_training and not self.record.is_complete:
            text = (
                "privacy_epsilon leaves out training of the saved model that may have used the "
                "same samples, so it holds only if that data is different, or counts as public"
            )
            yield tagged(UNCOVERED_START, text)
        elif not history.composed:
            yield "privacy_epsilon covers this run alone, and treats the saved run's data as public"
        if found.matches:
            yield tagged(UNCOVERED_START, _possible_leak(found, "private"))

    def _check_test_set(self) -> Iterator[str]:
        if self.run.data.validation:  # The run is never scored on a test set.
            return
        found = self._overlap(*self._scored_samples())
        changed = self._changed_split(self._test_keys())
        if found.exceeds_chance:
            remedy = f"use the saved run's {changed}" if changed else "keep the saved run's split"
            raise self.start.refusal(
                f"the saved model was trained on {found.matches:,} of this run's {found.total:,} "
                f"test samples; {remedy}, or provide a test set that the model has not seen"
            )
        if changed and (found.matches or not self.record.is_complete):
            raise self.start.refusal(
                f"the saved run has {changed}, so it may have been trained on this run's test "
                "samples; use the same value in both runs"
            )
        if found.matches:
            yield tagged(TEST_OVERLAP, _possible_leak(found, "test"))

    def _check_validation_sets(self) -> Iterator[str]:
        overlaps = []
        keys = []
        if self.run.data.validation:
            overlaps.append(self._overlap(*self._scored_samples()))
            keys += ["data.validation", *self._test_keys()]
        if self.run.early_stopping:
            overlaps.append(self._overlap(self.dataset.train, self.partition.validation.indices))
            keys += ["data.validation", "early_stopping.fraction", *self._client_split_keys()]
        may_be_unrecorded = not (self.record.is_complete or self.run.data._uses_validation_files)
        follows_from_settings = may_be_unrecorded and self._changed_split(keys)
        if follows_from_settings or any(found.exceeds_chance for found in overlaps):
            yield (
                "the saved run was trained on this run's validation samples, so validation scores "
                "are optimistic"
            )
        else:
            yield from (_possible_leak(found, "validation") for found in overlaps if found.matches)

    def _check_groups(self) -> Iterator[str]:
        """Warn of shared groups. They are not refused, because two cohorts may reuse their IDs."""
        has_groups = _groups(self.dataset, self.dataset.train, None) is not None
        if not (has_groups and self.record.groups):
            has_any = has_groups or self.record.groups or self.saved_settings.get("data.group_by")
            is_new_split = self.start.changed_settings(["data.sha256", *self._test_keys()])
            if has_any and is_new_split and self.record.is_complete:
                text = (
                    "it is unknown whether the saved model was trained on this run's test groups; "
                    "set data.group_by in both runs, and repeat a saved run from before 0.10"
                )
                yield tagged(UNKNOWN_OVERLAP, text)
            return
        trained = np.concatenate([*self.record.groups.values()])
        held_out = {"validation" if self.run.data.validation else "test": self._scored_samples()}
        if self.run.early_stopping:
            held_out["early-stopping"] = self.dataset.train, self.partition.validation.indices
        if self.run.privacy:
            held_out["private"] = self.dataset.train, self.partition.indices
        for name, samples in held_out.items():
            groups = _groups(self.dataset, *samples)
            if groups is not None and (matches := np.isin(groups, trained).sum()):
                text = (
                    f"{matches:,} of {len(groups):,} {name} samples share their group with "
                    "training samples of the saved model, which is a leak unless the two datasets "
                    "use the same IDs for different groups"
                )
                yield tagged(_KINDS[name], text)

    def _scored_samples(self) -> tuple[Split, np.ndarray | None]:
        """Return the split on which the run's score is measured, and any indices into it."""
        if self.run.data.client_splits.local_test:
            return self.dataset.train, self.partition.held_out.indices
        return self.dataset.test, None

    def _overlap(self, split: Split, indices: np.ndarray | None) -> Overlap:
        trained = [hashes for hashes in self.record.hashes.values() if len(hashes)]
        if not trained:
            return Overlap(0, 0, exceeds_chance=False)
        splits = self.dataset.train, self.dataset.test
        return overlap(trained, sorted_hashes(split, indices), splits)

    def _tokenizes_differently(self) -> bool:
        """Return whether the same text may become other token sequences in the two runs."""
        if not self.dataset.vocabulary:
            return False
        keys = ["backbone.length", "backbone.template"]
        partitions = self.settings.get("data.partition"), self.saved_settings.get("data.partition")
        if self.start.predicts_tokens and "natural" in partitions:  # A client's texts are packed.
            keys += ["data.sha256", "data.partition", "data.test_client", "data.validation"]
        return bool(self.start.changed_settings(keys))

    def _test_keys(self) -> list[str]:
        """Return the settings that decide which training samples this run holds out as its test."""
        splits = self.run.data.client_splits
        if splits.local_test:
            return self._client_split_keys()
        if splits.test_client:
            return ["data.test_client"]
        metadata = self.run.data.dataset_metadata
        keys = ["data.folds", "data.fold", "data.split_column"]
        is_drawn = self.settings.get("data.folds") or (metadata and metadata._has_drawn_test_set)
        return [*keys, "data.group_by"] if is_drawn else keys

    def _client_split_keys(self) -> list[str]:
        """Return the settings that decide which samples each client gets and holds out."""
        keys = [key for key in self.settings if key.startswith("data.")]
        split_keys = [key for key in keys if key.removeprefix("data.") not in _NOT_SPLIT_KEYS]
        return [*split_keys, "seed"]

    def _changed_split(self, keys: list[str]) -> str:
        """Return a saved KEY=VALUE by which the runs divide a common dataset differently."""
        changed = self.start.changed_settings(keys)
        if not (changed and self.shares_dataset):
            return ""
        return f"{changed[0]}={self.saved_settings.get(changed[0], 'none')}"


def _possible_leak(found: Overlap, kind: str) -> str:
    return (
        f"{found.matches:,} of {found.total:,} {kind} samples equal training samples of the saved "
        "model, which is a leak unless different samples can have the same values"
    )


def _datasets(settings: Mapping[str, Any]) -> set[str]:
    """Return a built-in dataset's source datasets (domains), or another's name and content hash."""
    name = settings["data.name"]
    return {*built_in_sources(name)} or {name, settings.get("data.sha256") or name}
