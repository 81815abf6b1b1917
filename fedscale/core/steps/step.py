"""The description of one round: which clients train, and whose models each client aggregates.

The communication protocol plans each round as a `Step`, and the engine executes it. A step is
therefore a round, or a part of one, and not a gradient step. Its per-client fields accept sparse
values, so that a round with few active clients stays cheap in a large population.

Two kinds of round are divided into several steps, which `wave` numbers. An algorithm may ask for
several exchanges, in each of which the clients send messages once. An asynchronous round executes
its client updates in successive batches, the waves.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import MISSING, dataclass, field, fields
from functools import cached_property
from typing import Any, Literal

import numpy as np

from fedscale.core.steps.mixing import Mixing, SparseVector
from fedscale.core.steps.position import Position, seed_round


class _DenseOnRead:
    """A dataclass field that accepts a sparse value and becomes a NumPy array when it is read.

    `vars(step)[name]` gives the stored value without making it dense.
    """

    def __init__(self, default: object = MISSING) -> None:
        self.default = default

    def __set_name__(self, owner: type, name: str) -> None:
        self.name = name

    def __set__(self, step: Step, value: object) -> None:
        vars(step)[self.name] = value

    def __get__(self, step: Step | None, owner: type) -> Any:
        if step is None:  # `dataclass` reads a field's default from the class.
            if self.default is MISSING:
                raise AttributeError(self.name)
            return self.default
        values = vars(step)
        is_sparse = hasattr(values[self.name], "toarray")
        if is_sparse:
            values[self.name] = values[self.name].toarray()  # Kept, so that edits take effect.
        return values[self.name]


@dataclass(frozen=True, eq=False, repr=False)
class Step:
    """The plan of one round: which of the M clients train, and how their models are aggregated.

    Reading `weights`, `active` or `messages` gives a dense array. With many clients, read their
    sparse equivalents `mixing`, `cohort` and `message_counts` instead, and copy with `replace`.

    Attributes:
        round: the number of the step, from 1. It seeds the step's random draws.
        weights: the (M, M) mixing matrix W, dense or `scipy.sparse`, with rows that sum to 1. Row u
            holds the weights with which client u aggregates. An (M,) vector describes a server
            that broadcasts one weighted average.
        active: an (M,) boolean mask of the clients that train and send. None means all.
        train: whether the active clients train.
        describe: whether clients compute feature statistics for a closed-form classifier head.
        measure: whether to evaluate after this step. None follows `eval_every`.
        order: "adapt" trains first and aggregates the trained models. "combine" aggregates the
            models from before training, and then adds each client's local update.
        remember: whether the optimizer state is kept for the next step.
        messages: (M,), the number of messages that each client sends. None means one per receiver.
        phase: a label for the kind of step, stored in the results.
        cycle: the number of the step's cycle, from 1, or 0 in a protocol without cycles.
        notes: values for the result columns that the protocol declares in `columns`.
        step_limits: the most mini-batches that each active client may take; None sets no limit.
        update_scales: a factor on each client's local update, which push-sum needs.
        waves: in an asynchronous round, the batches of client updates to execute in order.
        wave: the index of that batch, or of the exchange, if this step is only a part of its round.

    Examples:
        >>> import fedscale as fs
        >>> step = fs.Step(round=1, weights=[0.5, 0.0, 0.5], active=[True, False, True])
        >>> step.cohort.ids.tolist(), step.alike
        ([0, 2], True)
    """

    round: int
    weights: Any = _DenseOnRead()
    active: Any = _DenseOnRead(None)
    train: bool = True
    describe: bool = False
    measure: bool | None = None
    order: Literal["adapt", "combine"] = "adapt"
    remember: bool = False
    messages: Any = _DenseOnRead(None)
    phase: str = ""
    cycle: int = 0
    notes: Mapping[str, float] = field(default_factory=dict)
    step_limits: SparseVector | None = None
    update_scales: SparseVector | None = None
    waves: Sequence[Any] = ()
    wave: int = 0
    _position: Position = field(default=Position(), kw_only=True)
    """Which of the round's exchanges this step is."""

    def __post_init__(self) -> None:
        values = vars(self)  # Reading `self.weights` would make the matrix dense.
        if values["active"] is None:
            num_clients = np.shape(values["weights"])[0]
            values["active"] = np.ones(num_clients, dtype=bool)

    def __repr__(self) -> str:
        return f"Step(round={self.round}, phase={self.phase!r}, train={self.train})"

    def replace(self, **changes: Any) -> Step:
        """Return a copy with `changes` to its fields, without making sparse fields dense."""
        stored = vars(self)
        current = {attribute.name: stored[attribute.name] for attribute in fields(self)}
        return type(self)(**(current | changes))

    @property
    def seed_round(self) -> int:
        """The number that identifies this step when random generators are seeded.

        It is normally the round number. Each exchange of a round, and each batch of asynchronous
        updates, gets a different number, so a client that trains twice makes new random draws.
        """
        return seed_round(self.round, self.wave)

    @cached_property
    def mixing(self) -> Mixing:
        """The round's aggregation weights (the mixing matrix) in sparse form."""
        return Mixing.of(vars(self)["weights"])

    @cached_property
    def cohort(self) -> SparseVector:
        """The mask of active clients in sparse form; `cohort.ids` lists them."""
        return SparseVector.of(vars(self)["active"])

    @cached_property
    def message_counts(self) -> SparseVector:
        """The number of messages that each client sends, in sparse form."""
        messages = vars(self)["messages"]
        if messages is None:
            return self.mixing.out_degrees
        return SparseVector.of(messages)

    @property
    def alike(self) -> bool:
        """Whether all clients aggregate with the same weights, as they do with a server."""
        return self.mixing.equal_rows
