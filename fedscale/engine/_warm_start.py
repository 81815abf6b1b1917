"""Give a run's clients the weights of a saved run, and check that these suit the run.

`StartingWeights.of` returns the weights. The two `check` methods refuse a saved run whose model
does not match, or that may have trained on this run's test samples. `warnings` lists the lesser
problems. Most of these tests compare the two runs' settings by dotted key, such as "data.name".
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np

from fedscale.algorithms._runtime.entries import CLIENT, SERVER
from fedscale.compat.members import names_used
from fedscale.config import ConfigError, RunConfig
from fedscale.data.catalogue import CATALOGUE
from fedscale.heads.base import STATS
from fedscale.models._saved_weights import SavedWeights
from fedscale.models.problem import Problem
from fedscale.payload import ROWS
from fedscale.records.state import Block
from fedscale.updates._faulty import faulty_mask

_MODEL_KEYS = ("backbone.train", "backbone.sha256", "lora.alpha", "head.normalise", "data.scale")
"""The settings that change what equally shaped weights compute."""
_NOT_SPLIT_KEYS = ("name", "validation", "eval_size", "eval_clients")
"""The data settings that do not determine which samples a client is tested on."""
_READING_KEYS = ["data.sha256", "data.label", "data.client", "data.layout"]
"""The settings that determine how custom data is read. If the data has no test set, they also
affect which samples are held out as one."""
_SUBSET_OF = {"fashion": "fmnist"}
"""Maps a built-in dataset to the one from which its samples are taken."""


class StartingWeights:
    """The saved weights of one run's clients.

    Attributes:
        saved: the saved run from which this run starts, with its `models` and `settings`.
        is_per_client: whether each client continues from its own model.
    """

    def __init__(self, run: RunConfig, problem: Problem) -> None:
        self.run = run
        self.problem = problem
        # `problem` holds the loaded data, and one saved run for each seed that was saved. This run
        # takes the one with its own seed. Seeds without a match are spread over the saved runs.
        candidates = problem.saved_weights
        with_same_seed = (saved for saved in candidates if saved.seed == run.seed)
        fallback = candidates[run.seed % len(candidates)]
        self.saved: SavedWeights = next(with_same_seed, fallback)
        # `count` is the number of saved clients, or 1 if they all have the same model.
        has_model_per_client = self.saved.count > 1 and self.saved.count == run.data.clients
        # In protocols such as FedAvg, a server keeps one global model that all clients adopt.
        self.is_per_client = has_model_per_client and not run.regime._shares_one_model()

    def of(self, ids: np.ndarray) -> Block:
        """Return the weights of the clients `ids`, as a dict of arrays.

        An array has one row per client, or a single row if all clients share it.
        """
        block = {}
        for name, rows in self.saved.models.items():
            if len(rows) == 1:
                block[name] = rows
            elif self.is_per_client:
                block[name] = rows[ids]
            else:  # All clients start from the mean of the saved models.
                mean = rows[self._honest()].mean(axis=0, dtype=np.float64, keepdims=True)
                block[name] = mean.astype(rows.dtype)
        return block

    def _honest(self) -> np.ndarray:
        """Return a mask of the saved run's clients that were not attackers."""
        saved = self.saved
        fraction = saved.settings.get("attack.fraction", 0)
        placement = saved.settings.get("attack.placement", "last")
        return ~faulty_mask(saved.seed, saved.count, fraction, placement)

    def _refusal(self, text: str) -> ConfigError:
        assert self.run.warm_start is not None
        return ConfigError(f"warm_start.path={self.run.warm_start.path}: {text}")

    def check(self, shapes: Mapping[str, tuple[int, ...]]) -> None:
        """Raise a ConfigError unless the weights suit the run, whose model has these `shapes`."""
        conflicts = [
            *self._setting_conflicts(),
            *self._shape_conflicts(shapes),
            *self._data_conflicts(),
        ]
        if conflicts:
            raise self._refusal(conflicts[0])

    def check_frozen_weights(self) -> None:
        """Raise a ConfigError if the two runs' seeds draw different frozen weights."""
        run = self.run
        if run.seed == self.saved.seed:
            return
        saved_run = run.model_copy(update={"seed": self.saved.seed})
        # `learner` builds the model for each seed, and `fixed` returns its frozen tensors.
        saved_frozen = run.backbone.learner(saved_run, self.problem, "float32", "cpu").fixed()
        own_frozen = run.backbone.learner(run, self.problem, "float32", "cpu").fixed()
        is_equal = all(value.equal(saved_frozen[name]) for name, value in own_frozen.items())
        # With `freeze_a`, LoRA's random matrix A is frozen too, and always depends on the seed.
        if not is_equal or (run.lora and run.lora.freeze_a):
            raise self._refusal(
                f"the model's frozen weights depend on the seed, and no saved run has seed "
                f"{run.seed}; save a run with that seed, or use seed {self.saved.seed}"
            )

    def _setting_conflicts(self) -> Iterator[str]:
        """Yield a message for each model setting in which the two runs differ."""
        saved_settings = self.saved.settings
        own_settings = self.run.flat()
        # A custom model or a file of weights may have been renamed or moved, so only built-in ones
        # are compared by name.
        keys = []
        if not self.run.backbone.origin:  # The model is built in.
            keys.append("backbone.name")
        if not own_settings.get("backbone.sha256"):  # The weights do not come from a file.
            keys.append("backbone.weights")
        for key in (*keys, *_MODEL_KEYS):
            # A missing setting equals an empty, zero or false one.
            if (saved_settings.get(key) or None) != (own_settings.get(key) or None):
                yield (
                    f"the saved run has {key}={saved_settings.get(key, 'none')}, but this run has "
                    f"{own_settings.get(key, 'none')}; use the saved run's model settings"
                )

    def _shape_conflicts(self, shapes: Mapping[str, tuple[int, ...]]) -> Iterator[str]:
        """Yield a message for each way in which the saved tensors do not have the `shapes`."""
        saved_shapes = {name: rows.shape[1:] for name, rows in self.saved.models.items()}
        # If clients' tensors differ in size, they are padded, and `ROWS` entries hold the sizes.
        if any(name.startswith(ROWS) for name in saved_shapes):
            yield "the saved models vary in size; choose a run of another method"
        for name in {**shapes, **saved_shapes}:
            if saved_shapes.get(name) != shapes.get(name):
                yield (
                    f"{name} is {saved_shapes.get(name, 'missing')} in the saved model, but "
                    f"{shapes.get(name, 'missing')} in this run's; use the saved run's model "
                    "settings, and data with the same inputs and classes"
                )

    def _data_conflicts(self) -> Iterator[str]:
        """Yield a message if the saved run's training breaks this run's privacy or its test."""
        if not self._shares_samples():
            return
        if self.run.privacy:
            yield (
                "the saved run was trained on the same data, which this run's privacy budget "
                "would not cover; start from a run on public data, or remove the privacy settings"
            )
        if changed := self._first_changed(self._test_sample_keys()):
            yield (
                f"the saved run has {changed}, so it may have been trained on this run's test "
                "samples; use the same value in both runs"
            )

    def _shares_samples(self) -> bool:
        """Return whether the two runs have a dataset in common."""
        return not _datasets(self.saved.settings).isdisjoint(_datasets(self.run.flat()))

    def _test_sample_keys(self) -> list[str]:
        """Return the settings that decide which training samples this run holds out as its test.

        If the saved run has the same values, it has held out the same samples.
        """
        data = self.run.data
        if data.validation:  # The run is scored on validation samples, and never on a test set.
            return []
        if data.client_splits.local_test:  # Each client holds out its own test samples.
            return self._client_split_keys()
        if self.run.flat().get("data.test_client"):  # The named clients' samples are the test set.
            return ["data.test_client"]
        return []  # The run uses the dataset's usual test set.

    def _validation_sample_keys(self) -> list[str]:
        """Return the settings that decide which samples this run holds out for validation."""
        data = self.run.data
        if self.run.early_stopping:
            return ["data.validation", *self._client_split_keys(), "early_stopping.fraction"]
        if not data.validation:  # The run has no validation samples.
            return []
        if data.client_splits.local_test:  # Each client holds out its own validation samples.
            return ["data.validation", *self._client_split_keys()]
        return ["data.validation"]

    def _client_split_keys(self) -> list[str]:
        """Return the settings that decide which samples each client gets and holds out."""
        keys = [key for key in self.run.flat() if key.startswith("data.")]
        split_keys = [key for key in keys if key.removeprefix("data.") not in _NOT_SPLIT_KEYS]
        return [*split_keys, "seed"]

    def _first_changed(self, keys: list[str]) -> str:
        """Return the first of the settings `keys` in which the two runs differ, or "" if none does.

        The setting is written with the saved run's value, as in "data.clients=10".
        """
        saved_settings = self.saved.settings
        own_settings = self.run.flat()
        for key in keys:
            if saved_settings.get(key) != own_settings.get(key):
                return f"{key}={saved_settings.get(key, 'none')}"
        return ""

    def _differs_in(self, keys: list[str]) -> bool:
        """Return whether the two runs differ in any of the settings `keys`."""
        return self._first_changed(keys) != ""

    def _has_seen_validation_samples(self) -> bool:
        """Return whether the saved run used the same data without holding out the same samples."""
        keys = self._validation_sample_keys()
        return self._shares_samples() and self._differs_in(keys)

    def warnings(self) -> list[str]:
        """Return what a reader of the run's results must know about its start."""
        run = self.run
        saved = self.saved
        texts = []
        if saved.seed != run.seed:
            texts.append(
                f"a seed without a saved run starts from the weights of seed {saved.seed}, so the "
                "seeds are not independent"
            )
        if saved.count > 1 and not self.is_per_client:
            texts.append(
                "the saved clients have different models, so the run starts from their average"
            )
        # `other_state` names what the saved run stored besides its models. The three prefixes mark
        # an algorithm's `client.state` and `server.state`, and the clients' feature statistics.
        if any(name.startswith((CLIENT, SERVER, STATS)) for name in saved.other_state):
            texts.append(
                "the saved method's own state, such as personal models, is left out, whereas a "
                "file from --save-model has the models that were evaluated"
            )
        # `names_used` returns the names that appear in the code of a class.
        if run.algorithm and "new_model" in names_used(type(run.algorithm)):
            texts.append(
                "the models that this algorithm creates with new_model() do not get the saved "
                "weights"
            )
        if saved.class_names and saved.class_names != self.problem.dataset.class_names:
            texts.append("the saved model's outputs stand for other classes than this run's")
        if self._has_seen_validation_samples():
            texts.append(
                "the saved run was trained on this run's validation samples, so validation scores "
                "are optimistic"
            )
        if self._shares_samples() and self._differs_in(_READING_KEYS):
            texts.append(
                "the saved run read this dataset differently, so a test set that is held out "
                "automatically may overlap its training samples"
            )
        if run.privacy:
            texts.append("the privacy budget treats the saved run's training data as public")
        return [f"warm_start: {text}" for text in texts]


def _datasets(settings: Mapping[str, Any]) -> set[str]:
    """Return the identifiers of a run's data; two runs with the same samples have one in common.

    A built-in dataset is identified by its source datasets (domains), and any other by its name and
    its content hash.
    """
    name = settings["data.name"]
    if domains := CATALOGUE.get(name, ()):  # `CATALOGUE` lists each built-in dataset's domains.
        return {_SUBSET_OF.get(domain.name, domain.name) for domain in domains}
    return {name, settings.get("data.sha256") or name}
