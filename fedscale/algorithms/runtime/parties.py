"""The client and the server, as the hooks of an `Algorithm` see them.

A hook is a method of the algorithm, such as `client_update`. For each call, the engine builds a
`Client` or a `Server`, whose common base is `Party`. An exchange is one pass of `broadcast`,
`client_update` and `aggregate`, and a round may have several.

A party gives the hook a model, a lasting `state`, optimizers and data loaders, all of which it
builds on first use. It also records what the hook does, for the run's results and warnings.

A party lives for one call only. The engine, which is the code in `fedscale.engine` that calls the
hooks, puts the results of earlier calls into the party's private attributes. After the hook, it
reads the party's model, state and record, and stores whatever must last.

Building a model and decoding a state for every call would be slow in a gossip round with many
exchanges. The engine then keeps both on the device, and calls such a client a live node.

With `regime.mix_after=batch`, clients mix their models after every mini-batch, so the hooks run
once per mini-batch. `step._position.batch` then counts these from 1, and is otherwise 0.

Each class lists the members that hooks use first, and its private ones after them.
"""

from __future__ import annotations

import copy
import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Sized
from contextlib import suppress
from functools import cached_property, partial
from itertools import chain, islice, repeat
from types import MappingProxyType
from typing import Any, ClassVar

import numpy as np
import torch
from torch import Tensor, nn

from fedscale.algorithms.runtime import backward, features, values
from fedscale.algorithms.runtime.activity import Activity
from fedscale.algorithms.runtime.corrected_steps import CorrectedSteps
from fedscale.algorithms.runtime.effort import (
    AUGMENTATION_KEYS,
    BATCH_TRANSFORM,
    LEARNING_RATE,
    SCHEDULE,
)
from fedscale.algorithms.runtime.environment import Environment
from fedscale.algorithms.runtime.fixed_layers import split_off_fixed_layers
from fedscale.algorithms.runtime.loader import (
    BLOCK_BYTES,
    FIRST_BLOCK_BYTES,
    GPU_BLOCK_BYTES,
    Loader,
    PrefetchingLoad,
    Samples,
    sample_order,
)
from fedscale.algorithms.runtime.loss_hook import custom_loss
from fedscale.algorithms.runtime.models import set_mode
from fedscale.algorithms.runtime.optimizer_groups import optimizer_groups
from fedscale.algorithms.runtime.optimizers import parameters_in, torch_optimizer
from fedscale.algorithms.runtime.rates import ORDINARY_WEIGHT, current_rates
from fedscale.algorithms.runtime.reuse import ReusedModule
from fedscale.algorithms.runtime.training_loop import (
    BACK_IN_TRAINING_MODE,
    TrainResult,
    layers_in_eval_mode,
    record_training,
    take_steps,
    training_loss,
)
from fedscale.core import seeds
from fedscale.core.containers.mappings import without
from fedscale.core.part import Step
from fedscale.core.payload import Payload
from fedscale.data.sampling import Sampling
from fedscale.local.batch_loading import load_rows, plan_batches
from fedscale.local.batching import PlannedBatch, current_batch
from fedscale.local.clients import Clients
from fedscale.local.epochs import count_steps, epoch_size
from fedscale.local.group_schedules import RoundSchedule
from fedscale.local.poisson import hides_sample_counts
from fedscale.local.random_batches import has_random_transforms
from fedscale.tasks.base import as_targets
from fedscale.updates.isolation import without_data

Load = Callable[[np.ndarray], tuple[Any, Tensor]]
"""A function that returns the batch `(x, y)` of the samples with the given indices."""


