"""Warn if an `Algorithm`'s training does not reach the models that are evaluated.

Many different mistakes in a user's algorithm have this effect, so the checks look only at weights.
Each worker process compares some of its trained and evaluated models with the initial weights, and
collects the results in an `Outcome`. When the run ends, `OutcomeChecker.warnings` reports training
that was discarded, and tensors that were trained but are evaluated with their initial values.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fedscale.algorithms.runtime.models import Models
from fedscale.algorithms.runtime.optimizers import parameters_in
from fedscale.algorithms.runtime.parties import Client
from fedscale.algorithms.runtime.values import without_references
from fedscale.core.part import overrides_hook
from fedscale.core.torch_internals import version_of
from fedscale.models.transfers import to_host
from fedscale.updates.transform import transforms

ROUNDING = 1e-6
"""The threshold up to which a tensor's relative change is only the rounding error of averaging."""
TRAINED = 1e-4
"""The threshold above which a tensor's relative change proves that it was trained."""
Changes = dict[str, float]
"""The relative distance of each tensor from its initial value, by state dict key."""
_NOTHING_LEARNED = (
    "the evaluated weights never changed; check that the update is not zero (state_dict() shares "
    "the model's memory, so clone the old weights), and that aggregate() and eval_model() use it"
)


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


class OutcomeChecker:
    """Compares a worker's trained and evaluated models with the initial one."""

    def __init__(self, run: Any, models: Models) -> None:
        self.run = run
        self.models = models
        self.seen = Outcome()
        # These are the run's initial weights, and any that `add_initial` adds.
        self._untrained_blocks = [models.initial]
        self._last_checked_round = 0

    def add_initial(self, changed: Mapping[str, Any]) -> None:
        """Also regard as untrained the tensors that the algorithm's `initialize` has changed."""
        self._untrained_blocks = [self.models.initial, dict(changed)]

    def claim_mistake_checks(self, round: int) -> bool:
        """Return True only the first time that this is called in a round.

        The engine asks before each call of `client_update`, so that one client per round gets the
        expensive checks for mistakes.
        """
        is_first = round != self._last_checked_round
        self._last_checked_round = round
        return is_first

    def changes(
        self, state: Mapping[str, Any], new_models: Iterable[Mapping[str, Tensor]] = ()
    ) -> Changes:
        """Return how far each tensor of the state dict `state` is from its untrained value.

        A tensor is compared with the nearest of these untrained values:

        - its value in the run's initial model;
        - the value that the algorithm's `initialize` hook has given it;
        - its values in `new_models`, the initial state dicts of models that `eval_model` created.

        A tensor with no untrained value of its shape gets an infinite distance, so it counts as
        trained.
        """
        # `models.state_dict` converts a dict of the engine's arrays to a state dict.
        untrained_states = [*map(self.models.state_dict, self._untrained_blocks), *new_models]
        # `state` may belong to a module that wraps the run's model. A tensor then has a name such
        # as "module.fc.weight" in `state`, and the key "fc.weight" in the run's model.
        key_by_name = self._model_keys(state, initial=untrained_states[0])
        distance_by_name = _nearest_distances(state, key_by_name, untrained_states)

        # The result is indexed by key. If a wrapper holds several copies of the model, each key
        # gets the largest change among them.
        changes: Changes = {}
        for name, key in key_by_name.items():
            keep_largest(changes, {key: distance_by_name[name]})
        return changes

    def _model_keys(
        self, state: Mapping[str, Any], initial: Mapping[str, Tensor]
    ) -> dict[str, str]:
        """Map the names of the unfrozen float tensors in `state` to their keys in the run's model.

        The key is the longest suffix of the name that the model has, either in its `initial` state
        dict or among its frozen tensors. For "module.fc.weight", the suffixes are
        "module.fc.weight", "fc.weight" and "weight". A name without such a suffix is its own key.
        """
        key_by_name = {}
        for name, value in state.items():
            path = name.split(".")
            suffixes = (".".join(path[index:]) for index in range(len(path)))
            known_suffixes = (
                suffix for suffix in suffixes if suffix in initial or suffix in self.models.frozen
            )
            key = next(known_suffixes, name)
            is_float_tensor = torch.is_tensor(value) and value.is_floating_point()
            if is_float_tensor and key not in self.models.frozen:
                key_by_name[name] = key
        return key_by_name

    def record_update(
        self,
        client: Client,
        received: Mapping[str, Tensor],
        sent: Mapping[str, Tensor],
        other_values: Any,
        is_kept: bool,
    ) -> None:
        """Record what a call of `client_update` has trained, and whether any of it was lost.

        Args:
            client: the client, after the call.
            received: the state dict with which its model started.
            sent: the state dict that it returned as "model"; empty if it returned none.
            other_values: the rest of its result, such as a gradient, and `client.state` if that
                changed.
            is_kept: whether the whole model is sent, or is stored for the round's next exchange.
        """
        # `client.model` is created on first use, so `vars` has it only if the hook has used it.
        model = vars(client).get("model")
        if not isinstance(model, nn.Module):
            return
        if client._activity.checks_mistakes:
            keep_largest(self.seen.trained, self.changes(model.state_dict()))

        # No training can be lost if the whole model is kept.
        if not is_kept and self._discards_training(client, model, received, sent, other_values):
            self.seen.discarded.add(client.round)
        else:
            self.seen.kept.add(client.round)

    def _discards_training(
        self,
        client: Client,
        model: nn.Module,
        received: Mapping[str, Tensor],
        sent: Mapping[str, Tensor],
        other_values: Any,
    ) -> bool:
        """Return whether a client that sends at most a part of `model` loses some training."""
        # In a run with a server, a client may send only some layers by design, and train the others
        # for its own use.
        if sent and self.run.regime.server:
            return False
        unsent = {
            name: parameter
            for name, parameter in model.named_parameters()
            if parameter.requires_grad and name not in sent
        }
        if not unsent:
            return False
        # Arrays that the call has returned or stored may carry the training in another form.
        if holds_arrays(other_values):
            return False
        return self._has_trained_any(client, unsent, received)

    def _has_trained_any(
        self, client: Client, unsent: Mapping[str, Tensor], received: Mapping[str, Tensor]
    ) -> bool:
        """Return whether this call of `client_update` has trained one of the `unsent` tensors."""
        # A parameter starts from the received value, or else from the run's initial value.
        start = self.models.initial_weights | dict(received)
        for name, parameter in unsent.items():
            if name not in start or parameter.shape != start[name].shape:
                continue
            has_changed = distance(parameter, start[name]) > TRAINED
            # A parameter also changes if the hook only loads it from `client.state`, which is not
            # training.
            if has_changed and not _contains(client._encoded_state, parameter):
                return True
        return False

    def warnings(self, total: Outcome) -> list[str]:
        """Return the warnings about what all workers have seen, once the run has ended."""
        run = self.run
        texts = []
        # A server may ignore some clients by design, so a round counts as lost only if no client's
        # training was kept. In gossip, every client that discards its training loses its progress.
        lost_rounds = (total.discarded - total.kept) if run.regime.server else total.discarded
        if lost_rounds:
            texts.append(
                "client_update() trained weights that it neither returned nor stored, so that "
                'training was discarded; return them as "model", or keep them in client.state'
            )

        # The evaluated tensors are either BatchNorm statistics or weights.
        statistic_keys = [
            key for key in total.evaluated if key.endswith(("running_mean", "running_var"))
        ]
        weight_keys = [key for key in total.evaluated if key not in statistic_keys]
        no_weight_changed = (
            weight_keys and max(total.evaluated[key] for key in weight_keys) <= ROUNDING
        )
        if no_weight_changed:  # Warnings about single tensors would add nothing to this one.
            return [*texts, _NOTHING_LEARNED]

        # Clients have trained these tensors, but they are evaluated with their initial values.
        untrained = left_untrained(total.evaluated, total.trained)
        if any(key in untrained for key in statistic_keys):
            texts.append(
                "BatchNorm is evaluated with its initial statistics, although training changed "
                "them; send and aggregate state_dict(), which has the buffers that "
                "named_parameters() lacks, or restore the client's buffers in eval_model()"
            )
        untrained_weight_keys = [key for key in untrained if key not in statistic_keys]
        if not self._may_leave_weights_unchanged() and untrained_weight_keys:
            names = ", ".join(untrained_weight_keys[:3])
            if len(untrained_weight_keys) > 3:
                names += ", …"
            texts.append(
                f"the evaluated models have the initial values of {names}, although clients "
                "trained them; aggregate them, or keep them in client.state for eval_model()"
            )
        return texts

    def _may_leave_weights_unchanged(self) -> bool:
        """Return whether the run may ignore the clients' changes to some weights by design."""
        # Transforms are compression, privacy and attacks. Top-k compression, for example, may never
        # send the changes of some tensor.
        if transforms(self.run):
            return True
        # The same can happen if the aggregation rule replaces averaging by its own `merge` method.
        return overrides_hook(self.run.merge, "merge")


