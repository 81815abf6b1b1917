"""The panels that a sweep's figures and a comparison's share."""

import numpy as np
import pytest
from matplotlib.figure import Figure

from fedscale.report.figures.series import Series, Style, draw_curves, draw_level, draw_points


@pytest.fixture
def axes():
    return Figure().subplots()


def test_a_trained_curve_lies_above_a_stored_one_with_its_band_of_one_deviation(axes):
    trained = Series([1, 2], [10, 20], [1, np.nan], Style("red"))
    stored = trained._replace(is_stored=True)
    own, other = draw_curves(axes, [trained, stored], is_score=True, is_logarithmic=False)
    assert own.get_linewidth() > other.get_linewidth() and own.get_zorder() > other.get_zorder()
    band, faint_band = axes.collections
    assert {*map(tuple, band.get_paths()[0].vertices)} == {(1, 9), (1, 11), (2, 20)}
    assert band.get_alpha() > faint_band.get_alpha()


@pytest.mark.parametrize(("other_x", "expected"), [(0, [-0.09, 0.09]), (1, [0, 1])])
def test_markers_are_shifted_only_if_they_share_a_category(axes, other_x, expected):
    both = [Series([x], [10], [1], Style("red")) for x in (0, other_x)]
    lines = draw_points(axes, both, is_categorical=True)
    assert [line.get_xdata()[0] for line in lines] == pytest.approx(expected)


def test_a_level_of_one_seed_has_no_band(axes):
    assert draw_level(axes, 10, np.nan, Style("red")).get_ydata() == [10, 10]
    assert axes.patches[0].get_height() == 0
