"""The objects through which component hooks access the clients' models and data.

A component, such as a local update rule or an aggregation rule, processes a group of clients at
once. Its training hooks receive that group as a `Clients` object. Its aggregation hooks receive a
`Near`, which also has the models that the group has received. The classes of the same names in
`fedscale.core.part` declare the public interface, and this file implements it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedscale.core import part as protocols
from fedscale.core import seeds
from fedscale.core.containers.mappings import without
from fedscale.core.part import Part, RunSettings, Step, overrides_hook
from fedscale.core.payload import BUFFERS, KEPT, ROWS, ClientStats, Payload, mean_merge
from fedscale.data.partition.partitioning import Partition
from fedscale.local import cohort, personal
from fedscale.local.custom_loss import CustomLoss, Loss
from fedscale.local.ondemand import ON_DEMAND_BATCH, OnDemand
from fedscale.local.prefetching import Prefetcher
from fedscale.local.training_data import TrainingData
from fedscale.models.group_loss import GroupLoss
from fedscale.models.learner import Learner
from fedscale.models.side_effects import StateWatcher

MOMENTS = f"{KEPT}moments"
"""The name prefix of the optimizer state that clients save for the next round.

Each `fit` call of a round has its own state: `kept.moments.0.*` for the first call, and so on. Like
all tensors whose names start with `KEPT`, this state never leaves its client.
"""


@dataclass
class Clients(protocols.Clients):
    """The models and data of a group of C clients, which hooks receive as `clients`.

    The methods call a client's position in `ids` its `place`.
    """

    run: RunSettings
    """The run's configuration."""
    part: Part
    """The component whose hook is running."""
    step: Step
    """The plan of the current round, which says who trains and who sends to whom."""
    ids: Sequence[int]
    """The IDs of the C clients."""
    payload: Payload
    """The clients' parameters and other state, as a dict of tensors of shape (C, …)."""
    client_stats: ClientStats
    """Arrays of statistics about all clients of the run, such as their numbers of samples."""
    model: Learner
    """The learner, which computes gradients and predictions for many clients at once."""
    data: Any
    """The preprocessed training samples, `data.inputs` and `data.labels`.

    `data.rows[place]` has one client's indices into these two tensors.
    """
    dataset: Any
    """The whole dataset of the run, without preprocessing."""
    rows: Sequence[np.ndarray]
    """Each client's indices into `dataset.train`. Unlike `data.rows`, they do not index `data`."""
    notes: dict[str, np.ndarray] = field(default_factory=dict)
    """The custom metrics that the hook has passed to `log`, by name."""
    fits: list[cohort.Fit] = field(default_factory=list)
    """The result of each call of the method `fit` in this round, in order."""
    busy: int = -1
    """The ID of the client that is being processed, or -1 while the whole group is.

    If a hook raises an error, the engine adds this ID to the message.
    """
    trains: bool = False
    """Whether the running hook is `train`, the only one that may call `fit`."""
    noticed: StateWatcher = field(default_factory=StateWatcher)
    """Used only by the engine, to notice if a custom component changes its own variables.

    Checkpoints do not save such variables.
    """
    chunked: bool = False
    """Whether the group has only some of the clients of its worker process.

    The engine reads this to check that a custom component supports such groups.
    """
    buffers: Payload = field(default_factory=Payload)
    """The buffers that training has updated, such as BatchNorm statistics; set by the engine."""
    partition: Partition = field(default_factory=lambda: Partition.of([]))
    """The same indices as `rows`, but for all clients of the run instead of only this group."""
    max_samples: int = 0
    """The number of training samples of the largest client in the run."""
    _original: Clients | None = field(default=None, kw_only=True, repr=False)
    """The group of which this one is a restricted copy, or None if it is not such a copy.

    With differential privacy, a custom hook gets a copy that hides other clients' data.
    """
    _batch_orders: dict[int, tuple[int, np.ndarray]] = field(
        default_factory=dict, kw_only=True, repr=False
    )
    """The batch loader's cache of the shuffled order of each client's samples.

    If clients aggregate after every mini-batch, each call of `fit` takes one batch of that order.
    """
    _prefetcher: Prefetcher = field(default_factory=Prefetcher, kw_only=True, repr=False)
    """Reads the batches of a dataset with random transforms ahead."""
    _warnings: set[str] = field(default_factory=set, kw_only=True, repr=False)
    """The warnings of the run, which stores them and prints each one once."""
    _fresh_seed: int | None = field(default=None, kw_only=True, repr=False)
    """The seed of a private run that starts from private weights, and otherwise None."""

    def __post_init__(self) -> None:
        """Wrap the stored samples, so that hooks read them preprocessed."""
        # The engine passes `data` as a `CohortData`, which has the `inputs`, `labels` and `rows` as
        # the worker stores them, so images may still be bytes. `TrainingData` has the same three
        # attributes, but resizes and normalizes its `inputs`. It keeps the `CohortData` as
        # `data.stored`. The methods below give that to the learner, which preprocesses it itself.
        if isinstance(self.data, cohort.CohortData):
            self.data = TrainingData(self.data, self.model)

    @property
    def _unrestricted(self) -> Clients:
        """This group, including the data that differential privacy hides from custom hooks.

        Built-in code that needs the whole training set, such as data augmentation, reads this.
        """
        return self._original or self

    @property
    def _is_custom(self) -> bool:
        """Whether the running hook belongs to a component that the user wrote.

        The training loop reads this, because a user's gradient correction may need the rows of all
        clients at every step.
        """
        return self.part.origin is not None  # Only a user's component has an `origin`.

    def one(self, place: int) -> Clients:
        """Return a copy of this client group that contains only the client `ids[place]`."""
        selected = slice(place, place + 1)
        data = replace(self.data.stored, rows=self.data.rows[selected])
        return replace(
            self,
            ids=self.ids[selected],
            payload=self.payload.at(selected),  # `at` indexes the first axis of every tensor.
            data=data,
            rows=self.rows[selected],
            notes={},
            fits=[],
        )

    @property
    def trained(self) -> Payload:
        """The clients' trainable parameters."""
        return self.payload.trained

    @property
    def active(self) -> np.ndarray:
        """A boolean mask over this group's clients that is True for those sampled in this round."""
        sampled = self.step.cohort  # the same mask for all clients of the run, in sparse form
        return sampled.at(self.ids)

    @property
    def participation_weight(self) -> Tensor:
        """Per-client factors that turn an aggregated change into a mean over the whole population.

        For example, if a server averages 10 of 100 clients equally, their factor is 0.1. SCAFFOLD
        scales the change of its global control variate by it.
        """
        # `step.mixing` is the mixing matrix, whose entry (i, j) is the weight that receiver i gives
        # to the model of client j. In the example, 100 receivers each give a sampled client the
        # weight 1/10, so its column sums to 10. The factor is the reciprocal of this sum, or 0 for
        # a client whose model is not used.
        column_sums = self.step.mixing.column_sums.at(self.ids)
        reciprocals = np.divide(
            1, column_sums, out=np.zeros(len(column_sums)), where=column_sums > 0
        )
        return torch.from_numpy(reciprocals)

    def fit(
        self,
        start: Payload | None = None,
        correct: cohort.GradientCorrection | None = None,
        fixed: Mapping[str, Tensor] | None = None,
        loss: Loss | None = None,
        models: Mapping[str, Payload] | None = None,
        **aligned: Payload | Tensor,
    ) -> cohort.Fit:
        """Train each client on its own data and return the new parameters and training losses.

        Args:
            start: the parameters to train, with their initial values. By default, these are the
                clients' current parameters, except those in `fixed`.
            correct: maps (gradients, params, **aligned) to the gradients for the optimizer.
            fixed: parameters that stay frozen at the given values. Those that are in neither
                `start` nor `fixed` stay frozen at the clients' current values.
            loss: a custom loss, which maps (outputs, labels, **models) to per-sample losses.
            models: the parameters of frozen models, whose outputs `loss` receives by name.
            aligned: further keyword arguments of `correct`, each with one row per client.
        """
        # For example, FedProx calls `fit(correct=pull, anchor=weights)`, so `aligned` is
        # {"anchor": weights}, and every step calls `pull(gradients, params, anchor=…)`. Training
        # reorders the clients and drops finished ones. It does the same to the rows of `anchor`,
        # which thus stay aligned with those of the gradients.
        if not self.trains:
            raise ValueError(
                "clients.fit() can only be called in train(); to use a trained model in another "
                "method, store it as client state by returning its tensors from train() with the "
                "name prefix 'kept.'"
            )
        fixed = fixed or {}
        if start is None:
            start = Payload(without(self.trained, *fixed))
        start = Payload(start)
        if not start:
            raise ValueError(
                "clients.fit() has nothing to train, because start= is empty or every parameter "
                "is in fixed=; pass at least one of these parameters in start=: "
                f"{', '.join(self.trained)}"
            )

        untrained = self._untrained_tensors(start)
        # `cohort.train` is the local training loop. It runs the model with all tensors of its
        # second argument, but updates only those in `names`. It returns a `Fit`, which has the new
        # `params`, the optimizer state (`moments`), and each client's mean loss and step count.
        fitted = cohort.train(
            self.model,
            self.trained | fixed | start | untrained,  # Of equal names, the rightmost one wins.
            self.data.stored,
            self.run.local,
            self.run.optimizer,
            seed=self.run.seed,
            round=self.step.round,
            clients=self.ids,
            active=self.active,
            names=list(start),
            correct=correct,
            aligned=aligned,
            loss=self._custom_loss(loss, models or {}, untrained),
            memory=self._carried_moments(start),  # the optimizer state from which to continue
            context=self,  # The optimizer's `init` hook receives this as its `clients`.
        )
        self.fits.append(fitted)
        # The step counts in `fits` stay on the CPU, where the engine reads them. The hook gets them
        # on the parameters' device, so that it can combine them with parameters.
        # `effective_steps` is the step count, adjusted for the optimizer's momentum.
        device = self.model.device
        return replace(
            fitted,
            steps=fitted.steps.to(device, non_blocking=True),
            effective_steps=fitted.effective_steps.to(device, non_blocking=True),
        )

    @property
    def personalizes(self) -> bool:
        """Whether each client is evaluated with a separate personal model, as in Ditto."""
        # The local update rule, `run.local`, supplies such a model by overriding `eval_parameters`.
        return overrides_hook(self.run.local, "eval_parameters")

    def _untrained_tensors(self, start: Payload) -> dict[str, Tensor]:
        """Return the tensors other than parameters that the forward pass of `start` needs."""
        # Names that start with `BUFFERS` are buffers, such as BatchNorm statistics. Those that
        # start with `ROWS` give the true lengths of zero-padded parameters, such as each client's
        # number of prompts.
        untrained = {
            name: value for name, value in self.payload.items() if name.startswith((ROWS, BUFFERS))
        }
        # A personal model has its own buffers, which `current_buffers` returns under the names of
        # the shared model's buffers. `is_personal` tells whether `start` is that personal model, by
        # checking that the payload holds its tensors only as state that never leaves the client.
        if self.personalizes and personal.is_personal(start, self.payload):
            untrained |= personal.current_buffers(self.payload)
        return untrained

    def _carried_moments(self, start: Payload) -> Payload | None:
        """Return the optimizer state saved in the previous round, or None if none is kept.

        Clients that have never trained get a newly initialized state.
        """
        call_number = len(self.fits)  # The current `fit` call has not been appended yet.
        prefix = f"{MOMENTS}.{call_number}"
        # A saved state always has the entry "steps", which counts each client's optimizer steps.
        if f"{prefix}.steps" not in self.payload:
            return None
        moments = self.payload.inside(prefix)  # the tensors with this prefix, named without it
        return self._with_initial_moments(moments, start)

    def _with_initial_moments(self, moments: Payload, start: Payload) -> Payload:
        """Initialize the rows of a saved optimizer state whose clients have never trained."""
        never_trained = moments["steps"] == 0
        if never_trained.any():
            initial_state = self.run.optimizer.init(start, self)
            for name, initial in initial_state.items():
                mask = never_trained.view(-1, *[1] * (initial.ndim - 1))  # (C, 1, …, 1)
                mask = mask.to(moments[name].device, non_blocking=True)
                moments[name] = torch.where(mask, initial.to(moments[name]), moments[name])
        return moments

    def _custom_loss(
        self, loss: Loss | None, models: Mapping[str, Payload], untrained: Mapping[str, Tensor]
    ) -> CustomLoss | GroupLoss | None:
        """Check and combine the `loss` and `models` of `fit`; return None if there is no loss.

        A model may leave out tensors, which are then taken from the clients' current model.
        """
        if isinstance(loss, GroupLoss):
            return loss
        if loss is None:
            if models:
                names = ", ".join(models)
                raise ValueError(
                    f"clients.fit() got models ({names}) without a loss; also pass loss=, a "
                    "custom loss function that uses these models' outputs"
                )
            return None
        for model_name, params in models.items():
            for name in params.keys() & self.trained.keys():
                if params[name].shape != self.trained[name].shape:
                    raise ValueError(
                        f"clients.fit(): the parameter {name} of the model {model_name} has the "
                        "wrong shape; give each tensor in models= the shape that it has in "
                        "clients.trained"
                    )
        complete_models = {
            name: self.trained | untrained | params for name, params in models.items()
        }
        return CustomLoss(loss, complete_models)

    def features(self, place: int) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield batches of (features, labels) of client `ids[place]`, from its current model."""
        client_rows = torch.from_numpy(self.data.rows[place])
        if len(client_rows) == 0:
            return
        inputs = self.data.stored.inputs
        labels = self.data.labels
        device = self.model.device
        payload = Payload({name: value.to(device) for name, value in self.payload.items()})
        # `OnDemand` inputs are too large to cache and are loaded when they are indexed, so they are
        # read in batches. Cached inputs are read all at once.
        batch_size = ON_DEMAND_BATCH if isinstance(inputs, OnDemand) else len(client_rows)
        for batch_rows in client_rows.split(batch_size):
            targets = labels[batch_rows.to(labels.device)]
            # The learner may split the batch further. It yields each slice with its features.
            batches = self.model.features(payload, inputs[batch_rows.to(inputs.device)], place)
            for sample_slice, features in batches:
                yield features, targets[sample_slice].to(features.device)

    @torch.no_grad()
    def losses(self, payload: Payload | None = None) -> Tensor:
        """Return each client's mean loss on its training data, or 0 for a client without data.

        Args:
            payload: parameters to evaluate instead of the current ones, with one row per client.

        Raises:
            ValueError: a tensor has an unknown name or the wrong shape.
        """
        inputs = self.data.stored.inputs
        labels = self.data.labels
        replacements = payload or Payload()
        self._check_replacements(replacements)
        # A replacement is converted to the dtype and device of the tensor that it replaces.
        state = {
            name: replacements.get(name, current).to(current)
            for name, current in self.payload.items()
        }
        all_params = Payload({name: value.to(labels.device) for name, value in state.items()})

        loss_sums = torch.zeros(len(self.ids), dtype=torch.float64)
        weight_sums = torch.zeros_like(loss_sums)
        for place, client_rows in enumerate(self.data.rows):
            if len(client_rows) == 0:
                continue
            params = all_params.at(slice(place, place + 1))
            for batch_rows in torch.from_numpy(client_rows).split(ON_DEMAND_BATCH):
                x = inputs[batch_rows.to(inputs.device)]
                y = labels[batch_rows.to(labels.device)]
                # A batch is weighted by its number of target tokens in next-token prediction. For
                # other tasks, `token_counts` is None, and the weight is the number of samples.
                token_counts = self.run.task.targets_per_sample(y)
                batch_weight = len(y) if token_counts is None else int(token_counts.sum())
                if batch_weight:
                    _, mean_loss = self.model.evaluate(params, x.to(y.device), y)
                    loss_sums[place] += batch_weight * float(mean_loss)
                    weight_sums[place] += batch_weight
        return loss_sums / weight_sums.clamp(min=1)

    def _check_replacements(self, replacements: Payload) -> None:
        """Reject a tensor passed to `losses` that has an unknown name or the wrong shape."""
        for name, value in replacements.items():
            if name not in self.payload:
                raise ValueError(
                    f"clients.losses() got a tensor named {name}, but the clients have no such "
                    "parameter or state; use only names that are keys of clients.payload"
                )
            if value.shape != self.payload[name].shape:
                expected = tuple(self.payload[name].shape)
                got = tuple(value.shape)
                raise ValueError(
                    f"clients.losses(): the tensor {name} has the shape {got}, but must have "
                    f"{expected}; pass one row per client"
                )

    @property
    def moments(self) -> Payload:
        """The clients' optimizer state, such as momentum, after this round's local training.

        The tensors are named `kept.moments.*`, which marks them as state that is never sent.
        """
        # If the optimizer state is to be kept, the engine adds these tensors to the payload, where
        # `_carried_moments` finds them in the next round.
        moments = Payload()
        for number, fit in enumerate(self.fits):
            moments |= fit.moments.under(f"{MOMENTS}.{number}")  # `under` adds the prefix.
        return moments

    def rng(self, client: int) -> np.random.Generator:
        """Return a random generator seeded by the run's seed, component, round and client ID."""
        # `seed_round` is the round's number, made distinct for each step if a round has several.
        return seeds.component_stream(
            self.run.seed, type(self.part).__name__, self.step.seed_round, client
        )

    @property
    def _privacy_seed(self) -> int:
        """The seed of privacy noise and of DP-SGD's batches."""
        if self._fresh_seed is not None:
            return self._fresh_seed
        if self.run.privacy and self.run.privacy.sha256:
            raise RuntimeError("the privacy key did not reach this worker; please report this bug")
        return self.run.seed

    def _noise_rng(self, privacy: Part, client: int = 0) -> np.random.Generator:
        """Return the generator of a client's or the server's privacy noise in this round."""
        name = type(privacy).__name__
        return seeds.component_stream(self._privacy_seed, name, self.step.round, client)

    def log(self, column: str, values: Tensor | np.ndarray) -> None:
        """Log a custom metric with one value per client; the results store the clients' mean.

        `column` names the metric and must be listed in the component's `columns` attribute.
        """
        if column not in self.part.columns:
            raise ValueError(
                f"clients.log() cannot log the metric {column!r}, which is not among the columns "
                f"{self.part.columns} that your class declares; add the name to the class's "
                "`columns` attribute"
            )
        numbers = np.asarray(torch.as_tensor(values).detach().cpu(), dtype=np.float64)
        if numbers.shape != (len(self.ids),):
            raise ValueError(
                f"clients.log(): the metric {column} has the shape {numbers.shape}; pass one "
                "number per client in clients.ids"
            )
        if self.trains:  # Only the sampled clients count in training, and the mean ignores NaN.
            numbers = np.where(self.active, numbers, np.nan)
        self.notes[column] = numbers


