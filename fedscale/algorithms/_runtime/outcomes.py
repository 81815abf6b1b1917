"""Check the outcome of an `Algorithm`'s training, whatever mistake may have caused it.

Each worker process compares some of its trained and evaluated models with the initial weights, and
collects the results in an `Outcome`. When the run ends, `OutcomeChecker.warnings` reports training
that was discarded, and tensors that were trained but are evaluated with their initial values.

`models.initial` has the run's initial weights as the engine's arrays, which `models.state_dict`
converts. A client's `_activity` records what its call did, and `_stored` is its `state` from before
the call, encoded as bytes.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fedscale.algorithms._runtime.models import Models
from fedscale.algorithms._runtime.parties import Client
from fedscale.models._transfers import to_host
from fedscale.part import overrides_hook
from fedscale.updates._transform import transforms

ROUNDING = 1e-6
"""The relative change up to which a tensor counts as unchanged, since averaging rounds it."""
TRAINED = 1e-4
"""The relative change above which a tensor was surely trained."""
Changes = dict[str, float]
"""The relative distance of each tensor from its initial value, by state dict key."""


def distance(value: Tensor, start: Tensor) -> Tensor:
    """Return the largest difference between two tensors, relative to the size of `start`."""
    if not start.numel():
        return torch.zeros(())
    start = start.detach().to(value.device).float()
    difference = (value.detach().float() - start).abs().max()
    scale = start.abs().max().clamp(min=0.01)  # Biases often start at zero.
    return difference / scale


@dataclass
class Outcome:
    """What one or more workers have seen of training and evaluation.

    Attributes:
        trained: the changes of the models on which `client_update` worked.
        evaluated: the largest changes of the evaluated models.
        discarded: the rounds in which some client's training was lost.
        kept: the rounds in which some client's training was not lost.
    """

    trained: Changes = field(default_factory=dict)
    evaluated: Changes = field(default_factory=dict)
    discarded: set[int] = field(default_factory=set)
    kept: set[int] = field(default_factory=set)

    @classmethod
    def combine(cls, parts: Iterable[Outcome]) -> Outcome:
        """Return what all workers have seen together."""
        total = cls()
        for part in parts:
            keep_largest(total.trained, part.trained)
            keep_largest(total.evaluated, part.evaluated)
            total.discarded |= part.discarded
            total.kept |= part.kept
        return total


def keep_largest(changes: Changes, others: Changes) -> None:
    """Raise each entry of `changes` to its value in `others`."""
    changes.update({key: max(value, changes.get(key, 0.0)) for key, value in others.items()})


def left_untrained(changes: Changes, reference: Changes) -> list[str]:
    """Return the tensors that are unchanged in `changes`, although they changed in `reference`."""
    return [
        key
        for key, change in changes.items()
        if change <= ROUNDING and reference.get(key, 0.0) > TRAINED
    ]


class OutcomeChecker:
    """Compares a worker's trained and evaluated models with the initial one."""

    def __init__(self, run: Any, models: Models) -> None:
        self.run = run
        self.models = models
        self.seen = Outcome()
        self._initial = [models.initial]  # the versions of the weights that count as untrained
        self._watched_round = 0

    def add_initial(self, changed: Mapping[str, Any]) -> None:
        """Count the tensors that `initialize` has set as untrained too."""
        self._initial = [self.models.initial, dict(changed)]

    def watches(self, round: int) -> bool:
        """Return whether to inspect the next client, which is true once per round."""
        is_first = round != self._watched_round
        self._watched_round = round
        return is_first

    def changes(
        self, state: Mapping[str, Any], new_models: Iterable[Mapping[str, Tensor]] = ()
    ) -> Changes:
        """Return how far the tensors of a state dict are from the nearest untrained ones.

        The module may wrap the run's model. A tensor without a counterpart counts as trained.
        """
        # The untrained weights are the run's initial ones (`starts[0]`), those that `initialize`
        # has set, and those of models that the hook has created.
        starts = [*map(self.models.state_dict, self._initial), *new_models]
        key_of = self._model_keys(state, initial=starts[0])
        distances = {
            (name, index): distance(state[name], start[key])
            for name, key in key_of.items()
            for index, start in enumerate(starts)
            if key in start and start[key].shape == state[name].shape
        }
        nearest = dict.fromkeys(key_of, np.inf)
        # Moving all distances to the CPU at once waits for the GPU only once.
        for (name, _), value in to_host(distances).items():
            nearest[name] = min(nearest[name], float(value))
        changes: Changes = {}
        for name, key in key_of.items():  # Several names can have the same key.
            keep_largest(changes, {key: nearest[name]})
        return changes

    def _model_keys(
        self, state: Mapping[str, Any], initial: Mapping[str, Tensor]
    ) -> dict[str, str]:
        """Map the names of the unfrozen float tensors in `state` to their keys in the run's model.

        A wrapper prefixes the names, so "module.fc.weight" maps to "fc.weight". A name that the
        model's `initial` state dict lacks maps to itself.
        """
        key_of = {}
        for name, value in state.items():
            path = name.split(".")
            suffixes = (".".join(path[index:]) for index in range(len(path)))
            known_suffixes = (
                suffix for suffix in suffixes if suffix in initial or suffix in self.models.frozen
            )
            key = next(known_suffixes, name)
            is_weight = torch.is_tensor(value) and value.is_floating_point()
            if is_weight and key not in self.models.frozen:
                key_of[name] = key
        return key_of

    def record_update(
        self,
        client: Client,
        received: Mapping[str, Tensor],
        sent: Mapping[str, Tensor],
        others: Any,
        is_kept: bool,
    ) -> None:
        """Record what a call of `client_update` has trained, and whether any of it was lost.

        Args:
            client: the client, after the call.
            received, sent: the "model" of its message and of its update.
            others: the rest of its update, and its state if that changed.
            is_kept: whether the whole model is sent, or lasts until the next exchange.
        """
        model = vars(client).get("model")  # Reading `client.model` would create the model.
        activity = client._activity
        if not isinstance(model, nn.Module):
            return
        # The comparison is expensive, so it covers only the clients that `watches` has chosen.
        if activity.is_watched:
            keep_largest(self.seen.trained, self.changes(model.state_dict()))
        # With a server, layers that a client trains only for its own use need not be kept.
        is_kept = is_kept or bool(sent and self.run.regime.server)
        unsent = {}
        if not is_kept:
            unsent = {
                name: parameter
                for name, parameter in model.named_parameters()
                if parameter.requires_grad and name not in sent
            }
        # Other arrays in the update or the state may carry the training, for example as a delta.
        if unsent and not has_values(others) and self._is_lost(client, unsent, received):
            self.seen.discarded.add(client.round)
        else:
            self.seen.kept.add(client.round)

    def _is_lost(
        self, client: Client, unsent: Mapping[str, Tensor], received: Mapping[str, Tensor]
    ) -> bool:
        """Return whether one of the `unsent` parameters was trained and is not in the state."""
        start = self.models.state_dict(self.models.initial) | dict(received)
        for name, parameter in unsent.items():
            if name not in start or parameter.shape != start[name].shape:
                continue
            was_trained = distance(parameter, start[name]) > TRAINED
            if was_trained and not _contains(client._stored, parameter):
                return True
        return False

    def warnings(self, total: Outcome) -> list[str]:
        """Return the warnings about what all workers have seen, once the run has ended."""
        run = self.run
        texts = []
        # A server may ignore some clients by design, but a gossip client loses its own progress.
        lost_rounds = (total.discarded - total.kept) if run.regime.server else total.discarded
        if lost_rounds:
            texts.append(
                "client_update() trained weights that it neither returned nor stored, so that "
                'training was discarded; return them as "model", or keep them in client.state'
            )
        untrained = left_untrained(total.evaluated, total.trained)
        statistics = [
            key for key in total.evaluated if key.endswith(("running_mean", "running_var"))
        ]
        weights = [key for key in total.evaluated if key not in statistics]
        no_weight_changed = weights and max(total.evaluated[key] for key in weights) <= ROUNDING
        if no_weight_changed:
            return [*texts, _NOTHING_LEARNED]
        if any(key in untrained for key in statistics):
            texts.append(
                "BatchNorm is evaluated with its initial statistics, although training changed "
                "them; send and aggregate state_dict(), which has the buffers that "
                "named_parameters() lacks, or restore the client's buffers in eval_model()"
            )
        # Compression and robust aggregation rules may leave a tensor unchanged by design.
        is_plain_average = not transforms(run) and not overrides_hook(run.merge, "merge")
        untrained_weights = [key for key in untrained if key not in statistics]
        if is_plain_average and untrained_weights:
            names = ", ".join(untrained_weights[:3])
            if len(untrained_weights) > 3:
                names += ", …"
            texts.append(
                f"the evaluated models have the initial values of {names}, although clients "
                "trained them; aggregate them, or keep them in client.state for eval_model()"
            )
        return texts