def untrained_module_warnings(client: Client, message: np.ndarray | None) -> list[str]:
    """Return a warning if a loss of `client.train` used new parameters that nothing trained.

    Parameters from the message or the client's state, such as a teacher's, are not new. `message`
    is the result of a custom `broadcast`, encoded as bytes, or None if there is no such result.
    """
    activity = client._activity
    # A custom loss may use parameters outside the model, such as an extra projection head, which
    # `client.train` does not update. Each comes with its version, which is PyTorch's count of the
    # parameter's in-place changes at the time of the loss.
    outside_parameters = activity.outside_parameters
    if not outside_parameters:
        return []
    encoded = [client._encoded_state] if message is None else [client._encoded_state, message]
    optimized = {
        id(parameter)
        for optimizer in activity.optimizers.values()
        for parameter in parameters_in(optimizer.param_groups)
    }
    for parameter, version in outside_parameters:
        # An update in place, as in a hand-written step, raises a tensor's version.
        was_trained_elsewhere = id(parameter) in optimized or version_of(parameter) != version
        if was_trained_elsewhere:
            continue
        is_new = not any(_contains(np.asarray(source), parameter) for source in encoded)
        if is_new:
            return [
                "the loss of client.train() uses parameters outside the model, which were never "
                "trained; add them to train(parameters=...), or freeze them with "
                "requires_grad_(False)"
            ]
    return []


