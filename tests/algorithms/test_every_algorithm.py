"""What holds for every file in fedscale/algorithms, whichever method it implements."""

import inspect
import shutil
import subprocess
import sys

import numpy as np
import pandas as pd
import pytest
from torch import cat, nn

import fedscale as fs
from fedscale.config.methods import MECHANISMS, METHODS
from fedscale.core.part import overrides_hook
from tests.support import tabular
from tests.support.fake_gpu import simulated_gpu
from tests.support.resuming import whole_and_resumed
from tests.support.tiny_run import finish, same, untimed

NAMES = fs.Algorithm._lazy_names()
SMALL = {
    "fedrep": {"head_epochs": 1},
    "fedbabu": {"finetune_epochs": 1},
    "fedavg_ft": {"finetune_epochs": 1},
    "pfedme": {"inner_steps": 2},
    "dfedsam": {"exchanges": 2},
    "l2c": {"prune_round": 2, "peers": 1},
    **{name: {"peers": 1} for name in ("epidemic", "dac")},
    **{name: {"steps": 2} for name in ("fedgen", "feddf", "ccvr")},
}
"""Settings that keep an algorithm's runs short."""
PROTOCOLS = {
    "fedadam": {},
    "fedbuff": {},
    "fedasync": {},
    "dpsgd": {"graph.name": "ring", "regime.participation": 0.5},
    "adpsgd": {"graph.name": "ring"},
    "sgp": {},
    "sdfl": {"graph.name": "ring", "regime.tau_a": 2},
    "tthf": {"graph.name": "ring", "regime.tau_a": 2},
    "centralized": {},
}
SERVER, RING = ("fedavg", {"regime.clients_per_round": 3}), ("dpsgd", {"graph.name": "ring"})

every_algorithm = pytest.mark.parametrize("name", NAMES)


def config(name, method, keys, **more):
    kind = fs.Algorithm._import(name)
    settings = {"algorithm.name": name, "rounds": 2, "local.epochs": 1, "local.batch_size": 6}
    settings |= {"data.partition": "iid", "data.local_test": 0.25, "local.lr": 0.05}
    settings |= {f"algorithm.{key}": value for key, value in SMALL.get(name, {}).items()}
    if "data.public" in kind.preset:
        settings["data.public"] = 8
    if "backbone" not in more:
        settings |= {"backbone.name": "mlp", "backbone.width": 8, "backbone.batch_norm": True}
    return tabular.config(method, 4, 16, **settings | keys | more)


def needs_gossip(name):
    return "gossip" in fs.Algorithm._import(name).needs


def usual(name):
    """Return a method and settings that suit the algorithm: a server, unless it needs gossip."""
    return (name, {"graph.name": "ring"}) if needs_gossip(name) else SERVER


def scores(session):
    return untimed(pd.DataFrame(session.tables["clients"])).query("round == round.max()")


def assert_completes(run):
    result = fs.run(run)
    assert result.summary["status"] == "completed" and np.isfinite(result.clients["loss"]).all()
    return result


@every_algorithm
def test_the_file_declares_a_method_and_uses_only_the_public_api(name):
    kind = fs.Algorithm._import(name)
    assert kind.mechanism in MECHANISMS and kind.sends and name in METHODS
    assert name in ("fedavg", "fedavg_prior", "local_only") or "Deviations" in kind.__doc__
    is_tuned = kind.model_fields and name != "heterofl"  # Its widths describe the devices.
    assert overrides_hook(kind(), "search_space") == bool(is_tuned)
    source = inspect.getsource(inspect.getmodule(kind))
    assert "from fedscale" not in source and not any(
        f"{each}._" in source for each in ("fs", "client", "server", "config")
    )