_NOTHING_LEARNED = (
    "the evaluated weights never changed; check that the update is not zero (state_dict() shares "
    "the model's memory, so clone the old weights), and that aggregate() and eval_model() use it"
)


def has_values(item: Any) -> bool:
    """Return whether a nested value holds more than single numbers."""
    if isinstance(item, Mapping | list | tuple):
        items = item.values() if isinstance(item, Mapping) else item
        # A long list of numbers is an array in all but type.
        return len(items) > 16 or any(map(has_values, items))
    return isinstance(item, Tensor | np.ndarray) and math.prod(item.shape) > 1


def _contains(row: np.ndarray, value: Tensor) -> bool:
    """Return whether an encoded message or state holds the first values of a tensor."""
    first = value.detach().flatten()[:16].cpu().contiguous().view(torch.uint8)
    return first.numpy().tobytes() in row.tobytes()


def untrained_module_warnings(client: Client, message: np.ndarray | None) -> list[str]:
    """Return a warning if a loss of `client.train` used new parameters that nothing trained.

    Parameters from the message or the client's state, such as a teacher's, are not new.
    """
    activity = client._activity
    # `left_out` has the parameters that a loss used but `client.train` did not update, each with
    # its version at that time.
    if not activity.left_out:
        return []
    encoded = [client._stored] if message is None else [client._stored, message]
    optimized = {
        id(parameter)
        for optimizer in activity.optimizers.values()
        for group in optimizer.param_groups
        for parameter in group["params"]
    }
    for parameter, version in activity.left_out:
        # An update in place, as in a hand-written step, raises a tensor's version.
        was_trained_elsewhere = id(parameter) in optimized or parameter._version != version
        if was_trained_elsewhere:
            continue
        if not any(_contains(np.asarray(row), parameter) for row in encoded):
            return [
                "the loss of client.train() uses parameters outside the model, which were never "
                "trained; add them to train(parameters=...), or freeze them with "
                "requires_grad_(False)"
            ]
    return []
