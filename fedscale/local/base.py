"""The base class of local training algorithms, and their learning rate schedules.

`Local` is the component (`Part`) that decides how clients train in a round. It also holds the
training settings, such as `local.lr`. Its methods work on many clients at once, so their tensors
come in a `Payload`: a dict of tensors with one row per client.

The learning rate of a round is the product of `Local.rate`, `schedule_factor` and the factor of any
PyTorch scheduler.
"""

from __future__ import annotations

import math
from typing import Annotated, Any, ClassVar, Literal

from pydantic import (
    Field,
    PlainSerializer,
    ValidationError,
    ValidatorFunctionWrapHandler,
    WrapValidator,
)

from fedscale.core.part import (
    Clients,
    Near,
    NotNegative,
    Part,
    Positive,
    RunSettings,
    declaring_class,
)
from fedscale.core.payload import Payload

_MAX_BATCH_SIZE = 1_000_000
MIN_FACTOR = 1e-20
"""The smallest factor of a schedule. Some methods recover the mean gradient by dividing the
parameter change by the learning rate, and this limit keeps that quotient finite in float32."""


def _with_full_batch_hint(value: Any, validate: ValidatorFunctionWrapHandler) -> Any:
    """Say how to ask for a full batch, which other libraries spell 0, -1 or inf."""
    try:
        return validate(value)
    except ValidationError:
        raise ValueError(
            f"the batch size must be a whole number from 1 to {_MAX_BATCH_SIZE}; for a full batch, "
            f"set local.batch_size={_MAX_BATCH_SIZE}"
        ) from None


_BatchSize = Annotated[int, Field(ge=1, le=_MAX_BATCH_SIZE), WrapValidator(_with_full_batch_hint)]


def is_custom_schedule(value: Any) -> bool:
    """Return whether a value of `lr_schedule` is a function, its FILE.py:NAME or its label."""
    return ":" in value or value.endswith("()") if isinstance(value, str) else callable(value)


def _built_in_or_custom(value: Any, validate: ValidatorFunctionWrapHandler) -> Any:
    if is_custom_schedule(value):
        return value
    try:
        return validate(value)
    except ValidationError:
        raise ValueError(
            "this is no schedule; use constant, cosine, step, or a function that takes an "
            "optimizer and returns its scheduler, in Python or as FILE.py:NAME"
        ) from None


_Schedule = Annotated[
    Literal["constant", "cosine", "step"],
    WrapValidator(_built_in_or_custom),
    PlainSerializer(lambda schedule: schedule),
]


