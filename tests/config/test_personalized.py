"""A run is personalized if a component declares it or has a custom hook that implies it."""

import pytest

import fedscale as fs


class Private(fs.Merge):
    def not_sent(self, step):
        return ("head.",)


class Deploying(fs.Local):
    def eval_parameters(self, me):
        return me.trained


class MovingAverage(Deploying):
    personalized = False


class FineTuning(fs.Algorithm):
    def eval_model(self, client, message):
        client.train(client.model)
        return client.model


@pytest.mark.parametrize(
    ("method", "settings", "expected"),
    [
        *((method, {}, True) for method in ("ditto", "fedbn", "fedotp", "fedprompt")),
        *((method, {}, False) for method in ("fedavg", "dfrost", "fedopal", "afl", "ssdfl")),
        ("fedavg", {"merge.head": "local"}, True),
        ("fedavg", {"merge": Private()}, True),
        ("fedavg", {"local": Deploying()}, True),
        ("fedavg", {"local": MovingAverage()}, False),
        ("fedavg", {"algorithm": FineTuning()}, True),
        ("fedlc", {}, False),
    ],
)
def test_declarations_and_hooks(method, settings, expected):
    assert fs.preset(method, **settings).personalized is expected
