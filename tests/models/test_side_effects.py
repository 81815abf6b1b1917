"""Parts that keep something outside of the payload are told; memos are not."""

from typing import ClassVar

import pytest

import fedscale as fs
from fedscale.engine.errors import ClientFailed

KEYS = {"rounds": 2, "data.clients": 3, "data.train_size": 60, "data.test_size": 20}
KEYS |= {"regime.participation": 1}
TOTALS = {}
TABLE = {}


class Listed(fs.Local):
    """Goes by the number of its calls."""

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
    """Works something out once for each client, and once in all."""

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


def said(**parts):
    return fs.run(fs.preset("fedavg", **KEYS, **parts)).summary["warnings"]


def test_parts_that_keep_something_are_told():
    text = said(local=Listed(), merge=Merging())
    assert "local.name=" in text and "Listed.seen changes from call to call" in text
    assert "Merging.last changes" in text and "keep it in the payload, as kept.NAME" in text
    assert "self._count changes" in said(local=Private())
    assert "TOTALS changes" in said(local=Totals())


def test_memos_are_not():
    assert said(local=Memo()) == ""


class Changing(fs.Local):
    def train(self, me):
        self.seen = getattr(self, "seen", 0) + 1
        return me.fit().params


def test_self_is_frozen_and_the_line_says_where_state_lives():
    with pytest.raises(ClientFailed, match=r"self.seen cannot be changed: .* as kept.seen"):
        said(local=Changing())
    with pytest.raises(TypeError, match="make another"):
        Changing().lr = 0.1
