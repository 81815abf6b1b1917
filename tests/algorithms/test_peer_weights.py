"""Built-in methods end with the weights that other projects' code computed from the same inputs.

`peer_weights/arrays.npz` holds synthetic data, initial weights and each case's final weights. In
the dataset "repeated", a client has copies of one sample, so the order of batches does not matter.
`peer_weights/cases.json` gives each source's commit, and for each case:

    method, settings, data   the run, with `COMMON`
    norm                     whether the network has BatchNorm
    factory                  whether the model is given as a function that has a `width`
    read                     which models are compared
    checks                   what the case checks, if that is not `method`
    partial                  whether the peer computed only a part, such as a loss or a head
    note                     what was changed in the peer, apart from data, sampling and transport
    distance, cause          a known difference; the causes are model-labelled

Where a method draws at random, as FjORD draws its widths, the peer was given the draws of seed 0.
"""

import json

import numpy as np
import pytest
import torch
from torch import nn

import fedscale as fs
from fedscale.algorithms.fedem import FedEM
from fedscale.algorithms.ifca import IFCA
from tools.manual import method_table

CASES = json.loads(method_table.PEER_CASES.read_text(encoding="utf-8"))["cases"]
ARRAYS = dict(np.load(method_table.PEER_CASES.with_name("arrays.npz")))
INITIAL = ARRAYS["initial"]
AGREEING = [name for name, case in CASES.items() if "distance" not in case]
CLIENTS = range(6)
TOLERANCE = 1e-4
COMMON = {
    "data.partition": "natural",
    "data.scale": "none",
    "rounds": 3,
    "eval_every": 3,
    "cpus_per_worker": 1,
}
TRAINING = {"local.lr": 0.1, "local.epochs": 3, "local.batch_size": 64}


class Network(nn.Module):
    def __init__(self, weights, norm=False):
        super().__init__()
        self.base = nn.Sequential(
            nn.Linear(5, 8), *([nn.BatchNorm1d(8)] if norm else []), nn.ReLU()
        )
        self.head = nn.Linear(8, 4)
        parameters = [*self.base[0].parameters(), *self.head.parameters()]
        parts = torch.tensor(weights).split([parameter.numel() for parameter in parameters])
        for parameter, part in zip(parameters, parts, strict=True):
            parameter.data.copy_(part.view_as(parameter))

    def forward(self, x):
        return self.head(self.base(x))


def network_of_width(width=8):
    """Return the first units of the initial network; every call gives the same weights."""
    network = Network(INITIAL[0])
    hidden = network.base[0]
    hidden.weight = nn.Parameter(hidden.weight[:width].clone())
    hidden.bias = nn.Parameter(hidden.bias[:width].clone())
    network.head.weight = nn.Parameter(network.head.weight[:, :width].clone())
    hidden.out_features = network.head.in_features = width
    return network


class InitializedFedEM(FedEM):
    def initialize(self, server):
        server.state["models"] = [Network(weights).state_dict() for weights in INITIAL]


class InitializedIFCA(IFCA):
    initialize = InitializedFedEM.initialize


INITIALIZED = {"fedem": InitializedFedEM(), "ifca": InitializedIFCA()}


class RecordsCohorts(fs.Algorithm):
    def aggregate(self, server, updates):
        server.state[server.round] = sorted(int(update.client_id) for update in updates)
        super().aggregate(server, updates)


def train(method, settings, data="unequal", norm=False, factory=False):
    samples = tuple(ARRAYS[f"{data}.{name}"] for name in ("x", "y", "client"))
    splits = samples, (ARRAYS["test.x"], ARRAYS["test.y"])
    defaults = COMMON if "head.name" in settings else COMMON | TRAINING
    backbone = network_of_width if factory else Network(INITIAL[0], norm)
    return fs.run(fs.preset(method, data=splits, backbone=backbone, **defaults | settings))


def final_states(run, read):
    if read == "components":
        return run.server_state()["models"]
    if read == "state":
        return [run.client_state(client)["model"] for client in CLIENTS]
    clients = [0] if read == "global" else CLIENTS
    return [fs.load_model(run, client=client).network.state_dict() for client in clients]


def flatten(state):
    tensors = [value for name, value in state.items() if "num_batches" not in name]
    return np.concatenate([np.asarray(tensor).ravel() for tensor in tensors])


def distance(name):
    """Return the distance to the peer's weights, relative to how far those have moved."""
    case, theirs = CASES[name], ARRAYS[name]
    method = INITIALIZED.get(case["method"], case["method"])
    run = train(method, case["settings"], case["data"], case["norm"], case.get("factory", False))
    ours = np.stack([flatten(state) for state in final_states(run, case["read"])])
    assert ours.shape == theirs.shape
    start = flatten(Network(INITIAL[0], case["norm"]).state_dict())
    if case["read"] == "components":
        start = INITIAL
    return np.linalg.norm(ours - theirs) / np.linalg.norm(theirs - start)


def test_the_sampled_clients_are_those_that_the_peers_trained():
    cohorts = train(RecordsCohorts(), {"regime.participation": 0.5}).server_state()
    assert [cohorts[round] for round in sorted(cohorts)] == ARRAYS["cohorts"].tolist()


@pytest.mark.slow_except(
    "*.niid+mom+wd",
    "scaffold.pfllib",
    "feddyn.*",
    "dpsgd.epfml",
    "afl.*",
    "cfl.*",
    "ifca.authors",
    "fltrust.*",
    "power_of_choice.*",
    "mime.fedjax",
    "feddf.*",
    "local_only.*",
    "fedavg_ft.*",
    "fedfomo.pfllib",
    "fml.*",
    "fjord.flower+mom",
    "heterofl.*",
    "dfedavgm.*",
    "dfedsam.*",
    "decentlam.*",
    "epidemic.*",
    "dispfl.*",
    "*.flsim",
)
@pytest.mark.parametrize("name", AGREEING)
def test_the_weights_equal_the_peers(name):
    assert distance(name) < TOLERANCE


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in CASES if name not in AGREEING])
def test_a_known_difference_has_its_recorded_size(name):
    assert distance(name) == pytest.approx(CASES[name]["distance"], rel=0.06)  # two digits


@pytest.mark.slow
def test_the_method_table_names_the_checked_methods():
    page = method_table.PAGE.read_text(encoding="utf-8")
    assert method_table.render() in page, "Run: python -m tools.manual.method_table"
    assert f"{len(method_table.reproduced())} methods reproduce" in page


def test_the_readme_counts_the_checked_methods():
    readme = (method_table.ROOT / "README.md").read_text(encoding="utf-8")
    assert f"Tests compare {len(method_table.reproduced())} of them" in readme
