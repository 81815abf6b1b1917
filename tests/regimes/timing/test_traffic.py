"""Simulated time agrees with the byte columns.

If one client's link is the only slow part, a run lasts as long as that client's transfers take. The
durations for all choices of that client must add up to the bytes that the run recorded.
"""

import math
from itertools import product

import pytest
import torch

import fedscale as fs
from tests.engine import test_methods
from tests.regimes.timing.support import PATH, column, execute
from tests.regimes.timing.test_clocks import TwoClustersWithServer
from tests.support.tabular import config, dataset
from tests.support.tiny_run import finish

BYTE_PER_SECOND, FAST = 8e-6, 1e20
SECONDS_PER_BYTE = {
    "upload": {"upload": 1},
    "download": {"download": 1},
    "both": {"upload": 1, "download": math.pi},  # No error in one can cancel one in the other.
}


class OneSlowLink(fs.Devices):
    sample_flops: float = 1
    slow: int = 0
    direction: str = "upload"

    def device(self, client, rng):
        rates = {"upload": FAST, "download": FAST}
        if self.is_slow(client):
            for link, seconds in SECONDS_PER_BYTE[self.direction].items():
                rates[link] = BYTE_PER_SECOND / seconds
        return fs.Device(FAST, **rates)

    def is_slow(self, client):
        return self.slow in (client, -1)


class Extras(fs.Algorithm):
    def broadcast(self, server, client_id):
        return super().broadcast(server, client_id) | {"hint": torch.ones(5 + client_id)}

    def client_update(self, client, message):
        return super().client_update(client, message) | {"extra": torch.ones(9 + client.id)}

    def aggregate(self, server, updates):
        super().aggregate(server, updates)


def network():
    return torch.nn.Sequential(*(torch.nn.Linear(*each) for each in ((6, 8), (8, 8), (8, 3))))


EVERYONE = {"regime.participation": 1}
LORA = EVERYONE | {"backbone": network, "backbone.train": "lora", "backbone.rank": 4}
ONE_AT_A_TIME = {"regime.concurrency": 1}
DEEP, PUBLIC = {"backbone": network}, {"data.public": "6"}
WITH_SERVER = {
    "server": ("fedavg", EVERYONE),
    "sampled and compressed": ("fedavg", {"regime.participation": 0.6, "compression": "topk"}),
    "adaptive clipping": ("fedavg", EVERYONE | {"privacy": "adaptive", "privacy.noise": 0}),
    "scaffold": ("scaffold", EVERYONE),
    "fedex-lora": ("fedavg", LORA | {"merge.name": "products"}),
    "hetlora": ("fedavg", LORA | {"local.name": "hetlora", "local.ranks": "1-4"}),
    "algorithm": ("fedavg", EVERYONE | {"algorithm": Extras()}),
    **{name: (name, EVERYONE | DEEP) for name in ("fedper", "fedproto", "ifca", "fedfomo")},
    "heterofl": ("heterofl", EVERYONE | {"backbone.name": "mlp"}),
    "fedmd": ("fedmd", EVERYONE | PUBLIC),
    "feddyn": ("feddyn", EVERYONE),
    "ditto": ("ditto", EVERYONE),
    "buffered fedper": ("fedper", DEEP | ONE_AT_A_TIME | {"regime.name": "fedbuff"}),
    "fedasync": ("fedasync", ONE_AT_A_TIME | {"compression": "topk"}),
    "fedbuff": ("fedbuff", ONE_AT_A_TIME | {"regime.buffer": 2}),
}
"""A client's uploads and downloads do not overlap here, so one run can measure both."""
WITH_PEERS = {
    "fedper in gossip": ("fedper", DEEP | PATH | {"regime.name": "gossip"}),
    "d2": ("d2", PATH),
    "gossip": ("dpsgd", PATH),
    "compressed gossip": ("dpsgd", PATH | {"compression": "quantize"}),
    "gradient tracking": ("tracking", PATH),
    "push-sum": ("sgp", {"graph.name": "directed_ring"}),
    "clusters": ("sdfl", PATH | {"regime.tau_a": 1}),
    "tt-hf": ("tthf", {"regime": TwoClustersWithServer(), **PATH, "regime.tau_a": 1}),
}
METHODS = WITH_SERVER | WITH_PEERS
COLUMNS = {"upload": "bytes_sent", "download": "bytes_downloaded"}


def assert_agrees(run_with, clients, direction):
    runs = [run_with(OneSlowLink(slow=slow, direction=direction)) for slow in clients]
    expected = 0
    for link, seconds in SECONDS_PER_BYTE[direction].items():
        recorded = sum(column(runs[0], COLUMNS[link]))
        assert recorded > 0
        expected += seconds * recorded
    assert sum(column(run)[-1] for run in runs) == pytest.approx(expected)


@pytest.mark.slow_except("sampled *")
@pytest.mark.parametrize(
    ("case", "direction"), [*product(WITH_SERVER, ["both"]), *product(WITH_PEERS, COLUMNS)]
)
def test_transfers_take_as_long_as_the_recorded_bytes(case, direction):
    method, keys = METHODS[case]
    clients = [-1] if "regime.concurrency" in keys else range(3)  # -1 makes all links slow.

    def run_with(devices):
        return execute(config(method, 3, 8, rounds=2, devices=devices, **keys))

    assert_agrees(run_with, clients, direction)


@pytest.mark.slow_except("adpsgd-pair-2-upload")
@pytest.mark.parametrize("direction", COLUMNS)
@pytest.mark.parametrize(
    ("method", "exchange", "clients"),
    [("adpsgd", "pair", 2), ("adpsgd", "pull", 3), ("fedlc", "pair", 2)],
)
def test_asynchronous_gossip_keeps_slow_links_busy(method, exchange, clients, direction):
    keys = {"regime.name": "async_gossip", "regime.exchange": exchange, "graph.name": "complete"}
    devices = OneSlowLink(slow=-1, direction=direction)
    run = execute(config(method, clients, 8, rounds=2, devices=devices, **keys | DEEP))
    assert clients * column(run)[-1] == pytest.approx(sum(column(run, COLUMNS[direction])))


@pytest.mark.slow_except("upload")
@pytest.mark.parametrize("direction", COLUMNS)
def test_ntk_dfl_sends_jacobians(direction):
    keys = PATH | {"data": dataset(24), "data.clients": 3, "backbone.width": 4, "rounds": 2}
    run = fs.preset("ntkdfl", **keys | {"data.partition": "iid"})
    assert_agrees(lambda devices: execute(run.replace({"devices": devices})), range(3), direction)


@pytest.mark.slow
@pytest.mark.usefixtures("small_transformers")
def test_fedpft_sends_mixtures_of_different_sizes():
    def run_with(devices):
        keys = {"devices": devices, "data.train_size": 120}
        return finish(test_methods.run(test_methods.config("fedpft", **keys)))

    assert_agrees(run_with, range(4), "both")
