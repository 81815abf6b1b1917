"""Components that keep state outside the payload cause a warning; caches do not."""

from typing import ClassVar

import pytest

import fedscale as fs
from fedscale.engine.errors import ClientFailedError

KEYS = {"rounds": 2, "data.clients": 3, "data.train_size": 60, "data.test_size": 20}
KEYS |= {"regime.participation": 1}
TOTALS = {}
TABLE = {}


class Listed(fs.Local):
    """Scales the gradient by the number of calls so far."""

    seen: ClassVar[list] = []

    def train(self, me):
        self.seen.append(1)
        return me.fit(me.trained, lambda g, p: g / len(self.seen)).params


class Private(fs.Local):
    _count: int = 0

    def train(self, me):
        self._count += 1
        return me.fit().params


class Totals(fs.Local):
    def train(self, me):
        for client in me.ids:
            TOTALS[client] = TOTALS.get(client, 0) + 1
        return me.fit().params


class Memo(fs.Local):
    """Caches one value per client and one global value."""

    ready: ClassVar[dict] = {"done": None}

    def train(self, me):
        for client in me.ids:
            TABLE.setdefault(client, client**2)
        if self.ready["done"] is None:
            self.ready["done"] = len(TABLE)
        return me.fit().params


class Merging(fs.Merge):
    last: ClassVar[dict] = {}

    def merge(self, near):
        self.last["mean"] = near.mean()
        return near.mean()


def run_warnings(**parts):
    return fs.run(fs.preset("fedavg", **KEYS, **parts)).summary["warnings"]


def test_stateful_components_cause_a_warning():
    text = run_warnings(local=Listed(), merge=Merging())
    assert "local.name=" in text and "Listed.seen changes from call to call" in text
    assert "Merging.last changes" in text and "store it in the payload as kept.NAME" in text
    assert "self._count changes" in run_warnings(local=Private())
    assert "TOTALS changes" in run_warnings(local=Totals())


def test_caches_cause_no_warning():
    assert run_warnings(local=Memo()) == ""


class Changing(fs.Local):
    def train(self, me):
        self.seen = getattr(self, "seen", 0) + 1
        return me.fit().params


def test_assigning_to_a_component_explains_where_to_store_state():
    with pytest.raises(ClientFailedError, match=r"self.seen cannot be changed: .* as kept.seen"):
        run_warnings(local=Changing())
    with pytest.raises(TypeError, match="create a new one"):
        Changing().lr = 0.1
