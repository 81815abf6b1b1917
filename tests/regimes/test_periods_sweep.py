"""The sweep of SSD-FL's periods uses the calibrated CNN at the paper's scale."""

from fedscale.papers.ssdfl import CALIBRATED, CNN_CONSTANTS
from fedscale.sweep import Request, shipped


def test_the_papers_scale_has_the_calibrated_cnn():
    sweep = shipped.load(shipped.scripts()["ssdfl_periods"])
    expected = CALIBRATED | CNN_CONSTANTS | {"backbone.name": "cnn"}
    for point in sweep.points("paper"):
        settings = sweep.config(Request(scale="paper", address="local"), point).flat()
        assert expected.items() <= settings.items()
