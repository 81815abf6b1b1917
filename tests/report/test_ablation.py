"""An ablation after ordinary changes: trial runs, components, and other grids than the declared."""

from itertools import product

import numpy as np
import pytest
from matplotlib.figure import Figure
from scipy import stats

import fedscale as fs
import fedscale.report
from fedscale.report import declare, steps
from fedscale.report.html import html_report
from tests.support import grids
from tests.support.summaries import sweep_table

EPS, LAM, BETA = "merge.epsilon", "merge.lam", "optimizer.beta2"


def write(root, settings, score, seeds=range(3), noise=0.002, **options):
    rng = np.random.default_rng([*repr(settings).encode()])
    scores = score + rng.normal(0, noise, len(seeds))
    for seed, value in zip(seeds, scores, strict=True):
        grids.write(root, settings, seed, value, **options)
    return scores


def main_effects(root):
    return fs.effects(root / "s").query("other_setting.isna()").set_index("setting")


def findings(root, table="comparison"):
    return html_report.sweep_data(root / "s", "s")[table]["findings"]


@pytest.mark.slow_except("sgd")
@pytest.mark.parametrize("other", ["sgd", None], ids=["sgd", "off"])
def test_a_setting_does_not_get_the_effect_of_its_component(tmp_path, other):
    adam = np.empty((2, 2, 3))
    plain = np.empty((2, 3))
    for lam in (0, 1):
        component = {"optimizer.name": other} if other else {}
        plain[lam] = write(tmp_path, {LAM: lam, **component}, 0.2 + lam / 5)
        for index, beta in enumerate((0.99, 0.999)):
            settings = {LAM: lam, "optimizer.name": "adam", BETA: beta}
            adam[lam, index] = write(tmp_path, settings, 0.6 + index / 50)
    effects = main_effects(tmp_path)
    assert effects.loc[BETA, ["first", "second"]].tolist() == [0.99, 0.999]
    assert effects["effect"][BETA] == pytest.approx(np.diff(adam, axis=1).mean())
    assert abs(effects["effect"]["optimizer.name"]) == pytest.approx(adam.mean() - plain.mean())
    of_lam = (np.diff(adam, axis=0).mean() + np.diff(plain, axis=0).mean()) / 2
    assert effects["effect"][LAM] == pytest.approx(of_lam)


def test_lacking_a_setting_is_one_of_its_values_if_the_component_stays(tmp_path):
    for settings, score in (({}, 0.2), ({"merge.limit": 1}, 0.5), ({"merge.limit": 2}, 0.4)):
        write(tmp_path, settings, score, seeds=[0], noise=0)
    assert main_effects(tmp_path)["effect"].tolist() == pytest.approx([0.3])


@pytest.mark.slow
def test_a_trial_with_one_seed_changes_no_interval(tmp_path):
    for epsilon, lam in product((1, 2), (1, 2)):
        write(tmp_path, {EPS: epsilon, LAM: lam}, epsilon / 10 + lam / 5)
    effects = fs.effects(tmp_path / "s")
    table = sweep_table(fs.load(tmp_path / "s"))
    for epsilon, lam in product((1, 2), (1, 2)):
        write(tmp_path, {EPS: epsilon, LAM: lam, "rounds": 1}, 0.9, seeds=[0])
    with pytest.warns(UserWarning, match="omit rounds=1, where some combinations lack the seeds"):
        later_effects = fs.effects(tmp_path / "s").dropna(subset="effect")
    np.testing.assert_allclose(*(t[["effect", "effect_ci"]] for t in (later_effects, effects)))
    later = sweep_table(fs.load(tmp_path / "s")).query("rounds == 2")
    np.testing.assert_allclose(*(t[["difference", "difference_ci"]] for t in (later, table)))


