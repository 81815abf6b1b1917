"""The experiment on why D-FROST trails: its record, its page, and the runs that it compares."""

import pytest

import fedscale as fs
from fedscale.papers.dfrost import CONTROL, OURS
from tools.manual import dfrost_warm_start as experiment
from tools.manual import published


@pytest.fixture
def cells():
    summary = published.load_summary(experiment.RECORD)
    return {(cell.row, cell.column): cell for cell in summary.cells}


def test_the_page_shows_the_record():
    text = experiment.PAGE.read_text()
    assert experiment.BLOCK.search(text) and experiment.render_page(text) == text


def test_the_recorded_runs_without_a_restart_are_the_declared_ones(cells):
    """The IDs of the other runs hash their starting weights, which depend on the processor."""
    for row, name in experiment.ROWS.items():
        configs = [experiment.cold_config(row, seed) for seed in experiment.SEEDS]
        assert [config.run_id for config in configs] == cells[name, experiment.COLD].run_ids
        rates = configs[0].local.lr, configs[0].local.prompt_lr
        assert rates == pytest.approx((0.00977, 0.236), rel=1e-3)  # those of the verdicts' page


def test_the_record_supports_the_text(cells):
    def leads(column):
        ours, averaging = (cells[experiment.ROWS[row], column].scores for row in (OURS, CONTROL))
        return [a - b for a, b in zip(ours, averaging, strict=True)]

    cold, warm = (
        cells[OURS, column].metrics["merge_transported"]
        for column in (experiment.COLD, experiment.WARM)
    )
    assert max(leads(experiment.COLD)) < 0
    assert (round(sum(cold) / 8), round(sum(warm) / 8, 1), round(max(warm))) == (18, 1.2, 6)
    assert round(leads(experiment.WARM)[warm.index(max(warm))]) == -15


@pytest.mark.slow
def test_both_methods_restart_from_the_same_averaged_models(tmp_path, monkeypatch):
    small = {"data.clients": 4, "data.train_size": 40, "data.test_size": 10, "local.steps": 1}
    small |= {"graph.name": "complete", "rounds": 7, "eval_every": 7, "workers": 0}
    methods = {OURS: "dfrost", CONTROL: "davg_adam_pt"}
    monkeypatch.setattr(
        experiment, "cold_config", lambda row, seed: fs.preset(methods[row], seed=seed, **small)
    )
    runs = experiment._train_seed(3, str(tmp_path))
    cold, warm = (
        [runs[name, column] for name in experiment.ROWS.values()]
        for column in (experiment.COLD, experiment.WARM)
    )
    assert [run.config.rounds for run in (*cold, *warm)] == [7, 7, 2, 2]
    assert warm[0].config.warm_start == warm[1].config.warm_start is not None
    first_losses = [run.rounds["loss"].dropna().iloc[0] for run in (*cold, *warm)]
    assert first_losses[2] == pytest.approx(first_losses[3])
    assert first_losses[2] != pytest.approx(first_losses[0])
    assert experiment._cell(OURS, experiment.WARM, warm[1:]).metrics.keys() == {"merge_transported"}
