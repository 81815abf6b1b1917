"""Adaptive clipping, compared with Opacus's implementation of the same paper."""

from pathlib import Path

import numpy as np
import pytest
import torch
from opacus.optimizers import AdaClipDPOptimizer

import fedscale as fs
from tests.support import tabular, tiny_run
from tests.updates.support import change, column, models, start, train
from tests.updates.test_privacy import Still, epsilon, wide

ADAPTIVE = {"privacy.name": "adaptive"}


class Shift(fs.Local):
    """Client i adds (i + 1) / 100 to each of its 21 parameters."""

    cohort_aware = True

    def train(self, me):
        return me.trained + (0 * me.trained + 1) * ((np.array(me.ids) + 1) / 100)


def opacus(size, noise=0.0, count_noise=1e-9, clip=0.1):
    model = torch.zeros(size, requires_grad=True)
    return model, AdaClipDPOptimizer(
        torch.optim.SGD([model], lr=1),
        noise_multiplier=noise,
        target_unclipped_quantile=0.3,
        clipbound_learning_rate=0.5,
        max_clipbound=1e9,
        min_clipbound=1e-9,
        unclipped_num_std=count_noise,
        max_grad_norm=clip,
        expected_batch_size=12,
        generator=torch.Generator().manual_seed(0),
    )


def test_clip_norms_and_models_match_opacus():
    keys = {"privacy.quantile": 0.3, "privacy.clip_lr": 0.5, "privacy.noise": 0, "rounds": 12}
    run = start(local=Shift(), **ADAPTIVE | keys)
    before, (model, optimizer), clips = models(run)[0], opacus(21), []
    for _ in range(12):
        optimizer.zero_grad(set_to_none=True)
        clips.append(float(optimizer.max_grad_norm))
        model.grad_sample = -(torch.arange(1, 13) / 100)[:, None].expand(12, 21).clone()
        optimizer.step()
    tiny_run.finish(run)
    assert column(run, "privacy_clip") == pytest.approx(clips, rel=1e-5)
    np.testing.assert_allclose(models(run)[0] - before, model.detach(), atol=1e-5)


def test_the_updates_get_as_much_noise_as_in_opacus():
    keys = {"privacy.noise": 2, "privacy.count_noise": 1.25}
    moved = change(backbone=wide, local=Still(), **ADAPTIVE | keys)[0]
    model, optimizer = opacus(len(moved), noise=2, count_noise=1.25)
    model.grad_sample = torch.zeros(12, len(moved))
    optimizer.step()
    assert moved.std() == pytest.approx(float(model.detach().std()), rel=0.03)
    assert moved.std() == pytest.approx(0.1 * (10 / 3) / 12, rel=0.03)


def test_the_count_is_noisy_and_the_budget_covers_it():
    keys = {"privacy.noise": 2, "regime.participation": 0.5, "rounds": 50, "eval_every": 50}
    run = train(local=Still(), **ADAPTIVE | keys)  # Zero updates add nothing to the count.
    counts = np.diff(np.log(column(run, "privacy_clip"))) / -0.2 * 6
    assert abs(counts.mean()) < 1.7 and counts.std() == pytest.approx(2 * 2, rel=0.3)
    assert run.last()["privacy_epsilon"] == pytest.approx(epsilon(2, 0.5, 50))


@pytest.mark.slow
def test_the_first_example_of_the_manual_learns():
    page = (Path(__file__).parents[2] / "docs/reference/privacy.md").read_text(encoding="utf-8")
    method, *words = page.partition("    fedscale run ")[2].partition("\n")[0].split()
    keys = dict(word.split("=") for word in words) | {"eval_every": 30}
    run = tiny_run.finish(tabular.start(fs.preset(method, "offline", keys)))
    assert run.last()["accuracy_mean"] > 0.6 and not run.warnings


@pytest.mark.slow
@pytest.mark.parametrize(
    "other",
    [{"workers": 3}, "dense", {"algorithm": fs.Algorithm()}, {"devices": "uniform"}],
)
def test_the_layout_changes_nothing(other, monkeypatch):
    keys = ADAPTIVE | {"privacy.noise": 0.3, "regime.participation": 0.5}
    plain = train(**keys)
    if other == "dense":
        monkeypatch.setattr("fedscale.engine.orchestrator.dense_reason", lambda run: "forced")
    changed = train(**keys if other == "dense" else other | keys)
    assert column(changed, "privacy_clip") == pytest.approx(column(plain, "privacy_clip"))
    np.testing.assert_allclose(models(changed), models(plain), atol=1e-5)


@pytest.mark.slow
def test_resume_is_bit_for_bit(tmp_path):
    keys = {"privacy.noise": 0.5, "compression": "topk", "regime.participation": 0.15}
    config = tabular.config("fedadam", workers=2, rounds=8, **ADAPTIVE | keys)
    whole = tiny_run.finish(tabular.start(config))
    tabular.start(config, tmp_path).advance()
    resumed = tabular.start(config, tmp_path, resume=True)
    assert 0 < resumed.committed < config.total_steps
    assert tiny_run.same(tiny_run.finish(resumed).payload(), whole.payload())
    assert resumed.last()["privacy_clip"] == whole.last()["privacy_clip"] != 0.1


@pytest.mark.parametrize(
    ("method", "keys", "message"),
    [
        ("dpsgd", {}, "needs a server"),
        ("fedavg", {"privacy.mode": "local"}, "needs a server"),
        ("fedavg", {"privacy.count_noise": 0.5}, "use up the privacy budget"),
    ],
)
def test_unsupported_settings_are_refused(method, keys, message):
    with pytest.raises(fs.ConfigError, match=message):
        tabular.config(method, **ADAPTIVE | {"privacy.noise": 1} | keys)
