"""Clients: what a part may use of the clients of a worker, and of what they received."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedscale import part as protocols
from fedscale import seeds
from fedscale.local import cohort, personal
from fedscale.local.custom_loss import Loss, OwnLoss
from fedscale.local.ondemand import PART, OnDemand
from fedscale.models.side_effects import Watch
from fedscale.part import Part, RunSettings, Step, writes
from fedscale.payload import BUFFERS, KEPT, ROWS, Facts, Payload, mean_merge

MOMENTS = f"{KEPT}moments"


@dataclass
class Clients(protocols.Clients):
    """The C clients of a block, as `part.Clients` describes them.

    Attributes:
        part: the part that is asked; the key of its random draws.
        notes: what `note` was given, by column.
        fits: the training loops of this step, in order.
        busy: number of the client for which a function of the part is called; -1 = for all.
        trains: whether they may be trained now.
        noticed: notes what a user's parts keep outside of the payload.
        chunked: whether these are only some of the clients that the dense layout would show.
        buffers: the model buffers that this step's training updated.
    """

    run: RunSettings
    part: Part
    step: Step
    ids: Sequence[int]
    payload: Payload
    facts: Facts
    model: Any
    data: cohort.CohortData
    dataset: Any
    rows: Sequence[np.ndarray]
    notes: dict[str, np.ndarray] = field(default_factory=dict)
    fits: list[cohort.Fit] = field(default_factory=list)
    busy: int = -1
    trains: bool = False
    noticed: Watch = field(default_factory=Watch)
    chunked: bool = False
    buffers: Payload = field(default_factory=Payload)

    def one(self, place: int) -> Clients:
        """Return one of the clients by itself."""
        mine = slice(place, place + 1)
        data = cohort.CohortData(self.data.inputs, self.data.labels, self.data.rows[mine])
        return replace(
            self,
            ids=self.ids[mine],
            payload=self.payload.at(mine),
            data=data,
            rows=self.rows[mine],
            notes={},
            fits=[],
        )

    @property
    def trained(self) -> Payload:
        """What they hold and train."""
        return self.payload.trained

    @property
    def active(self) -> np.ndarray:
        """(C,) bool: who takes part in this step."""
        return self.step.cohort.at(self.ids)

    @property
    def share(self) -> Tensor:
        """Return 1 / (column sum of W)."""
        sums = self.step.mixing.column_sums.at(self.ids)
        return torch.from_numpy(np.divide(1, sums, out=np.zeros(len(sums)), where=sums > 0))

    def fit(
        self,
        start: Payload | None = None,
        correct: cohort.Correct | None = None,
        fixed: Mapping[str, Tensor] | None = None,
        loss: Loss | None = None,
        models: Mapping[str, Payload] | None = None,
        **aligned: Payload | Tensor,
    ) -> cohort.Fit:
        """Train on each client's own samples."""
        if not self.trains:
            raise ValueError("fit: clients train in `train` alone; keep a model for `deploy`")
        fixed = fixed or {}
        if start is None:
            start = Payload({k: value for k, value in self.trained.items() if k not in fixed})
        start = Payload(start)
        if not start:
            raise ValueError(f"fit: nothing to train; the clients hold {', '.join(self.trained)}")
        beside = {k: value for k, value in self.payload.items() if k.startswith((ROWS, BUFFERS))}
        if self.personalizes and personal.is_personal(start, self.payload):
            beside |= personal.current_buffers(self.payload)
        fitted = cohort.train(
            self.model,
            self.trained | fixed | start | beside,
            self.data,
            self.run.local,
            self.run.optimizer,
            seed=self.run.seed,
            round=self.step.round,
            clients=self.ids,
            active=self.active,
            names=list(start),
            correct=correct,
            aligned=aligned,
            loss=self._own_loss(loss, models or {}, beside),
            memory=self._carried_moments(start),
            me=self,
        )
        self.fits.append(fitted)
        return fitted

    @property
    def personalizes(self) -> bool:
        """Whether the local update evaluates a personal model in place of the shared one."""
        return writes(self.run.local, "deploy")

    def _carried_moments(self, start: Payload) -> Payload | None:
        """Return the stored optimizer state, initializing it for clients that never trained."""
        prefix = f"{MOMENTS}.{len(self.fits)}"
        if f"{prefix}.steps" not in self.payload:
            return None
        moments = self.payload.inside(prefix)
        if (new := moments["steps"] == 0).any():
            for name, value in self.run.optimizer.init(start, self).items():
                mask = new.view(-1, *[1] * (value.ndim - 1))
                moments[name] = torch.where(mask, value.to(moments[name]), moments[name])
        return moments

    def _own_loss(
        self, loss: Loss | None, models: Mapping[str, Payload], beside: Mapping[str, Tensor]
    ) -> OwnLoss | None:
        if loss is None:
            if models:
                names = ", ".join(models)
                raise ValueError(f"fit: models ({names}) without a loss that is given them")
            return None
        for model, own in models.items():
            for name in own.keys() & self.trained.keys():
                if own[name].shape != self.trained[name].shape:
                    raise ValueError(f"fit: {name} of the model {model} has another shape")
        return OwnLoss(loss, {name: self.trained | beside | own for name, own in models.items()})

    def features(self, place: int) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield one client's features and labels."""
        index = torch.from_numpy(self.data.rows[place])
        inputs, labels = self.data.inputs, self.data.labels
        payload = Payload({k: v.to(self.model.device) for k, v in self.payload.items()})
        some = PART if isinstance(inputs, OnDemand) else max(1, len(index))
        for rows in index.split(some):
            own = labels[rows.to(labels.device)]
            pieces = self.model.features(payload, inputs[rows.to(inputs.device)], place)
            for part, features in pieces:
                yield features, own[part].to(features.device)

    @torch.no_grad()
    def losses(self, payload: Payload | None = None) -> Tensor:
        """Return the mean loss of each client on its own training samples, (C,).

        0 for clients that have none.

        Args:
            payload: (C, …) entries in place of those that the clients hold.

        Raises:
            ValueError: entries of other clients, or that they do not hold.
        """
        inputs, labels = self.data.inputs, self.data.labels
        entries = payload or Payload()
        for name, value in entries.items():
            if name not in self.payload:
                raise ValueError(f"losses: these clients hold no {name}")
            if value.shape != self.payload[name].shape:
                expected, got = tuple(self.payload[name].shape), tuple(value.shape)
                raise ValueError(
                    f"losses: {name} has the shape {got}; these clients hold {expected}"
                )
        whole = {name: entries.get(name, value).to(value) for name, value in self.payload.items()}
        models = Payload({name: value.to(labels.device) for name, value in whole.items()})
        totals = torch.zeros(len(self.ids), dtype=torch.float64)
        for place, index in enumerate(map(torch.from_numpy, self.data.rows)):
            own = models.at(slice(place, place + 1))
            for rows in index.split(PART) if len(index) else ():
                x, y = inputs[rows.to(inputs.device)], labels[rows.to(labels.device)]
                logits = self.model.outputs(own, x.to(y.device)[None]).logits[0]
                totals[place] += float(self.run.task.total(logits, y))
        return totals / torch.tensor([max(1, len(rows)) for rows in self.data.rows])

    @property
    def moments(self) -> Payload:
        """The optimizers' moments after this step's training, as entries of the payload."""
        moments = Payload()
        for number, fit in enumerate(self.fits):
            moments |= fit.moments.under(f"{MOMENTS}.{number}")
        return moments

    def rng(self, client: int) -> np.random.Generator:
        """Return random numbers that depend on seed, part, round and client alone."""
        return seeds.own_stream(self.run.seed, type(self.part).__name__, self.step.round, client)

    def note(self, column: str, values: Tensor | np.ndarray) -> None:
        """Record (C,) numbers."""
        if column not in self.part.columns:
            raise ValueError(f"note: {column!r} is not among the columns {self.part.columns}")
        numbers = np.asarray(torch.as_tensor(values).detach().cpu(), dtype=np.float64)
        if numbers.shape != (len(self.ids),):
            raise ValueError(f"note {column}: {numbers.shape}; allowed: one number per client")
        self.notes[column] = np.where(self.active, numbers, np.nan) if self.trains else numbers


