"""Give a run's clients the weights of a saved run, and check that these suit the run.

`load_problem` has preprocessed the data like the saved model. The `check` methods refuse
a model that does not match, and `warnings` names every other reason why the start may predict
differently from `fedscale.load_model`. The module `leakage` compares the two runs' samples.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from functools import cached_property
from typing import Any

import numpy as np

from fedscale.algorithms.runtime.entries import CLIENT, SERVER
from fedscale.config import ConfigError, RunConfig
from fedscale.core.payload import ROWS
from fedscale.data.custom.table import join_first
from fedscale.data.partition.client_splits import client_names
from fedscale.data.partition.partitioning import Partition
from fedscale.data.saved_format import encoding_differences, without_outputs
from fedscale.engine.problems import describe_dataset
from fedscale.engine.warm_start.inherited_weights import (
    LORA_PREFIXES,
    adapted_paths,
    average_model,
    for_seed,
    with_inherited_weights,
)
from fedscale.heads.base import STATS
from fedscale.models.inherited import PREFIXES
from fedscale.models.problem import Problem
from fedscale.models.saved_weights import SavedWeights
from fedscale.store.checkpoints.state import Block
from fedscale.store.warning_kinds import prefixed
from fedscale.tasks.causal_lm import Tokens

_MODEL_KEYS = ("backbone.sha256", "head.normalise")
"""The settings that always change what equally shaped weights compute."""
_STATISTICS = {
    "scale": "standardization",
    "mean_image": "mean image",
    "kept_range": "range of the model's inputs",
    "unit": "scale of the targets",
    "grey": "colour channels",
}
"""The entries of an input format that apply after a sample is stored, with their descriptions."""
_AVERAGE = -1
"""Replaces the index of a saved client for a client that starts from the average model."""


class StartingWeights:
    """The saved weights of one run's clients.

    Attributes:
        saved: the saved run from which this run starts, with its `models` and `settings`.
        is_per_client: whether each client continues from its own model.
    """

    def __init__(
        self, run: RunConfig, problem: Problem, partition: Partition, learner: Any
    ) -> None:
        self.run = run
        self.partition = partition
        self.problem = problem
        self.learner = learner
        self.saved: SavedWeights = for_seed(problem.saved_weights, run.seed)
        self._saved_train = self.saved.settings.get("backbone.train", "")
        self._train = getattr(run.backbone, "train", "")
        self._inherited: frozenset[str] = getattr(learner, "_inherited_entries", frozenset())
        built_in = self._built_into_model()
        self._has_new_head = run.warm_start is not None and run.warm_start.head == "new"
        self._models = {
            name: rows
            for name, rows in self.saved.models.items()
            if name not in built_in and not self._is_new(name)
        }
        self.input_format = describe_dataset(run, problem)
        self.encoding_differences = encoding_differences(self.saved.input_format, self.input_format)
        self.predicts_tokens = isinstance(run.task, Tokens)
        # In protocols such as FedAvg, a server keeps one global model that all clients adopt.
        may_differ = self.saved.count > 1 and not run.regime._shares_one_model()
        if any(len(self.saved.models[name]) > 1 for name in built_in):
            may_differ = False  # A client's own head would not fit the averaged layers below it.
        self.is_per_client = may_differ and bool((self._sources != _AVERAGE).any())

    def _is_new(self, name: str) -> bool:
        """Return whether a tensor belongs to an output layer that the run initializes afresh."""
        return self._has_new_head and name.startswith("head.")

    def _built_into_model(self) -> set[str]:
        """Return the saved entries that the run has frozen, or merged into their weights."""
        models = self.saved.models
        names = models.keys() & getattr(self.learner, "_frozen_entries", ())
        adapted = {f"body.{path}" for path in adapted_paths(models)}
        if self._train != "lora" and adapted and adapted <= self._inherited:
            names |= {name for name in models if name.startswith(LORA_PREFIXES)}
        return names

    @cached_property
    def _names(self) -> list[str]:
        return client_names(self.run.data, self.problem.dataset, self.partition)

    @cached_property
    def _saved_clients(self) -> dict[str, int]:
        names = self.saved.input_format.get("client_names", ())
        return {name: index for index, name in enumerate(names) if name}

    @cached_property
    def _matches_names(self) -> bool:
        return not self._saved_clients.keys().isdisjoint(self._names)

    @cached_property
    def _sources(self) -> np.ndarray:
        """The saved client from whose model each client starts, matched by name or else by ID."""
        if self._matches_names:
            return np.array([self._saved_clients.get(name, _AVERAGE) for name in self._names])
        clients = self.run.data.clients
        return np.arange(clients) if clients == self.saved.count else np.full(clients, _AVERAGE)

    def of(self, ids: np.ndarray) -> Block:
        """Return the weights of the clients `ids`, as a dict of arrays.

        An array has one row per client, or a single row if all clients share it.
        """
        if not self.is_per_client:
            return dict(self._average)
        sources = self._sources[ids]
        block = dict(self._models)
        for name, rows in self._models.items():
            if len(rows) > 1:
                block[name] = rows[sources]
                if _AVERAGE in sources:
                    block[name][sources == _AVERAGE] = self._average[name]
        return block

    @cached_property
    def _average(self) -> Block:
        average = average_model(self.saved)
        return {name: average[name] for name in self._models}

    def refusal(self, text: str) -> ConfigError:
        """Return the error that refuses this warm start for the reason `text`."""
        assert self.run.warm_start is not None
        return ConfigError(f"warm_start.path={self.run.warm_start.path}: {text}")

    def check(self, shapes: Mapping[str, tuple[int, ...]]) -> None:
        """Raise a ConfigError unless the weights suit the run, whose model has these `shapes`."""
        conflicts = [
            *self._setting_conflicts(),
            *self._head_conflicts(shapes),
            *self._shape_conflicts(shapes),
        ]
        if conflicts:
            raise self.refusal(conflicts[0])

    def check_frozen_weights(self) -> None:
        """Raise a ConfigError if the two runs' seeds draw different frozen weights."""
        run = self.run
        if run.seed == self.saved.seed:
            return
        problem = with_inherited_weights(run, self.problem)
        if self._train == "all" and self._saved_train != "all":  # The frozen weights now train.
            backbone = run.backbone.model_copy(update={"train": self._saved_train})
            run = run.model_copy(update={"backbone": backbone})
        saved_run = run.model_copy(update={"seed": self.saved.seed})
        # `learner` builds the model for each seed, and `fixed` returns its frozen tensors.
        saved_frozen = run.backbone.learner(saved_run, problem, "float32", "cpu").fixed()
        own_frozen = run.backbone.learner(run, problem, "float32", "cpu").fixed()
        is_equal = all(value.equal(saved_frozen[name]) for name, value in own_frozen.items())
        # With `freeze_a`, LoRA's random matrix A is frozen too, and always depends on the seed.
        if not is_equal or self.saved.settings.get("lora.freeze_a"):
            raise self.refusal(
                f"the model's frozen weights depend on the seed, and no saved run has seed "
                f"{run.seed}; save a run with that seed, or use seed {self.saved.seed}"
            )

    @property
    def leaves_out_state(self) -> bool:
        """Whether the saved method has kept a part of its result outside the saved weights."""
        saved = self.saved
        has_state = any(name.startswith((CLIENT, SERVER, STATS)) for name in saved.other_state)
        return has_state or saved.evaluates_other_models

    def check_trained(self, initial: Block) -> None:
        """Raise a ConfigError if the saved weights still have their `initial` values."""
        for name, rows in self.saved.models.items():
            if self._is_new(name):
                continue
            is_comparable = name in initial and initial[name].shape == rows[:1].shape
            if not (is_comparable and np.allclose(rows[:1], initial[name], rtol=1e-6, atol=0)):
                return
        if all(map(self._is_new, self.saved.models)):  # Only frozen weights are taken over.
            return
        if self.saved.count == 1 or self.saved.settings.get("backbone.init") == "per_client":
            raise self.refusal(
                f"the shared model of {self.saved.settings['method']} is untrained, because the "
                "method keeps its models in its own state; start from another method, or export "
                "these models with --save-model if they have the run's architecture"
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
        if "prompts" in (self._train, self._saved_train):
            keys.append("backbone.train")
        if self._train == self._saved_train:
            keys.append("lora.alpha")
        for key in self.changed_settings([*keys, *_MODEL_KEYS]):
            yield (
                f"the saved run has {key}={saved_settings.get(key, 'none')}, but this run has "
                f"{own_settings.get(key, 'none')}; use the saved run's model settings"
            )

    def changed_settings(self, keys: Iterable[str]) -> list[str]:
        """Return the `keys` in which the runs differ; a missing value equals an empty one."""
        saved = self.saved.settings
        own = self.run.flat()
        return [key for key in keys if (saved.get(key) or None) != (own.get(key) or None)]

    def _head_conflicts(self, shapes: Mapping[str, tuple[int, ...]]) -> Iterator[str]:
        """Yield the reasons why the output layer cannot be replaced, if the run asks for that."""
        if not self._has_new_head:
            return
        saved = self.saved
        if self.predicts_tokens:
            yield "next-token prediction keeps its output layer; remove warm_start.head"
        if not any(map(self._is_new, [*shapes, *saved.models])):
            yield (
                "the model has no identifiable trained output layer; end it with nn.Linear or a "
                "convolution, or remove warm_start.head"
            )
        if all(map(self._is_new, saved.models)) and not (saved.source or saved.frozen):
            yield (
                "the saved run trained only an output layer, so warm_start.head=new keeps nothing; "
                "save a run that trains hidden layers, or remove the warm start"
            )

    def _shape_conflicts(self, shapes: Mapping[str, tuple[int, ...]]) -> Iterator[str]:
        """Yield a message for each way in which the saved tensors do not have the `shapes`."""
        saved_shapes = {name: rows.shape[1:] for name, rows in self._models.items()}
        # If clients' tensors differ in size, they are padded, and `ROWS` entries hold the sizes.
        if any(name.startswith(ROWS) for name in saved_shapes):
            yield "the saved models vary in size; choose a run of another method"
        if self._saved_train == "all":
            for path in sorted(getattr(self.learner, "_frozen_fresh_paths", ())):
                yield (
                    f"the saved model has no {path} of this run's shape; use the saved run's "
                    "model settings, and data with the same inputs"
                )
        for name in {**shapes, **saved_shapes}:
            if name not in saved_shapes and self._starts_from_model(name):
                continue
            if saved_shapes.get(name) != shapes.get(name):
                remedy = ", or set warm_start.head=new" if name.startswith("head.") else ""
                yield (
                    f"{name} is {saved_shapes.get(name, 'missing')} in the saved model, but "
                    f"{shapes.get(name, 'missing')} in this run's; use the saved run's model "
                    f"settings, and data with the same inputs and classes{remedy}"
                )

    def _starts_from_model(self, name: str) -> bool:
        """Return whether a tensor that the saved run did not train has the right value anyway."""
        if name.startswith(LORA_PREFIXES):  # A new adapter starts without any effect.
            return self._saved_train != "lora"
        was_frozen = self._saved_train in ("head", "lora") and name.startswith(PREFIXES)
        return was_frozen or name in self._inherited or self._is_new(name)

    def warnings(self) -> list[str]:
        """Return what a reader of the run's results must know about its start."""
        texts = [*self.problem.format_warnings, *self._weight_warnings()]
        for difference in self._differences():
            texts.append(f"this run differs from the saved model in its {difference}")
        return [prefixed("warm_start", text) for text in texts]

    def _weight_warnings(self) -> Iterator[str]:
        saved = self.saved
        if saved.seed != self.run.seed:
            yield (
                f"a seed without a saved run starts from the weights of seed {saved.seed}, so the "
                "seeds are not independent"
            )
        if self._sources_differ_in_content():
            yield (
                f"the saved seeds trained on different contents of {saved.settings['data.name']}, "
                "and tables average over them; after a correction, repeat the earlier seeds first"
            )
        if self.leaves_out_state:
            yield (
                "the saved method's own state, such as personal models, is left out, whereas a "
                "file from --save-model has the models that were evaluated"
            )
        if saved.count == 1:
            return
        if not self.is_per_client:
            yield "the saved clients have different models, so the run starts from their average"
        elif self._matches_names:
            if new := [name for name in self._names if name not in self._saved_clients]:
                yield f"new clients start from the average of the saved models: {join_first(new)}"
        elif self._names or self._saved_clients:
            yield "the two runs have no client name in common, so models are assigned by client ID"

    def _sources_differ_in_content(self) -> bool:
        """Return whether the saved run's data file changed between the saved seeds."""
        name = self.saved.settings.get("data.name")
        sources = [weights.settings for weights in self.problem.saved_weights]
        hashes = {run.get("data.sha256") for run in sources if run.get("data.name") == name}
        return len(hashes) > 1

    def _differences(self) -> Iterator[str]:
        """Name what the run has not taken over from the saved model, other than its weights."""
        yield from self.encoding_differences
        saved = self.saved.input_format
        own: Mapping[str, Any] = self.input_format
        if self._has_new_head:
            saved = without_outputs(saved)
            own = without_outputs(own)
        if saved:
            for key, description in _STATISTICS.items():
                if not np.array_equal(np.asarray(saved.get(key)), np.asarray(own.get(key))):
                    yield description
        predicts_classes = self.run.task.target_type != "continuous" and not self.predicts_tokens
        if predicts_classes and "names" in saved and saved["names"] != own["names"]:
            yield (
                "classes, so that the outputs stand for other classes than before; for another "
                "task, set warm_start.head=new"
            )
        # A model's name and the path of its weights change when their files are moved.
        keys = {*self.run.flat(), *self.saved.settings} - {"backbone.name", "backbone.weights"}
        if self._train != self._saved_train:  # The start predicts alike, whichever layers train.
            keys -= {"backbone.train", "backbone.rank"}
            keys = {key for key in keys if not key.startswith("lora.")}
        model_keys = sorted(key for key in keys if key.startswith(("backbone.", "lora.")))
        task_keys = [] if self._has_new_head else ["task.name"]
        for key in self.changed_settings([*model_keys, *task_keys]):
            yield f"setting {key}"
