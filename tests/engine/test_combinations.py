"""Combinations of components that no preset uses either work or are rejected before training."""

from typing import Literal

import numpy as np
import pytest
import torch

import fedscale as fs
from fedscale.config import ConfigError
from fedscale.engine.errors import ClientFailedError
from fedscale.regimes.graphs.mixing import mixing_factor
from tests.engine.test_methods import config, run
from tests.support.tiny_run import finish

pytestmark = pytest.mark.usefixtures("small_transformers")


class Shifted(fs.Regime):
    """Replace each client's model with its predecessor's."""

    describe: bool = True

    def steps(self, run, facts, start):
        weights = np.roll(np.eye(run.data.clients), 1, axis=0)
        for number in range(start, self.total(run) + 1):
            yield fs.Step(round=number, weights=weights, describe=self.describe)


class Pausing(fs.Regime):
    """Train alone in rounds 1 and 3, with or without feature statistics in between."""

    describes_in_pause: bool = False

    def steps(self, run, facts, start):
        alone = np.eye(run.data.clients)
        for number in range(start, self.total(run) + 1):
            pause = number == 2
            describe = self.describes_in_pause or not pause
            yield fs.Step(round=number, weights=alone, train=not pause, describe=describe)


class ClientProx(fs.Local):
    """FedProx with a strength proportional to the client's ID."""

    def train(self, me):
        mu, w = torch.tensor(me.ids) * 0.5, me.trained
        return me.fit(w, lambda g, p, w, mu: g + (p - w) * mu, w=w, mu=mu).params


class MajorityClass(fs.Local):
    """Predict each client's most frequent class."""

    def eval_parameters(self, me):
        most = torch.from_numpy(me.client_stats["labels"][list(me.ids)].argmax(1))
        bias = torch.nn.functional.one_hot(most, me.payload["head.bias"].shape[1]).float()
        return fs.Payload({"head.weight": 0 * me.payload["head.weight"], "head.bias": bias})


@pytest.mark.slow
def test_ot_supports_clients_without_self_weight():
    half = finish(run(config("dfrost", **{"regime.name": "server", "regime.participation": 0.5})))
    prompts = half.payload()["prompts"]
    assert (prompts == prompts[:1]).all()
    assert finish(run(config("dfrost", regime=Shifted()))).done


@pytest.mark.slow
def test_a_step_that_only_computes_statistics_keeps_the_carried_optimizer_state():
    def prompts(describes_in_pause, carry):
        keys = {"rounds": 3, "optimizer.name": "adam", "optimizer.carry": carry}
        regime = Pausing(describes_in_pause=describes_in_pause)
        return finish(run(config("fedopal", regime=regime, **keys))).payload()["prompts"]

    carried = prompts(False, carry=True)
    assert not np.array_equal(prompts(False, carry=False), carried)
    np.testing.assert_array_equal(prompts(True, carry=True), carried)


def test_closed_form_head_requires_a_step_that_computes_statistics():
    gram = finish(run(config("afl", regime=Shifted()))).payload()["sent.stats.gram"]
    assert len(np.unique(gram, axis=0)) == len(gram)
    with pytest.raises(
        ClientFailedError, match=r"head.name=ridge needs statistics .* describe=True"
    ):
        run(config("afl", regime=Shifted(describe=False))).advance()


def test_per_client_values_stay_aligned_during_training():
    keys = {"regime.name": "server", "regime.average": "none", "data.alpha": 0.3, "rounds": 1}
    c = config("fedavg", **keys, **{"regime.participation": 1, "local.lr": 0.1})
    prox, distributed = c.replace({"local": ClientProx()}), []
    together = finish(run(prox)).payload()
    for workers in (2, 4):
        distributed.append(finish(run(prox.replace({"workers": workers}))).payload())
    for other in distributed:
        np.testing.assert_allclose(together["head.weight"], other["head.weight"], atol=1e-6)
    payload = fs.Payload(w=torch.ones(2, 3))
    with pytest.raises(ValueError, match=r"pass them to fit\(\) by keyword"):
        payload * torch.ones(4)


@pytest.mark.parametrize("workers", [1, 3])
def test_deploy_sees_the_right_client_ids_on_any_number_of_workers(workers):
    keys = {"data.alpha": 0.1, "rounds": 1, "workers": workers}
    done = finish(run(config("dpsgd", local=MajorityClass(), **keys)))
    labels = done.client_stats["labels"]
    share = labels.max(1) / labels.sum(1)
    accuracies = np.array([row["accuracy_own"] for row in done.tables["clients"]])
    np.testing.assert_allclose(accuracies, share, atol=1e-5)


