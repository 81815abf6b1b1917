"""The calibration of SSD-FL's CNN, and the initialization that it compares."""

import pytest
import torch

import fedscale as fs
from fedscale.engine.problems import load_problem
from fedscale.models.builtin.convnet import initial_weights
from fedscale.papers import PAPERS
from fedscale.papers.report.experiments import Experiments
from fedscale.papers.report.selection import Selection
from tools.manual import ssdfl_calibration, ssdfl_column
from tools.manual.ssdfl_calibration import CANDIDATES, MAX_CYCLES, SEEDS, Calibration

TINY = {"data.train_size": 60, "data.test_size": 10, "local.lr": 1e-20, "regime.tau_a": 1}
EARLIER = {"local.lr": 0.01, "regime.bound": 0, "regime.gamma": 0}


def calibration_with(*cycles):
    """Return straight curves whose mean reaches 65 % after each candidate's `cycles`."""
    calibration = Calibration(["CPU"])
    for candidate, crossing in zip(CANDIDATES, cycles, strict=False):
        for seed, offset in zip(SEEDS, (-30, 0, 30), strict=True):
            curve = [65 + offset + cycle - crossing for cycle in range(1, MAX_CYCLES + 1)]
            calibration.accuracies[candidate.config(seed).run_id] = curve
    return calibration


def test_the_acceptable_candidate_nearest_to_the_published_cycles_is_chosen():
    calibration = calibration_with(6.25, 8.5, 5, 12)
    assert calibration.cycles(CANDIDATES[0]) == pytest.approx(6.25)
    assert calibration.choice() == CANDIDATES[1]
    assert calibration_with(5.9, 9.1, 2, 12).choice() is None
    assert calibration_with(7.51, 7.51, 7.51).choice() is None, "One candidate has not run."


def test_the_calibration_uses_neither_test_data_nor_test_seeds():
    for config in Calibration().missing:
        assert config.method == "pdfl" and config.data.validation > 0
        assert config.seed not in Experiments(PAPERS["ssdfl"]).seeds
        assert config.seed not in ssdfl_column.SEEDS


def first_cells(experiments):
    return [
        experiments.cell(item, position)
        for item in experiments.chosen_items
        for position in item.positions[: len(item.rows)]
    ]


@pytest.mark.parametrize("selection", [Selection(["figure13"]), Selection(["figure2"], ["tthf"])])
def test_every_row_has_the_chosen_values_at_the_papers_scale(selection):
    chosen = Calibration.load().choice()
    for cell in first_cells(Experiments(PAPERS["ssdfl"], selection=selection)):
        assert (cell.config.backbone.conv_init, cell.config.local.lr) == chosen
        assert cell.has_paper_settings and cell.has_paper_model


@pytest.mark.parametrize(
    ("scale", "overrides", "released_id"),
    [
        ("paper", {"backbone.conv_init": "pytorch", **EARLIER}, "ssdfl-s0-0583c249f16b"),
        ("paper", {"backbone.name": "mlp", **EARLIER}, "ssdfl-s0-5ddd6e4e0c6d"),
        ("cpu", {}, "ssdfl-s0-0d7e7e989564"),
        ("offline", {"backbone.name": "cnn"}, "ssdfl-s0-662aa6bfdb41"),
    ],
)
def test_the_runs_of_earlier_releases_keep_their_ids(scale, overrides, released_id):
    experiments = Experiments(PAPERS["ssdfl"], scale, [0], overrides, Selection(["table1"]))
    assert first_cells(experiments)[-1].run_ids[0] == released_id


def test_the_manual_shows_the_recorded_calibration():
    calibration = Calibration.load()
    assert calibration.accuracies.keys() <= {config.run_id for config in Calibration().missing}
    text = ssdfl_calibration.PAGE.read_text()
    assert ssdfl_calibration.BLOCK.search(text)
    assert ssdfl_calibration.render_page(text, calibration) == text


@pytest.mark.parametrize("conv_init", ["pytorch", "he"])
def test_initial_weights_have_the_range_of_pytorchs_initializers(conv_init):
    settings = {"backbone.conv_init": conv_init, "backbone.channels": "64-64"}
    config = fs.preset("ssdfl", **settings)
    learner = config.backbone.learner(config, load_problem(config), "float32", "cpu")
    stacked = initial_weights(learner, [0], seed=0, init="shared")
    of_run = {name: weights[0] for name, weights in stacked.items()}
    of_new_model = learner._module_factory(of_run).build().state_dict()

    expected = torch.nn.Conv2d(64, 64, kernel_size=3)
    if conv_init == "he":
        torch.nn.init.kaiming_uniform_(expected.weight, nonlinearity="relu")
    bound = expected.weight.abs().max().item()
    for weights in of_run, of_new_model:
        assert weights["conv2.weight"].abs().max().item() == pytest.approx(bound, rel=0.01)
        assert weights["head.weight"].abs().max() <= weights["head.weight"].shape[1] ** -0.5


@pytest.mark.slow
def test_runs_in_one_process_do_not_share_their_initialization():
    def kernel(conv_init):
        config = fs.preset("pdfl", rounds=1, **{"backbone.conv_init": conv_init, **TINY})
        return fs.run(config).payload["conv1.weight"]

    torch.testing.assert_close(kernel("he"), 6**0.5 * kernel("pytorch"))
