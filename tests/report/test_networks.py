"""Figures of SSD-FL's clusters."""

import numpy as np
import pytest
from matplotlib.collections import PathCollection

from fedscale.regimes.ssdfl import formation
from fedscale.report.html import html_report
from fedscale.report.sweep_figures import networks
from fedscale.store.parquet import store
from tests.engine.test_methods import config, finish, run


@pytest.fixture(scope="module")
def place(tmp_path_factory):
    root = str(tmp_path_factory.mktemp("networks"))
    keys = {"graph.connect": "resample", "local.lr": 0.01, "case": "mild"}
    for rule in ("paper", "cycle"):
        for tau_a in (1, 3):
            run(
                config(
                    "ssdfl", rounds=0, **keys, **{"regime.clustering": rule, "regime.tau_a": tau_a}
                ),
                root,
            )
    finish(run(config("cstc", rounds=1, case="mild"), root))
    return f"{root}/tiny"


def count_markers(figure):
    """Count the devices and colours in the left panel."""
    nodes = [c for c in figure.axes[0].collections if isinstance(c, PathCollection)]
    devices = sum(len(c.get_offsets()) for c in nodes)
    colours = {tuple(row) for c in nodes for row in np.round(c.get_facecolor(), 6)}
    return devices, len(colours)


def test_figure_shows_every_device_coloured_by_cluster(place):
    figure = networks.topology_figure(place)
    chosen = store.load(place, "clusters").query("chosen and method == 'ssdfl'").iloc[0]
    devices, colours = count_markers(figure)
    assert devices == 10 and colours == len(chosen["clusters"])
    assert f"{len(chosen['clusters'])} clusters" in figure.get_suptitle()
    right = figure.axes[1]
    assert list(right.lines[0].get_xdata()) == list(range(1, len(right.lines[0].get_xdata()) + 1))
    assert right.lines[2].get_xdata().tolist() == [chosen["S"]]


@pytest.mark.slow
def test_html_report_includes_runs_without_rounds(place):
    runs = html_report.sweep_data(place, "tiny")["runs"]
    assert len(runs) == 5 and all(run["network"]["links"] for run in runs)


def test_markers_show_optimizers(place):
    figure = networks.topology_figure(place)
    runs = store.load(place, "runs")
    c = config("ssdfl", rounds=0, case="mild", **{"graph.connect": "resample", "local.lr": 0.01})
    kinds = {kind for kind, _, _ in formation.describe_optimizers(c)}
    shown = {text.get_text() for text in figure.axes[0].get_legend().get_texts()}
    assert {networks._OPTIMIZER_LABELS[kind] for kind in kinds} <= shown
    assert not (
        {networks._OPTIMIZER_LABELS[kind] for kind in {"sgd", "prox", "momentum"} - kinds} & shown
    )
    assert len(runs) == 5


@pytest.mark.slow
def test_run_can_be_selected_by_id(place):
    name = store.load(place, "runs").query("method == 'cstc'")["run_id"].iloc[0]
    assert count_markers(networks.topology_figure(place, name))[0] == 10
    with pytest.raises(ValueError, match="run_id='other': this run has no clusters in"):
        networks.topology_figure(place, "other")
