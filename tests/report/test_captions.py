"""An exported table states its experiment, its data's origin and its runs' warnings."""

import json
from pathlib import Path

import pytest

import fedscale as fs
from fedscale.report.compare import appendix
from fedscale.report.compare.paper_files import _appendix_files
from fedscale.report.table import floats, typesetting
from fedscale.store.parquet import store
from tests.report.test_export import body, write
from tests.support import records


def store_run(root, config, **changes):
    record = records.run_record(json.loads(config.json_text()), run_id=config.run_id, **changes)
    store.write_run(root, "s", record)
    store.write_rows(root, "s", config.run_id, "rounds", [records.round_row(1, 0.5)])


@pytest.mark.slow_except("fedavg-*")
@pytest.mark.parametrize(
    ("method", "settings", "expected"),
    [
        (
            "fedavg",
            {"regime.clients_per_round": 5, "local.epochs": 2},
            "5 clients per round, 20 rounds, 2 local epochs",
        ),
        (
            "dpsgd",
            {"regime.name": "gossip", "regime.mix_after": "batch", "graph.name": "ring"},
            "ring graph and mixing after every step, 20 rounds, 1 local epoch",
        ),
    ],
)
def test_the_caption_states_the_experiment(tmp_path, method, settings, expected):
    shared = {"data.name": "fashion", "data.clients": 8, "backbone.name": "mlp", "local.lr": 0.1}
    benchmark = fs.Benchmark("ours", {**shared, **settings, "rounds": 20})
    store_run(tmp_path, fs.preset(method, benchmark=benchmark))
    start = "Benchmark ours: Fashion-MNIST subset, 8 clients, α = 0.1, MLP of width 100"
    assert f"*{start}, {expected}, batch size 32. Final" in fs.compare(tmp_path).to_markdown()


@pytest.mark.slow
def test_own_data_under_a_public_name_is_not_cited(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    Path("heart").mkdir()
    for site in "ab":
        rows = "".join(f"{n % 7},{n % 2}\n" for n in range(40))
        Path(f"heart/hospital_{site}.csv").write_text("age,label\n" + rows)
    settings = {"rounds": 1, "local.steps": 1, "cpus_per_worker": 1}
    fs.run(fs.preset("fedavg", benchmark="heart", **settings), results="results")
    Path("heart").rename("moved")  # The results alone must tell.
    comparison = fs.compare("results", columns="benchmark")
    text = comparison.to_latex() + _appendix_files(comparison._grid, "a")["a_appendix.tex"]
    assert "heart (own data)" in text and "Fed-Heart" not in text and "flamby" not in text


@pytest.mark.slow
def test_a_benchmark_on_other_data_is_not_cited(tmp_path):
    changes = {"scale": "mnist", "overridden": "data.name", "data.name": "photos"}
    write(tmp_path, "s", "fedprox", 0, 0.5, changes=changes)
    caption = appendix.table(fs.compare(tmp_path)._grid).caption
    assert "MNIST" not in caption and "mcmahan" not in caption


def test_the_runs_warnings_go_to_the_author_and_not_into_the_paper(tmp_path, capsys):
    shared, own = "data.train_size=7: it is small; raise it", "client_update: 5 % is unused"
    extended = "rounds 1 to 2 are those of fedavg-s0-0123456789ab"
    store_run(tmp_path, fs.preset("fedavg"), warnings=f"{extended}; {shared}")
    store_run(tmp_path, fs.preset("fedprox"), warnings=f"{shared}; {own}; {extended}")
    comparison = fs.compare(tmp_path)
    comparison.save()
    expected = [f"Warning for all rows: {shared}.", f"Warning for FedProx: {own}."]
    assert capsys.readouterr().err.splitlines()[-2:] == expected
    assert "is unused" in repr(comparison)
    texts = {path.name: path.read_text() for path in tmp_path.glob("paper/*.[tmc]*")}
    assert [name for name, text in texts.items() if "is unused" in text] == ["s_appendix.csv"]
    assert not any("0123456789ab" in text for text in texts.values())


def test_long_notes_follow_the_float_so_that_they_can_span_pages():
    table = typesetting.TextTable(
        ["a"], [("b",)], [[typesetting.Cell("c")] * 2], "", ["word " * 400]
    )
    assert "word" in floats.latex(table, "t").split(r"\end{table}")[1]


def test_a_cost_that_most_rows_share_is_not_bold(tmp_path):
    for method in ("fedavg", "fedprox", "fedadam"):
        write(tmp_path, "s", method, 0, 0.5, bytes_sent=4000, gradient_steps=len(method) * 4)
    comparison = fs.compare(tmp_path, values="bytes_sent,gradient_steps")
    assert body(comparison)[:2] == ["| FedAvg | 1 | **6** |", "| FedProx | 1 | 7 |"]