@dataclass
class Near(Clients, protocols.Near):
    """A group of clients and the models they received: the `neighbourhood` of aggregation hooks.

    The group's C clients are the receivers, and the models come from S senders.
    """

    before: Payload = field(default_factory=Payload)
    """(C, …), the receivers' parameters and state before this round's training."""
    received: Payload = field(default_factory=Payload)
    """(S, …), the tensors that the senders have sent."""
    weights: Tensor = field(default_factory=lambda: torch.empty(0))
    """(C, S), the mixing weight that each receiver gives to each sender; 0 if they have no link."""
    senders: Tensor = field(default_factory=lambda: torch.empty(0))
    """(S,), the senders' client IDs."""
    on_server: bool = False
    """Whether the group is a single receiver that acts as the server for all clients."""
    reported: Tensor | None = None
    """(S,), the senders' training losses, with NaN for those that did not train."""
    asked: set[str] = field(default_factory=set)
    """The names of the senders' extra numbers, such as "loss", that a hook has read.

    The engine adds these numbers to the recorded size of every message.
    """
    _has_consensus_step: bool = False
    """A flag for gossip with compression (CHOCO-SGD), which only `updates.compression` uses.

    That module normally corrects the result of aggregation with a consensus step. For a custom
    `Algorithm`, it corrects `received` beforehand instead, and sets this flag so that the step is
    not taken twice.
    """

    @property
    def loss(self) -> Tensor:
        """The mean training loss of each sending client in this round; 0 if it did not train."""
        if self.run.privacy is not None:
            raise ValueError(
                "neighbourhood.loss: privacy does not cover training losses, so reading them "
                "would leak client data; remove neighbourhood.loss from your component or "
                "disable privacy"
            )
        if self.reported is None:
            raise ValueError(
                "neighbourhood.loss: this round's models were sent without prior training, so "
                "there are no training losses; in your aggregation code, read neighbourhood.loss "
                "only if neighbourhood.step.train is True and neighbourhood.step.order is "
                "'adapt' (train, then send)"
            )
        self.asked.add("loss")
        return self.reported.double().nan_to_num(nan=0.0)

    def one(self, place: int) -> Near:
        """Return a copy of these aggregation inputs for only one receiving client, `ids[place]`."""
        selected = slice(place, place + 1)
        client = super().one(place)
        assert isinstance(client, Near)
        return replace(client, before=self.before.at(selected), weights=self.weights[selected])

    def sender_indices(self, place: int) -> Tensor:
        """Return which of the received models client `ids[place]` aggregates.

        The result holds the row indices in `received` of the senders with a non-zero mixing weight.
        """
        indices = self.weights[place].nonzero()[:, 0]
        # `mixing.row` holds a server's weights. All clients then get the senders in the same order.
        if self.step.mixing.row is not None:
            return indices
        # Otherwise, the client's own model comes first.
        is_self = self.senders[indices] == self.ids[place]
        return torch.cat([indices[is_self], indices[~is_self]])

    def mean(self, values: Payload | None = None, by: Tensor | None = None) -> Payload:
        """Return each client's average of the received parameters, using its mixing weights.

        Args:
            values: other tensors to average instead, with one row per sender.
            by: factors, (S,) or (C, S), that multiply the weights before they are normalized again.
        """
        entries = self.received.trained if values is None else values
        weights = self.weights if by is None else self._weighted(by)
        # `mean_merge` multiplies the weights (C, S) with a tensor (S, …), which gives (C, …).
        return Payload({name: mean_merge(weights, value) for name, value in entries.items()})

    def _weighted(self, by: Tensor) -> Tensor:
        """Return the mixing weights multiplied by `by`, with each row normalized to a sum of 1.

        A receiver whose products are all zero keeps its original weights.
        """
        # Ignore the factors of senders without weight, because 0 · inf is NaN.
        weights = torch.where(self.weights != 0, self.weights * by, 0.0)
        is_invalid = ~(weights.isfinite() & (weights >= 0))
        if is_invalid.any():
            place, sender_index = is_invalid.nonzero()[0].tolist()
            self.busy = self.ids[place]
            sender = int(self.senders[sender_index])
            raise ValueError(
                f"neighbourhood.mean(): the weight of client {sender} is "
                f"{weights[place, sender_index]:g}; pass only finite, non-negative factors in by="
            )
        sums = weights.sum(1, keepdim=True)
        return torch.where(sums > 0, weights / sums, self.weights)

    def each(self, merge: Callable[[Tensor], Tensor]) -> Payload:
        """Aggregate each parameter tensor separately over each client's neighbourhood.

        `merge` takes the neighbourhood's tensors, stacked along the first axis, and returns one
        tensor.
        """
        trained = self.received.trained
        merged: dict[str, list[Tensor]] = {name: [] for name in trained}
        for client, indices in self._neighbourhoods():
            # In gossip, a client that has received only its own model keeps it, without `merge`.
            is_alone = not self.on_server and self.senders[indices].tolist() == [client]
            for name, sender_tensors in trained.items():
                if is_alone:
                    aggregate = sender_tensors[indices[0]]
                else:
                    aggregate = merge(sender_tensors[indices])
                if not isinstance(aggregate, Tensor):
                    function_name = getattr(merge, "__name__", "merge")
                    raise TypeError(
                        f"{function_name} returned {type(aggregate).__name__}, not a tensor; the "
                        "function passed to neighbourhood.each() must return the aggregated tensor"
                    )
                merged[name].append(aggregate)
        return Payload({name: torch.stack(aggregates) for name, aggregates in merged.items()})

    def choose(self, pick: Callable[[Tensor], int | Tensor]) -> Payload:
        """Select for each client one of the models that it received, as Krum does.

        `pick` takes the flattened models, one per row, and returns the index of the chosen row.
        """
        trained = self.received.trained
        flat = torch.cat([value.flatten(1) for value in trained.values()], 1)
        chosen = []
        for _, indices in self._neighbourhoods():
            choice = int(pick(flat[indices]))
            chosen.append(indices[choice])
        return trained.at(torch.stack(chosen))

    def _neighbourhoods(self) -> Iterator[tuple[int, Tensor]]:
        """Yield each client's ID and its `sender_indices`.

        While the caller processes a client, `busy` is that client, so an error message names it.
        """
        for place, client in enumerate(self.ids):
            self.busy = client
            yield client, self.sender_indices(place)
        self.busy = -1