@pytest.mark.slow
def test_only_the_chosen_algorithm_is_imported():
    code = (
        "import sys, fedscale as fs, fedscale.cli.main\n"
        "fs.preset('fedavg').run_id\n"
        "assert 'torch' not in sys.modules\n"
        "fs.preset('fedrep').run_id\n"
        f"print(*(n for n in {NAMES} if f'fedscale.algorithms.{{n}}' in sys.modules))"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.split() == ["fedrep"]


def assert_resumes_exactly(run, folder):
    """Return the uninterrupted run."""
    whole, resumed = whole_and_resumed(run, folder)
    assert same(resumed.payload(), whole.payload())
    assert not [text for text in whole.warnings if not text.startswith("algorithm.name=")]
    assert scores(resumed)["loss"].tolist() == scores(whole)["loss"].tolist()
    return whole


@pytest.mark.slow_except("fedavg_ft")
@every_algorithm
def test_a_resumed_run_and_a_copy_of_the_file_on_two_workers_give_the_same_results(name, tmp_path):
    run = config(name, *usual(name), rounds=3)
    expected = assert_resumes_exactly(run, tmp_path)

    kind = type(run.algorithm)
    copy = shutil.copy(inspect.getsourcefile(kind), tmp_path / f"my_{name}.py")
    own_name = {"algorithm.name": f"{copy}:{kind.__name__}"}
    own = config(name, *usual(name), rounds=3, workers=2, **own_name)
    assert own.algorithm.origin and own.personalized == run.personalized
    if name == "feddf":  # Its Adam amplifies the rounding of clients that train in other groups.
        own = own.replace({"fast_paths": False})
        expected = finish(tabular.start(run.replace({"fast_paths": False})))
    actual = finish(tabular.start(own))
    tolerance = 0 if needs_gossip(name) else 1e-5  # A server adds up the workers' partial sums.
    np.testing.assert_allclose(scores(actual)["loss"], scores(expected)["loss"], rtol=tolerance)


def depends_on_the_regime(name):
    """Return whether an algorithm needs one regime, or does a server's work on each gossip node."""
    algorithm = fs.Algorithm._import(name)()
    return overrides_hook(algorithm, "aggregate") or bool({"server", "gossip"} & algorithm.needs)


@pytest.mark.slow
@pytest.mark.parametrize("name", [*filter(depends_on_the_regime, NAMES), "fedper", "moon"])
def test_a_run_in_the_other_regime_resumes_exactly_or_is_refused(name, tmp_path):
    if {"server", "gossip"} & fs.Algorithm._import(name).needs:
        with pytest.raises(fs.ConfigError, match=r"(needs|use) .*regime\.name="):
            config(name, *(SERVER if needs_gossip(name) else RING))
    else:
        assert_resumes_exactly(config(name, *RING, eval_every=1), tmp_path)


@pytest.mark.slow
@every_algorithm
def test_tensors_are_on_the_device(name):
    """Each client takes one step per round, and the second round uses the first one's state."""
    keys = {"data.clients": 3, "local.batch_size": 20}
    keys |= {} if needs_gossip(name) else {"regime.clients_per_round": 2}
    run = config(name, *usual(name), **keys)
    with simulated_gpu():
        assert assert_completes(run).summary["device"] == "simulated"


@pytest.mark.slow
@every_algorithm
def test_a_protocol_runs_or_is_refused_before_starting(name):
    """Each algorithm runs every fourth of its protocols, starting at one that differs by name."""
    accepted, refused = [], set()
    for method, keys in PROTOCOLS.items():
        try:
            accepted.append(config(name, method, keys))
        except fs.ConfigError as error:
            assert str(error).startswith(f"algorithm.name={name}") and "\n" not in str(error)
            refused.add(method)
    first = NAMES.index(name) % min(4, len(accepted) or 1)
    for run in accepted[first::4]:
        assert_completes(run)
    if not depends_on_the_regime(name):
        assert refused == {"centralized"}


class TwoInputs(nn.Module):
    """Has its head first, two inputs, named outputs, dropout, and a frozen and an unused layer."""

    def __init__(self, num_classes, width=8):
        super().__init__()
        self.out, self.unused = nn.Linear(width, num_classes), nn.Linear(2, 2)
        self.frozen = nn.Linear(3, 3).requires_grad_(False)
        self.hidden = nn.Sequential(nn.Linear(6, width), nn.ReLU(), nn.Dropout(0.2))

    def forward(self, left, right):
        z = self.hidden(cat([self.frozen(left), right], 1))
        return {"logits": self.out(z), "features": z}


@pytest.mark.slow_except("fedavg")
@every_algorithm
def test_a_model_with_several_inputs_and_frozen_layers_and_unseen_clients(name):
    data = tuple(({"left": x[:, :3], "right": x[:, 3:]}, y) for x, y in tabular.dataset(80))
    unseen = {} if name in ("cfl", "pfedhn") or needs_gossip(name) else {"data.unseen_clients": 1}
    assert_completes(config(name, *usual(name), data=data, backbone=TwoInputs, **unseen))
