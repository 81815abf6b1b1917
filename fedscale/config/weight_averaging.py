"""The settings that evaluate and save an average of the weights over the rounds."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Annotated, Any, ClassVar

from pydantic import Field

from fedscale.core.lazy import torch
from fedscale.core.part import Part, overrides_hook
from fedscale.tasks.measures import BEST_ROUND

type MultiAvgFn = Callable[[list[torch.Tensor], list[torch.Tensor], int], None]

_ADAPT_GLOBAL_MODEL = ("fedavg_ft", "fedavg_prior", "fedbabu", "per_fedavg")
"""The algorithms whose `eval_model` depends only on the global model and the client's samples."""
_PROMPT_SET_RULES = ("barycenter", "matched", "ot", "pfpt")
"""The aggregation rules after which a prompt may have another position than a round earlier."""
_REMOVE = "remove the weight_averaging settings"


class WeightAveraging(Part):
    """Evaluate and save an average over the rounds of the global model, or of each node's."""

    slot: ClassVar[str] = "weight_averaging"

    first_round: Annotated[int, Field(ge=1, le=99_999)] = 1
    """The average starts as a copy of this round's model. Earlier rounds are not averaged."""
    every: Annotated[int, Field(ge=1, le=99_999)] = 1
    """Number of rounds between two updates of the average."""
    use_buffers: bool = True
    """Average buffers such as BatchNorm's statistics too. `false` copies them at each update."""

    def _multi_avg_fn(self) -> MultiAvgFn:
        """Return the function of `swa_utils` that updates a list of averages in place."""
        raise NotImplementedError

    def _is_due(self, round: int) -> bool:
        """Return whether the model after `round` enters the average."""
        return round >= self.first_round and (round - self.first_round) % self.every == 0

    def _num_averaged(self, round: int) -> int:
        """Return the number of models in the average after `round`."""
        return len(range(self.first_round, round + 1, self.every))

    def check(self, run: Any) -> None:
        """Reject runs whose evaluated model has no meaningful average."""
        if self.first_round > run.total_steps:
            raise ValueError(
                f"weight_averaging.first_round={self.first_round}: the run ends with round "
                f"{run.total_steps}; choose an earlier round, or train for more rounds"
            )
        if conflict := next(self._conflicts(run), ""):
            raise ValueError(f"{self.as_setting}: {conflict}")

    def _conflicts(self, run: Any) -> Iterator[str]:
        """Yield the cause and the remedy of each conflict with another component."""
        if run.head.from_statistics:
            yield (
                f"{run.head.as_setting} is computed from the features of the latest weights, so it "
                f"would not fit their average; {_REMOVE}"
            )
        if any(getattr(base, "key", "") in _PROMPT_SET_RULES for base in type(run.merge).__mro__):
            yield (
                f"{run.merge.as_setting} can reorder the prompts, so an average over rounds would "
                f"mix different ones; use merge.name=mean, or {_REMOVE}"
            )
        if run.merge.key == "products" and not self.use_buffers:
            yield (
                f"{run.merge.as_setting} keeps a part of the trained weights in buffers; set "
                "weight_averaging.use_buffers=true"
            )
        yield from _separate_model_conflicts(run)
        if run._depends_on_length:
            yield f"an average would dilute the final phase of this method; {_REMOVE}"

    def _warnings(self, run: Any, dataset: Any) -> list[str]:
        """Warn if the run is too short for an average."""
        if self._num_averaged(run.total_steps) > 1:
            return []
        return [
            f"{self.as_setting}: only the model of round {self.first_round} is averaged; lower "
            "weight_averaging.first_round or weight_averaging.every, or train for more rounds"
        ]

    def _final_warnings(self, run: Any, client_rows: Sequence[Mapping[str, Any]]) -> list[str]:
        """Warn if early stopping or a time budget has made an earlier round the run's result."""
        key = BEST_ROUND if run.early_stopping else "round"
        if all(row[key] >= self.first_round for row in client_rows):
            return []
        return [
            f"weight_averaging.first_round={self.first_round}: the run's result is from an earlier "
            "round, so it is not an average"
        ]


class EMA(WeightAveraging):
    """An exponential moving average, as by `swa_utils.get_ema_multi_avg_fn`."""

    key: ClassVar[str] = "ema"

    decay: Annotated[float, Field(ge=0, lt=1)] = 0.9
    """Share of the old average that an update keeps. Updates follow rounds, not batches."""

    def _multi_avg_fn(self) -> MultiAvgFn:
        function: MultiAvgFn = torch.optim.swa_utils.get_ema_multi_avg_fn(self.decay)
        return function

    def _warnings(self, run: Any, dataset: Any) -> list[str]:
        """Also warn if the first model outweighs all others, as with a decay meant for batches."""
        first_share = self.decay ** (self._num_averaged(run.total_steps) - 1)
        if first_share <= 0.5:
            return []
        return super()._warnings(run, dataset) or [
            f"weight_averaging.decay={self.decay:g}: the final average is still {first_share:.0%} "
            f"the model of round {self.first_round}, because it is updated after rounds and not "
            "after batches; lower the decay, or train for more rounds"
        ]


class SWA(WeightAveraging):
    """A running average with equal weights, as by `swa_utils.get_swa_multi_avg_fn`."""

    key: ClassVar[str] = "swa"

    def _multi_avg_fn(self) -> MultiAvgFn:
        function: MultiAvgFn = torch.optim.swa_utils.get_swa_multi_avg_fn()
        return function


def _separate_model_conflicts(run: Any) -> Iterator[str]:
    """Yield the reasons why clients may be evaluated with weights that are not averaged."""
    builders = [part for part in run.parts if overrides_hook(part, "eval_parameters")]
    algorithm = run.algorithm
    if algorithm is not None and algorithm._evaluates_separately:
        is_built_in = algorithm.origin is None
        if not (is_built_in or overrides_hook(algorithm, "eval_model")):
            yield (
                f"the broadcast() of {algorithm.as_setting} may give each client another model to "
                f"evaluate; declare evaluates_global = True in the class, or {_REMOVE}"
            )
        if not (is_built_in and algorithm.key in _ADAPT_GLOBAL_MODEL):
            builders.append(algorithm)
    for part in builders:
        yield (
            f"{part.as_setting} evaluates models from its own state, and only the global model or "
            f"a node's model can be averaged; {_REMOVE}"
        )
