"""A custom `train` hook gives the same result whether or not the clients are split into chunks."""

from pathlib import Path

import numpy as np
import pytest
import torch

import fedscale as fs
from fedscale.engine import orchestrator, scheduling
from fedscale.local.scaffold import Scaffold
from tests.support.tabular import assert_close, config, start
from tests.support.tiny_run import finish

RELEASED = Path(__file__).parents[1] / "released/ad9028a/parts"


def negate(update, rows):
    for value in update.values():
        value[rows] *= -1
    return update


def each(update, function):
    return fs.Payload({name: function(value) for name, value in update.items()})


POSITIONAL = {
    "first rows": lambda me, u: negate(u, slice(2)),
    "rows beyond the chunk": lambda me, u: negate(u, slice(8, None)),
    "late": lambda me, u: negate(u, slice(6)) if me.step.round > 2 else u,
    "enumerate": lambda me, u: u * np.array([i < 3 for i, _ in enumerate(me.ids)]),
    "len": lambda me, u: each(u, lambda v: v / len(v)),
    "shape": lambda me, u: each(u, lambda v: v / v.shape[0]),
    "noise": lambda me, u: each(u, lambda v: v * torch.tensor(me.rng(0).random(v.shape))),
    "at": lambda me, u: u + u.at([-1]),
    "mean": lambda me, u: each(u, lambda v: v + v.mean(0)),
    "negative axis": lambda me, u: each(u, lambda v: v.cumsum(-v.ndim)),
    "norm": lambda me, u: each(u, lambda v: v / (1 + v.norm(2))),
    "numpy": lambda me, u: each(u, lambda v: torch.tensor(np.roll(v.numpy(), 1, 0))),
    "active": lambda me, u: u * float(me.active.mean()),
    "aligned": lambda me, u: (
        me.fit(None, lambda g, p, s: g * s, s=torch.arange(12) / 99).mean_gradient
    ),
    "correct": lambda me, u: 0.1 * me.fit(None, lambda g, p: negate(g, 0)).mean_gradient,
}
ROW_WISE = {
    "sign": lambda me, u: each(u, lambda v: 0.01 * torch.where(v > 0, 1, -1)),
    "clip": lambda me, u: u / sum(v.flatten(1).norm(dim=1) ** 2 for v in u.values()).clamp(min=1),
    "last axis": lambda me, u: each(u, lambda v: v - v.sum(-1)[..., None] / v.shape[-1]),
    "losses": lambda me, u: u * (1 / (1 + me.losses())),
}


class Transformed(fs.Local):
    case: str

    def train(self, me):
        update = me.fit().params - me.trained
        return me.trained + (POSITIONAL | ROW_WISE)[self.case](me, update)


class Inherited(Scaffold):
    def train(self, me):
        with torch.enable_grad():
            return super().train(me)


@pytest.mark.slow_except("first rows-fedavg")
@pytest.mark.parametrize(
    ("case", "method"),
    [
        *((case, "fedavg") for case in POSITIONAL | ROW_WISE),
        *((case, "dpsgd") for case in ("first rows", "rows beyond the chunk", "late", "clip")),
    ],
)
def test_chunks_do_not_change_the_result(case, method, monkeypatch):
    monkeypatch.setattr(scheduling, "MAX_CLIENTS", 4)
    run = config(method, local=Transformed(case=case), rounds=3, eval_every=3)
    checked = finish(start(run))
    assert bool(checked.past["dense"]) == (case in POSITIONAL), checked.past["dense"]
    monkeypatch.setattr(orchestrator, "dense_reason", lambda run: "forced")
    assert_close(checked.payload(), finish(start(run)).payload())


@pytest.mark.slow_except("Prox")
@pytest.mark.parametrize("name", ["Prox", "Rep", "Control", "Moon", "TopK", "Inherited"])
def test_documented_hooks_train_only_the_sampled_clients(name):
    folder = Path(__file__).with_name("batched_examples") if name == "Control" else RELEASED
    local = Inherited() if name == "Inherited" else f"{folder / name.lower()}.py:{name}"
    run = config(local=local, **{"backbone.name": "mlp", "regime.average": "uniform"})
    assert finish(start(run)).past["dense"] == ""
