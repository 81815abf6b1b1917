"""A large search computes its importances once, and gets no plot of quadratic size."""

import numpy as np
import optuna
import pytest

from fedscale.report.search import importance, main_effects
from tests.support.summaries import figures_of

SPACE = dict.fromkeys("abc", optuna.distributions.FloatDistribution(0, 1))


def search():
    study = optuna.create_study(direction="maximize")
    for a, b, c in np.random.default_rng(0).random((150, 3)).tolist():
        params = {"a": a, "b": b, "c": c}
        study.add_trial(
            optuna.trial.create_trial(params=params, distributions=SPACE, value=2 * b + c)
        )
    return study


@pytest.mark.slow
def test_the_summary_and_the_page_share_one_estimate(monkeypatch):
    sizes = []
    original = main_effects.shares

    def recorded(settings, scores):
        sizes.append(len(scores))
        return original(settings, scores)

    monkeypatch.setattr(main_effects, "shares", recorded)
    _, line = importance.format_importances(search(), "score")
    figures = figures_of(search())
    assert sizes == [150]
    assert "contour" not in {trace.type for figure in figures for trace in figure.data}
    assert len(figures) == 6
    bars = dict(zip(figures[1].data[0].y, figures[1].data[0].x, strict=True))
    assert bars == pytest.approx({"a": 0, "b": 0.8, "c": 0.2}, abs=0.07)
    assert line.startswith(f"  all: b {bars['b']:.2f}")
