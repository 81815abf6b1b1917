"""A row whose update rule was replaced never carries the published name alone."""

import re
from pathlib import Path

import pytest

import fedscale as fs
from analysis import common
from fedscale.config.methods import METHODS
from fedscale.config.published import replaced_rules
from tests.support.small_sweeps import command, sweep

SOURCE = """
import fedscale as fs


class Halving(fs.Local):
    def rate(self, name, round):
        return self.lr / 2**round
"""
OTHER_RULE = {
    "local.name": "train",
    "rounds": 1,
    "data.name": "synthetic",
    "backbone.name": "linear",
}
MARKED = "SCAFFOLD (update rule: Halving)"


def test_no_preset_counts_as_replaced():
    assert not [name for name in METHODS if replaced_rules(name, fs.preset(name).flat())]


@pytest.mark.parametrize(
    ("method", "overrides", "is_replaced"),
    [
        ("fedprox", {"local.name": "train"}, True),
        ("dfrost", {"merge.name": "mean"}, True),
        ("fedadam", {"server.name": "none"}, True),
        ("fedlc", {"algorithm.name": "fedntd"}, True),
        ("dfedsam_pt", {"optimizer.name": "torch.optim:RMSprop"}, True),
        ("fedprox", {"optimizer.name": "torch.optim:RMSprop"}, False),
        ("dfedavgm", {"optimizer.name": "torch.optim:SGD"}, False),
    ],
)
def test_which_overrides_replace_a_rule(method, overrides, is_replaced):
    settings = fs.preset(method, "offline", overrides).flat()
    assert replaced_rules(method, settings) == (overrides if is_replaced else {})


@pytest.mark.final_table(figures=True)
@pytest.mark.usefixtures("cache", "without_ray")
def test_every_view_marks_the_row(capsys, monkeypatch):
    from matplotlib.figure import Figure
    from matplotlib.text import Text

    drawn, save = [], Figure.savefig

    def recording(figure, *args, **options):
        drawn.extend(text.get_text() for text in figure.findobj(Text))
        return save(figure, *args, **options)

    monkeypatch.setattr(Figure, "savefig", recording)
    monkeypatch.setenv("COLUMNS", "250")
    Path("own.py").write_text(SOURCE)
    assert sweep("fedavg,scaffold local.name=own.py:Halving rounds=2 --seeds 0") == 0
    assert command("report results --sweep s --values accuracy") == 0
    assert command("report results --html") == 0
    assert MARKED in capsys.readouterr().out
    assert MARKED in drawn and "SCAFFOLD" not in drawn

    suffixes = (".md", ".tex", ".csv")
    tables = [path for path in Path("results").rglob("*") if path.suffix in suffixes]
    named = [path for path in tables if re.search("scaffold(?!-s)", path.read_text(), re.I)]
    assert {path.suffix for path in named} == set(suffixes)
    assert not [path for path in named if MARKED not in path.read_text()]
    rows, _ = common.load_completed("results/s", "final")
    assert set(rows["name"]) == {"FedAvg (update rule: Halving)", MARKED}
    assert MARKED in html_text()


@pytest.mark.slow
@pytest.mark.usefixtures("cache", "without_ray")
def test_an_algorithm_is_named_beside_the_method_that_it_adds_to(capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "250")
    Path("mine.py").write_text("import fedscale as fs\nclass Mine(fs.Algorithm): pass")
    methods = "fedavg,fedprox,scaffold,fedlc"
    assert sweep(f"{methods} algorithm.name=mine.py:Mine rounds=2 --seeds 0") == 0
    names = {"FedAvg + Mine", "FedProx + Mine", "SCAFFOLD + Mine", "FedLC (algorithm: Mine)"}
    rows, _ = common.load_completed("results/s", "final")
    assert set(rows["name"]) == names
    for text in capsys.readouterr().out, fs.compare("results").to_markdown():
        assert all(name in text for name in names)


def html_text():
    (page,) = Path("results").rglob("*.html")
    return page.read_text()


@pytest.mark.usefixtures("cache", "without_ray")
def test_a_swept_rule_is_marked_once_it_is_the_only_one_shown():
    assert sweep("scaffold,fedprox local.name=scaffold,train rounds=2 --seeds 0") == 0
    both = fs.compare("results", rows=["method", "local.name"]).to_markdown()
    assert "| SCAFFOLD " in both and "FedProx (modified)" in both
    own = fs.Sweep("scaffold", name="own", overrides=OTHER_RULE, seeds=[0])
    own.run(results="other", workers=0)
    assert own.table()["shown_as"].tolist() == ["SCAFFOLD (update rule: train)"]
    selected = fs.compare("results", where={"local.name": "train"}).to_markdown()
    assert "SCAFFOLD (update rule: train)" in selected
