"""Part: the value of one slot of a run. Its fields are its settings, its methods its algorithm.

A part is given `me`, the clients of a worker all at once (`local.clients`), and returns payloads.
Its state lives in the payload, never in `self`. docs/components.md has a complete example of each kind.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Protocol

import numpy as np
from pydantic import AfterValidator, BaseModel, ConfigDict, Field

from fedscale.compat.members import legacy_members
from fedscale.payload import Facts, Payload
from fedscale.steps.step import Step

if TYPE_CHECKING:
    import torch

CORRECTED = "corrected: "
"""How the code of the package's own parts begins; that of a user's is a hash."""


def _unsigned(value: float) -> float:
    return value + 0.0  # -0.0 is 0.0, also in a run's name


Count = Annotated[int, Field(ge=1, le=10**9)]
Positive = Annotated[float, Field(gt=0, le=1e30, allow_inf_nan=False)]
NotNegative = Annotated[float, Field(ge=0, le=1e30, allow_inf_nan=False), AfterValidator(_unsigned)]
Probability = Annotated[float, Field(ge=0, lt=1, allow_inf_nan=False), AfterValidator(_unsigned)]
Fraction = Annotated[float, Field(gt=0, le=1, allow_inf_nan=False)]


@dataclass(frozen=True)
class Origin:
    """Where the class of a part from outside of the package is from."""

    name: str
    installed: bool = False
    """Whether it is an installed package's, whose code is in no run's name."""


class ConfigError(ValueError):
    """Bad input, in one line: which key, which value, what is allowed."""


class RunSettings(Protocol):
    """What a part may read of its run: the run's settings, and the parts of all slots.

    A slot is None where the other parts have no use for it: a run with a server has no graph.
    """

    seed: int
    rounds: int
    eval_every: int
    precision: Any
    diagnostics: bool
    data: Any
    task: Any
    backbone: Any
    prompts: Any
    local: Any
    optimizer: Any
    merge: Any
    graph: Any
    regime: Any
    server: Any
    head: Any
    metric: Any

    @property
    def trains(self) -> bool:
        """Whether clients have anything to train."""
        ...

    def model_copy(self, *, update: Mapping[str, Any] | None = None) -> Any:
        """Return the run with other parts in some slots, unchecked."""
        ...

    def rng(self, part: Part, round: int = 0, client: int = 0) -> np.random.Generator:
        """Return random numbers that depend on the seed, the part's class, round and client."""
        ...

    def stream(self, purpose: str, round: int = 0, client: int = 0) -> np.random.Generator:
        """Return random numbers of the package's own parts; see `seeds.stream`."""
        ...

    def code(self, slot: str) -> str:
        """Return what names the code of a user's part; "" = it is the package's."""
        ...


class Clients(Protocol):
    """`me`: the C clients of a worker, all at once, as a part is shown them.

    Attributes:
        run: the run with its other parts.
        step: the step; None before round 1 and when clients are measured.
        ids: (C,) their global numbers.
        payload: all that they hold.
        facts: of all M clients: samples (M,), labels (M, K), and what the regime surveyed.
        model: what they train: gradients, features and scores of many clients at once.
        data: their training samples, as the model takes them: inputs, labels, rows.
        dataset, rows: the samples as they were loaded, and each client's rows in the training ones.
    """

    run: RunSettings
    step: Step
    ids: Sequence[int]
    payload: Payload
    facts: Facts
    model: Any
    data: Any
    dataset: Any
    rows: Sequence[np.ndarray]

    @property
    def trained(self) -> Payload:
        """What they hold and train."""
        ...

    @property
    def active(self) -> np.ndarray:
        """(C,) bool: who takes part in this step."""
        ...

    @property
    def share(self) -> torch.Tensor:
        """(C,) 1 / (column sum of W): k/M at a server that samples k of M, 1 in gossip.

        What must add up over all M clients, though only senders are averaged, is multiplied by it.
        0 for clients that nobody listens to.
        """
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
        """Train on each client's own samples; the mini-batches of a round are always the same.

        Args:
            start: what is trained, and from where; trained entries that it lacks stay as the
                clients hold them. None = all that is not fixed, from where the clients are.
            correct: (gradients, params, **aligned) → the gradients that the optimizer follows.
            fixed: values of entries that are not trained, in place of those that clients hold.
            loss: (own, labels, **models) → the loss (n,) of n samples, in place of the network's.
                `own` and each model have `logits` (n, K) and `features` (n, d).
            models: other models that `loss` gets by name. What they lack is as the clients hold it.
            aligned: payloads and (C,) tensors of these clients that `correct` is given by name.

        Returns:
            params, steps (C,), loss (C,) and slope: see `local.cohort.Fit`.

        Raises:
            ValueError: nothing to train, or a call where clients do not train.
        """
        ...

    def features(self, place: int) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        """Yield features (n, d) and labels (n,) of one of the C clients, in chunks."""
        ...

    def losses(self, payload: Payload | None = None) -> torch.Tensor:
        """Return the mean loss of each client on its own training samples, (C,); 0 without any.

        Args:
            payload: (C, …) entries in place of those that the clients hold.
        """
        ...

    def rng(self, client: int) -> np.random.Generator:
        """Return random numbers that depend on seed, part, round and client alone."""
        ...

    def note(self, column: str, values: torch.Tensor | np.ndarray) -> None:
        """Record (C,) numbers; the round's column is their mean over clients, NaN left out.

        In training those of idle clients are left out, too.
        """
        ...


