"""The base class of a run's components, such as the aggregation rule, and their argument types.

A run's configuration has one field, called a slot, for each kind of component. Examples are `merge`
(the aggregation rule) and `regime` (the communication protocol).

A component's fields are its settings, and its methods (hooks) implement its algorithm. A hook takes
a group of clients and returns a `Payload`, a dict of tensors with one row per client. State that
must last between rounds belongs in these tensors, never in `self`. docs/reference/components.md
has examples.

This module first defines what hooks receive (`RunSettings`, `Clients` and `Near`), and then the
base class `Part`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Protocol, Self

import numpy as np
from pydantic import AfterValidator, BaseModel, ConfigDict, Field

from fedscale.core.credentials import public_value, without_credentials
from fedscale.core.introspection.signatures import own_annotations
from fedscale.core.keys import spell_setting
from fedscale.core.payload import ClientStats, Payload
from fedscale.core.steps.step import Step

if TYPE_CHECKING:  # These names only appear in annotations, so that editors can follow calls.
    import torch

    from fedscale.core import component_types as types


def _unsigned(value: float) -> float:
    return value + 0.0  # Turn -0.0 into 0.0, so that both give the same run ID.


# These are the types of numeric settings, whose ranges pydantic checks. A `Probability` lies in
# [0, 1), so it may be 0 but not 1. A `Fraction` lies in (0, 1], so it may be 1 but not 0.
Count = Annotated[int, Field(ge=1, le=10**9)]
Positive = Annotated[float, Field(gt=0, le=1e30, allow_inf_nan=False)]
NotNegative = Annotated[float, Field(ge=0, le=1e30, allow_inf_nan=False), AfterValidator(_unsigned)]
Probability = Annotated[float, Field(ge=0, lt=1, allow_inf_nan=False), AfterValidator(_unsigned)]
Fraction = Annotated[float, Field(gt=0, le=1, allow_inf_nan=False)]


@dataclass(frozen=True)
class Origin:
    """The file or module that a user-defined component class was loaded from."""

    name: str
    installed: bool = False
    """Whether the class belongs to an installed package, whose code is not hashed into run IDs."""


class ConfigError(ValueError):
    """An invalid setting or input. The one-line message names the cause and the remedy.

    Examples:
        >>> import fedscale as fs
        >>> try:
        ...     fs.preset("fedavg", **{"local.lr": -1})
        ... except fs.ConfigError as error:
        ...     print(error)
        local.lr=-1: ...
    """

    def __init__(self, *args: object) -> None:
        super().__init__(*map(without_credentials, args))


class RunSettings(Protocol):
    """The run configuration as components see it: top-level settings and all components.

    An unused component is None; for example, a run with a server has no graph.
    """

    seed: int
    rounds: int
    eval_every: int
    precision: Any
    diagnostics: bool
    compile: bool
    fast_paths: bool
    # The following fields are the slots. Their real classes, such as `Data`, import this module and
    # cannot be imported here. The module `types` therefore has stand-ins that list their members,
    # with which a type checker can check an expression such as `run.data.clients`. Adding `| Any`
    # makes the type checker also accept the real classes, which the actual configuration holds.
    data: types.Data | Any
    task: types.Task | Any
    backbone: types.Backbone | Any
    prompts: types.Prompts | Any
    lora: types.LoRA | Any | None
    algorithm: types.Component | Any | None
    local: types.Local | Any
    optimizer: types.Optimizer | Any
    scheduler: types.Component | Any | None
    augment: types.Component | Any | None
    batch_transform: types.Component | Any | None
    loss: types.Component | Any | None
    merge: types.Merge | Any
    graph: types.Graph | Any
    regime: types.Regime | Any
    server: types.ServerOptimizer | Any | None
    head: types.Head | Any
    metric: types.Component | Any
    devices: types.Devices | Any | None
    transform: types.Component | Any | None
    privacy: types.Privacy | Any | None
    attack: types.Attack | Any | None
    compression: types.Compression | Any | None

    @property
    def parts(self) -> tuple[Part, ...]:
        """All components that the run uses."""
        ...

    @property
    def trains(self) -> bool:
        """Whether the run includes local training."""
        # It is False for training-free methods such as AFL, whose slot `local` is None.
        ...

    @property
    def _depends_on_length(self) -> bool:
        """Whether a round's result can depend on the total number of rounds.

        This is the case if the server takes a final step, or if an algorithm reads that number.
        """
        ...

    def model_copy(self, *, update: Mapping[str, Any] | None = None) -> Any:
        """Return a copy with some fields replaced, without validation."""
        ...

    def rng(self, part: Part, round: int = 0, client: int = 0) -> np.random.Generator:
        """Return a random generator determined by the seed, component class, round and client."""
        ...

    def stream(self, purpose: str, round: int = 0, client: int = 0) -> np.random.Generator:
        """Return a random generator determined by the run's seed, `purpose`, round and client.

        `purpose` names what the numbers are used for and must be one of `seeds.PURPOSES`.
        """
        ...

    def code(self, slot: str) -> str:
        """Return the hash of a user-defined component's code, or "" for a built-in component.

        `slot` is the kind of component, such as "merge" for the aggregation rule.
        """
        ...


class Clients(Protocol):
    """The models and data of a group of clients, which a component's methods receive as `clients`.

    The group has C of the run's M clients. A method may be called for several groups per round, and
    with a server only for sampled clients. A client's result must therefore not depend on its
    position or on the other clients in its group.

    Attributes:
        run: the run configuration.
        step: describes the communication round; round 0 in `initial`, `collect_client_stats` and
            `eval_parameters`.
        ids: the C client IDs, sorted but not necessarily consecutive.
        payload: the clients' parameters and other state, (C, …).
        client_stats: all clients' counts of `samples` (M,) and `labels` (M, classes).
        model: the object that computes gradients, features and scores of many clients at once. Its
            `width` is the number of features per sample.
        data: the preprocessed training samples: `inputs`, `labels` and each client's `rows`.
            `inputs` holds normalized images, token IDs, or the outputs of a frozen backbone.
        dataset, rows: the raw dataset, and each client's indices into its training split.
        partition, max_samples: those indices for all M clients, and the size of the largest client.
    """

    run: RunSettings
    step: Step
    ids: Sequence[int]
    payload: Payload
    client_stats: ClientStats
    model: types.Learner | Any
    # The samples are available in two forms, each with its own indices. `data` is ready for the
    # model: the inputs of client `ids[i]` are `data.inputs[data.rows[i]]`.
    data: Any
    # `dataset` is the form before preprocessing. The same client has the samples with the indices
    # `rows[i]` in `dataset.train`, and `partition` lists such indices for every client of the run.
    dataset: Any
    rows: Sequence[np.ndarray]
    partition: Any
    max_samples: int
    _warnings: set[str]

    @property
    def _unrestricted(self) -> Clients:
        """The same group of clients, with access to the whole training set.

        A run with differential privacy hides that data from custom hooks, but built-in code still
        needs it, for example to load batches.
        """
        ...

    @property
    def _privacy_seed(self) -> int:
        """The seed of privacy noise and of DP-SGD's batches."""
        ...

    def _noise_rng(self, privacy: Part, client: int = 0) -> np.random.Generator:
        """Return the generator of a client's or the server's privacy noise in this round."""
        ...

    @property
    def _is_custom(self) -> bool:
        """Whether the running hook belongs to a user's component."""
        ...

    @property
    def trained(self) -> Payload:
        """The clients' trainable parameters."""
        ...

    @property
    def active(self) -> np.ndarray:
        """A boolean mask, one element per client, of the clients that participate in this round."""
        ...

    @property
    def participation_weight(self) -> torch.Tensor:
        """One factor per client that corrects an average for partial participation, as in SCAFFOLD.

        Multiplying each update by its factor turns the mean over k sampled clients into a mean over
        all M clients. The factor is 1 / (the client's column sum in the mixing matrix): k/M with
        uniform server averaging, 1 in gossip, and 0 if the update is not used.
        """
        # Entry (i, j) of the mixing matrix is the weight that client i gives to client j's model.
        # Suppose that a server averages k = 10 of M = 100 clients. All 100 clients adopt that
        # average, so each gives a sampled client the weight 1/10. That client's column sums to 10,
        # and its factor is 0.1. The server's mean of the scaled updates is then
        # (1/10) Σ 0.1 · update = (1/100) Σ update.
        ...

    def fit(
        self,
        start: Payload | None = None,
        correct: Callable[..., Mapping[str, torch.Tensor]] | None = None,
        fixed: Mapping[str, torch.Tensor] | None = None,
        loss: Callable[..., torch.Tensor] | None = None,
        models: Mapping[str, Payload] | None = None,
        **aligned: Payload | torch.Tensor,
    ) -> Any:
        """Train each client on its local data. All calls in a round use the same mini-batches.

        Args:
            start: the parameters to train, with their initial values; all others are frozen. None
                trains the clients' current parameters, except those in `fixed`.
            correct: maps (gradients, params, **aligned) to the gradients for the optimizer.
            fixed: frozen values to use instead of the clients' current ones.
            loss: maps (outputs, labels, **models) to per-sample losses (n,), for one client's
                mini-batch. Each model's outputs have `logits` (n, K) and `features` (n, d).
            models: frozen models whose outputs `loss` receives by name. Missing entries default to
                the clients' current ones.
            aligned: per-client tensors, or dicts of them, that `correct` receives by name, for the
                clients that are still training.

        Returns:
            Each client's trained `params`, number of `steps`, mean `loss` and mean gradient
            (`mean_gradient`).

        Raises:
            ValueError: there is nothing to train, or the caller is not the `train` hook.
        """
        # The arguments form three independent pairs:
        #
        # - `start` and `fixed` choose the trained and the frozen parameters. `fit()` trains all.
        # - `correct` changes the gradients, and `aligned` holds its extra arguments. SCAFFOLD calls
        #   `fit(correct=f, c_u=c_u, c=c)`, where `f(grads, params, c_u, c)` is `grads - c_u + c`.
        #   Clients with fewer steps finish earlier, so `grads` has fewer rows in later steps. The
        #   extra arguments are cut to the same rows, which keeps them aligned with `grads`.
        # - `loss` replaces the loss, and `models` provides its extra arguments. For distillation,
        #   `fit(loss=f, models={"teacher": parameters})` calls `f(outputs, labels, teacher)`, where
        #   `teacher` has the outputs of the model with these parameters.
        ...

    def features(self, place: int) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        """Yield the current model's features and the labels of one client's samples, in batches.

        `place` is the client's position in `ids`. Features have the shape (samples, width).
        """
        ...

    def losses(self, payload: Payload | None = None) -> torch.Tensor:
        """Return each client's mean loss on its training data, or 0 if it has no data.

        Args:
            payload: parameters to evaluate instead of the current ones, with one row per client.
        """
        ...

    def rng(self, client: int) -> np.random.Generator:
        """Return a new random generator determined by the seed, component, round and client."""
        ...

    def log(self, column: str, values: torch.Tensor | np.ndarray) -> None:
        """Log a custom metric in the result column `column`; `values` has one entry per client.

        The column stores the mean over clients, ignoring NaN. During the `train` hook, clients that
        do not participate are ignored as well.
        """
        ...