@pytest.mark.slow
def test_a_worker_may_have_no_data_at_all():
    keys = {"data.alpha": 0.01, "data.allow_empty": True, "data.train_size": 20, "rounds": 1}
    for method in ("dpsgd", "ssdfl"):
        c = config(method, **{"data.partition": "dirichlet", **keys, "data.clients": 16})
        whole = finish(run(c))
        assert (whole.client_stats["samples"] == 0).any()
        parts = finish(run(c.replace({"clients_per_worker": 1})))
        ends = [result.tables["rounds"][-1]["accuracy_mean"] for result in (whole, parts)]
        assert ends[0] == pytest.approx(ends[1], abs=0.02)


class Blend(fs.Merge):
    """Half the weighted mean, half the median."""

    def merge(self, near):
        return near.mean() * 0.5 + near.each(lambda values: values.quantile(0.5, 0)) * 0.5


class Greedy(fs.Data):
    """Give all samples to the first client."""

    def split(self, labels, clients, rng):
        return [np.arange(len(labels))] + [np.arange(0)] * (clients - 1)


def scaled(factor):
    class Scaled(fs.Merge):
        """Scale the mean by a variable of the enclosing function."""

        sides: Literal[1, 2] = 1

        def merge(self, near):
            return near.mean() * factor

    return Scaled


def test_closure_variables_are_part_of_the_run_id():
    names = [config("dpsgd", merge=scaled(factor)()).run_id for factor in (1.0, 0.5, 1.0)]
    assert names[0] == names[2] != names[1]


def test_integer_literal_fields_accept_command_line_strings():
    typed = config("dpsgd", merge=scaled(1.0)()).replace({"merge.sides": "2"})
    assert typed.merge.sides == 2
    with pytest.raises(ConfigError, match=r"merge\.sides=3"):
        typed.replace({"merge.sides": "3"})


def test_custom_rule_can_use_the_weighted_mean():
    mean = finish(run(config("dpsgd", rounds=1))).payload()
    half = finish(run(config("dpsgd", rounds=1, merge=Blend()))).payload()
    assert not np.array_equal(mean["head.weight"], half["head.weight"])
    distributed = finish(
        run(config("dpsgd", rounds=1, merge=Blend(), **{"graph.degree": 1}))
    ).payload()
    pair = finish(run(config("dpsgd", rounds=1, **{"graph.degree": 1}))).payload()
    np.testing.assert_allclose(distributed["head.weight"], pair["head.weight"], atol=1e-6)


def test_empty_clients_cause_a_warning():
    done = finish(run(config("dpsgd", rounds=1, data=Greedy())))
    assert "7 of 8 clients have no samples" in done.run_record["warnings"]


def test_feddyn_skips_personal_heads_and_rounds_without_training():
    done = run(config("fedopal_restat", **{"local.name": "feddyn"}))
    before = done.payload() if done.advance()["phase"] == "server" else None
    last = finish(done).payload()
    assert before is None or np.array_equal(before["prompts"], last["prompts"])
    assert finish(run(config("feddyn", **{"merge.head": "local"}))).done


@pytest.mark.parametrize(
    ("method", "keys", "message"),
    [
        ("sdfl", {"local.name": "d2", "regime.lazy": True}, "regime.name=gossip"),
        ("pfpt_dec", {"optimizer.carry": True}, "merge.name=pfpt changes"),
        ("pfpt", {"local.name": "ditto"}, "local.name=ditto: .*keeps state for each prompt"),
        ("pdfl", {"diagnostics": True, "local.decay": 0.9}, "local.decay=0.9: must be 1"),
    ],
)
def test_incompatible_components_are_rejected(method, keys, message):
    with pytest.raises(ConfigError, match=message):
        config(method, **keys)


@pytest.mark.slow
def test_mixed_optimizers_agree_on_any_number_of_workers():
    c = config("ssdfl", seed=4, diagnostics=True, rounds=1)
    a, b = (finish(run(each)).payload() for each in (c, c.replace({"workers": 3})))
    for name, value in a.items():
        np.testing.assert_allclose(value, b[name], rtol=1e-4, atol=1e-4)


@pytest.mark.slow
def test_statistics_are_sent_only_when_computed():
    done = finish(run(config("fedopal", rounds=4, eval_every=2)))
    sent = [row["bytes_sent"] for row in done.tables["rounds"]]
    assert sent[0] == sent[2] < sent[1] == sent[3]


def test_a_server_leaves_no_disagreement():
    assert mixing_factor(np.tile([0.5, 0.5, 0], (3, 1))) == pytest.approx(0)
    assert mixing_factor(np.eye(3)) == pytest.approx(1)


def test_a_misspelled_hook_beside_a_valid_one_gets_a_warning():
    class Misspelled(fs.Local):
        def train(self, me):
            return me.fit().params

        def recieve(self, near, merged):
            return merged

    with pytest.warns(UserWarning, match=r"Misspelled.recieve\(\); did you mean receive"):
        fs.preset("fedavg", local=Misspelled())