class Party:
    """What a client and a server have in common.

    Attributes:
        round: the current round, from 1; 0 in `initialize`.
        exchange: the current exchange of the round, from 1.
        device: the device of the models and batches.
        num_classes: the number of classes, or of outputs in other tasks.
        num_clients: the number of clients in the run.
        config: the run's configuration.
    """

    round: int
    exchange: int
    device: torch.device
    num_classes: int
    num_clients: int
    config: Any
    _environment: Environment
    _step: Step
    """The engine's plan of the current exchange. Despite its name, it is not an optimizer step.

    It has the `round`, the mixing weights, and the flag `train`, which is False during evaluation.
    Its `_position` has the numbers of the current `batch` and `exchange`. The latter counts the
    exchanges of the round, or of that mini-batch, from 1.
    """
    _activity: Activity
    """The record of what the hook has done, such as its logs, which the engine reads afterwards."""
    _encoded_state: np.ndarray
    """The `state` that the party's previous call has left, as a row of bytes."""
    _get_start_weights: Callable[[], Mapping[str, Tensor]]
    """Returns the weights with which `model` starts. Missing ones keep their initial values."""
    _optimizer_states: Mapping[Any, Any] = MappingProxyType({})
    """The states of an earlier call's optimizers, such as their momentum buffers.

    `_optimizer` loads them, and `_updated_optimizer_states` returns those for the next call.
    """
    _live_state: values.KeptValue | None = None
    """Holds the `state` of a live node, in place of `_encoded_state`; None for other parties."""
    _reused_module: ReusedModule | None = None
    """Holds the module that all calls of a live node get as their `model`; None for others."""
    _corrected_steps: CorrectedSteps | None = None
    """In `client_update`, applies the method's local update, such as SCAFFOLD's, if it has one."""

    def __init__(
        self,
        environment: Environment,
        step: Step,
        state: np.ndarray,
        weights: Callable[[], Mapping[str, Tensor]],
    ) -> None:
        # `__setattr__` below refuses these names, so attributes are set through `vars`, here and in
        # the engine.
        members = vars(self)
        members.update(environment.members)
        members.update(round=step.round, exchange=step._position.exchange, _activity=Activity())
        members.update(
            _environment=environment, _step=step, _encoded_state=state, _get_start_weights=weights
        )

    def __setattr__(self, name: str, value: Any) -> None:
        if name not in ("model", "state"):
            party = type(self).__name__.lower()
            raise AttributeError(
                f"{party}.{name} cannot be set, because it would not last until the next call; "
                f"use {party}.state[{name!r}]"
            )
        vars(self)[name] = value

    @cached_property
    def model(self) -> nn.Module:
        """An ordinary module on the device.

        The server's weights last from round to round. A client's model is new in every call, with
        the run's initial weights, or those that the round's previous exchange left, overwritten by
        `message["model"]`, which may be partial or absent. It starts in training mode on a client,
        and in evaluation mode on the server.
        """
        is_training = isinstance(self, Client)
        if self._reused_module is not None:
            # `lend` resets a live node's module to the given weights.
            return self._reused_module.lend(self._get_start_weights(), is_training)
        return self._environment.models.copy(
            self._get_start_weights(), is_training, self._environment.fixed
        )

    @cached_property
    def state(self) -> dict[Any, Any]:
        """A dict that lasts from round to round and is checkpointed.

        It holds tensors, arrays, numbers and strings, also in lists and dicts.
        """
        holder = self._live_state
        if holder is None:
            # A new `KeptValue` decodes the stored bytes onto the device.
            holder = values.KeptValue(
                self._encoded_state, self._environment.models.frozen, self.device
            )
        state: dict[Any, Any] = holder.value()
        return state

    @property
    def lr(self) -> float:
        """The clients' learning rate in this round, after warm-up, decay and scheduling."""
        # `applied` lists the settings that the hook has followed; the run warns about the others.
        self._activity.effort.applied.update((LEARNING_RATE, SCHEDULE))
        return self._scheduled_rate()

    def _scheduled_rate(self) -> float:
        cache = self._environment.rates
        key = (self.round, self._step.cycle)
        if key not in cache:
            rates = current_rates(self._environment.run, self._step, [ORDINARY_WEIGHT])
            cache[key] = rates[ORDINARY_WEIGHT]
        return cache[key]

    def _record_rate(self, optimizer: torch.optim.Optimizer) -> None:
        """Record an optimizer's learning rate, to notice if it stays constant under a schedule."""
        if SCHEDULE not in self._environment.conditions.active_conditions:
            return
        rates: list[Any] = [group.get("lr") for group in optimizer.param_groups]
        # Some optimizers have no rate, and reading one from a tensor could wait for a GPU.
        if all(isinstance(rate, int | float) for rate in rates):
            # The sum changes if any parameter group follows the schedule.
            self._activity.effort.add_rates([float(sum(rates))], [self._scheduled_rate()])

    @property
    def step(self) -> int:
        """The number of the current mini-batch in the whole run, from 1.

        Unless clients mix after every mini-batch (`regime.mix_after=batch`), it equals `round`.
        """
        batches_per_round = self._environment.batches_per_round
        # With 10 mini-batches per round, the third one of round 2 is step 13.
        batch = self._step._position.batch
        if batch:
            return (self.round - 1) * batches_per_round + batch
        # Outside the mini-batches, as in evaluation, this is the round's last step.
        return self.round * max(1, batches_per_round)

    @cached_property
    def shared_rng(self) -> np.random.Generator:
        """A NumPy generator that gives all clients and servers the same numbers in one `step`.

        It is reset in every call of a hook, and costs no communication.
        """
        return seeds.component_stream(self.config.seed, "<shared>", self.step)

    def loss(self, outputs: Any, y: Tensor) -> Tensor:
        """Return the mean training loss, given a model's `outputs` and the targets `y`.

        This is the criterion of the setting `loss`, or else the task's loss.
        """
        return training_loss(self._environment, self._activity, outputs, y)

    def predict(
        self, model: nn.Module, x: Any, weights: Mapping[str, Tensor] | None = None
    ) -> Tensor:
        """Return a model's logits as one tensor, even if it has several inputs or outputs.

        Args:
            model: the module, which stays in its training or evaluation mode.
            x: a batch from a loader.
            weights: tensors to use instead of the model's own, as in `torch.func.functional_call`.
        """
        factory = self._environment.models.factory
        if weights is None:
            return factory.logits(factory.call(model, x))
        # `_Call` holds the model as its attribute `model`, so the names need that prefix.
        named = {f"model.{key}": value for key, value in weights.items()}
        return factory.logits(torch.func.functional_call(_Call(model, factory.call), named, (x,)))

    def new_model(self, **factory_arguments: Any) -> nn.Module:
        """Return a newly initialized model; `factory_arguments` go to the model's function."""
        if self.config.warm_start:
            self._environment.warnings.add(
                "warm_start: the models that this algorithm creates with new_model() do not get "
                "the saved weights"
            )
        # Building may run the model, and those operations must not count as simulated time.
        with self._activity.uncounted():
            model = self._environment.models.factory.build(**factory_arguments)
            backward.declare_model(model)
        # In an evaluation, the engine warns if the evaluated model still has these weights.
        if self._activity.checks_mistakes and not self._step.train:
            self._activity.new_models.append(copy.deepcopy(model.state_dict()))
        return model

    def log(self, name: str, value: float | Tensor) -> None:
        """Record the number `value` in the result column `name`.

        The `rounds` table gets the mean over all calls in a round, and the `clients` table each
        client's latest value. A client's "loss" is recorded as its training loss. For
        "privacy_epsilon", the `rounds` table gets the largest value so far instead of a mean.
        """
        if not self.round:
            raise ValueError("initialize() belongs to no round; call log() in another hook")
        # Of the reserved columns, only "loss" may be logged, and only in `client_update`.
        is_taken = name in self._environment.reserved_columns and not (
            name == "loss" and self._is_in_client_update()
        )
        if not isinstance(name, str) or not name.isidentifier() or is_taken:
            raise ValueError(
                f"the column name {name!r} is invalid or taken; use another Python identifier"
            )
        number = value.detach() if isinstance(value, Tensor) else np.asarray(value)
        if number.reshape(-1).shape != (1,):
            raise ValueError(f"log({name!r}) got the shape {tuple(number.shape)}; pass one number")
        # `Activity.as_number` returns a float, but leaves a GPU tensor on the GPU to avoid a wait.
        self._activity.logs.setdefault(name, []).append(self._activity.as_number(number))

    def count_bytes(self, sent: float = 0, received: float = 0) -> None:
        """Count traffic that no message shows, such as the activations of split learning.

        It is added to the byte columns and to the simulated time, except during evaluation.

        Args:
            sent: the bytes that this party sends. A central server's count as downloaded.
            received: the bytes that this party receives. A central server's count as uploaded.
        """
        self._environment.require(features.COUNT_BYTES)
        if not self.round:
            raise ValueError("initialize() belongs to no round; call count_bytes() in another hook")
        if not (0 <= sent < np.inf and 0 <= received < np.inf):
            raise ValueError(
                f"count_bytes() got sent={sent} and received={received}; pass finite, non-negative "
                "numbers"
            )
        self._activity.sent_bytes += float(sent)
        self._activity.received_bytes += float(received)

    def optimizer(self, parameters: Iterable[Any]) -> torch.optim.Optimizer:
        """Return an optimizer with the run's settings and this round's learning rate.

        Args:
            parameters: tensors, or parameter groups with their own options, as in `torch.optim`.
        """
        # `model` is a cached property, so `vars` has it only if the hook has already built it.
        return self._optimizer(parameters, vars(self).get("model"))

    def warn(self, text: str) -> None:
        """Add `text` to the run's warnings, for example if the method needs other conditions."""
        self._environment.warnings.add(f"{self.config.algorithm.as_setting}: {text}")

    def public_loader(
        self,
        batch_size: int | None = None,
        shuffle: bool = True,
        indices: Sequence[int] | Tensor | np.ndarray | None = None,
    ) -> Loader:
        """Return a loader of the samples in `data.public`.

        Args:
            batch_size: by default `local.batch_size`.
            shuffle: whether each epoch has a new order. Without it, every party sees the same.
            indices: the positions of the samples to load, or a boolean mask; by default all.
        """
        if (samples := self._environment.public) is None:
            raise ValueError(
                "the run has no public data; set data.public to a number of samples or a dataset"
            )
        # The engine seeds NumPy's global generator for each hook call, so this is reproducible.
        rng = np.random.default_rng(np.random.randint(2**32)) if shuffle else None
        size = self.config.local.batch_size if batch_size is None else batch_size
        return Loader(samples.subset(indices), size, rng, on_read=self._activity.count_batch)

    def _optimizer(
        self, parameters: Iterable[Any] | None, model: nn.Module | None, is_internal: bool = False
    ) -> torch.optim.Optimizer:
        """Create the run's optimizer, and load any state that it has from an earlier call.

        Without `parameters`, it trains those of `model`. `is_internal` means that only
        `Client.train` uses the optimizer, and the hook never sees it.
        """
        groups, names, description = optimizer_groups(
            parameters, model, is_internal, self._applied_rates, self._reused_module
        )
        schedule = self._round_schedule()
        optimizer = torch_optimizer(
            groups,
            names,
            schedule,
            self._clients_for_optimizer,
            is_internal,
            model=model,
            positions=self._positions(schedule, tuple(names)) if schedule.varies else None,
        )

        # A hook may create several optimizers. Each needs a key under which its state is stored, so
        # that the corresponding optimizer of the next call finds that state in `_optimizer_states`.
        created = self._activity.optimizers  # The optimizers of this call so far, by key
        key: int | str
        has_one_call_per_round = not self._step._position.is_split
        if has_one_call_per_round:
            # The calls are then assumed to create their optimizers in the same order, so the keys
            # are 0, 1, … in that order.
            key = len(created)
        else:
            # The exchanges of a round may differ: the first optimizer may train the body in one,
            # and the head in the next. The key therefore describes the parameters, as in
            # "['fc.bias'] [(10,)]". A further optimizer for the same ones gets an added apostrophe.
            key = description
            while key in created:
                key += "'"
        if key in self._optimizer_states:
            optimizer.load_state_dict(
                optimizer.state_dict() | {"state": self._optimizer_states[key]}
            )
        created[key] = optimizer
        return optimizer

    def _round_schedule(self) -> RoundSchedule:
        step = self._step
        batch = step._position.batch, self._environment.batches_per_round
        return RoundSchedule(self._environment.run, step.cycle or max(1, step.round), batch)

    def _positions(
        self, schedule: RoundSchedule, tensor_ids: tuple[int, ...]
    ) -> Iterator[int] | None:
        """Return the positions of the steps on some tensors, which all their optimizers share."""
        if not (num_steps := self._planned_steps()):
            return None
        positions = (schedule.position(index, num_steps) for index in itertools.count())
        return self._activity.positions.setdefault(tensor_ids, positions)

    def _planned_steps(self) -> int:
        """Return the party's number of steps in a round. A server has no such number."""
        return 0

    def _applied_rates(self, names: Sequence[str]) -> dict[str, float]:
        """Return each parameter name's learning rate, and record that the hook follows it."""
        self._activity.effort.applied.update((LEARNING_RATE, SCHEDULE))
        return current_rates(self._environment.run, self._step, names)

    def _clients_for_optimizer(self) -> Clients:
        """Return the `clients` for `init` of an `fs.Optimizer` that `torch.optim` does not have.

        That method expects a `Clients` object, the engine's view of a group of clients and their
        data. `Client` overrides this method to return its own view. A server has no data, so it
        gets the view of client 0.
        """
        client_ids = np.zeros(1, int)
        no_weights = Payload()  # A view normally also has the clients' model tensors.
        clients: Clients = self._environment.context.view(client_ids, no_weights, self._step)
        # Under differential privacy, the server must not see that client's data.
        return without_data(clients) if self.config.privacy else clients

    def _updated_optimizer_states(self) -> dict[Any, Any]:
        """Return the earlier optimizer states, updated with those of this call's optimizers.

        The engine calls this after the hook, and passes the result to the next call as
        `_optimizer_states`. The result is {} if none of this call's optimizers has any state.
        """
        new = {}
        for key, optimizer in self._activity.optimizers.items():
            if state := optimizer.state_dict()["state"]:
                new[key] = state
        return {**self._optimizer_states, **new} if new else {}

    def _is_in_client_update(self) -> bool:
        """Return whether the running hook is `client_update`."""
        return False


