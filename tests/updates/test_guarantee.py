"""A run reports ε only if the accounting covers it; everything else is refused by name."""

import math

import numpy as np
import pytest
import torch

import fedscale as fs
from fedscale.engine.problems import check_partition, load_problem
from fedscale.local.d2 import D2
from fedscale.local.scaffold import Scaffold
from fedscale.models.builtin.mlp import Linear
from fedscale.regimes.asynchronous import AsyncGossip, FedBuff
from fedscale.regimes.base import Groups
from fedscale.regimes.gossip import Gossip
from fedscale.regimes.push_sum import PushSum
from fedscale.regimes.server import Server
from fedscale.regimes.ssdfl.cycles import SDFL
from fedscale.updates.training_rounds import count_releases
from tests.support import tabular
from tests.support.corrections import faults
from tests.updates.support import change, column, train
from tests.updates.test_privacy import epsilon

NOISE, LOCAL = {"privacy.noise": 1}, {"privacy.noise": 1, "privacy.mode": "local"}


class EachValue(fs.Privacy):
    def clip_update(self, update, bound):
        return update.clamp(-bound, bound)


class NotFinite(fs.Privacy):
    value: str = "nan"

    def clip_update(self, update, bound):
        return update * float(self.value)


class SameClipping(fs.Privacy):
    def clip_update(self, update, bound):
        return super().clip_update(update, bound)


@pytest.mark.parametrize("mode", ["auto", "local"])
def test_the_bound_holds_after_a_custom_clip_update(mode):
    moved = change(privacy=EachValue(clip=1e-3, noise=0, mode=mode), clients=1)
    assert np.linalg.norm(moved[0]) == pytest.approx(1e-3, rel=1e-3)


@pytest.mark.slow_except("nan")
@pytest.mark.parametrize("value", ["nan", "inf"])
def test_a_clipped_update_that_is_not_finite_counts_as_zero(value):
    assert np.abs(change(privacy=NotFinite(value=value, noise=0))).max() < 1e-7
    assert "clip_update() returned" in str(train(privacy=NotFinite(value=value, noise=0)).warnings)


def test_a_correct_clip_update_is_left_alone():
    custom = change(privacy=SameClipping(clip=0.01, noise=0))
    built_in = change(privacy__clip=0.01, privacy__noise=0)
    np.testing.assert_array_equal(custom, built_in)


def test_stored_runs_with_a_custom_clip_update_are_not_reused_silently():
    assert "privacy_epsilon" in faults(fs.preset("fedavg", privacy=EachValue(noise=1)), "0.4.0")
    assert not faults(fs.preset("fedavg", **NOISE), "0.4.0")


class LessNoise(fs.Privacy):
    def multiplier(self, run):
        return 0.1


class RareClients(fs.Privacy):
    def sampling_rate(self, run):
        return 0.01


class AlwaysCentral(fs.Privacy):
    def is_central(self, run):
        return True


class FirstRound:
    def sample_cohort(self, run, round):
        return super().sample_cohort(run, 1)


class FixedCohort(FirstRound, fs.Privacy):
    def check(self, run):
        pass


class FixedServer(FirstRound, Server):
    pass


class Accounted(FixedCohort):
    def spent(self, run, round):
        return 10.0 * round


class RenamedAsyncGossip(AsyncGossip):
    key = "mine"


class RenamedFedBuff(FedBuff):
    key = "server"


class RenamedPushSum(PushSum):
    key = "mine"


class RenamedD2(D2):
    key = "mine"


class RenamedScaffold(Scaffold):
    key = "mine"


class Watching(Gossip):
    survey_each_step = True


class Serving(fs.Local):
    def finalize(self, everyone):
        return everyone.trained.at([0])


class BySize(fs.Regime):
    server = True

    def steps(self, run, facts, start):
        for number in range(start, run.rounds + 1):
            sizes = facts["samples"] if number == run.rounds else np.ones(run.data.clients)
            yield fs.Step(round=number, weights=sizes / sizes.sum())


class ByLabels(SDFL):
    def groups(self, run, facts):
        return Groups([np.argsort(facts["labels"][:, 0]).tolist()], [])


