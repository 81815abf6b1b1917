"""Payload arithmetic, ragged entries, and the choice of entries to send."""

import numpy as np
import pytest
import torch

from fedscale.config import preset
from fedscale.core.payload import Payload, find_distinct_models
from fedscale.engine import blocks
from fedscale.engine.rounds.messages import sent_entries
from fedscale.store.checkpoints.state import as_rows, assemble


def test_ragged_blocks_are_padded_and_missing_ones_are_zero():
    one = {"prompts": np.ones((2, 3, 4), np.float32), "sent.rows.prompts": np.array([3, 2])}
    two = {"prompts": np.full((1, 5, 4), 2, np.float32), "sent.rows.prompts": np.array([5])}
    whole = assemble({}, np.arange(5), [as_rows(one, np.arange(2)), as_rows(two, np.array([2]))])
    assert whole["prompts"].shape == (5, 5, 4)
    assert whole["prompts"][0, :3].all() and not whole["prompts"][0, 3:].any()
    assert (whole["prompts"][2] == 2).all() and not whole["prompts"][3:].any()
    assert blocks.message_bytes(one, ["prompts"], []).tolist() == [3 * 4 * 4, 2 * 4 * 4]
    assert blocks.prompt_counts(two).tolist() == [5]


def test_what_is_sent_depends_on_the_head():
    block = {
        "prompts": np.zeros((1, 2, 3)),
        "head.weight": np.zeros((1, 4, 3)),
        "sent.stats.gram": np.zeros((1, 6)),
        "kept.own": np.zeros(1),
    }

    def sent(run):
        step = next(run.regime.steps(run, {"samples": np.ones(run.data.clients)}, 1))
        return sent_entries(run, None, step, block)

    assert sent(preset("dfrost")) == ["prompts", "head.weight", "sent.stats.gram"]
    assert sent(preset("fedopal")) == ["prompts", "sent.stats.gram"]
    assert sent(preset("dfrost", **{"merge.head": "local"})) == ["prompts", "sent.stats.gram"]
    assert list(blocks.trained(block)) == ["prompts", "head.weight"]


def test_equal_models_are_found():
    block = {"a": np.array([[1.0], [2.0], [1.0], [3.0]]), "b": np.zeros((4, 2))}
    first, where = find_distinct_models(block)
    assert first.tolist() == [0, 1, 3] and where.tolist() == [0, 1, 0, 2]


def test_arithmetic_is_entry_wise_and_broadcasts_per_client():
    a, b = (Payload(x=torch.full((2, 3), v), y=torch.full((2,), v)) for v in (6.0, 2.0))
    weights = torch.tensor([0.0, 0.5])
    for actual, expected in (
        (a + b, [8, 8]),
        (a - b, [4, 4]),
        (a * b, [12, 12]),
        (a / b, [3, 3]),
        (-a, [-6, -6]),
        (1 + 2 * a, [13, 13]),
        (1 - a, [-5, -5]),
        (a * weights, [0, 3]),
        (a - weights.numpy(), [6, 5.5]),
        (b | {"x": a["x"]}, [6, 6]),
        (a.at(slice(1)), [6]),
    ):
        assert type(actual) is Payload
        assert actual["x"].tolist() == [[value] * 3 for value in expected]
    with pytest.raises(ValueError, match="one has x, y and the other has x"):
        a + {"x": a["x"]}


def test_entries_are_selected_by_prefix():
    names = ["prompts", "head.weight", "headline", "sent.c", "kept.own.prompts"]
    payload = Payload({name: torch.zeros(1) for name in names})
    assert list(payload.trained) == ["prompts", "head.weight", "headline"]
    assert list(payload.only("head", "prompts")) == ["prompts", "head.weight"]
    assert list(payload.inside("kept.own")) == ["prompts"]
    assert next(iter(payload.trained.under("kept.own"))) == "kept.own.prompts"
    with pytest.raises(KeyError, match=r"starts with 'kept\.other\.'.* names: prompts, head"):
        payload.inside("kept.other")