class Server(Party):
    """The server, or in a run without one, a client that aggregates its neighbours' updates.

    Examples:
        >>> import fedscale as fs
        >>> class Counting(fs.Algorithm):
        ...     def aggregate(self, server, updates):
        ...         super().aggregate(server, updates)
        ...         server.state["rounds"] = server.state.get("rounds", 0) + 1
        >>> small = {"data.name": "synthetic", "backbone.name": "linear", "data.clients": 4}
        >>> fs.run(fs.preset(Counting, rounds=2, **small)).server_state()
        {'rounds': 2}
    """

    _aggregate: Callable[[Sequence[Update]], None] | None = None
    """The default aggregation, which a hook reaches through `super().aggregate(server, updates)`.

    The engine sets this attribute for the duration of a call of `aggregate`.
    """
    _create_client: Callable[[], Client] | None = None
    """In gossip, each node is both a server and a client. This function builds that client.

    The engine sets this attribute when it creates a node's server, and `client` below calls it.
    """

    @cached_property
    def client(self) -> Client:
        """In gossip, the node's own client, with its data and the `state` of `client_update`.

        Changes to that state are kept. The client's `model` is a copy of the server's.
        """
        self._environment.require(features.OWN_CLIENT)
        if self._create_client is None:
            raise ValueError("server.client does not exist before round 1; use it in another hook")
        client = self._create_client()
        # Whatever the hook does through the client counts as part of the server's call.
        vars(client).update(_activity=self._activity, _optimizer_states=self._optimizer_states)
        return client

    def num_samples(self, client_id: int) -> int:
        """Return the size of the training set of `client_id`; 1 under client-level privacy."""
        samples = int(self._environment.context.client_stats["samples"][client_id])
        return 1 if hides_sample_counts(self._environment.run) else samples