# `Near` is short for neighbourhood. It extends `Clients` by the messages that the group received.
class Near(Clients, Protocol):
    """The `neighbourhood` of aggregation hooks: C receiving clients and the models of S senders.

    For a custom component, the senders are all of the run's clients, so row i of `received` belongs
    to client i. A component that declares `cohort_aware = True` gets only the senders that these
    receivers need, which saves memory (see docs/reference/scaling.md).

    Attributes:
        before: (C, …), the clients' parameters and state before training.
        received: (S, …), the tensors that were sent. Ignore the rows whose weight is zero.
        weights: (C, S), the float64 weight that each client gives to each sender.
        senders: (S,), the sorted client IDs of the senders.
    """

    before: Payload
    received: Payload
    weights: torch.Tensor
    senders: torch.Tensor

    @property
    def loss(self) -> torch.Tensor:
        """Each sending client's mean training loss in this round, or 0 if it did not train.

        Reading it adds four bytes to the recorded size of every message.

        Raises:
            ValueError: this round's models were sent before training, so there are no losses.
        """
        ...

    def sender_indices(self, place: int) -> torch.Tensor:
        """Return which of the received models the client `ids[place]` aggregates.

        The result holds the row indices in `received` of the senders with a non-zero weight. The
        client's own model comes first, except with a server, where all clients get the same order.
        """
        ...

    def mean(self, values: Payload | None = None, by: torch.Tensor | None = None) -> Payload:
        """Return, for each receiving client, the weighted average of the received parameters.

        Args:
            values: other tensors to average instead, with one row per sender.
            by: non-negative factors, (senders,) or (receivers, senders), that multiply the weights
                before they are renormalized. If all of a client's factors are 0, they are ignored.

        Raises:
            ValueError: a resulting weight is negative or not finite.
        """
        # For example, the weights [0.5, 0.5] and `by` = [1, 3] give the weights [0.25, 0.75].
        ...

    def each(self, merge: Callable[[torch.Tensor], torch.Tensor]) -> Payload:
        """Aggregate each parameter tensor separately over each client's neighbourhood.

        A client without neighbours keeps its parameters.

        Args:
            merge: combines the senders' tensors, stacked along the first axis, into one tensor.
        """
        # For example, `each(lambda values: values.quantile(0.5, 0))` is the coordinate-wise median.
        ...

    def choose(self, pick: Callable[[torch.Tensor], int | torch.Tensor]) -> Payload:
        """Select for each client one of the models that it received, as Krum does.

        Args:
            pick: takes the flattened models, one per row, and returns the index of the chosen row.
        """
        # For example, `choose(lambda models: models.norm(dim=1).argmin())` selects the model with
        # the smallest norm.
        ...