@dataclass
class Near(Clients, protocols.Near):
    """The same clients after training, with what they received."""

    before: Payload = field(default_factory=Payload)
    received: Payload = field(default_factory=Payload)
    weights: Tensor = field(default_factory=lambda: torch.empty(0))
    senders: Tensor = field(default_factory=lambda: torch.empty(0))
    on_server: bool = False
    """Whether the single receiver stands for a server, whose result all clients adopt."""
    reported: Tensor | None = None
    """(M,) training losses, if there are any; NaN = did not train."""
    asked: set[str] = field(default_factory=set)
    """What was read that clients send beside their entries: a number each."""

    @property
    def loss(self) -> Tensor:
        """Return the mean training loss of each client in this round, (M,)."""
        if self.reported is None:
            raise ValueError("near.loss: nobody trained before this exchange; see near.step")
        self.asked.add("loss")
        return self.reported.double().nan_to_num(nan=0.0)

    def one(self, place: int) -> Near:
        """Return one of the clients by itself, with what it received."""
        mine = slice(place, place + 1)
        client = super().one(place)
        assert isinstance(client, Near)
        return replace(client, before=self.before.at(mine), weights=self.weights[mine])

    def heard(self, place: int) -> Tensor:
        """Return the numbers of the clients to whom one listens."""
        row = self.weights[place].nonzero()[:, 0]
        if self.step.alike:
            return row
        own = self.senders[row] == self.ids[place]
        return torch.cat([row[own], row[~own]])

    def mean(self, values: Payload | None = None, by: Tensor | None = None) -> Payload:
        """Return the weighted mean W X."""
        entries = self.received.trained if values is None else values
        weights = self.weights if by is None else self._weighted(by)
        return Payload({name: mean_merge(weights, value) for name, value in entries.items()})

    def _weighted(self, by: Tensor) -> Tensor:
        # Of clients that nobody here listens to nothing is asked: 0 · inf is no number.
        weights = torch.where(self.weights != 0, self.weights * by, 0.0)
        wrong = ~(weights.isfinite() & (weights >= 0))
        if wrong.any():
            place, other = wrong.nonzero()[0].tolist()
            self.busy, sender = self.ids[place], int(self.senders[other])
            raise ValueError(f"mean: the weight of client {sender} is {weights[place, other]:g}")
        sums = weights.sum(1, keepdim=True)
        return torch.where(sums > 0, weights / sums, self.weights)

    def each(self, merge: Callable[[Tensor], Tensor]) -> Payload:
        """Apply `merge` to the (n, …) values of each neighbourhood, entry by entry."""
        trained = self.received.trained
        merged: dict[str, list[Tensor]] = {name: [] for name in trained}
        for client, heard in self._neighbourhoods():
            alone = not self.on_server and self.senders[heard].tolist() == [client]
            for name, values in trained.items():
                value = values[heard[0]] if alone else merge(values[heard])
                if not isinstance(value, Tensor):
                    called = getattr(merge, "__name__", "merge")
                    raise TypeError(f"{called} returned {type(value).__name__}, not a tensor")
                merged[name].append(value)
        return Payload({name: torch.stack(rows) for name, rows in merged.items()})

    def choose(self, pick: Callable[[Tensor], int | Tensor]) -> Payload:
        """Give each client one whole model of its neighbourhood."""
        trained = self.received.trained
        flat = torch.cat([value.flatten(1) for value in trained.values()], 1)
        chosen = [heard[int(pick(flat[heard]))] for _, heard in self._neighbourhoods()]
        return trained.at(torch.stack(chosen))

    def _neighbourhoods(self) -> Iterator[tuple[int, Tensor]]:
        for place, client in enumerate(self.ids):
            self.busy = client
            yield client, self.heard(place)
        self.busy = -1