class Update(dict[str, Any]):
    """The dict that a client's `client_update` returned, as `aggregate` receives it.

    Attributes:
        client_id: the sender.
        num_samples: the size of its training set; 1 under client-level privacy, which hides sizes.
        weight: its aggregation or mixing weight. The weights of a round's updates sum to 1.
        staleness: the number of server updates since it received its message; 0 if synchronous.

    Examples:
        >>> import fedscale as fs
        >>> update = fs.Update({"loss": 0.5}, client_id=3, num_samples=20, weight=0.25)
        >>> update["loss"], update.client_id, update.staleness
        (0.5, 3, 0)
    """

    _weight_reads: ClassVar[int] = 0
    """How often any update's `weight` has been read; a hook may read it from a copy."""

    def __init__(
        self,
        items: Mapping[str, Any],
        client_id: int,
        num_samples: int,
        weight: float,
        staleness: int = 0,
    ) -> None:
        """Attach the sender's attributes to the `items` of an update."""
        super().__init__(items)
        self.client_id = client_id
        self.num_samples = num_samples
        self.weight = weight
        self.staleness = staleness

    def __getattribute__(self, name: str) -> Any:
        if name == "weight":
            Update._weight_reads += 1
        return super().__getattribute__(name)


class Client(Party):
    """One client during one call of a hook. Only its `state` lasts longer.

    Attributes:
        id: the client's number, from 0.
        num_samples: the size of its training set.

    Examples:
        >>> import fedscale as fs
        >>> class Remembering(fs.Algorithm):
        ...     def client_update(self, client, message):
        ...         client.state["last"] = client.round
        ...         return super().client_update(client, message)
        >>> small = {"data.name": "synthetic", "backbone.name": "linear", "data.clients": 4}
        >>> config = fs.preset(Remembering, rounds=2, **small, **{"regime.participation": 1})
        >>> fs.run(config).client_state(0)
        {'last': 2}
    """

    id: int
    num_samples: int
    _hook: str
    """The name of the hook that is running."""
    _has_one_batch: bool
    """Whether this call trains on a single mini-batch, under `regime.mix_after=batch`."""
    _delivered_tensors: Mapping[str, Any] = MappingProxyType({})
    """The tensors that `message["model"]` had before the hook, which the engine stores here.

    `_model_from` compares the message with them to find the tensors that the hook has replaced.
    """

    def __init__(
        self,
        environment: Environment,
        step: Step,
        id: int,
        hook: str,
        state: np.ndarray,
        weights: Callable[[], Mapping[str, Tensor]],
    ) -> None:
        super().__init__(environment, step, state, weights)
        sample_counts = environment.context.client_stats["samples"]
        # An unseen client is evaluated but never trains. Its ID lies beyond the end of that array,
        # so its size comes from `_rows_of`, which lists its samples' indices in the training set.
        is_unseen = id >= len(sample_counts)
        num_samples = len(environment.context._rows_of(id)) if is_unseen else int(sample_counts[id])
        has_one_batch = hook == "client_update" and step._position.batch > 0
        vars(self).update(id=id, num_samples=num_samples, _hook=hook, _has_one_batch=has_one_batch)
        if has_one_batch:
            # This configuration has `local.epochs=1` and `local.steps=0`, so that a hook's own loop
            # over the epochs takes one step.
            vars(self)["config"] = environment.conditions.batch_config

    @property
    def neighbours(self) -> list[int]:
        """The sorted IDs of the other nodes with samples that this one can send to in this round.

        The list is empty with a central server and during evaluation.
        """
        if self.config.regime.server or not self._step.train:
            return []
        # `mixing` is the exchange's mixing matrix, whose nonzero weights are the graph's links.
        ids = self._step._position.neighbours(self._step.mixing, self.id)
        if not self.config.privacy:  # Under privacy, clients without samples send updates too.
            ids = ids[self._environment.context.client_stats["samples"][ids] > 0]
        return [*ids.tolist()]

    @cached_property
    def label_counts(self) -> Tensor:
        """The number of the client's training samples in each class, on the device."""
        view = self._own_view
        dataset = view.dataset
        trains_on_classes = dataset.train.targets is None and view.data.labels.ndim == 1
        if trains_on_classes:
            # These are the labels that training uses, which an attack may have flipped.
            loaded_rows = view.data.rows[0].tolist()  # the client's indices in the loaded samples
            labels = view.data.labels[loaded_rows].cpu().numpy()
        else:
            # Training uses other targets, as in regression, so the dataset's classes are counted.
            dataset_rows = view.rows[0]  # the client's indices in the whole training set
            labels = dataset.train.labels[dataset_rows]
        return torch.from_numpy(np.bincount(labels, minlength=dataset.num_classes)).to(self.device)

    @cached_property
    def dataset(self) -> Samples:
        """The client's preprocessed, augmented samples as a `torch.utils.data.Dataset`."""
        return self._new_dataset(augment=True)

    def loader(
        self,
        batch_size: int | None = None,
        shuffle: bool = True,
        drop_last: bool | None = None,
        augment: bool = True,
        indices: Sequence[int] | Tensor | np.ndarray | None = None,
    ) -> Loader:
        """Return a loader that yields one epoch of preprocessed `(x, y)` batches on the device.

        In `client_update` under `regime.mix_after=batch`, it yields only the current mini-batch,
        unless `batch_size`, `shuffle` or `indices` is given. If the data has a random sampler, the
        loader follows it, but without `shuffle` or `augment` it yields each sample once.

        Args:
            batch_size: by default `local.batch_size`.
            shuffle: whether each epoch has a new order.
            drop_last: whether to leave out a smaller last batch. By default, a training loader
                follows `local.drop_last` and skips a single sample that BatchNorm would refuse,
                and a loader without `shuffle` or `augment` keeps all samples.
            augment: whether to apply the random transforms of the dataset, of the setting
                `augment`, and of `local.random_crop` and `local.random_flip`. With `shuffle`, the
                setting `batch_transform` applies too, so the targets may be probabilities.
            indices: the positions of the samples to load, from 0, or a boolean mask; by default
                all. Both refer to the order of `dataset` and of `shuffle=False`.
        """
        size = self.config.local.batch_size if batch_size is None else batch_size
        on_read = self._activity.count_batch
        if self._has_one_batch and shuffle and batch_size is None and indices is None:
            # This loader's dataset consists of the current mini-batch, which needs no shuffling.
            rows = self._current_batch_indices()
            load = self._load_training_batch if augment else self._new_load_function(augment=False)
            batch = Samples(len(rows), lambda chosen: load(rows[chosen]))
            return Loader(batch, size, rng=None, drop_last=bool(drop_last), on_read=on_read)
        samples = self.dataset if augment else self._new_dataset(augment=False)
        if shuffle and augment and self.config.batch_transform is not None:
            samples = samples.with_batches(self._load_training_batch)
        samples = samples.subset(indices)
        rng = self._batch_rng if shuffle else None
        sampling = samples.sampling if shuffle else None
        length = len(samples) if sampling is None else sampling.epoch_length
        if drop_last is None:
            drop_last = shuffle and augment and self._epoch_size(length, size) < length
        return Loader(samples, size, rng, drop_last, on_read)

    @cached_property
    def _sampling(self) -> Sampling | None:
        """How the client draws its epochs, or None if it shuffles its samples."""
        sampling: Sampling | None = self._environment.train_split._sampling
        return None if sampling is None else sampling[self._environment.context._rows_of(self.id)]

    @property
    def _epoch_length(self) -> int:
        """The number of samples that the client draws per epoch, before a last batch is dropped."""
        return self.num_samples if self._sampling is None else self._sampling.epoch_length

    def _epoch_size(self, num_samples: int, batch_size: int = 0) -> int:
        """Return how many of `num_samples` samples one epoch of training uses."""
        context = self._environment.context
        return int(epoch_size(context.run.local, num_samples, context.learner, batch_size))

    def train(
        self,
        model: nn.Module,
        loss: Callable[[nn.Module, Any, Tensor], Tensor] | None = None,
        parameters: Iterable[Any] | None = None,
        epochs: int | None = None,
        loader: Iterable[tuple[Any, Any]] | None = None,
    ) -> TrainResult:
        """Train a model on the client's data with the run's optimizer.

        In `client_update`, the parameters of `client.model` get the gradient correction of the
        run's method, such as FedProx's or SCAFFOLD's.

        Args:
            model: the module, which is put in training mode.
            loss: a function `loss(model, x, y)` that returns a scalar. The default is
                `client.loss` or, in `client_update`, the `client_loss` that your algorithm defines.
            parameters: the tensors or parameter groups to update; by default those of `model`.
            epochs: by default `local.epochs`. `local.steps` limits the number of steps.
            loader: the `(x, y)` batches of one epoch; by default `client.loader()`.

        Returns:
            The mean mini-batch `loss` and the number of `steps`.
        """
        activity = self._activity
        if loss is None and self._is_in_client_update():
            hook = self._environment.loss_hook
            if hook and self._environment.has_custom_loss:
                # mypy binds the `partial` that a property returns, as if it were a method.
                loss = self._hook_loss(hook)  # type: ignore[arg-type]
        optimizer = self._optimizer(parameters, model, is_internal=True)
        trained_parameters = parameters_in(optimizer.param_groups)
        uses_defaults = loss is None and loader is None
        module_to_run = model
        if uses_defaults and (
            shortcut := self._last_layers_and_inputs(model, trained_parameters, epochs)
        ):
            module_to_run, loader = shortcut
        # A hook may have put single layers in evaluation mode, which `set_mode` undoes. A call
        # that checks for mistakes warns if they are still in training mode at the end.
        eval_mode_layers = layers_in_eval_mode(model) if activity.checks_mistakes else []
        set_mode(model, training=True)

        if self._corrected_steps:
            self._corrected_steps.begin(optimizer, vars(self).get("model"))
        steps_before = activity.steps
        # The run reports how many samples each method backpropagates. With the default loss and
        # loader, each backward pass covers one batch, whose size `take_steps` reports. Otherwise,
        # the meter has to find the sizes by observing all module calls and backward passes.
        previous_meter = backward.use_meter(None if uses_defaults else activity.meter)
        try:
            batches = self._training_batches(loader, epochs)
            losses = take_steps(
                module_to_run,
                loss,
                optimizer,
                trained_parameters,
                batches,
                environment=self._environment,
                activity=activity,
                client_attributes=vars(self),
                counts_passes=uses_defaults,
            )
        finally:
            backward.use_meter(previous_meter)
            if self._corrected_steps:
                self._corrected_steps.end()
        if self._is_in_client_update():
            self._record_rate(optimizer)

        # `activity.steps` counts all optimizer steps of the hook. It has already grown during the
        # loop if the optimizer is from `torch.optim`, but not if it is a faster substitute.
        # Starting from `steps_before` is correct in both cases.
        activity.steps = steps_before + len(losses)
        activity.train_steps += len(losses)  # This counts only the steps that `train` has taken.
        if any(layer.training for layer in eval_mode_layers):
            self._environment.warnings.add(BACK_IN_TRAINING_MODE)
        partly_trained_model = None if parameters is None else model
        return record_training(
            self._environment, activity, optimizer, trained_parameters, losses, partly_trained_model
        )

    # The steps of `train`

    def _hook_loss(self, hook: partial[Tensor]) -> Callable[[nn.Module, Any, Tensor], Tensor]:
        """Convert a `client_loss` that is bound to its algorithm to a loss for `train`."""
        if hook.func is custom_loss(type(self._environment.run.algorithm)):
            self._activity.used_loss_hook = True

        def loss(model: nn.Module, x: Any, y: Tensor) -> Tensor:
            value = hook(self, self.predict(model, x), y)
            if not isinstance(value, Tensor) or value.numel() != 1:
                raise TypeError("client_loss() must return a scalar tensor; use .mean()")
            return value

        return loss

    def _last_layers_and_inputs(
        self, model: nn.Module, trained_parameters: list[Tensor], epochs: int | None
    ) -> tuple[nn.Module, Loader] | None:
        """Return a model's last layers and a loader of their inputs, to train only those layers.

        If the first layers are not trained, their outputs are the same in every epoch, and are
        computed once. This needs several whole epochs without random augmentation. The result is
        None if the whole model must run instead.
        """
        run = self._environment.run
        local = self.config.local
        num_epochs = local.epochs if epochs is None else epochs
        repeats_samples = num_epochs > 1 and self.num_samples and self._sampling is None
        # An epoch may be cut short by `local.steps`, by the protocol's limits for single clients,
        # or by mixing after every mini-batch.
        has_step_limit = local.steps or self._step.step_limits or self._step._position.batch
        if not run.fast_paths or not repeats_samples or has_step_limit or self._is_augmented:
            return None
        if run.batch_transform is not None:
            return None
        if run.devices:  # Simulated time counts the operations of the method as it is written.
            return None
        # `split_off_fixed_layers` runs the first layers on all samples, if the model allows that.
        split = split_off_fixed_layers(model, trained_parameters, self.dataset, local.batch_size)
        if split is None:
            return None
        last_layers, cached_inputs = split
        on_read = self._activity.count_batch
        drop_last = self._epoch_size(self.num_samples) < self.num_samples
        return last_layers, Loader(
            cached_inputs, local.batch_size, self._batch_rng, drop_last, on_read
        )

    def _planned_steps(self) -> int:
        local = self.config.local
        limits = [local.epochs * len(self.loader()), local.steps]  # 0 is no limit.
        if self._step.step_limits:
            limits.extend(self._step.step_limits.at([self.id]))
        return min((int(limit) for limit in limits if int(limit)), default=0)

    def _training_batches(self, loader: Iterable[Any] | None, epochs: int | None) -> Iterator[Any]:
        """Return the batches of all epochs of `train`, up to the run's limits on its steps."""
        local = self.config.local
        limits = [local.steps]  # A limit of 0 means that there is none.
        if self._step.step_limits:  # The protocol may limit single clients, such as slow ones.
            limits.extend(self._step.step_limits.at([self.id]))
        max_steps = min((int(limit) for limit in limits if int(limit)), default=None)

        # If clients mix after every mini-batch, an epoch is by default one step on that mini-batch.
        # This also holds for a node that trains in `aggregate`.
        mixes_every_batch = self._step._position.batch > 0
        if mixes_every_batch:
            epochs = 1 if epochs is None else epochs
            if loader is None:
                count = epochs if max_steps is None else min(epochs, max_steps)
                return self._repeat_current_batch(count)
        if loader is None:
            loader = self.loader()
        elif isinstance(loader, Iterator):  # An iterator would be exhausted after one epoch.
            loader = list(loader)
        num_epochs = local.epochs if epochs is None else epochs
        if self._max_steps_by_deadline and isinstance(loader, Sized):
            with suppress(TypeError):  # A `DataLoader` of an `IterableDataset` has no length.
                max_steps = self._steps_before_deadline(num_epochs * len(loader))
        batches = chain(*repeat(loader, num_epochs))
        return islice(batches, max_steps)

    @property
    def _max_steps_by_deadline(self) -> int:
        """The steps of an ordinary update that `devices.late=partial` allows; 0 for no limit."""
        limits = self._step.step_limits
        if limits is None or getattr(self.config.devices, "late", "") != "partial":
            return 0
        return int(limits.at([self.id])[0])

    def _steps_before_deadline(self, num_batches: int) -> int:
        """Return how many of its `num_batches` steps one call of `train` may take.

        The clock assumes that all work of a late client shrinks by the same factor as an ordinary
        update, so a shorter or longer call gets a proportional limit.
        """
        local = self.config.local
        ordinary_steps = count_steps(local, self._epoch_size(self._epoch_length))
        if local.steps:
            num_batches = min(num_batches, local.steps)
        return max(1, num_batches * self._max_steps_by_deadline // max(1, ordinary_steps))

    def _repeat_current_batch(self, count: int) -> Iterator[tuple[Any, Tensor]]:
        """Yield the current mini-batch `count` times, or never if it is empty."""
        rows = self._current_batch_indices()
        if not len(rows):
            return
        for _ in range(count):
            self._activity.count_batch(len(rows))
            yield self._load_training_batch(rows)

    def _current_batch_indices(self) -> np.ndarray:
        """Return the indices of the current mini-batch's samples under `regime.mix_after=batch`."""
        context = self._environment.context
        # The engine looks for this flag after the hook. If the hook has read several batches but
        # never the current one, the flag is missing, and the engine warns the user.
        vars(self)["_has_drawn_batch"] = True
        return current_batch(
            self.config,
            self._step,
            self.id,
            self.num_samples,
            context._batch_orders,
            context.learner,
            sampling=self._sampling,
        )

    # Loading the client's samples

    @property
    def _is_augmented(self) -> bool:
        """Whether a training sample differs each time that it is loaded."""
        run = self._environment.run
        crops_or_flips = bool(run.local.random_crop or run.local.random_flip)
        return crops_or_flips or has_random_transforms(run, self._environment.train_split)

    def _new_dataset(self, augment: bool) -> Samples:
        """Return the client's samples as a dataset that loads them on demand."""
        environment = self._environment
        inputs, _, rows = self._stored_samples
        load = self._load_augmented if augment else self._new_load_function(augment=False)
        is_augmented = augment and self._is_augmented

        # `get_rows()` returns the order in which a hook sees the samples: with [2, 0, 1], the
        # hook's `dataset[0]` is the client's sample 2. Samples that are sorted by class may be
        # shuffled, so that the first ones are representative. To detect them, `sample_order` looks
        # up their labels in the whole training set, where they have the indices `dataset_rows`.
        dataset_rows = environment.context._rows_of(self.id)
        get_rows = partial(
            sample_order, self.config, environment.train_split, dataset_rows, self.id
        )

        # A loader is faster if it loads a block of several batches at once. Its first block is
        # small, because the hook may stop after one batch. The size 0 stands for a single batch.
        first_block_samples = 0
        block_bytes = BLOCK_BYTES
        if isinstance(inputs, Tensor) and not is_augmented and len(inputs) > 0:
            # This is `FIRST_BLOCK_BYTES` divided by a sample's size, `inputs.nbytes / len(inputs)`.
            first_block_samples = FIRST_BLOCK_BYTES * len(inputs) // max(1, inputs.nbytes)
            if inputs.is_cuda:
                block_bytes = GPU_BLOCK_BYTES
        return Samples(
            len(rows),
            load,
            get_rows,
            on_read=self._activity.count_samples,
            first_block_samples=first_block_samples,
            sampling=self._sampling if augment else None,
            block_bytes=block_bytes,
        )

    @cached_property
    def _load_augmented(self) -> Load:
        """The function that loads augmented batches, which all loaders of this call share."""
        return self._new_load_function(augment=True)

    @cached_property
    def _load_training_batch(self) -> Load:
        """The function that loads one mini-batch, and also applies the run's `batch_transform`."""
        if self.config.batch_transform is None:
            return self._load_augmented
        return self._new_load_function(augment=True, transforms_batches=True)

    def _new_load_function(self, augment: bool, transforms_batches: bool = False) -> Load:
        """Return a function that loads a batch, given indices from 0 to `num_samples` − 1."""
        environment = self._environment
        local = environment.run.local
        device = self.device
        # `batch` below must not refer to `self`, which would keep the client's tensors alive.
        activity = self._activity
        inputs, labels, rows = self._stored_samples
        load_and_augment = None
        applied = (*AUGMENTATION_KEYS, BATCH_TRANSFORM) if transforms_batches else AUGMENTATION_KEYS
        if transforms_batches or (augment and self._is_augmented):
            stored = self._own_view.data.stored
            # `plan_batches` returns two things: a schedule of batches, and a function that loads
            # and augments a batch. The schedule's batches are not needed, because the hook chooses
            # its own. The mask `nobody_trains` keeps the schedule empty.
            nobody_trains = np.zeros(1, bool)
            schedule, load_and_augment = plan_batches(
                stored,
                nobody_trains,
                local,
                iter([self._batch_rng]),
                self._own_view,
                transforms_batches=transforms_batches,
            )

        def batch(indices: np.ndarray) -> tuple[Any, Tensor]:
            chosen = rows[indices]  # These index `inputs` and `labels`.
            if load_and_augment:
                x, y = load_and_augment(PlannedBatch(chosen, counts=[len(chosen)]))
                activity.effort.applied.update(applied)
            else:
                x = load_rows(inputs, chosen)
                y = load_rows(labels, chosen)
            # `factory.inputs` turns the stored samples into the inputs that the model takes.
            return environment.models.factory.inputs(x), as_targets(y.to(device))

        if load_and_augment and (announce := schedule.announce):
            return PrefetchingLoad(
                batch,
                lambda batches: announce(PlannedBatch(rows[own], [len(own)]) for own in batches),
            )
        return batch

    @cached_property
    def _stored_samples(self) -> tuple[Any, Tensor, np.ndarray]:
        """The triple `(inputs, labels, rows)`, in which `inputs[rows]` are this client's inputs.

        `inputs` and `labels` are the worker's loaded samples, and may include those of other
        clients. For example, a client that follows one with 100 samples has the rows 100, 101, ….
        """
        # The worker may keep the samples of all its clients in a cache. `_cached_samples` then
        # returns the triple, and otherwise None.
        if cached := self._environment.context._cached_samples(self.id):
            return cached
        # Without that cache, the view loads the samples. `data.stored` is `data` before any
        # resizing or normalization, so images may still be bytes.
        stored = self._own_view.data.stored
        return stored.inputs, stored.labels, stored.rows[0]

    @cached_property
    def _own_view(self) -> Clients:
        """The engine's `Clients` object for a group that consists of only this client.

        Its `data` has the loaded samples, in the attributes `inputs`, `labels` and `rows`. `rows`
        has one array of indices per client of the group, so this client's array is `rows[0]`.
        """
        client_ids = np.array([self.id])
        no_weights = Payload()
        context = self._environment.context
        clients: Clients = context.view(client_ids, no_weights, self._step, uses_data=True)
        return clients

    @cached_property
    def _batch_rng(self) -> np.random.Generator:
        """The generator that shuffles and augments batches; each hook has its own stream."""
        round = self._step.seed_round  # This number also differs between the exchanges of a round.
        seed = self.config.seed
        if self._is_in_client_update():
            return seeds.stream(seed, "batches", round, self.id)
        if self._step.train:  # Another hook runs during training, such as a node's `aggregate`.
            return seeds.component_stream(seed, f"<{self._hook} batches>", round, self.id)
        return seeds.stream(seed, "evaluation", round, self.id)

    # Overrides of `Party`, and a method for `Algorithm`'s default hooks

    def _clients_for_optimizer(self) -> Clients:
        return self._own_view

    def validation_score(self, model: nn.Module, *, use_loss: bool = False) -> float:
        """Return the metric that early stopping monitors, on this client's validation samples.

        Higher is better, so a loss is negated. The score is NaN if the samples leave it undefined.

        Args:
            model: The module to score.
            use_loss: Return the negated loss, whichever metric is monitored.
        """
        run: Any = self._environment.run
        if not run.early_stopping:
            raise ValueError("the clients have no validation samples; set early_stopping.patience")
        value, loss = self._environment.validate(self.id, model)
        if use_loss:
            return -loss
        return value if run.early_stopping._direction(run) == "max" else -value

    def _is_in_client_update(self) -> bool:
        return self._hook == "client_update"

    def _model_from(self, message: Any) -> nn.Module:
        """Return `model`, with the weights in `message["model"]`, for the default hooks.

        `model` already has the weights that the engine delivered. A subclass may have replaced some
        tensors in the message before it called `super()`, and only those need to be loaded.
        """
        given = message.get("model", {}) if isinstance(message, Mapping) else {}
        replaced = {
            key: tensor
            for key, tensor in given.items()
            if tensor is not self._delivered_tensors.get(key)
        }
        if not replaced:
            return self.model
        models = self._environment.models
        received = self._get_start_weights()
        # `checked` raises an error for an unknown key or a wrong shape, and returns the tensors.
        checked = models.checked(replaced, 'message["model"]', received)
        # Only the tensors that differ from the received ones and are not frozen are loaded.
        unchanged_keys = {
            key
            for key, tensor in checked.items()
            if key in received and received[key].equal(tensor.to(received[key]))
        }
        changed = without(checked, *unchanged_keys, *models.frozen)
        self.model.load_state_dict(changed, strict=False)
        return self.model


class _Call(nn.Module):
    """A module whose forward pass is `call(model, x)`.

    `functional_call` can only call a module, but the run passes batches to a model through the
    function `call`, which also handles models with several inputs.
    """

    def __init__(self, model: nn.Module, call: Callable[[nn.Module, Any], Any]) -> None:
        super().__init__()
        self.model = model
        self.call = call

    def forward(self, x: Any) -> Any:
        return self.call(self.model, x)