@pytest.mark.parametrize(
    ("method", "keys", "message"),
    [
        ("fedavg", NOISE | {"devices.budget": 5}, "devices.budget"),
        ("dpsgd", NOISE | {"devices.budget": 5}, "devices.budget"),
        ("fedavg", {"privacy": LessNoise(noise=1)}, r"multiplier\(\)"),
        ("dpsgd", {"privacy": RareClients(noise=1)}, r"sampling_rate\(\)"),
        ("dpsgd", {"privacy": AlwaysCentral(noise=1)}, r"is_central\(\)"),
        ("fedavg", {"privacy": FixedCohort(noise=1)}, r"sample_cohort\(\)"),
        ("fedavg", {"privacy": Accounted(epsilon=1)}, "set privacy.noise"),
        ("dpsgd", {"privacy": Accounted(noise=1)}, "only if a server"),
        ("fedavg", {"regime": FixedServer()} | NOISE, r"sample_cohort\(\) of .*FixedServer"),
        ("adpsgd", {"regime": RenamedAsyncGossip()} | NOISE, "RenamedAsyncGossip"),
        ("adpsgd", {"regime": RenamedAsyncGossip(), "compression": "topk"}, "RenamedAsyncGossip"),
        ("fedbuff", {"regime": RenamedFedBuff()} | LOCAL, "RenamedFedBuff"),
        ("sgp", {"regime": RenamedPushSum()} | NOISE, "RenamedPushSum"),
        ("d2", {"local": RenamedD2()} | NOISE, "noise again"),
        ("scaffold", {"local": RenamedScaffold()} | NOISE, "control variates"),
        ("fedbuff", {"local": RenamedScaffold()}, "synchronous rounds"),
        ("dpsgd", {"regime": Watching()} | NOISE, "survey"),
        ("fedavg", {"local": Serving()} | NOISE, "Serving"),
        ("fedavg", {"regime": BySize()} | NOISE, "Poisson"),
        ("fedavg", {"regime": BySize()} | LOCAL, r'BySize reads client_stats\["samples"\]'),
        ("sdfl", {"regime": ByLabels()} | NOISE, r'ByLabels reads client_stats\["labels"\]'),
    ],
)
def test_an_uncovered_run_is_refused_before_it_starts(method, keys, message):
    with pytest.raises(fs.ConfigError, match=message):
        run = tabular.config(method, **keys)
        check_partition(run, load_problem(run).dataset)


class RenamedServer(Server):
    key = "mine"


class Everyone(fs.Regime):
    server = True

    def steps(self, run, facts, start):
        count = len(facts["samples"])
        for number in range(start, run.rounds + 1):
            yield fs.Step(round=number, weights=np.full(count, 1 / count))


class AlwaysTraining(Gossip):
    def steps(self, run, facts, start):
        return (step.replace(train=True) for step in super().steps(run, facts, start))


@pytest.mark.slow_except("fedavg-keys1-1")
@pytest.mark.parametrize(
    ("method", "keys", "rate"),
    [
        ("fedavg", {"regime": RenamedServer(participation=0.5)} | NOISE, 0.5),
        ("fedavg", {"regime": FixedServer(participation=0.5)} | LOCAL, 1),
        ("fedavg", {"regime": Everyone()} | LOCAL, 1),
        ("dpsgd", {"regime": AlwaysTraining(train_rounds=1)} | NOISE, 1),
    ],
)
def test_a_covered_custom_protocol_is_accounted(method, keys, rate):
    run = tabular.start(tabular.config(method, **keys))
    while run.committed < 4:
        run.advance()
    assert run.last()["privacy_epsilon"] == pytest.approx(epsilon(1, rate, 4))


def test_custom_accounting_is_reported_as_unverified():
    run = train(privacy=Accounted(noise=1))
    assert column(run, "privacy_epsilon") == [10, 20, 30, 40]
    assert "is not verified" in str(run.warnings)


def test_every_mini_batch_that_is_mixed_is_a_release():
    keys = {"regime.mix_after": "batch", "regime.tau_a": 2, "local.steps": 3, "local.epochs": 1}
    run = tabular.config("sdfl", **keys | NOISE)
    assert count_releases(run, run.total_steps) == 4 * 2 * 3


