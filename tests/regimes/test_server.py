import numpy as np
import pytest

from fedscale.config import ConfigError, preset
from fedscale.engine.rounds import steps

SAMPLES = [3, 1, 0, 4]


def stream(method="fedavg_oneshot", start=1, samples=SAMPLES, **changes):
    keys = {"data.clients": 4, "rounds": 2, "eval_every": 1}
    keys |= {key.replace("_", ".", 1) if "regime" in key else key: v for key, v in changes.items()}
    run = preset(method, "offline", keys)
    return list(steps.steps(run, {"samples": np.array(samples)}, start))


def test_weights_are_the_sample_shares_uniform_or_none():
    share = stream()[0].weights
    np.testing.assert_allclose(share, np.tile([3 / 8, 1 / 8, 0, 4 / 8], (4, 1)))
    np.testing.assert_allclose(stream(regime_average="uniform")[0].weights, 1 / 4)
    np.testing.assert_array_equal(stream(regime_average="none")[0].weights, np.eye(4))


def test_clients_that_are_not_sampled_weigh_nothing():
    for step in stream(regime_participation=0.5, rounds=9):
        share = step.active * np.array(SAMPLES)
        assert step.active.sum() == 2 and step.messages.tolist() == step.active.tolist()
        np.testing.assert_allclose(step.weights, np.tile(share / share.sum(), (4, 1)))


def test_cohort_without_data_gets_uniform_weights():
    np.testing.assert_allclose(stream(samples=[0, 0, 0, 0])[0].weights, 1 / 4)


def test_one_shot_with_a_second_pass():
    first, second = stream("fedopal", rounds=1, regime_restat=True)
    assert (first.train, first.describe) == (True, True)
    assert (second.train, second.describe) == (False, True)
    assert second.phase == "restat" and second.measure


def test_resumed_steps_start_at_the_given_round():
    assert [s.round for s in stream(rounds=5, start=4)] == [4, 5]
    assert stream(rounds=5, start=6) == []


@pytest.mark.parametrize(
    ("changes", "text"),
    [
        ({"rounds": 0}, "rounds=0"),
        ({"eval_every": 0}, "eval_every=0"),
        ({"regime_average": "median"}, r"regime\.average=median"),
        ({"regime_restat": True}, r"regime\.restat=True: .* closed-form classifier"),
    ],
)
def test_invalid_settings_are_rejected(changes, text):
    with pytest.raises(ConfigError, match=f"^{text}"):
        stream(**changes)


def test_statistics_are_not_weighted_by_samples_again():
    with pytest.raises(ConfigError, match=r"^regime\.average=samples: the closed-form"):
        preset("fedcgs", overrides={"regime.average": "samples"})


def test_distillation_requires_full_participation():
    with pytest.raises(ConfigError, match=r"^merge\.name=dense: needs regime\.participation=1"):
        preset("dense", overrides={"regime.participation": 0.5})
