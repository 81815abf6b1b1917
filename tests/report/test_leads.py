"""How far one method is ahead of another over a swept key."""

import numpy as np
import pytest

import fedscale as fs
from fedscale.report.sweep_figures import leads
from tests.support import records
from tests.support.summaries import sweep_table

LEADS = {12: (0.01, -0.02, 0.01), 48: (0.02, 0.03, 0.04), 312: (-0.05, -0.04, -0.06)}


@pytest.fixture
def rounds(tmp_path):
    """Two methods at three lengths, three seeds; the first is ahead by `LEADS`."""
    for steps, ahead in LEADS.items():
        for seed, lead in enumerate(ahead):
            for method, accuracy in (("dfrost", 0.5 + lead), ("davg_adam_pt", 0.5)):
                config = {**records.config(seed, method=method), "local": {"steps": steps}}
                records.write(tmp_path, "s", config, accuracy=accuracy + 0.01 * seed)
    return fs.load(tmp_path / "s")


def test_sign_is_relative_to_the_named_method(rounds):
    table = leads.leads(sweep_table(rounds, "local.steps"), "local.steps", "dfrost")
    assert table["local.steps"].tolist() == [*LEADS]
    np.testing.assert_allclose(table["lead"], [np.mean(each) for each in LEADS.values()], atol=1e-9)
    # Student's t for three seeds and three comparisons: 7.65 standard errors.
    widths = [7.6488 * np.std(each, ddof=1) / 3**0.5 for each in LEADS.values()]
    np.testing.assert_allclose(table["half_width"], widths, rtol=1e-3)


@pytest.mark.slow
def test_figure_shows_difference_and_both_methods(rounds):
    figure = leads.lead_curve(rounds, "local.steps", method="dfrost")
    left, right = figure.axes
    drawn = left.containers[0].lines[0]
    assert list(drawn.get_xdata()) == [*LEADS] and left.get_xscale() == "log"
    assert [round(float(value), 6) for value in drawn.get_ydata()] == [0, 3, -5]
    assert right.get_legend_handles_labels()[1] == ["dfrost", "davg_adam_pt"]
    with pytest.raises(ValueError, match="exactly one other method"):
        leads.lead_curve(rounds[rounds["method"] == "dfrost"], "local.steps", method="dfrost")
