"""The page for the browser: whole, without a network, and every control of it works."""

import json
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

import fedscale as fs
from fedscale.cli import cli
from fedscale.records.journal import study as read_study
from fedscale.sweep.options import run_command
from tests.support import records

BROWSER = shutil.which("chromium") or shutil.which("google-chrome")
USE_ALL = """
<script>
onerror = (text) => { document.title = "error: " + text; };
addEventListener("load", () => {
  let used = 0;
  const count = document.querySelectorAll("select").length;
  for (let i = 0; i < count; i++) {
    const options = [...document.querySelectorAll("select")[i].options].map((o) => o.value);
    for (const value of [...options, options[0]]) {
      const field = document.querySelectorAll("select")[i];
      field.value = value; field.dispatchEvent(new Event("change")); used++;
    }
  }
  for (const place of [0, 4]) document.querySelectorAll("#runs input")[place].click();
  document.querySelector("#runs th button").click();
  if (!document.title.startsWith("error")) document.title = "used " + used;
});
</script>
"""


@pytest.fixture(scope="module")
def page(tmp_path_factory):
    root = tmp_path_factory.mktemp("page")
    records.write_sweep(root)
    records.write(root, "other", records.config(0, epsilon=0.5))
    records.write(root, "other", records.config(1), status="failed", upto=0)
    assert run_command(cli, ["report", str(root), "--html"]) == 0
    return root / "report.html"


def journal(root):
    """The journal of a search over two settings, with one that was pruned and one that runs."""
    log = {"log": True, "step": None}
    axis = {"name": "FloatDistribution", "attributes": {"low": 0.001, "high": 1.0, **log}}
    events = []
    for number in range(12):
        value = 0.5 + 0.02 * number
        point = {"merge.epsilon": 0.01 * (number + 1), "merge.lam": 0.5 / (number + 1)}
        events.append(["ask", number, point])
        if number < 11:
            events.append(["report", number, [2, value]])
            events.append(["prune" if number == 3 else "tell", number, value])
    space = {"merge.epsilon": axis, "merge.lam": axis}
    about = {"mode": "max", "metric": "accuracy_mean", "space": space}
    (root / "_search.json").write_text(json.dumps({"about": about, "events": events}))


def test_a_search_brings_optunas_figures(tmp_path):
    pytest.importorskip("plotly")
    records.write(tmp_path, "eps", records.config(0))
    journal(tmp_path / "eps")
    study = read_study(tmp_path / "eps")
    assert [t.state.name for t in study.trials].count("PRUNED") == 1 and len(study.trials) == 11
    assert study.best_params["merge.epsilon"] == 0.11
    assert run_command(cli, ["report", str(tmp_path), "--html"]) == 0
    page = tmp_path / "report.html"
    assert page.read_text().count("plotly-graph-div") >= 5
    if BROWSER:
        assert opened(page, tmp_path).count('class="main-svg"') >= 5


def test_the_dashboard_needs_a_search(tmp_path, capsys):
    pytest.importorskip("optuna_dashboard")
    records.write(tmp_path, "eps", records.config(0))
    assert run_command(cli, ["dashboard", str(tmp_path / "eps")]) == 2
    assert "no search with a result" in capsys.readouterr().err


def opened(page, folder):
    """Return what the browser makes of a page."""
    root = ["--no-sandbox"] if os.geteuid() == 0 else []
    quiet = ["--disable-gpu", "--no-first-run", "--disable-background-networking", "--disable-sync"]
    command = [BROWSER, "--headless", *root, *quiet, "--disable-component-update"]
    places = [f"--user-data-dir={folder / 'profile'}", "--dump-dom", Path(page).as_uri()]
    return subprocess.run([*command, *places], capture_output=True, text=True, timeout=60).stdout


def data(page):
    return json.loads(re.search(r'id="data">(.*?)</script>', page.read_text())[1])


def test_it_holds_what_the_records_hold(page):
    eps, other = data(page)["sweeps"]
    assert (eps["name"], len(eps["runs"]), eps["keys"]) == ("eps", 15, ["merge.epsilon"])
    run = next(run for run in eps["runs"] if run["own"].get("merge.epsilon") == 0.1)
    assert run["rounds"]["round"] == [2, 4, 6] and run["rounds"]["bytes"] == [8000, 16000, 24000]
    assert len(run["clients"]) == 4 and eps["common"]["data.partition"] == "extreme"
    assert [run["status"] for run in other["runs"]].count("failed") == 1


def test_clusters_are_those_of_the_records_while_a_run_lives(tmp_path):
    run = fs.preset("ssdfl", **{"data.clients": 4, "graph.degree": 2})
    records.write(tmp_path, "s", json.loads(run.json_text()), status="running", upto=2)
    assert run_command(cli, ["report", str(tmp_path), "--html"]) == 0
    (found,) = data(tmp_path / "report.html")["sweeps"][0]["runs"]
    assert found["network"]["clusters"] == [[0, 1], [2, 3]]


class Own(fs.Merge):
    """Records have its name, not its code."""

    def merge(self, near):
        return near.mean()


def test_the_links_of_gossip_are_drawn_again(tmp_path):
    """They are in no record; runs with the same settings of the graph share them."""
    run = fs.preset("dpsgd", **{"data.clients": 6, "graph.degree": 2, "rounds": 2})
    for config in (run, run.replace({"local.lr": 0.5}), run.replace({"merge": Own()})):
        records.write(tmp_path, "s", json.loads(config.json_text()), links=False)
    assert run_command(cli, ["report", str(tmp_path), "--html"]) == 0
    one, *others = (run["network"] for run in data(tmp_path / "report.html")["sweeps"][0]["runs"])
    assert others == [one, one] and one["clusters"] == [[*range(6)]]
    links = {frozenset(pair) for pair in one["links"]}
    assert links == {frozenset(pair) for pair in run.graph.network(run, 1).edges}


def test_it_asks_for_nothing_from_elsewhere(page):
    text = page.read_text().replace("http://www.w3.org/2000/svg", "")
    assert not re.search(r"https?://|<link|src=|@import", text)


def test_a_text_in_the_records_is_no_code(tmp_path):
    text = "</script><script>alert(1)</script>"
    records.write(tmp_path, "s", records.config(extra=text))
    assert run_command(cli, ["report", str(tmp_path), "--html"]) == 0
    found = tmp_path / "report.html"
    assert text not in found.read_text()
    assert data(found)["sweeps"][0]["common"]["merge.extra"] == text


@pytest.mark.skipif(BROWSER is None, reason="needs chromium")
def test_every_control_works(page, tmp_path):
    tried = tmp_path / "tried.html"
    tried.write_text(page.read_text() + USE_ALL)
    seen = opened(tried, tmp_path)
    assert re.search(r"<title>used \d\d", seen), re.findall("<title>.*", seen)
    assert seen.count("<svg") >= 3 and "<th>setting</th>" in seen