class Part(BaseModel):
    """The base class of a run's components, such as the optimizer or the aggregation rule.

    A component's fields are its settings. Instances are immutable and reject unknown settings.
    """

    model_config = ConfigDict(frozen=True, extra="forbid", validate_default=True)
    # Unlike a private attribute, this one is not compared, pickled or listed by `vars`.
    __slots__ = ("_from_preset",)

    # The next three attributes say how a user selects the class. In `merge.name=ot`, "merge" is the
    # slot, "name" is the selector, and "ot" is the key.
    slot: ClassVar[str] = ""
    """The configuration field that holds this kind of component, such as "merge"."""
    selector: ClassVar[str] = "name"
    """The setting that selects the class, such as "name" in `merge.name`."""
    key: ClassVar[str] = ""
    """The name that selects a built-in class, such as "ot"; empty if it cannot be selected."""
    # An example of a derived setting is `sha256`, the hash of the file that another setting names.
    derived: ClassVar[tuple[str, ...]] = ()
    """The settings that are computed from other settings."""
    origin: ClassVar[Origin | None] = None
    """Where a custom class was loaded from; None for built-in classes."""
    columns: ClassVar[tuple[str, ...]] = ()
    """The result columns that the component adds through `clients.log` or a metric's `measure`."""
    # Some slots also accept plain objects. For `backbone`, `others` is "a torch.nn.Module or a
    # function that returns one". The error message for an unsuitable value includes that text.
    others: ClassVar[str] = ""
    """A description, for error messages, of what the slot accepts besides a subclass."""
    # A capability is a tag that a component lists in its property `offers`. For example, a rule
    # that needs "server" can only be combined with a protocol that offers "server".
    needs: ClassVar[Set[str]] = frozenset()
    """The capabilities that other components must provide, such as `{"server"}`."""
    batched: ClassVar[bool] = True
    """Whether hooks accept several clients at once; calling them per client is slower."""
    personalized: ClassVar[bool] = False
    """Declares that each client has its own model, so that sweeps rank by the local test score.

    A custom `eval_parameters` or `not_sent` hook implies it, unless the class sets it to False.
    """
    # The engine has two ways of calling hooks. It normally saves memory by passing one group of
    # clients, called a chunk, at a time. In the other way, called the dense layout, all clients are
    # stored and processed together in every round. The engine falls back to the dense layout if it
    # detects that a custom hook expects all clients, for example because the hook indexes
    # `received` with a client ID. The following flag is a class's promise not to expect that.
    cohort_aware: ClassVar[bool] = False
    """Declares that the hooks work on any chunk, which turns off the fallback to the dense layout.

    `merge` and `receive` must then index `neighbourhood.received` and `neighbourhood.weights` by
    position in `neighbourhood.senders`, and with a server compute one result for all clients.
    """
    _function_settings: ClassVar[tuple[str, ...]] = ()
    """The settings that may hold a function until the run replaces it by its name."""
    _supports_gpu: ClassVar[bool] = False
    """Whether the built-in code that transforms or aggregates updates accepts tensors on a GPU."""

    @property
    def _preset_settings(self) -> frozenset[str]:
        """The names of the settings that a preset has filled in, and that no user has stated."""
        return getattr(self, "_from_preset", frozenset())

    def _set_preset_settings(self, names: Iterable[str]) -> None:
        object.__setattr__(self, "_from_preset", frozenset(names))

    def model_copy(self, *, update: Mapping[str, Any] | None = None, deep: bool = False) -> Self:
        """Return a copy with the settings in `update` replaced, without validation."""
        copied = super().model_copy(update=update, deep=deep)
        copied._set_preset_settings(self._preset_settings.difference(update or ()))
        return copied

    @property
    def display_name(self) -> str:
        """The component's name in results and error messages."""
        if self.origin:
            return self.origin.name
        return self.key or type(self).__name__

    @property
    def as_setting(self) -> str:
        """The setting that selects this component, such as `merge.name=ot`."""
        return spell_setting(f"{self.slot}.{self.selector}", self.display_name)

    @property
    def offers(self) -> Set[str]:
        """The capability tags, such as "server", that this component provides; none by default.

        Components list the capabilities that they require in `needs`. A configuration is rejected
        if none of its components provides a required capability.
        """
        return frozenset()

    @property
    def correction(self) -> str:
        """A label for a bug fix that changed this built-in component's results, or "".

        The label is part of the run ID, so that results from before the fix are not reused.
        """
        label: str = vars(self).get("_correction", "")
        return label

    def _with_correction(self, label: str) -> Self:
        """Return this component with a `correction` that depends on the rest of the run."""
        if label == vars(self).get("_correction", ""):
            return self
        labelled = self.model_copy()
        # A private attribute of pydantic would enter the hashes of all custom components.
        vars(labelled)["_correction"] = label
        return labelled

    @classmethod
    def class_for(cls, found: Any) -> type[Part] | None:
        """Create a component class from another kind of value, such as a model factory function.

        Return None if the value is not supported, as this default implementation always does.

        Args:
            found: the user's object, or a name such as "timm:resnet18" that is not built in.
        """
        # For example, `Backbone` overrides this method to wrap a `torch.nn.Module` in a new class.
        return None

    @classmethod
    def settings_for(cls, value: Any) -> Mapping[str, Any]:
        """Return the settings that select the plain object `value`, as in `backbone=module`.

        Raises:
            ValueError: this kind of component cannot be created from the object.
        """
        if component_class := cls.class_for(value):
            # A setting such as `backbone.name` accepts a class as well as a class's name.
            return {"name": component_class}
        type_name = value.__name__ if isinstance(value, type) else type(value).__name__
        raise ValueError(
            f"{cls.slot}={type_name}: this value cannot be used as a component; pass an instance "
            f"of a subclass of fs.{cls.__name__}"
        )

    @classmethod
    def _as_scalars(cls, settings: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return overrides in which a tuple, such as `betas`, is split into its items' settings."""
        return settings

    @classmethod
    def inherit(cls, old: Part, found: dict[str, Any], new: Mapping[str, Any]) -> dict[str, Any]:
        """Choose the settings to keep when an override replaces a component with this class.

        For example, `local.lr` is kept after `local.name=fedprox`. By default, all of `found` is
        kept.

        Args:
            old: the replaced component.
            found: the replaced component's values of the settings that both classes have.
            new: the settings that the user gave explicitly.
        """
        # If the user sets `local.name=fedprox` on a run with `local.lr=0.1`, `old` is the previous
        # local update rule and `found` is {"lr": 0.1}. The new rule starts with the result.
        return found

    def check(self, run: RunSettings) -> None:
        """Raise a one-line ValueError if the component is incompatible with the configuration."""

    def _warnings(self, run: RunSettings, dataset: Any) -> list[str]:
        """Return warnings to store with the run; raise a ValueError if `dataset` is unsuitable."""
        return []

    def _final_warnings(
        self, run: RunSettings, client_rows: Sequence[Mapping[str, Any]]
    ) -> list[str]:
        """Return warnings that follow from the last evaluation's rows of the table `clients`."""
        return []

    def unused_slots(self, run: dict[str, Any]) -> tuple[str, ...]:
        """Return the kinds of component that a run does not need when it uses this component.

        For example, server-based training needs no "graph". `run` maps each kind to the chosen
        component. The default result is empty.
        """
        return ()

    def ignored_settings(self, run: RunSettings) -> dict[str, str]:
        """Return {setting name: reason} for this component's settings that `run` does not use.

        The default is an empty dict, meaning that every setting has an effect.
        """
        return {}

    def search_space(self, run: RunSettings) -> dict[str, object]:
        """Return this component's default hyperparameter ranges for `--tune`, by name (e.g. "lr").

        A value is a range such as "0.001..1:log", an `Axis`, or a list of choices. Extend
        `super().search_space(run)` to keep the inherited ranges, such as the learning rate's.
        """
        return {}

    def initial(self, clients: Clients) -> Payload:
        """Return extra per-client state tensors to create before round 1; none by default."""
        return Payload()

    def not_sent(self, step: Step) -> tuple[str, ...]:
        """Return name prefixes of the layers or tensors that clients keep local in this round.

        A layer name matches at any depth and includes the layer's buffers. A prefix that matches
        nothing is an error.
        """
        return ()

    def eval_parameters(self, clients: Clients) -> Payload:
        """Return parameters to evaluate instead of the current ones, such as a personal model."""
        return Payload()

    def message_bytes(self, name: str, values: torch.Tensor) -> np.ndarray | None:
        """Return the number of bytes that each client needs to send `values`, the tensor `name`.

        Override this method to account for compression. The default, None, counts the full size.
        """
        return None

    def check_labels(self, run: RunSettings, labels: np.ndarray) -> None:
        """Raise a ValueError if this component cannot work with the clients' label distributions.

        `labels` holds the sample counts, (clients, classes). The default accepts any distribution.
        """

    def finalize(self, everyone: Clients) -> Payload:
        """Build a final global model on the server from the uploads of `everyone`, as in DENSE.

        This method is called once, after the last round. It returns parameters with a leading axis
        of size 1, which every client adopts. The default returns no parameters.
        """
        return Payload()

    def __deepcopy__(self, memo: Any = None) -> Any:
        return self  # Components are immutable.

    def __repr_args__(self) -> Iterator[tuple[str | None, Any]]:
        # Ray Tune writes each run's `repr` to its logs.
        for name, value in super().__repr_args__():
            yield name, public_value(name or "", value)

    def __setattr__(self, name: str, value: Any) -> None:
        if name.startswith("_"):  # Private attributes are not settings, and may be assigned.
            return super().__setattr__(name, value)
        if name in type(self).model_fields:
            raise TypeError(
                f"{name}={value}: components are frozen, so their settings cannot be assigned; "
                "create a new one with this value instead"
            )
        # A payload entry whose name starts with "kept." is state that stays on its client.
        raise TypeError(
            f"self.{name} cannot be changed: components are frozen; to keep state between rounds, "
            f"include it as kept.{name} in the dict of tensors that initial() and later methods "
            "return"
        )


CORRECTION_PREFIX = "corrected: "
"""Precedes the label of a bug fix, `Part.correction`, in a stored configuration.

A run's ID is a hash of its configuration, and stored results are reused if the ID matches. The
configuration therefore has entries such as `merge.code` that change with a component's behaviour.
A custom component stores the hash of its code there. A built-in component whose results a bug fix
has changed stores this prefix and the label, so that the two cases can be told apart.
"""


def slot_base_class(kind: type[Part]) -> type[Part]:
    """Return the base class that defines a component's role in a run.

    For example, every aggregation rule has the base class `Merge`.
    """
    # That class is the one that sets `slot` in its own body.
    return next(base for base in kind.__mro__ if issubclass(base, Part) and "slot" in vars(base))


def declaring_class(kind: type[Part], setting: str) -> type | None:
    """Return the class in the MRO of `kind` that declares a setting, or None."""
    return next((base for base in kind.__mro__ if setting in own_annotations(base)), None)


def has_custom_hook(part: Part, method: str) -> bool:
    """Return whether the component's method named `method` is defined outside fedscale."""
    hook = getattr(type(part), method)
    return not getattr(hook, "__module__", "").startswith("fedscale.")


def overrides_hook(part: Part, method: str) -> bool:
    """Return whether a component overrides `method` of its base class, such as `Merge`."""
    return getattr(type(part), method) is not getattr(slot_base_class(type(part)), method)
