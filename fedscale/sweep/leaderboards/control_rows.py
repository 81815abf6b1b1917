"""The controls of a leaderboard, which show how much a method could gain, and how cheaply.

A leaderboard holds a benchmark's stored results (`Baselines`). A control is an extra row, most
often a variation of the first and simplest baseline. Some controls add a cheap trick, such as
momentum or clipping, which a new method ought to beat. Others make the problem easier, with IID
clients or centralized training, and so show the room for improvement.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace

from fedscale.config import RunConfig
from fedscale.store.searches import baselines
from fedscale.store.searches.baselines import Baselines

_MOMENTUM = 0.9
"""The customary momentum of SGD, at which the control's search starts."""


@dataclass(frozen=True)
class Control:
    """A row that is tuned and tested like a baseline.

    Attributes:
        key: The name of its sweep, after the benchmark's.
        name: The name of its row.
        method: The name of the method that it trains.
        changes: The settings of the experiment that it changes. Without any, it is a fair rival.
        start, ranges: The starting values and search ranges that it adds to the method's.
    """

    key: str
    name: str
    method: str
    changes: Mapping[str, object] = field(default_factory=dict)
    start: Mapping[str, float] = field(default_factory=dict)
    ranges: Mapping[str, str] = field(default_factory=dict)

    def row(self, results: Baselines) -> Baselines:
        """Return the results of this control's sweep under the name of its row."""
        return replace(
            results,
            scores={self.name: results.scores[self.method]},
            selections={self.name: {**results.selections[self.method], "name": self.name}},
            runs=[{**run, "method": self.name} for run in results.runs],
            # The value says whether the control keeps the benchmark's experiment.
            controls={self.name: not self.changes},
        )


def controls(simplest: RunConfig, metric: str, steps: int = 0) -> Iterator[Control]:
    """Yield the controls, except those that would repeat the `simplest` baseline.

    Args:
        simplest: The untuned configuration of the benchmark's first baseline.
        metric: The column by which the benchmark ranks methods.
        steps: The steps of centralized training per round; 0 allows `local.epochs` whole epochs.
    """
    method = simplest.method
    settings = simplest.flat()
    if settings.get("optimizer.momentum") == 0:
        # Momentum lengthens the steps, which a lower starting rate makes up for.
        rate = simplest.local.lr * (1 - _MOMENTUM)
        rate = round(rate, 12)  # 1 - 0.9 is not exactly 0.1.
        yield Control(
            key="momentum",
            name=f"{method} with momentum",
            method=method,
            start={"optimizer.momentum": _MOMENTUM, "local.lr": rate},
            ranges={"optimizer.momentum": "0.5..0.99"},
        )
    if simplest.trains and not simplest.optimizer.max_grad_norm:
        yield Control(
            key="clipping",
            name=f"{method} with clipping",
            method=method,
            start={"optimizer.max_grad_norm": 1.0},
            ranges={"optimizer.max_grad_norm": "0.1..10:log"},
        )
    # A local score, such as `accuracy_own_mean`, uses each client's own data distribution. It can
    # be raised just by adapting the predictions to the client's label counts, as `fedavg_prior`
    # does.
    ranks_by_local_score = simplest.data.client_splits.local_test or "_own_" in metric
    if ranks_by_local_score:
        yield Control(key="label-counts", name="fedavg with label counts", method="fedavg_prior")
    if changes := _iid_settings(simplest):
        yield Control(key="iid", name=f"{method} with IID clients", method=method, changes=changes)
    if method != "centralized":
        yield Control(
            key="centralized",
            name="centralized training",
            method="centralized",
            changes={"local.steps": steps},
        )


def _iid_settings(run: RunConfig) -> dict[str, object]:
    """Return the settings that give all of a run's clients the same distribution."""
    changes: dict[str, object] = {}
    if run.data.display_name != "iid":
        changes |= {"data.partition": "iid", "data.clients": run.data.clients}
    # Groups of clients may also differ by rotated images, permuted labels or label noise.
    shift = run.data.client_shift
    if shift.client_groups > 1:
        changes |= {"data.client_groups": 1, "data.rotation": 0, "data.permute_labels": False}
        changes["data.label_noise"] = shift.label_noise / 2  # The mean over the groups
    return changes


def equal_steps(stored: Baselines, simplest: RunConfig) -> int:
    """Return the steps per round in which one model sees as many samples as all clients together.

    The result is 0 if the stored runs of the `simplest` baseline have not measured their samples.
    """
    rounds = baselines.as_table(stored.rows([simplest.method]), "rounds")
    if not simplest.trains or "gradient_samples" not in rounds:
        return 0
    batches: float = rounds["gradient_samples"].mean() / simplest.local.batch_size
    return max(1, round(batches))
