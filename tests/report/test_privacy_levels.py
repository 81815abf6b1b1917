"""No table or figure presents a sample-level ε as if it were a client-level one."""

import pandas as pd
import pytest

import fedscale as fs
from fedscale.report.figures import curves
from fedscale.report.notes.evidence import Evidence
from fedscale.report.options import ReportOptions
from fedscale.report.search.pareto.front import trade_off
from tests.support import tabular
from tests.support.tiny_run import finish


class Logging(fs.Algorithm):
    def client_update(self, client, message):
        client.log("privacy_epsilon", 9)
        return super().client_update(client, message)


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    root = tmp_path_factory.mktemp("levels")
    for keys in (
        {"case": "samples", "privacy.name": "dp_sgd", "privacy.epsilon": 1},
        {"case": "clients", "privacy.epsilon": 2},
        {"case": "logged", "algorithm": Logging()},
        {"case": "none"},
    ):
        finish(tabular.start(tabular.config(rounds=1, **keys), root))
    return root


@pytest.fixture(scope="module")
def results(root):
    return fs.load(root / "tiny"), fs.load(root / "tiny", "runs")


def test_each_run_gets_the_caveat_of_its_level(results):
    rounds, runs = results
    evidence = Evidence(rounds, runs)
    texts = {row.case: " ".join(evidence.caveats([row.run_id])) for row in runs.itertuples()}
    assert "not a whole client" in texts["samples"] and "unverified" in texts["logged"]
    assert texts["clients"] == texts["none"] == ""


@pytest.mark.parametrize("case", ["samples", "clients"])
def test_an_exported_table_names_the_level(root, case):
    text = fs.compare(root, values="privacy_epsilon", where={"case": case}).to_markdown()
    for phrase in ("sample-level privacy budget", "not a whole client"):
        assert (phrase in text.lower()) == (case == "samples")


def test_each_level_has_its_own_pareto_front(results):
    rounds, runs = results
    options = ReportOptions(objective="accuracy,privacy_epsilon")
    assert len(trade_off(rounds.assign(accuracy_mean=0.5), runs, options=options).front) == 3


@pytest.mark.slow
def test_a_figure_names_the_level(results):
    rounds, _ = results
    private, ordinary = (rounds[rounds["case"] == case] for case in ("samples", "none"))
    weaker = private.assign(run_id="weaker", **{"privacy.epsilon": 8.0})
    rounds = pd.concat([private, weaker, ordinary], ignore_index=True).assign(case="")
    figure = curves.sweep_curve(rounds, "privacy.epsilon")
    assert "without privacy.epsilon" in str(figure.axes[0].get_legend_handles_labels())
    assert "sample-level" in figure.get_suptitle()
