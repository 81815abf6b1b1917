"""The table behind the README's figure follows from the stored baselines and its own example."""

import json
import re

import numpy as np
import pytest
from scipy import stats

import fedscale as fs
from fedscale.config import benchmarks
from fedscale.data.builtin import sources
from tools.manual import headline

TEXT = headline.README.read_text()
RECORD = json.loads(headline.RECORD.read_text(encoding="utf-8"))
BENCHMARK = re.search(r"mine.py:Mine --benchmark (\S+) --tune 12 --baselines stored", TEXT)[1]
ADVICE = "repeat the README's commands, then: python -m tools.manual.headline results"


def test_the_readme_has_at_most_150_lines():
    assert len(TEXT.splitlines()) <= 150


def test_the_cluster_commands_and_their_cost_are_those_of_the_rehearsed_guide():
    guide = (headline.ROOT / "docs/guide/clusters.md").read_text()
    commands = re.findall(r"^ray .*|(?<=`)ray [^`]*", TEXT, re.M)
    assert commands and set(commands) <= set(guide.splitlines())
    assert re.search(r"estimated \d+ GPU-hours", TEXT)[0] in guide


def test_the_table_shows_the_stored_and_recorded_scores():
    assert RECORD["example"] == headline.example_hash(), ADVICE
    stored = benchmarks.find(BENCHMARK)._stored()
    rivals = [name for name in stored.scores if stored.controls.get(name, True)]
    rows = [*(stored.scores[name] for name in rivals), RECORD["accuracies"]]
    baseline, *others = 100 * np.array(rows)
    quantile = stats.t.ppf(1 - 0.025 / len(others), len(baseline) - 1)
    expected = [f"{baseline.mean():.1f} ± {baseline.std(ddof=1):.1f}"]
    for scores in others:
        leads = scores - baseline
        lead = f"{leads.mean():+.1f}".replace("-", "−")
        lead += f" ± {quantile * stats.sem(leads):.1f}"
        expected.append(f"{scores.mean():.1f} ± {scores.std(ddof=1):.1f} ({lead})")
    on_page = headline.BLOCK.search(headline.PAGE.read_text())[2]
    assert on_page == headline.excerpt(RECORD["table"]), ADVICE
    example_lead = np.mean(others[-1] - baseline)
    assert f"beats D-PSGD by {example_lead:.1f} points" in TEXT
    table = "\n".join(RECORD["table"])
    shown = re.findall(r"\| (\d.*) \|$", table.replace("**", ""), re.M)
    assert sorted(shown) == sorted(expected), ADVICE


@pytest.mark.slow
def test_the_example_still_trains_as_recorded(tmp_path):
    if not sources.find("fmnist"):
        pytest.skip("needs Fashion-MNIST")
    path = tmp_path / "mine.py"
    path.write_text(headline.example_code())
    first_seed = benchmarks.find(BENCHMARK)._stored().seeds[0]
    keys = RECORD["tuned"] | {"seed": first_seed, "cpus_per_worker": 1}
    run = fs.run(fs.preset(f"{path}:Mine", benchmark=BENCHMARK, **keys))
    assert not run.summary["warnings"]
    # Another processor's rounding errors grow during training.
    expected = pytest.approx(RECORD["accuracies"][0], abs=0.015)
    assert run.rounds["accuracy_mean"].iloc[-1] == expected, ADVICE
