"""Payloads, and blocks of them: arithmetic, joining ragged ones, what is sent."""

import numpy as np
import pytest
import torch

from fedscale.config import preset
from fedscale.engine import blocks
from fedscale.payload import Payload, find_distinct_models


def test_ragged_blocks_are_padded_and_missing_ones_are_zero():
    one = {"prompts": np.ones((2, 3, 4), np.float32), "sent.rows.prompts": np.array([3, 2])}
    two = {"prompts": np.full((1, 5, 4), 2, np.float32), "sent.rows.prompts": np.array([5])}
    layout = [range(0, 2), range(2, 3), range(3, 5)]
    whole = blocks.join(layout, [one, two, None])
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
        return blocks.sent(block, [start for part in run.parts for start in part.not_sent(step)])

    assert sent(preset("dfrost")) == ["prompts", "head.weight", "sent.stats.gram"]
    assert sent(preset("fedopal")) == ["prompts", "sent.stats.gram"]
    assert sent(preset("dfrost", **{"merge.head": "local"})) == ["prompts", "sent.stats.gram"]
    assert list(blocks.trained(block)) == ["prompts", "head.weight"]


def test_equal_models_are_found():
    block = {"a": np.array([[1.0], [2.0], [1.0], [3.0]]), "b": np.zeros((4, 2))}
    first, where = find_distinct_models(block)
    assert first.tolist() == [0, 1, 3] and where.tolist() == [0, 1, 0, 2]


def test_payloads_are_reckoned_entry_by_entry_and_client_by_client():
    a, b = (Payload(x=torch.full((2, 3), v), y=torch.full((2,), v)) for v in (6.0, 2.0))
    weights = torch.tensor([0.0, 0.5])
    for found, right in (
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
        assert type(found) is Payload
        assert found["x"].tolist() == [[value] * 3 for value in right]
    with pytest.raises(ValueError, match="payloads of different entries: x, y and x"):
        a + {"x": a["x"]}


def test_names_say_what_becomes_of_an_entry():
    names = ["prompts", "head.weight", "headline", "sent.c", "kept.own.prompts"]
    held = Payload({name: torch.zeros(1) for name in names})
    assert list(held.trained) == ["prompts", "head.weight", "headline"]
    assert list(held.only("head", "prompts")) == ["prompts", "head.weight"]
    assert list(held.inside("kept.own")) == ["prompts"]
    assert next(iter(held.trained.under("kept.own"))) == "kept.own.prompts"
    with pytest.raises(KeyError, match=r"no entry kept\.other\.\*; there are prompts, head"):
        held.inside("kept.other")