class Near(Clients, Protocol):
    """`near`: the same clients after training, with what they received.

    Attributes:
        before: (C, …) what they held before training.
        received: (M, …) what all clients sent; zeros of clients that nobody here listens to.
        weights: (C, M) rows of W.
    """

    before: Payload
    received: Payload
    weights: torch.Tensor
    senders: torch.Tensor

    @property
    def loss(self) -> torch.Tensor:
        """(M,) the mean training loss of each client in this round; 0 for who did not train.

        A merge that reads it lets every client send one number more.

        Raises:
            ValueError: what is received was sent before any training of this step.
        """
        ...

    def heard(self, place: int) -> torch.Tensor:
        """Return the numbers of the clients to whom one listens.

        Itself comes first; with a server all have one order, so that all make the same of it.
        """
        ...

    def mean(self, values: Payload | None = None, by: torch.Tensor | None = None) -> Payload:
        """Return the weighted mean W X.

        Args:
            values: (M, …) X; None = what is trained, as it becomes without a merge.
            by: (M,) or (C, M) numbers from 0 that the weights are multiplied by; their sums stay 1.
                A client that hears only zeros keeps its weights.

        Raises:
            ValueError: a weight that is negative or not finite; names the client.
        """
        ...

    def each(self, merge: Callable[[torch.Tensor], torch.Tensor]) -> Payload:
        """Apply `merge` to the (n, …) values of each neighbourhood, entry by entry.

        A client that hears only itself keeps what it has.

        Args:
            merge: (n, …) → (…); n in the order of `heard`.
        """
        ...

    def choose(self, pick: Callable[[torch.Tensor], int | torch.Tensor]) -> Payload:
        """Give each client one whole model of its neighbourhood.

        Args:
            pick: (n, P) models, all entries side by side, in the order of `heard` → a row's number.
        """
        ...


