"""The client and the server, as the hooks of an `Algorithm` see them.

A hook is a method of the algorithm, such as `client_update`. The engine passes it a `Client` or a
`Server`, whose common base is `Party`. A party builds its `model` and decodes its `state` only when
the hook reads them, so `"model" in vars(party)` tells whether it has.

The private methods serve three purposes: building optimizers (`Party._optimizer`), loading batches
(`Client._samples`) and the training loop (`Client.train`). They use these terms:

- An exchange is one pass of `broadcast`, `client_update` and `aggregate`. A round may have several.
- `_step` is the engine's plan of the round, and `_step._position` the place within it. Its `batch`
  numbers the mini-batches from 1 under `regime.mix_after=batch`, and is otherwise 0.
- Conditions are the training settings that every method should follow, such as weight decay.
  `_activity.effort.applied` records those that a hook has used, to warn about the others.
- A live node is a gossip client that keeps its module between the exchanges of a round.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property, partial
from itertools import chain, islice, repeat
from types import GeneratorType, MappingProxyType
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from fedscale import seeds
from fedscale.algorithms._runtime import backward, features, values
from fedscale.algorithms._runtime.activity import Activity
from fedscale.algorithms._runtime.backward import leaves_of, trainable_parameters
from fedscale.algorithms._runtime.conditions import ConditionWatcher
from fedscale.algorithms._runtime.effort import LEARNING_RATE, SCHEDULE
from fedscale.algorithms._runtime.fixed_layers import split_off_fixed_layers
from fedscale.algorithms._runtime.loader import FIRST_BLOCK_BYTES, Loader, Samples, sample_order
from fedscale.algorithms._runtime.models import Models, set_mode
from fedscale.algorithms._runtime.optimizers import parameter_groups, torch_optimizer
from fedscale.algorithms._runtime.reuse import ReusedModule
from fedscale.local._batch_loading import load_rows, plan_batches
from fedscale.local._sgd import learning_rates
from fedscale.local.batching import current_batch
from fedscale.local.clients import Clients
from fedscale.part import RunSettings, Step, overrides_hook
from fedscale.payload import Payload
from fedscale.tasks.base import as_targets
from fedscale.updates._isolation import without_data

Load = Callable[[np.ndarray], tuple[Any, Tensor]]

_BACK_IN_TRAINING_MODE = (
    "client.train() put BatchNorm or dropout layers back in training mode; to keep them in "
    "evaluation mode, call their eval() in the loss function"
)


@dataclass(frozen=True)
class Setting:
    """What all clients and servers of a run share.

    Attributes:
        public: the samples of `data.public`, or None.
        reserved: the result columns that `log` must not overwrite.
        train: the training set, before any shift.
        warnings: the run's warnings.
        context: the worker's `RunContext`, which has the clients' data.
        fixed: the names of the parameters that `initialize` has frozen.
    """

    run: RunSettings
    models: Models
    num_classes: int
    public: Samples | None
    reserved: frozenset[str]
    train: Any
    warnings: set[str]
    context: Any
    fixed: set[str] = field(default_factory=set)

    @cached_property
    def conditions(self) -> ConditionWatcher:
        """Has the configuration that hooks see, and observes which settings they apply."""
        return ConditionWatcher(self.run)

    @cached_property
    def batches_per_round(self) -> int:
        """The number of mini-batches after each of which clients mix, or 0 if they mix once."""
        max_samples = int(self.context.client_stats["samples"].max(initial=0))
        return int(self.run.regime._batches_per_round(self.run, max_samples))

    @cached_property
    def members(self) -> dict[str, Any]:
        """The attributes that are the same for all clients and servers."""
        sizes = {"num_classes": self.num_classes, "num_clients": self.run.data.clients}
        return {"device": self.models.device, "config": self.conditions.config, **sizes}

    @cached_property
    def perturbs(self) -> bool:
        """Whether the run's optimizer computes each gradient twice, as SAM does."""
        return overrides_hook(self.run.optimizer, "perturb")

    @cached_property
    def rates(self) -> dict[tuple[int, int], float]:
        """A cache of the learning rate, by round and cycle.

        In protocols such as SSD-FL, a cycle is a group of rounds that share one learning rate. The
        other protocols always have the cycle 0.
        """
        return {}

    def require(self, feature: str) -> None:
        """Raise a ValueError if the run cannot support a feature of the interface."""
        if feature not in self._supported:
            if text := features.obstacle(self.run, feature):
                raise ValueError(text)
            self._supported.add(feature)

    @cached_property
    def _supported(self) -> set[str]:
        """The features that have passed `require`."""
        return set()


