"""A sweep's summary names the settings that left its results unchanged."""

import itertools
import re

import pandas as pd
import pytest

import fedscale as fs
from fedscale.sweep.output.no_effect import find


def warnings(points, loss):
    runs, rounds = [], []
    for number, ((mu, lr), seed) in enumerate(itertools.product(points, (0, 1))):
        run = {"run_id": f"r{number}", "method": "Mine", "seed": seed}
        runs.append(run | {"algorithm.mu": mu, "local.lr": lr, "privacy.noise": None})
        row = runs[-1] | {"train_seconds": number, "logged_mu": mu}
        rounds += [row | {"round": n, "loss": loss(mu, lr) / n + seed} for n in (1, 2)]
    return [*find(pd.DataFrame(runs), pd.DataFrame(rounds))]


GRID = [*itertools.product((0.1, 1.0, 10.0), (0.01, 0.5))]


@pytest.mark.parametrize(
    "points, loss, keys",
    [
        (GRID, lambda mu, lr: lr, ["algorithm.mu"]),
        (GRID, lambda mu, lr: mu + lr, []),
        (GRID, lambda mu, lr: min(mu, 1) + lr, []),  # Only the largest values are alike.
        ([(0.3, 0.02), (0.7, 0.4)], lambda mu, lr: 1, ["algorithm.mu", "local.lr"]),
        ([(0.3, 0.02), (0.7, 0.4)], lambda mu, lr: mu, []),
        ([(0.3, 0.02), (0.7, 1.2), (0.1, 1.5)], lambda mu, lr: min(lr, 1), []),  # Two collapse.
    ],
)
def test_only_settings_without_any_effect_are_named(points, loss, keys):
    assert [text.split()[2] for text in warnings(points, loss)] == keys


@pytest.mark.parametrize(
    ("key", "epsilon", "init", "is_blamed"),
    [
        ("merge.cost", 0.01, "shared", True),
        ("merge.cost", 0.01, "per_client", False),
        ("merge.cost", None, "shared", False),
        ("local.mu", 0.01, "shared", False),
    ],
)
def test_shared_prompts_explain_a_transport_setting_without_effect(key, epsilon, init, is_blamed):
    settings = {key: [1, 2], "merge.epsilon": epsilon, "prompts.init": init}
    runs = pd.DataFrame({"run_id": ["a", "b"], "method": "dfrost", "seed": 0, **settings})
    (text,) = find(runs, runs.assign(round=1, loss=0.5))
    assert ("prompts.init=per_client" in text) == is_blamed


class Forgetful(fs.Algorithm):
    mu: float = 0.1


@pytest.mark.slow
def test_tuning_names_a_setting_that_the_method_never_reads(tmp_path, capsys, without_ray):
    small = {"backbone.name": "linear", "data.clients": 2, "data.train_size": 100, "rounds": 1}
    for key, local in (("algorithm.mu", {"local.lr": 0.1}), ("local.lr", {})):
        grid = {key: fs.Axis(low=0.01, high=1.0)}
        sweep = fs.Sweep(Forgetful, grid=grid, tune=2, seeds=1, overrides=small | local)
        sweep.run(results=str(tmp_path))
        named = re.findall(r"warning: Forgetful: (\S+) had no effect", capsys.readouterr().out)
        assert named == [key] * (key == "algorithm.mu")