@legacy_members
class Part(BaseModel):
    """The base of all parts; frozen, unknown settings are refused."""

    model_config = ConfigDict(frozen=True, extra="forbid", validate_default=True)

    slot: ClassVar[str] = ""
    """The slot that a part of this kind fills; set by the base class of the kind."""
    selector: ClassVar[str] = "name"
    """The key of the slot that chooses the class: `merge.name`, `data.partition`."""
    key: ClassVar[str] = ""
    """Name of the class as a value of that key; "" where it is none of the package's choices."""
    derived: ClassVar[tuple[str, ...]] = ()
    """Settings that follow from others."""
    origin: ClassVar[Origin | None] = None
    """Of classes from outside of the package."""
    columns: ClassVar[tuple[str, ...]] = ()
    """Columns that the part adds to the records: by `me.note`, or by a metric's `measure`."""
    others: ClassVar[str] = ""
    """What may fill the slot beside a subclass, for the message that refuses a value."""
    needs: ClassVar[Set[str]] = frozenset()
    """What the run's other parts must offer, in words: `{"server"}`."""
    batched: ClassVar[bool] = True
    """False: methods are called for one client at a time, which is slower."""
    cohort_aware: ClassVar[bool] = False
    """True declares that `merge` and `receive` index `near.received` and `near.weights` by position
    in `near.senders`, and that with a server they compute one result for all clients."""

    @property
    def display_name(self) -> str:
        """The class as records and errors name it."""
        return self.origin.name if self.origin else self.key or type(self).__name__

    @property
    def as_setting(self) -> str:
        """The setting that chooses the class: `merge.name=ot`."""
        return f"{self.slot}.{self.selector}={self.display_name}"

    @property
    def offers(self) -> Set[str]:
        """What other parts may need of this one, in words."""
        return frozenset()

    @property
    def correction(self) -> str:
        """What a part of the package does otherwise than it once did wrongly; "" = nothing.

        It is recorded as the part's code: the runs have new names, and are made again.
        """
        return ""

    @classmethod
    def class_for(cls, found: Any) -> type[Part] | None:
        """Return a class of parts for what a user gives in place of one; None = there is none.

        Args:
            found: an object, or the text of the selector, which may be no class's name.
        """
        return None

    @classmethod
    def settings_for(cls, value: Any) -> Mapping[str, Any]:
        """Return the settings that stand for an object which a user gave in place of a part.

        Raises:
            ValueError: it stands for none; says what is allowed.
        """
        if made := cls.class_for(value):
            return {"name": made}
        kind = value.__name__ if isinstance(value, type) else type(value).__name__
        raise ValueError(
            f"{cls.slot}={kind}: allowed: an object of a subclass of fs.{cls.__name__}"
        )

    @classmethod
    def inherit(cls, old: Part, found: dict[str, Any], new: Mapping[str, Any]) -> dict[str, Any]:
        """Return the settings that a new part keeps of the one that it replaces.

        Args:
            old: the part before.
            found: its settings that both classes have.
            new: the settings that are given.
        """
        return found

    def check(self, run: RunSettings) -> None:
        """Raise a one-line ValueError if the run's other parts do not fit."""

    def unused_slots(self, run: dict[str, Any]) -> tuple[str, ...]:
        """Return the slots that stay empty in a run with this part; `run`: slot → part."""
        return ()

    def ignored_settings(self, run: RunSettings) -> dict[str, str]:
        """Return the settings that change nothing in this run, each with the reason."""
        return {}

    def initial(self, me: Clients) -> Payload:
        """Return the entries that this part adds before round 1."""
        return Payload()

    def not_sent(self, step: Step) -> tuple[str, ...]:
        """Return which entries stay with their clients in this step, by how their names begin."""
        return ()

    def deploy(self, me: Clients) -> Payload:
        """Return entries to evaluate in place of those that clients hold: a personal model, say."""
        return Payload()

    def message_bytes(self, name: str, values: torch.Tensor) -> np.ndarray | None:
        """Return the bytes (C,) that each client sends of an entry; None = as many as it has."""
        return None

    def check_labels(self, run: RunSettings, labels: np.ndarray) -> None:
        """Raise a one-line ValueError if the data do not fit; labels: (M, K) images per class."""

    def serve(self, everyone: Clients) -> Payload:
        """Return one model (C = 1) that a server learns from what all clients sent.

        Called once, after the last round of a run with a server; every client adopts it.
        """
        return Payload()

    def __deepcopy__(self, memo: Any = None) -> Any:
        return self  # it is frozen

    def __setattr__(self, name: str, value: Any) -> None:
        if name.startswith("_"):
            return super().__setattr__(name, value)
        if name in type(self).model_fields:
            raise TypeError(f"{name}={value}: a part is frozen; make another with this setting")
        raise TypeError(
            f"self.{name} cannot be changed: a part is frozen; what must last from round to round "
            f"is in the payload, as kept.{name}"
        )


def base_of(kind: type[Part]) -> type[Part]:
    """Return the base class of all parts for the same slot: Merge of OT."""
    return next(each for each in kind.__mro__ if issubclass(each, Part) and "slot" in vars(each))


def owner_of(kind: type[Part], setting: str) -> type | None:
    """Return the class that declares a setting which `kind` has; None: it has no such."""
    return next(
        (base for base in kind.__mro__ if setting in vars(base).get("__annotations__", ())), None
    )


def has_custom_hook(part: Part, method: str) -> bool:
    """Return whether a component's hook is implemented outside this package."""
    hook = getattr(type(part), method)
    return not getattr(hook, "__module__", "").startswith("fedscale.")


def writes(part: Part, method: str) -> bool:
    """Return whether a part has a method of its own, not the empty one of its kind."""
    return getattr(type(part), method) is not getattr(base_of(type(part)), method)
