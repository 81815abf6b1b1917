"""`sys.exit` in custom code fails its run with the file and line, unless a signal has caused it."""

import re
import signal
import sys

import pytest
import torch
from torch import nn

import fedscale as fs
from fedscale.core.containers.mappings import without
from fedscale.engine.errors import ClientFailedError

SMALL = {"data.name": "synthetic", "backbone.name": "linear", "data.clients": 4, "rounds": 2}


def give_up(*_, **__):
    sys.exit("the labels are wrong")


PLACE = f"test_exits.py:{give_up.__code__.co_firstlineno + 1}: SystemExit: the labels are wrong"


class Aggregates(fs.Algorithm):
    def aggregate(self, server, updates):
        give_up()


class Trains(fs.Algorithm):
    def client_update(self, client, message):
        give_up()


class Loss(fs.Algorithm):
    def client_loss(self, client, outputs, y):
        give_up()


class Checks(fs.Algorithm):
    def check(self, run):
        give_up()


class Validates(fs.Algorithm):
    size: int = 1

    def model_post_init(self, context):
        if self.size != 1:
            give_up()


class Local(fs.Local):
    def train(self, clients):
        give_up()


class Merge(fs.Merge):
    def merge(self, neighbourhood):
        give_up()


class Graph(fs.Graph):
    def draw(self, *arguments):
        give_up()


class Metric(fs.Metric):
    def measure(self, labels, logits):
        give_up()


class Partition(fs.Data):
    def split(self, *arguments):
        give_up()


class Loads(fs.Data):
    def load(self):
        give_up()


class Model(nn.Linear):
    def __init__(self):
        give_up()


class Forward(nn.Linear):
    def __init__(self):
        super().__init__(60, 10)

    def forward(self, x):
        give_up()


class Samples(torch.utils.data.Dataset):
    def __len__(self):
        return 40

    def __getitem__(self, index):
        give_up()


CASES = {
    "aggregate": lambda: fs.preset(Aggregates, **SMALL),
    "client_update": lambda: fs.preset(Trains, **SMALL),
    "client_loss": lambda: fs.preset(Loss, **SMALL),
    "check": lambda: fs.preset(Checks, **SMALL),
    "local": lambda: fs.preset("fedavg", local=Local(), **SMALL),
    "merge": lambda: fs.preset("fedavg", merge=Merge(), **SMALL),
    "graph": lambda: fs.preset("dpsgd", graph=Graph(), **SMALL),
    "metric": lambda: fs.preset("fedavg", metric=Metric(), **SMALL),
    "partition": lambda: fs.preset("fedavg", data=Partition(), **SMALL),
    "load": lambda: fs.preset("fedavg", data=Loads(), **SMALL),
    "validator": lambda: fs.preset(Validates, **SMALL, **{"algorithm.size": 2}),
    "model": lambda: fs.preset("fedavg", backbone=Model, **without(SMALL, "backbone.name")),
    "forward": lambda: fs.preset("fedavg", backbone=Forward, **without(SMALL, "backbone.name")),
    "dataset": lambda: fs.preset("fedavg", data=Samples(), **without(SMALL, "data.name")),
}


@pytest.mark.parametrize("case", CASES)
def test_an_exit_becomes_an_error_with_its_place(case, cache):
    with pytest.raises((ClientFailedError, fs.ConfigError), match=f"{PLACE}$"):
        fs.run(CASES[case]())


def test_an_exit_fails_only_its_run_of_a_sweep_and_is_not_repeated(without_ray, tmp_path):
    sweep = fs.Sweep([Aggregates, "fedavg"], seeds=1, name="main", overrides=SMALL)
    sweep.run(results=str(tmp_path))
    runs = sweep.runs.set_index("method")
    assert runs["status"].to_dict() == {"Aggregates": "failed", "fedavg": "completed"}
    assert re.search(f"round 1, aggregation, client.*: {PLACE}$", runs.loc["Aggregates", "reason"])
    (log,) = (tmp_path / "main/_logs").iterdir()
    assert log.read_text().count("in give_up") == 1


class Terminated(fs.Algorithm):
    def aggregate(self, server, updates):
        signal.raise_signal(signal.SIGTERM)


class EndedByRay(fs.Algorithm):
    def aggregate(self, server, updates):
        # Ray raises this again if SIGTERM arrives during `ray.get`.
        from ray._raylet import raise_sys_exit_with_custom_error_message

        raise_sys_exit_with_custom_error_message("The process receives a SIGTERM.", exit_code=1)


@pytest.mark.parametrize("algorithm", [Terminated, EndedByRay])
def test_sigterm_still_ends_the_process(algorithm):
    before = signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(1))
    try:
        with pytest.raises(SystemExit):
            fs.run(fs.preset(algorithm, **SMALL))
    finally:
        signal.signal(signal.SIGTERM, before)