class TrainResult(NamedTuple):
    """The mean mini-batch loss and the number of optimizer steps of `Client.train`."""

    loss: float
    steps: int


class _PendingResult(TrainResult):
    """A result whose loss is still on a GPU, for which only the code that reads it has to wait."""

    __slots__ = ()

    def _fetched(self) -> TrainResult:
        loss, steps = tuple.__iter__(self)  # The overrides below would call this method again.
        return TrainResult(float(loss), int(steps))

    @property
    def loss(self) -> float:
        return self._fetched().loss

    def __iter__(self) -> Iterator[Any]:
        return iter(self._fetched())

    def __getitem__(self, index: Any) -> Any:
        return self._fetched()[index]

    def __repr__(self) -> str:
        return repr(self._fetched())


class Update(dict[str, Any]):
    """The dict that a client's `client_update` returned, as `aggregate` receives it.

    Attributes:
        client_id: the sender.
        num_samples: the size of its training set; 1 under privacy, which does not reveal sizes.
        weight: its aggregation or mixing weight. The weights of a round's updates sum to 1.
        staleness: the number of server updates since it received its message; 0 if synchronous.

    Examples:
        >>> import fedscale as fs
        >>> update = fs.Update({"loss": 0.5}, client_id=3, num_samples=20, weight=0.25)
        >>> update["loss"], update.client_id, update.staleness
        (0.5, 3, 0)
    """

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
    _setting: Setting
    _step: Step
    """The exchange in which the hook runs."""
    _activity: Activity
    """What the hook has done besides returning a value."""
    _stored: np.ndarray
    """The encoded `state` from before the hook."""
    _weights: Callable[[], Mapping[str, Tensor]]
    """Returns the tensors that replace the run's initial weights in `model`."""
    _moments: Mapping[Any, Any] = MappingProxyType({})
    """The optimizers' states ("moments"), such as momentum, from an earlier round or exchange."""
    _kept: values.KeptValue | None = None
    """Holds the `state` of a live node; None for all other parties."""
    _module: ReusedModule | None = None
    """Holds the `model` of a live node, and resets it for each hook; None for all other parties."""

    def __init__(
        self,
        setting: Setting,
        step: Step,
        state: np.ndarray,
        weights: Callable[[], Mapping[str, Tensor]],
    ) -> None:
        members = vars(self)  # `__setattr__` refuses these names.
        members.update(setting.members)
        members.update(round=step.round, exchange=step._position.exchange, _activity=Activity())
        members.update(_setting=setting, _step=step, _stored=state, _weights=weights)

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
        if self._module is not None:
            return self._module.lend(self._weights(), is_training)
        return self._setting.models.copy(self._weights(), is_training, self._setting.fixed)

    @cached_property
    def state(self) -> dict[Any, Any]:
        """A dict that lasts from round to round and is checkpointed.

        It holds tensors, arrays, numbers and strings, also in lists and dicts.
        """
        kept = self._kept
        if kept is None:
            kept = values.KeptValue(self._stored, self._setting.models.frozen, self.device)
        state: dict[Any, Any] = kept.value()
        return state

    @property
    def lr(self) -> float:
        """The clients' learning rate in this round, after warm-up, decay and scheduling."""
        self._activity.effort.applied.update((LEARNING_RATE, SCHEDULE))
        rates = self._setting.rates
        key = (self.round, self._step.cycle)
        if key not in rates:
            rates[key] = self._rates([""])[""]  # The empty name stands for an ordinary weight.
        return rates[key]

    @property
    def step(self) -> int:
        """The number of the current mini-batch in the whole run, from 1.

        Unless clients mix after every mini-batch (`regime.mix_after=batch`), it equals `round`.
        """
        batches = self._setting.batches_per_round
        batch = self._step._position.batch
        if batch:
            return (self.round - 1) * batches + batch
        # Outside the mini-batches, as in evaluation, this is the round's last step.
        return self.round * max(1, batches)

    @cached_property
    def shared_rng(self) -> np.random.Generator:
        """A NumPy generator that gives all clients and servers the same numbers in one `step`.

        It is reset in every call of a hook, and costs no communication.
        """
        return seeds.component_stream(self.config.seed, "<shared>", self.step)

    def _rates(self, names: Sequence[str]) -> dict[str, float]:
        """Return the current learning rate for each parameter name; "" is an ordinary weight."""
        run = self._setting.run
        clients: Any = _Round(run, self._step)
        return learning_rates(run.local, names, max(1, self.round), clients)

    def _applied_rates(self, names: Sequence[str]) -> dict[str, float]:
        """Return the rates of a parameter group that has none of its own, and record their use."""
        self._activity.effort.applied.update((LEARNING_RATE, SCHEDULE))
        return self._rates(names)

    def _is_earlier_rate(self, rate: float) -> bool:
        """Return whether `rate` is the learning rate of an earlier round, but not of this one."""
        run = self._setting.run
        # Without a cycle in the step, `learning_rates` uses the round or cycle that it is given.
        clients: Any = _Round(run, self._step.replace(cycle=0))
        rounds = range(1, self._step.cycle or self.round)
        earlier = (learning_rates(run.local, [""], round, clients)[""] for round in rounds)
        return rate != self._rates([""])[""] and rate in earlier

    def loss(self, outputs: Any, y: Tensor) -> Tensor:
        """Return the task's mean loss, given a model's `outputs` and the targets `y`."""
        return self._setting.models.factory.loss(outputs, y)

    def predict(
        self, model: nn.Module, x: Any, weights: Mapping[str, Tensor] | None = None
    ) -> Tensor:
        """Return a model's logits as one tensor, even if it has several inputs or outputs.

        Args:
            model: the module, which stays in its training or evaluation mode.
            x: a batch from a loader.
            weights: tensors to use instead of the model's own, as in `torch.func.functional_call`.
        """
        factory = self._setting.models.factory
        if weights is None:
            return factory.logits(factory.call(model, x))
        named = {f"model.{key}": value for key, value in weights.items()}
        return factory.logits(torch.func.functional_call(_Call(model, factory.call), named, (x,)))

    def new_model(self, **factory_arguments: Any) -> nn.Module:
        """Return a newly initialized model; `factory_arguments` go to the model's function."""
        with self._activity.uncounted():  # This may run the model, which a client would not do.
            model = self._setting.models.factory.build(**factory_arguments)
        if self._activity.is_watched and not self._step.train:
            self._activity.new_models.append(copy.deepcopy(model.state_dict()))
        return model

    def log(self, name: str, value: float | Tensor) -> None:
        """Record the number `value` in the result column `name`.

        The `rounds` table gets the mean over all calls in a round, and the `clients` table each
        client's latest value. A client's "loss" is recorded as its training loss.
        """
        if not self.round:
            raise ValueError("initialize() belongs to no round; call log() in another hook")
        # Of the reserved columns, only "loss" may be logged, and only in `client_update`.
        reserved = name in self._setting.reserved and not (name == "loss" and self._trains())
        if not isinstance(name, str) or not name.isidentifier() or reserved:
            raise ValueError(
                f"the column name {name!r} is invalid or taken; use another Python identifier"
            )
        number = value.detach() if isinstance(value, Tensor) else np.asarray(value)
        if number.reshape(-1).shape != (1,):
            raise ValueError(f"log({name!r}) got the shape {tuple(number.shape)}; pass one number")
        self._activity.logs.setdefault(name, []).append(self._activity.number(number))

    def count_bytes(self, sent: float = 0, received: float = 0) -> None:
        """Count traffic that no message shows, such as the activations of split learning.

        It is added to the byte columns and to the simulated time, except during evaluation.

        Args:
            sent: the bytes that this party sends. A central server's count as downloaded.
            received: the bytes that this party receives. A central server's count as uploaded.
        """
        self._setting.require(features.COUNT_BYTES)
        if not self.round:
            raise ValueError("initialize() belongs to no round; call count_bytes() in another hook")
        if not (0 <= sent < np.inf and 0 <= received < np.inf):
            raise ValueError(
                f"count_bytes() got sent={sent} and received={received}; pass finite, non-negative "
                "numbers"
            )
        self._activity.sent += float(sent)
        self._activity.received += float(received)

    def optimizer(self, parameters: Iterable[Any]) -> torch.optim.Optimizer:
        """Return an optimizer with the run's settings and this round's learning rate.

        Args:
            parameters: tensors, or parameter groups with their own options, as in `torch.optim`.
        """
        return self._optimizer(parameters, vars(self).get("model"))

    def _parameter_groups(
        self, parameters: Iterable[Any] | None, model: nn.Module | None, internal: bool
    ) -> tuple[list[dict[str, Any]], dict[int, str], str]:
        """Return parameter groups, each tensor's name by `id`, and a text that identifies them.

        `parameters=None` stands for all parameters of `model`. `internal` marks the optimizer of
        `train`. Only the other optimizers keep frozen parameters, which a hook may unfreeze later.
        """
        known = {}
        if model is not None:
            known = {id(parameter): name for name, parameter in model.named_parameters()}
        if parameters is None:
            parameters = () if model is None else model.parameters()
        groups, names = parameter_groups(parameters, known, self._applied_rates, not internal)
        shapes = [tuple(tensor.shape) for group in groups for tensor in group["params"]]
        return groups, names, f"{[*names.values()]} {shapes}"

    def _cached_groups(
        self, parameters: Iterable[Any] | None, model: nn.Module | None, internal: bool
    ) -> tuple[list[dict[str, Any]], dict[int, str], str]:
        """Return `_parameter_groups`, which a live node computes once for its own parameters."""
        # Only the module of a live node lasts long enough for a cache.
        if self._module is None or model is None or model is not self._module.module:
            return self._parameter_groups(parameters, model, internal)
        own = trainable_parameters(model)  # by `id`
        if isinstance(parameters, GeneratorType):
            parameters = list(parameters)
        if parameters is None:
            selection = None
        elif isinstance(parameters, list) and all(id(item) in own for item in parameters):
            selection = tuple(id(item) for item in parameters)
        else:  # Parameter groups and other tensors may change from call to call.
            return self._parameter_groups(parameters, model, internal)

        cache = self._module.parameter_groups
        key = (internal, tuple(own), selection)
        if key not in cache:  # The entry keeps the parameters, and therefore their IDs, alive.
            cache[key] = own, self._parameter_groups(parameters, model, internal)
        _, (groups, names, text) = cache[key]
        copies = [{**group, "params": list(group["params"])} for group in groups]
        return copies, names, text

    def _optimizer(
        self, parameters: Iterable[Any] | None, model: nn.Module | None, internal: bool = False
    ) -> torch.optim.Optimizer:
        """Create the run's optimizer, with its state from earlier calls if that lasts.

        An `internal` optimizer is that of `train`, which the user's code never sees.
        """
        groups, names, description = self._cached_groups(parameters, model, internal)
        optimizer = torch_optimizer(
            groups, names, self._setting.run.optimizer, self._view, internal
        )
        # An optimizer's earlier state is stored under a key: the order in which the hook creates
        # it. If a round has several exchanges, each may train other parameters, so the key is
        # their description instead.
        created = self._activity.optimizers
        key: int | str = len(created)
        if self._step._position.is_split:
            key = description
            while key in created:  # Another optimizer of this call has the same parameters.
                key += "'"
        if key in self._moments:  # The state of an earlier round or exchange lasts.
            optimizer.load_state_dict(optimizer.state_dict() | {"state": self._moments[key]})
        created[key] = optimizer
        return optimizer

    def _new_moments(self) -> dict[Any, Any]:
        """Return the state of all optimizers by key, or {} if this call has not used any state."""
        new = {}
        for key, optimizer in self._activity.optimizers.items():
            if state := optimizer.state_dict()["state"]:
                new[key] = state
        return {**self._moments, **new} if new else {}

    def _view(self) -> Clients:
        """Return the `clients` argument for a custom optimizer's `init`.

        `Clients` is the engine's view of the data and models of a group of clients. A server gets
        the view of client 0.
        """
        clients: Clients = self._setting.context.view(np.zeros(1, int), Payload(), self._step)
        return without_data(clients) if self.config.privacy else clients

    def warn(self, text: str) -> None:
        """Add `text` to the run's warnings, for example if the method needs other conditions."""
        self._setting.warnings.add(f"{self.config.algorithm.as_setting}: {text}")

    def _trains(self) -> bool:
        """Return whether the running hook is `client_update`."""
        return False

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
        if (samples := self._setting.public) is None:
            raise ValueError(
                "the run has no public data; set data.public to a number of samples or a dataset"
            )
        rng = np.random.default_rng(np.random.randint(2**32)) if shuffle else None
        size = self.config.local.batch_size if batch_size is None else batch_size
        return Loader(samples.subset(indices), size, rng, drawn=self._activity.count_batch)


