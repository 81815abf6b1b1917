"""In gossip, a node learns nothing about a tensor that a neighbour leaves out of its update."""

import numpy as np
import pytest

import fedscale as fs
from fedscale.algorithms.runtime import advice
from tests.algorithms.examples import network
from tests.algorithms.test_exchanges import BATCH, RING
from tests.algorithms.test_results import model, run

KEYS = RING | {"backbone": network, "local.steps": 2, "rounds": 3}


class EveryThird(fs.Algorithm):
    """Adds the client's ID to the last bias, which it sends only in every third step."""

    def initialize(self, server):
        [*server.model.state_dict().values()][-1].zero_()

    def client_update(self, client, message):
        state = client.model.state_dict()
        key, bias = state.popitem()
        if (client.step + client.id) % 3 == 0:
            state[key] = bias + client.id
        return {"model": state}


class WithHook(EveryThird):
    def aggregate(self, server, updates):
        super().aggregate(server, updates)


def expected_biases(ring, steps):
    biases = np.zeros(6)
    for step in range(1, steps + 1):
        sent = {node: biases[node] + node for node in range(6) if (step + node) % 3 == 0}
        biases = [
            np.mean([sent.get(sender, biases[node]) for sender in (node, *ring[node])])
            for node in range(6)
        ]
    return biases


@pytest.mark.slow_except("round-1-EveryThird")
@pytest.mark.parametrize("algorithm", [EveryThird, WithHook])
@pytest.mark.parametrize("workers", [1, 2])
@pytest.mark.parametrize(("keys", "steps"), [({}, 3), (BATCH, 6)], ids=["round", "batch"])
def test_the_receivers_own_tensor_replaces_an_unsent_one(algorithm, workers, keys, steps):
    session = run("dpsgd", algorithm=algorithm(), workers=workers, **KEYS | keys)
    expected = expected_biases(session.config.graph.network(session.config, 1), steps)
    assert model(session)["head.bias"][:, 0] == pytest.approx(expected, rel=1e-5)
    assert advice.UNSENT_TENSORS not in session.warnings


@pytest.mark.slow_except("EveryThird-True")
@pytest.mark.parametrize(("algorithm", "warns"), [(EveryThird, True), (WithHook, False)])
def test_another_aggregation_rule_warns_if_it_sees_unsent_tensors(algorithm, warns):
    session = run("dpsgd", algorithm=algorithm(), **KEYS | {"merge.name": "median"})
    assert (advice.UNSENT_TENSORS in session.warnings) == warns