class Reads(fs.Merge):
    cohort_aware = True
    batched = False
    what: str = "nothing"

    def merge(self, near):
        reads = {
            "nothing": lambda: near.client_stats["labels"].shape[1],
            "client_stats": lambda: near.client_stats["samples"][near.senders],
            "rows": lambda: len(near.rows[0]),
            "data": near.losses,
        }
        reads[self.what]()
        return near.mean()


@pytest.mark.parametrize("what", ["client_stats", "rows", "data"])
def test_aggregation_cannot_read_client_data(what):
    with pytest.raises(RuntimeError, match=f"neighbourhood.{what}.*privacy does not cover"):
        train("dpsgd", merge=Reads(what=what), **NOISE)


def test_aggregation_can_read_what_is_public():
    assert math.isfinite(train("dpsgd", merge=Reads(), **NOISE).last()["privacy_epsilon"])


@pytest.mark.slow_except("keys0-")
@pytest.mark.parametrize(
    ("keys", "warning"),
    [
        ({"privacy.noise": 0.5, "privacy.clip": 0.1}, ""),
        ({"privacy.noise": 8, "privacy.clip": 0.1}, "larger than all its updates"),
        ({"privacy.noise": 2, "privacy.clip": 0.1, "privacy.mode": "local"}, "larger than all"),
        ({"privacy.noise": 0.5, "privacy.clip": 100}, "lower privacy.clip"),
    ],
)
def test_a_run_warns_if_noise_swamps_its_updates(keys, warning):
    assert [warning in text for text in train(**keys).warnings] == [True] * bool(warning)


class Halve(fs.Transform):
    def apply(self, update, rng):
        return update / 2


@pytest.mark.parametrize("method", ["fedbuff", "fedasync"])
def test_an_asynchronous_server_supports_transforms(method):
    def moved(**keys):
        run = tabular.start(tabular.config(method, rounds=1, **keys, **{"regime.concurrency": 1}))
        before = run.payload()["head.bias"][0].copy()
        run.advance()
        return torch.from_numpy(run.payload()["head.bias"][0] - before)

    torch.testing.assert_close(moved(transform=Halve()), moved() / 2)


class Trains(fs.Local):
    what: str = "own"

    def train(self, me):
        reads = {
            "own": lambda: (me.client_stats["labels"][me.ids], me.dataset.num_classes, me.losses()),
            "client_stats": lambda: me.client_stats["samples"].mean(),
            "other clients": lambda: me.client_stats["labels"][0],
            "dataset.train": lambda: me.dataset.train.labels,
            "max_samples": lambda: 1 / me.max_samples,
            "partition": lambda: me.one(0).partition.sizes,
        }
        reads[self.what]()
        assert len(me.data.labels) == len(me.data.inputs) == me.client_stats["samples"][me.ids[0]]
        return me.fit().params


@pytest.mark.parametrize(
    "what", ["client_stats", "other clients", "dataset.train", "max_samples", "partition"]
)
def test_custom_training_cannot_read_other_clients(what):
    with pytest.raises(RuntimeError, match=f"{what}.*privacy does not cover.*one client at"):
        train(local=Trains(what=what), **NOISE)


class Averages(fs.Local):
    def train(self, me):
        return {k: v.mean(0, keepdim=True).expand_as(v) for k, v in me.fit().params.items()}


@pytest.mark.slow_except("local0-fedavg")
@pytest.mark.parametrize("method", ["fedavg", "dpsgd"])
@pytest.mark.parametrize("local", [Trains(), Averages()])
def test_custom_training_sees_one_client_at_a_time(method, local):
    keys = NOISE | {"privacy.clip": 0.05, "local.batch_size": 4}
    np.testing.assert_allclose(change(method, local=local, **keys), change(method, **keys), 0, 1e-6)
    assert "privacy_epsilon" in faults(fs.preset(method, local=local, **keys), "0.4.0")


class Prior(Linear):
    def initial(self, me):
        return {k: v + me.data.labels.float().mean() for k, v in super().initial(me).items()}


def test_the_initial_model_cannot_depend_on_client_data():
    with pytest.raises(RuntimeError, match=r"clients\.data.*privacy does not cover"):
        train(backbone=Prior(), **NOISE)