@pytest.mark.slow
def test_a_table_names_what_is_decided_and_the_seeds_for_the_rest(tmp_path):
    seeds = [10, 11, 12]
    baseline = write(tmp_path, {"method": "davg"}, 0.5, seeds, noise=0, label="mean")
    write(tmp_path, {EPS: 0}, 0.1, seeds)
    write(tmp_path, {EPS: 1}, 0.2, seeds)
    write(tmp_path, {EPS: 4}, 0.5, seeds, noise=0.0002)
    write(tmp_path, {EPS: 2}, 0.5, seeds, noise=0)
    lead = np.array([0.01, 0.03, 0.05])
    for seed, score in zip(seeds, baseline + lead, strict=True):
        grids.write(tmp_path, {EPS: 3}, seed, score)
    needed = next(
        n for n in range(4, 30) if stats.t.ppf(1 - 0.05 / 10, n - 1) * 0.02 / n**0.5 < lead.mean()
    )
    listed = ",".join(map(str, [*range(needed - 3), *seeds]))
    assert findings(tmp_path)[-1] == (
        "Worse than mean: merge.epsilon=1, 0. Equal to mean: merge.epsilon=2. "
        "Within 1 point of mean: merge.epsilon=4. "
        f"Undecided: merge.epsilon=3. Rerun with --seeds {listed} or --until decided."
    )


@pytest.mark.slow
@pytest.mark.parametrize("adviser", ["comparison", "effects"])
def test_a_sweep_advises_one_set_of_seeds(tmp_path, adviser):
    for epsilon, lam in product((1, 2), (1, 2)):
        write(tmp_path, {EPS: epsilon, LAM: lam}, 0.8 + epsilon / 50, noise=0.01)
    if adviser == "effects":  # Every row is then decided.
        write(tmp_path, {EPS: 9}, 0.1, label="mean")
    data = html_report.sweep_data(tmp_path / "s", "s")
    texts = {table: " ".join(data[table]["findings"]) for table in ("comparison", "effects")}
    assert "Undecided" in texts["effects"]
    assert [table for table, text in texts.items() if "--seeds" in text] == [adviser]


@pytest.mark.slow
def test_one_seed_asks_for_three_and_the_page_has_the_transports_note(tmp_path):
    prompts = {"merge_transported": 0.5, "prompt_norm": 1.0, "prompts_mean": 4.0, "error": 0.0}
    for epsilon, lam in product((1, 2), (1, 2)):
        settings = {EPS: epsilon, LAM: lam}
        write(tmp_path, settings, lam / 5, seeds=[0], prompt_spread=2.0 - lam, **prompts)
    data = html_report.sweep_data(tmp_path / "s", "s")
    assert "Rerun with --seeds 0-2 " in " ".join(data["comparison"]["findings"])
    note = "Note: optimal transport collapsed the prompts at merge.lam=2."
    assert data["comparison"]["findings"][-1] == note


@pytest.mark.slow
@pytest.mark.parametrize(
    ("report", "epsilons", "expected"),
    [
        (declare(EPS, figure="epsilon_curve"), [1], LAM),
        (declare("local.mu", order=["a"]), [1], LAM),
        (declare("local.steps", function="lead_report", method="dfrost"), [1], LAM),
        (declare(EPS), [1], LAM),
        (declare(EPS, figure="epsilon_curve"), [1, 2], EPS),
    ],
)
def test_a_scripts_figure_follows_the_grid(tmp_path, monkeypatch, report, epsilons, expected):
    for epsilon, lam in product(epsilons, (1, 2)):
        write(tmp_path, {EPS: epsilon, LAM: lam}, lam / 5, seeds=[0])
    write(tmp_path, {EPS: 7}, 0.1, seeds=[0], label="frozen")
    labels = []
    monkeypatch.setattr(
        Figure, "savefig", lambda figure, *_, **__: labels.append(figure.axes[0].get_xlabel())
    )
    report(str(tmp_path), "s")
    of_settings = {key for key in (EPS, LAM) for label in labels if key in label}
    assert of_settings == {expected}


@pytest.mark.slow
def test_only_a_large_report_announces_its_steps(tmp_path, monkeypatch, capsys):
    write(tmp_path, {EPS: 1}, 0.5)
    html_report.write(tmp_path, ["s"])
    assert not capsys.readouterr().err
    monkeypatch.setattr(steps, "LARGE", 3)
    html_report.write(tmp_path, ["s"])
    assert "report: computing the table of 3 runs ..." in capsys.readouterr().err


@pytest.mark.parametrize("argument", ["function", "figure"])
def test_an_unknown_report_or_figure_is_refused_before_the_sweep_starts(argument):
    with pytest.raises(fs.ConfigError, match=rf"declare\({argument}='bars'\): .* choose from"):
        declare(EPS, **{argument: "bars"})


def test_every_name_that_declare_accepts_is_defined():
    names = fedscale.report._REPORTS | fedscale.report._FIGURES
    assert all(fedscale.report._import(name).__name__ == name for name in names)