class Local(Part):
    """A local update rule. By default, each client trains its current model on its own data.

    Subclasses override `train`, and `initial` if they keep state between rounds.

    Examples:
        >>> import fedscale as fs
        >>> class WeightDecay(fs.Local):
        ...     cohort_aware = True
        ...     strength: float = 0.01
        ...
        ...     def train(self, clients):
        ...         return clients.fit(correct=lambda g, p: g + self.strength * p).params
        >>> small = {"data.name": "synthetic", "backbone.name": "linear", "data.clients": 4}
        >>> fs.run(fs.preset("fedavg", local=WeightDecay(), rounds=1, **small)).summary["status"]
        'completed'
    """

    slot: ClassVar[str] = "local"  # the prefix of the settings, as in `local.lr`
    _function_settings: ClassVar[tuple[str, ...]] = ("lr_schedule",)
    _privacy_conflict: ClassVar[str] = ""
    """A phrase that says what the rule does that differential privacy cannot cover, for the error
    message that rejects the combination. It is "" if there is no conflict."""
    _synchronous_only: ClassVar[bool] = False
    """Whether the rule needs synchronous rounds with a server or with undirected gossip."""
    _only_corrects_gradients: ClassVar[bool] = False
    """Whether `train` returns the parameters of a single `fit` with a gradient correction, and any
    state is named `kept.X.PARAMETER` or `sent.X.PARAMETER`. The rule then suits an `Algorithm`."""

    lr: Positive = 1e-4
    """Learning rate."""
    prompt_lr: NotNegative = 0.0
    """Learning rate of the prompts; 0 uses `lr`."""
    decay: Annotated[float, Field(gt=0, le=1)] = 1.0
    """Factor by which both learning rates decay after every round or cycle."""
    epochs: Annotated[int, Field(ge=1, le=10_000)] = 5
    """Local epochs per round."""
    batch_size: _BatchSize = 16
    """Mini-batch size."""
    steps: Annotated[int, Field(ge=0, le=10**6)] = 0
    """Maximum number of local steps per round; 0 means no limit."""
    lr_schedule: _Schedule = "constant"
    """Learning rate schedule over the rounds or cycles after the warm-up. `cosine` anneals towards
    zero; `step` multiplies by `lr_step_factor` every `lr_step_rounds`. It may also be a function
    from an optimizer to a PyTorch scheduler, in Python or as FILE.py:NAME."""
    warmup_rounds: Annotated[int, Field(ge=0, le=99_999)] = 0
    """Number of initial rounds in which the learning rate rises linearly to its full value."""
    lr_step_rounds: Annotated[int, Field(ge=1, le=99_999)] = 10
    """Rounds between two reductions of `lr_schedule=step`."""
    lr_step_factor: Annotated[float, Field(gt=0, le=1)] = 0.1
    """Factor of each reduction of `lr_schedule=step`."""
    random_crop: Annotated[int, Field(ge=0, le=4096)] = 0
    """Shift each training image at random by up to this many pixels, with reflection padding."""
    random_flip: bool = False
    """Flip each training image horizontally with probability 0.5."""
    drop_last: bool = False
    """Leave out each epoch's incomplete last mini-batch, unless it is the client's only one."""
    drop_tiny_batch: bool = False
    """If the model trains BatchNorm, leave out a last mini-batch of at most 4 samples and less than
    half of `batch_size`. The default is true if the model may have BatchNorm."""

    def rate(self, name: str, round: int) -> float:
        """Return the learning rate of parameter `name` after its exponential decay up to `round`.

        The warm-up and `lr_schedule` are applied separately. `round` counts from 1; in
        protocols that group rounds into cycles, such as SSD-FL, it is the cycle number.
        """
        is_prompt = name in ("prompts", "own.prompts")  # Shared and personal prompts.
        initial = self.lr
        if is_prompt and self.prompt_lr:
            initial = self.prompt_lr
        return initial * self.decay ** (round - 1)

    def ignored_settings(self, run: RunSettings) -> dict[str, str]:
        """Return the learning rate settings that have no effect in this run, each with a reason."""
        ignored = {}
        # `run.prompts.held` is the number of prompts that each client stores.
        trains_prompts = run.prompts and run.prompts.held
        if not trains_prompts:
            ignored["prompt_lr"] = "no prompts are trained"

        unused_schedule_settings = {}
        if self.lr_schedule != "step":
            reason = f"local.lr_schedule={self.lr_schedule}"
            unused_schedule_settings = {"lr_step_rounds": reason, "lr_step_factor": reason}
        if training_rounds(run) == 1:
            reason = "the schedule advances per round, and there is only one"
            unused_schedule_settings["lr_schedule"] = reason
        # A schedule setting is reported only if it was set explicitly (`model_fields_set`). A
        # subclass that declares a setting of the same name gives it its own meaning.
        for name in unused_schedule_settings.keys() & self.model_fields_set:
            is_inherited = declaring_class(type(self), name) is Local
            if is_inherited:
                ignored[name] = unused_schedule_settings[name]
        return ignored

    def search_space(self, run: RunSettings) -> dict[str, object]:
        """Return search ranges for the learning rates, from 1/30 to 30 times their values."""
        rates = {"lr": self.lr, "prompt_lr": self.prompt_lr}
        return {name: f"{lr / 30:.3g}..{lr * 30:.3g}:log" for name, lr in rates.items() if lr}

    def train(self, clients: Clients) -> Payload:
        """Train the clients locally and return their new parameters and state, by name.

        Each tensor has one row per client; the rows of inactive clients are ignored.
        """
        # `clients.trained` holds the current trainable parameters. `fit` runs the training loop
        # from them, and its result has the new ones in `params`.
        return clients.fit(clients.trained).params

    def receive(self, neighbourhood: Near, merged: Payload) -> Payload:
        """Post-process the aggregated model `merged`; return the tensors to overwrite, if any.

        This hook also runs for clients that did not train.
        """
        # A subclass finds the models that the clients have received in `neighbourhood`.
        return Payload()


class Train(Local):
    """Standard local training without gradient correction."""

    key: ClassVar[str] = "train"


def training_rounds(run: RunSettings) -> int:
    """Return the number of rounds with local training, which the learning rate schedule spans."""
    # `run.regime` is the communication protocol. Some protocols train only in their first
    # `train_rounds` rounds, and the value 0 sets no limit.
    limit = getattr(run.regime, "train_rounds", 0)
    return min(run.rounds, limit) if limit else run.rounds


def schedule_factor(local: Local, round: int, rounds: int) -> float:
    """Return the factor by which warm-up and schedule scale the learning rates in a round.

    Args:
        local: the schedule's settings.
        round: the round or cycle, from 1.
        rounds: the total number of training rounds or cycles.
    """
    if round <= local.warmup_rounds:
        return round / local.warmup_rounds
    elapsed = round - 1 - local.warmup_rounds
    if local.lr_schedule == "cosine":
        # `max` keeps the angle below π, and the duration positive, in a round beyond `rounds`.
        duration = max(rounds, round) - local.warmup_rounds
        return (1 + math.cos(math.pi * elapsed / duration)) / 2
    if local.lr_schedule == "step":
        reductions = elapsed // local.lr_step_rounds
        return max(MIN_FACTOR, local.lr_step_factor**reductions)
    return 1.0
