"""The built-in algorithms' traffic, counted by hand, and their warnings under client sampling."""

import pytest

import fedscale as fs
from tests.support.recorded import config, record

BODY, HEAD = 6 * 8 + 8, 8 * 3 + 3
"""The parameters of the MLP's two layers."""
MODEL, HALF = BODY + HEAD, 6 * 4 + 4 + 4 * 3 + 3
GENERATOR = (32 + 3) * 256 + 256 + 256 * 8 + 8
PUBLIC = {"data.public": 10, "algorithm.pretrain_epochs": 0}
VALUES = {
    "local_only": ({}, 0, 0),
    "fedper": ({}, BODY, BODY),
    "fedrep": ({"algorithm.head_epochs": 1}, BODY, BODY),
    "fedbabu": ({"algorithm.finetune_epochs": 1}, BODY, BODY),
    "lg_fedavg": ({}, HEAD, HEAD),
    "fednova": ({}, MODEL + 1, MODEL),
    "fedproto": ({}, 3 * 8 + 3, 3 * 8),
    "feddistill": ({}, 3 * 3, 3 * 3),
    "fedmd": (PUBLIC, 10 * 3, 10 * 3),
    "fedgen": ({"algorithm.steps": 1}, MODEL + 3, MODEL + GENERATOR + 3),
    "ccvr": ({"algorithm.steps": 1}, 3 * (1 + 8 + 8 * 8), MODEL),
    "ifca": ({}, MODEL + 1, 3 * MODEL),
    "fedem": ({}, 3 * MODEL, 3 * MODEL),
    "fedfomo": ({}, MODEL + 1, MODEL),
    **dict.fromkeys(
        ("heterofl", "fjord"), ({"algorithm.levels": 2}, (MODEL + HALF) / 2, (MODEL + HALF) / 2)
    ),
    **dict.fromkeys(("cfl", "fedamp", "pfedhn", "fml", "fedrod"), ({}, MODEL, MODEL)),
}
"""Settings, and the numbers that each of two clients uploads and downloads in round 2."""


@pytest.mark.slow_except("local_only", "feddistill", "heterofl")
@pytest.mark.parametrize("method", VALUES)
def test_bytes_equal_a_count_by_hand_and_momentum_causes_no_warning(method):
    keys, up, down = VALUES[method]
    result = fs.run(config(method, clients=2, **keys, **{"optimizer.momentum": 0.9}))
    last = result.rounds.iloc[-1]
    assert (last["bytes_sent"], last["bytes_downloaded"]) == (2 * 4 * up, 2 * 4 * down)
    assert not result.summary["warnings"]


def test_lg_fedavg_downloads_the_body_once_after_its_fedavg_phase():
    keys = {"algorithm.fedavg_fraction": 0.4, "regime.participation": 0.5, "rounds": 5}
    result, calls = record("lg_fedavg", **keys)
    expected, has_body = [], set()
    for round, clients in calls.items():
        expected.append(4 * sum(HEAD if id in has_body else MODEL for id in clients))
        has_body |= {*clients} if round > 2 else set()
    assert result.rounds["bytes_downloaded"].tolist() == expected
    assert expected[-1] < expected[0]


@pytest.mark.slow_except("local_only")
@pytest.mark.parametrize("method", ["local_only", "fedper", "fedproto", "fedavg_ft"])
def test_clients_that_are_scored_with_untrained_private_weights_cause_a_warning(method):
    result, calls = record(method, clients=8, **{"regime.participation": 0.25})
    text = f"{8 - len({*calls[1], *calls[2]})} of 8 clients are never sampled"
    assert (text in (result.summary["warnings"] or "")) == (method != "fedavg_ft")


def test_client_sampling_that_reaches_everyone_causes_no_warning():
    run = config("local_only", rounds=6, **{"regime.participation": 0.75})
    assert not fs.run(run).summary["warnings"]