def _layers_in_eval_mode(model: nn.Module) -> list[nn.Module]:
    """Return the BatchNorm and dropout layers that were switched to evaluation mode one by one."""
    layers = (child for parent in model.modules() if parent.training for child in parent.children())
    kinds = "BatchNorm", "Dropout"
    return [
        layer for layer in layers if not layer.training and type(layer).__name__.startswith(kinds)
    ]


class _Call(nn.Module):
    """Lets `functional_call` pass a batch to a model in the way that the run does."""

    def __init__(self, model: nn.Module, call: Callable[[nn.Module, Any], Any]) -> None:
        super().__init__()
        self.model = model
        self.call = call

    def forward(self, x: Any) -> Any:
        return self.call(self.model, x)


class _Round(NamedTuple):
    """Stands in for the `clients` of `learning_rates`, which reads only these two attributes."""

    run: RunSettings
    step: Step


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

    # The engine sets these: the default aggregation, and in gossip a factory of the node's client.
    _aggregate: Callable[[Sequence[Update]], None] | None = None
    _node: Callable[[], Client] | None = None

    @cached_property
    def client(self) -> Client:
        """In gossip, the node's own client, with its data and the `state` of `client_update`.

        Changes to that state are kept. The client's `model` is a copy of the server's.
        """
        self._setting.require(features.OWN_CLIENT)
        if self._node is None:
            raise ValueError("server.client does not exist before round 1; use it in another hook")
        client = self._node()
        vars(client).update(_activity=self._activity, _moments=self._moments)
        return client

    def num_samples(self, client_id: int) -> int:
        """Return the size of the training set of the client `client_id`; 1 under privacy."""
        samples = int(self._setting.context.client_stats["samples"][client_id])
        return 1 if self.config.privacy else samples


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
    _delivered: Mapping[str, Any] = MappingProxyType({})
    """The tensors that the engine put into `message["model"]`."""

    def __init__(
        self,
        setting: Setting,
        step: Step,
        id: int,
        hook: str,
        state: np.ndarray,
        weights: Callable[[], Mapping[str, Tensor]],
    ) -> None:
        super().__init__(setting, step, state, weights)
        sizes = setting.context.client_stats["samples"]
        is_unseen = id >= len(sizes)  # Clients that are only evaluated come after the others.
        size = len(setting.context._rows_of(id)) if is_unseen else int(sizes[id])
        vars(self).update(id=id, num_samples=size, _hook=hook)
        if self._has_one_batch:
            vars(self)["config"] = setting.conditions.batch_config

    @property
    def neighbours(self) -> list[int]:
        """The sorted IDs of the other nodes with samples that this one can send to in this round.

        The list is empty with a central server and during evaluation.
        """
        if self.config.regime.server or not self._step.train:
            return []
        ids = self._step._position.neighbours(self._step.mixing, self.id)
        if not self.config.privacy:  # Under privacy, clients without samples send updates too.
            ids = ids[self._setting.context.client_stats["samples"][ids] > 0]
        return [*ids.tolist()]

    @property
    def _has_one_batch(self) -> bool:
        """Whether this call trains on a single mini-batch, under `regime.mix_after=batch`."""
        return self._hook == "client_update" and self._step._position.batch > 0

    @cached_property
    def _own_view(self) -> Clients:
        """A group that consists of this client, so that `rows[0]` lists its samples."""
        view = self._setting.context.view
        clients: Clients = view(np.array([self.id]), Payload(), self._step, uses_data=True)
        return clients

    def _view(self) -> Clients:
        return self._own_view

    @cached_property
    def _data(self) -> tuple[Any, Tensor, np.ndarray]:
        """The worker's preprocessed inputs and labels, and this client's rows in them."""
        if cached := self._setting.context._cached_samples(self.id):
            return cached
        stored = self._own_view.data.stored
        return stored.inputs, stored.labels, stored.rows[0]

    def _trains(self) -> bool:
        return self._hook == "client_update"

    def _model_from(self, message: Any) -> nn.Module:
        """Return `model`, with the tensors that a subclass has replaced in `message["model"]`."""
        given = message.get("model", {}) if isinstance(message, Mapping) else {}
        replaced = {
            key: tensor for key, tensor in given.items() if tensor is not self._delivered.get(key)
        }
        if replaced:
            models = self._setting.models
            received = self._weights()
            replaced = models.checked(replaced, 'message["model"]', received)
            # Only the tensors that differ from the received ones and are not frozen are loaded.
            same = {
                key
                for key, tensor in replaced.items()
                if key in received and received[key].equal(tensor.to(received[key]))
            }
            skipped = same | models.frozen.keys()
            changed = {key: replaced[key] for key in replaced.keys() - skipped}
            self.model.load_state_dict(changed, strict=False)
        return self.model

    @cached_property
    def label_counts(self) -> Tensor:
        """The number of the client's training samples in each class, on the device."""
        data = self._own_view.dataset
        labels = data.train.labels[self._own_view.rows[0]]
        has_class_labels = data.train.targets is None and self._own_view.data.labels.ndim == 1
        if has_class_labels:
            # These are the labels that training sees, which an attack may have flipped.
            labels = self._own_view.data.labels[self._own_view.data.rows[0].tolist()].cpu().numpy()
        return torch.from_numpy(np.bincount(labels, minlength=data.num_classes)).to(self.device)

    @cached_property
    def dataset(self) -> Samples:
        """The client's preprocessed, augmented samples as a `torch.utils.data.Dataset`."""
        return self._samples(augment=True)

    @cached_property
    def _load(self) -> Load:
        """The function that loads augmented batches, which all loaders of this call share."""
        return self._new_load(augment=True)

    def _new_load(self, augment: bool) -> Load:
        """Return a function from positions among the client's stored samples to their batch."""
        setting = self._setting
        local = setting.run.local
        device = self.device
        activity = self._activity  # A reference to the client would keep its tensors alive.
        inputs, labels, rows = self._data
        load_augmented = None
        if augment and (local.random_crop or local.random_flip):
            stored = self._own_view.data.stored
            # `plan_batches` returns a schedule of batches and a function that loads and augments
            # them. Only the function is needed, so the mask of the training clients is all False.
            _, load_augmented = plan_batches(
                stored, np.zeros(1, bool), local, iter([self._rng]), self._own_view
            )

        def batch(positions: np.ndarray) -> tuple[Any, Tensor]:
            chosen = rows[positions]
            if load_augmented:
                x, y = load_augmented(chosen, [len(chosen)])
                activity.effort.applied.update(("local.random_crop", "local.random_flip"))
            else:
                x = load_rows(inputs, chosen)
                y = load_rows(labels, chosen)
            return setting.models.factory.inputs(x), as_targets(y.to(device))

        return batch

    def _samples(self, augment: bool) -> Samples:
        """Return the client's samples as a dataset that loads them on demand."""
        setting = self._setting
        local = setting.run.local
        inputs, _, rows = self._data
        load = self._load if augment else self._new_load(augment=False)
        is_augmented = augment and (local.random_crop or local.random_flip)
        dataset_rows = setting.context._rows_of(self.id)
        # `arrange` gives the order in which the dataset lists the stored samples.
        arrange = partial(sample_order, self.config, setting.train, dataset_rows, self.id)
        # Preprocessing that is neither random nor lazy is the same for any number of samples, so a
        # loader may start by loading `at_once` samples, as many as fit into FIRST_BLOCK_BYTES.
        is_plain = isinstance(inputs, Tensor) and not is_augmented and len(inputs) > 0
        at_once = FIRST_BLOCK_BYTES * len(inputs) // max(1, inputs.nbytes) if is_plain else 0
        return Samples(len(rows), load, arrange, self._activity.count, at_once)

    @cached_property
    def _rng(self) -> np.random.Generator:
        """The generator that shuffles and augments batches; each hook has its own stream."""
        round = self._step.seed_round
        run = self.config
        if self._step.train and not self._trains():  # Another hook, such as a node's `aggregate`
            return seeds.component_stream(run.seed, f"<{self._hook} batches>", round, self.id)
        return seeds.stream(run.seed, "batches" if self._trains() else "evaluation", round, self.id)

    def loader(
        self,
        batch_size: int | None = None,
        shuffle: bool = True,
        drop_last: bool = False,
        augment: bool = True,
        indices: Sequence[int] | Tensor | np.ndarray | None = None,
    ) -> Loader:
        """Return a loader that yields one epoch of preprocessed `(x, y)` batches on the device.

        In `client_update` under `regime.mix_after=batch`, it yields only the current mini-batch,
        unless `batch_size`, `shuffle` or `indices` is given.

        Args:
            batch_size: by default `local.batch_size`.
            shuffle: whether each epoch has a new order.
            drop_last: whether to leave out a smaller last batch.
            augment: whether to apply `local.random_crop` and `local.random_flip`.
            indices: the positions of the samples to load, from 0, or a boolean mask; by default
                all. Both refer to the order of `dataset` and of `shuffle=False`.
        """
        size = self.config.local.batch_size if batch_size is None else batch_size
        drawn = self._activity.count_batch
        if self._has_one_batch and shuffle and batch_size is None and indices is None:
            rows = self._current_rows()
            load = self._load if augment else self._new_load(augment=False)
            batch = Samples(len(rows), lambda chosen: load(rows[chosen]))
            return Loader(batch, size, None, drop_last, drawn)
        samples = self.dataset if augment else self._samples(augment=False)
        samples = samples.subset(indices)
        rng = self._rng if shuffle else None
        return Loader(samples, size, rng, drop_last, drawn)

    def _current_rows(self) -> np.ndarray:
        """Return the positions of the mini-batch after which the clients mix next."""
        orders = self._setting.context._batch_orders
        vars(self)["_has_drawn_batch"] = True  # A hook that ignores it may get a warning.
        return current_batch(self.config, self._step, self.id, self.num_samples, orders)

    def _repeat_current_batch(self, count: int) -> Iterator[tuple[Any, Tensor]]:
        """Yield the current mini-batch `count` times, or never if it is empty."""
        rows = self._current_rows()
        for _ in range(count if len(rows) else 0):
            self._activity.count_batch(len(rows))
            yield self._load(rows)

    def _left_out(
        self, loss: Tensor, model: nn.Module, trained: list[Tensor]
    ) -> list[tuple[Tensor, int]]:
        """Return the parameters of `loss` that belong neither to a model nor to `trained`.

        The user may have forgotten to train them. Each comes with its version counter, from which
        a later check sees whether the hook has updated it in place.
        """
        own = list(vars(self).get("model", model).parameters())
        known = {id(parameter) for parameter in (*trained, *own, *model.parameters())}
        leaves = (leaf for leaf in leaves_of([loss]) if isinstance(leaf, nn.Parameter))
        others = [leaf for leaf in leaves if id(leaf) not in known]
        # Parameters with the model's shapes belong to a copy of it, which serves as a teacher.
        shapes = [parameter.shape for parameter in own if parameter.requires_grad]
        if shapes and any(parameter.shape == shapes[0] for parameter in others):
            others = [parameter for parameter in others if parameter.shape not in shapes]
        return [(parameter, parameter._version) for parameter in others]

    def _shortcut(
        self, model: nn.Module, trained: list[Tensor], epochs: int | None
    ) -> tuple[nn.Module, Loader] | None:
        """Return a model's last layers and a loader of their cached inputs, or else None.

        If the first layers are not trained, their outputs are the same in every epoch, and are
        computed once. This needs several whole epochs without random augmentation.
        """
        run = self._setting.run
        local = self.config.local
        is_repeated = (local.epochs if epochs is None else epochs) > 1 and self.num_samples
        is_limited = local.steps or self._step.step_limits or self._step._position.batch
        is_random = run.local.random_crop or run.local.random_flip
        if not run.fast_paths or not is_repeated or is_limited or is_random:
            return None
        if run.devices:  # Simulated time counts the operations of the method as it is written.
            return None
        split = split_off_fixed_layers(model, trained, self.dataset, local.batch_size)
        if split is None:
            return None
        last_layers, features = split
        drawn = self._activity.count_batch
        return last_layers, Loader(features, local.batch_size, self._rng, drawn=drawn)

    def _batches(self, loader: Iterable[Any] | None, epochs: int | None) -> Iterator[Any]:
        """Return the batches of all epochs of `train`, up to the run's limits on its steps."""
        local = self.config.local
        limits = [local.steps]  # A limit of 0 means that there is none.
        if self._step.step_limits:  # A late client may stop early.
            limits.extend(self._step.step_limits.at([self.id]))
        max_steps = min((int(limit) for limit in limits if int(limit)), default=None)

        # If clients mix after every mini-batch, an epoch is by default one step on that mini-batch.
        # This also holds for a node that trains in `aggregate`.
        if self._step._position.batch:
            epochs = 1 if epochs is None else epochs
            if loader is None:
                count = epochs if max_steps is None else min(epochs, max_steps)
                return self._repeat_current_batch(count)
        if loader is None:
            loader = self.loader()
        elif isinstance(loader, Iterator):  # It would end after one epoch.
            loader = list(loader)
        batches = chain(*repeat(loader, local.epochs if epochs is None else epochs))
        return islice(batches, max_steps)

    def train(
        self,
        model: nn.Module,
        loss: Callable[[nn.Module, Any, Tensor], Tensor] | None = None,
        parameters: Iterable[Any] | None = None,
        epochs: int | None = None,
        loader: Iterable[tuple[Any, Any]] | None = None,
    ) -> TrainResult:
        """Train a model on the client's data with the run's optimizer.

        Args:
            model: the module, which is put in training mode.
            loss: a function `loss(model, x, y)` that returns a scalar; by default the task's loss.
            parameters: the tensors or parameter groups to update; by default those of `model`.
            epochs: by default `local.epochs`. `local.steps` limits the number of steps.
            loader: the `(x, y)` batches of one epoch; by default `client.loader()`.

        Returns:
            The mean mini-batch `loss` and the number of `steps`.
        """
        activity = self._activity
        optimizer = self._optimizer(parameters, model, internal=True)
        trained = [tensor for group in optimizer.param_groups for tensor in group["params"]]
        uses_defaults = loss is None and loader is None
        layers = model
        if uses_defaults and (shortcut := self._shortcut(model, trained, epochs)):
            layers, loader = shortcut
        # `is_watched` enables the checks for a user's mistakes, for one client per round.
        eval_mode_layers = _layers_in_eval_mode(model) if activity.is_watched else []
        set_mode(model, training=True)

        steps_before = activity.steps
        # The meter observes how many samples each backward pass has. With the task's loss and the
        # client's loader, that is the batch size, which `_take_steps` counts more cheaply.
        previous_meter = backward.use_meter(None if uses_defaults else activity.meter)
        try:
            batches = self._batches(loader, epochs)
            losses = self._take_steps(
                layers, loss, optimizer, trained, batches, counts_passes=uses_defaults
            )
        finally:
            backward.use_meter(previous_meter)
            activity.meter.unclaimed = 0  # A later backward pass must not count the last batch.

        # Record the steps, trained weights and loss for the run's results and warnings.
        activity.steps = steps_before + len(losses)
        activity.train_steps += len(losses)
        if any(layer.training for layer in eval_mode_layers):
            self._setting.warnings.add(_BACK_IN_TRAINING_MODE)
        if not losses:
            return TrainResult(float("nan"), 0)
        activity.record_step(self._setting.conditions.active, optimizer)
        activity.meter.count_weights(sum([tensor.numel() for tensor in trained]))
        # The largest count is kept. Training only some parameters counts as the whole model, like a
        # hand-written loop that computes all gradients but applies some.
        if parameters is not None:
            trainable = trainable_parameters(model).values()
            activity.meter.count_weights(sum(parameter.numel() for parameter in trainable))
        mean = activity.number(torch.stack(losses).mean() if len(losses) > 1 else losses[0])
        activity.losses.append(mean)
        if isinstance(mean, Tensor):  # The loss stays on the GPU until the hook reads it.
            return _PendingResult(mean, len(losses))  # type: ignore[arg-type]
        return TrainResult(mean, len(losses))

    def _take_steps(
        self,
        model: nn.Module,
        loss: Callable[[nn.Module, Any, Tensor], Tensor] | None,
        optimizer: torch.optim.Optimizer,
        trained: list[Tensor],
        batches: Iterator[Any],
        counts_passes: bool,
    ) -> list[Tensor]:
        """Take one step per batch, and return the losses.

        If `counts_passes`, each backward pass is recorded with the size of its batch.
        """
        factory = self._setting.models.factory
        activity = self._activity
        losses: list[Tensor] = []

        def gradients() -> Tensor:
            """Compute the gradients for `x` and `y`, the current batch of the loop below."""
            optimizer.zero_grad()
            value = loss(model, x, y) if loss else factory.loss(factory.call(model, x), y)
            if not isinstance(value, Tensor) or value.numel() != 1:
                raise TypeError("the loss function must return a scalar tensor; use .mean()")
            if loss and not losses and activity.is_watched:  # Check a custom loss's first batch.
                activity.left_out += self._left_out(value, model, trained)
            value.backward(inputs=trained)
            if counts_passes:
                activity.meter.count_samples(y.shape[0])
            return value.detach()

        closure = (gradients,) if self._setting.perturbs else ()  # SAM needs a second pass.
        with torch.enable_grad():
            for x, y in batches:  # noqa: B007
                losses.append(gradients())
                optimizer.step(*closure)
        optimizer.zero_grad()
        return losses
