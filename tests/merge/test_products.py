"""Exact LoRA aggregation, which averages the products b·a instead of the factors."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch

import fedscale as fs
from fedscale.core.payload import mean_merge
from fedscale.merge.mean import Products

KEYS = {"data.name": "fashion", "data.train_size": 60, "data.test_size": 20, "data.clients": 3}
KEYS |= {"backbone.name": "mlp", "backbone.width": 8, "backbone.train": "lora", "rounds": 3}


def effective_update(payload, start):
    """Return the effective update of the frozen weights, (M, out, in)."""
    change = payload["lora.w.b"] @ payload["lora.w.a"].flatten(2)
    return change.view_as(payload[f"{start}.lora.w"]) + payload[f"{start}.lora.w"]


@pytest.mark.parametrize("start", ["sent.buffers", "sent.buffers.alike"])
def test_the_merge_is_the_dense_mean_of_the_products(start):
    torch.manual_seed(0)
    weights = torch.tensor(np.random.default_rng(0).dirichlet(np.ones(4), size=4))
    weights[3] = torch.tensor([0, 0, 0, 1.0])
    shapes = {"lora.w.b": (5, 2), "lora.w.a": (2, 3, 3), f"{start}.lora.w": (5, 3, 3)}
    payload = {name: torch.randn(4, *shape).double() for name, shape in shapes.items()}
    if "alike" in start:
        weights = weights[:1].expand(4, 4)
        payload[f"{start}.lora.w"] = payload[f"{start}.lora.w"][:1].expand(4, 5, 3, 3)
    near = SimpleNamespace(weights=weights, payload=payload, received=payload)
    merged = Products().merge(near)
    after = {name: mean_merge(weights, payload[name]) for name in ("lora.w.b", "lora.w.a")}
    dense = mean_merge(weights, effective_update(payload, start))
    torch.testing.assert_close(effective_update({**after, **merged}, start), dense)
    if "alike" not in start:
        assert torch.equal(merged[f"{start}.lora.w"][3], payload[f"{start}.lora.w"][3])


def test_server_run_applies_the_residual_without_extra_traffic():
    whole = {**KEYS, "regime.participation": 1.0}
    factorwise, exact = (
        fs.run(fs.preset("fedavg", **whole, **{"merge.name": name}), workers=0)
        for name in ("mean", "products")
    )
    assert list(factorwise.rounds["bytes_sent"]) == list(exact.rounds["bytes_sent"])
    assert factorwise.rounds["loss"].iloc[0] == exact.rounds["loss"].iloc[0]
    assert factorwise.rounds["loss"].iloc[-1] != exact.rounds["loss"].iloc[-1]
    model, images = fs.load_model(exact), np.arange(784, dtype=np.uint8).reshape(1, 28, 28)
    images = np.repeat(images[..., None], 3, 3)
    x = model.learner.inputs(images)
    params = {name: torch.as_tensor(value[:1]) for name, value in exact.payload.items()}
    torch.testing.assert_close(model(images), model.learner.logits(fs.Payload(params), x)[0])
    added = [value for name, value in exact.payload.items() if ".alike.lora." in name]
    assert len(added) == 1 and np.abs(added[0]).max() > 0


def test_in_gossip_the_frozen_weights_are_sent():
    factorwise, exact = (
        fs.run(fs.preset("dpsgd", **KEYS, **{"merge.name": name, "graph.degree": 2}), workers=0)
        for name in ("mean", "products")
    )
    sizes = sum(value[0].nbytes for name, value in exact.payload.items() if "buffers.lora" in name)
    links = 3 * 2
    more = exact.rounds["bytes_sent"] - factorwise.rounds["bytes_sent"]
    assert list(more) == [links * sizes] * 3


def test_products_requires_lora():
    with pytest.raises(fs.ConfigError, match=r"merge.name=products: .*needs backbone.train=lora"):
        fs.preset("fedavg", **{"merge.name": "products"})