def _nearest_distances(
    state: Mapping[str, Any],
    key_by_name: Mapping[str, str],
    untrained_states: Sequence[Mapping[str, Any]],
) -> dict[str, float]:
    """Return, by name, the distance of each tensor in `state` from its nearest untrained value.

    `key_by_name` says which tensors are compared. With {"module.fc.weight": "fc.weight"}, the
    tensor `state["module.fc.weight"]` is compared with "fc.weight" in each untrained state dict.
    Its distance is infinite if none of them has such a tensor with the same shape.
    """
    distances = {
        (name, index): distance(state[name], untrained[key])
        for name, key in key_by_name.items()
        for index, untrained in enumerate(untrained_states)
        if key in untrained and untrained[key].shape == state[name].shape
    }
    nearest = dict.fromkeys(key_by_name, np.inf)
    # `to_host` moves all distances to the CPU together, which waits for the GPU only once.
    for (name, _), value in to_host(distances).items():
        nearest[name] = min(nearest[name], float(value))
    return nearest


def distance(value: Tensor, start: Tensor) -> Tensor:
    """Return max |value − start| divided by max |start|, the relative change of a tensor."""
    if not start.numel():
        return torch.zeros(())
    start = start.detach().to(value.device).float()
    difference = (value.detach().float() - start).abs().max()
    scale = start.abs().max().clamp(min=0.01)  # Biases often start at zero.
    return difference / scale


def keep_largest(changes: Changes, others: Changes) -> None:
    """Merge `others` into `changes` in place, keeping the larger change of each tensor."""
    changes.update({key: max(value, changes.get(key, 0.0)) for key, value in others.items()})


def left_untrained(changes: Changes, reference: Changes) -> list[str]:
    """Return the tensors that are unchanged in `changes`, although they changed in `reference`."""
    return [
        key
        for key, change in changes.items()
        if change <= ROUNDING and reference.get(key, 0.0) > TRAINED
    ]


def holds_arrays(item: Any) -> bool:
    """Return whether a nested value holds an array, as opposed to only a few single numbers.

    An array that a client sends or stores may carry its training, as a gradient or a weight
    difference does. A value such as {"loss": 0.3, "samples": 50} cannot.
    """
    if isinstance(item, Mapping | list | tuple):
        items = item.values() if isinstance(item, Mapping) else item
        # A container with more than 16 items counts as an array.
        return len(items) > 16 or any(map(holds_arrays, items))
    return isinstance(item, Tensor | np.ndarray) and math.prod(item.shape) > 1


def _contains(encoded: np.ndarray, value: Tensor) -> bool:
    """Return whether a message or a client's state seems to hold the tensor `value`.

    The engine encodes both as an array of bytes, in which each tensor appears with its raw bytes.
    Searching for the bytes of the first 16 elements of `value` thus finds it without any decoding.
    """
    first_bytes = value.detach().flatten()[:16].cpu().contiguous().view(torch.uint8)
    (content,) = without_references(encoded.reshape(1, -1))
    return first_bytes.numpy().tobytes() in content.tobytes()
