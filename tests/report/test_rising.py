"""A comparison names the scores that were still rising, and never mistakes noise for that."""

import numpy as np
import pytest
from scipy.signal import lfilter

import fedscale as fs
from fedscale.report.notes.rising import is_rising
from tests.report.test_export import report, write


def alarm_rate(curve, evaluations, seeds, noise, correlation=0.0, trials=300):
    rng, x = np.random.default_rng(0), np.linspace(0, 300, evaluations + 1)[1:]
    shocks = rng.normal(0, noise * (1 - correlation**2) ** 0.5, (trials, seeds, evaluations))
    errors = lfilter([1], [1, -correlation], shocks) + rng.normal(0, 0.02, (trials, seeds, 1))
    return np.mean([is_rising([(x, curve(x) + each) for each in trial]) for trial in errors])


@pytest.mark.slow_except("0-30-5")
@pytest.mark.parametrize(("evaluations", "seeds"), [(6, 1), (6, 3), (30, 5), (300, 1), (300, 3)])
@pytest.mark.parametrize("correlation", [0, 0.8])
def test_a_noisy_plateau_raises_no_alarm(evaluations, seeds, correlation):
    rate = alarm_rate(lambda x: 0.8 - np.exp(-x / 20), evaluations, seeds, 0.02, correlation)
    assert rate <= 0.02


@pytest.mark.parametrize(("evaluations", "seeds"), [(6, 3), (30, 3), (300, 1)])
def test_a_noisy_rise_is_found(evaluations, seeds):
    assert alarm_rate(lambda x: x / 1000, evaluations, seeds, 0.005, trials=50) >= 0.95


@pytest.mark.parametrize(
    "curve",
    [lambda x: x / 1e5, lambda x: np.minimum(x, 260) / 400, lambda x: 1 - x / 400],
    ids=["negligible", "levelled off", "falling"],
)
def test_other_smooth_curves_are_not_rising(curve):
    assert alarm_rate(curve, 100, 3, 0, trials=1) == 0


@pytest.mark.slow
def test_both_kinds_of_table_say_so(tmp_path, capsys):
    for seed in range(2):
        write(tmp_path, "s", "fedavg", seed, lambda n, s=seed: n / 20 + s / 100, rounds=10)
        write(tmp_path, "s", "fedprox", seed, lambda n: min(n, 3) / 10, rounds=10)
    text = fs.compare(tmp_path).to_markdown()
    assert "| FedAvg | **50.5 ± 0.7**↗ |\n| FedProx | 30.0 ± 0.0 |" in text
    assert "↗ Still rising at the last round." in text
    assert report(tmp_path, "--sweep s") == 0
    assert "more rounds would help: FedAvg." in " ".join(capsys.readouterr().out.split())
