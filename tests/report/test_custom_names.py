"""User-chosen names stay literal and never collide with built-in columns."""

import csv
import io

import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from rich.console import Console

import fedscale as fs
from fedscale.core.keys import LATER
from fedscale.report import escaping, tables, watch
from fedscale.report.dispatch import report_all
from fedscale.report.figures import curves
from fedscale.report.html import html_report
from fedscale.store.parquet import packs, store
from tests.support import records
from tests.support.summaries import render, sweep_table

NAMES = ["=1+1", "[12] prox", "_base", "*new", "[/b] :smile:", "$$", "@a", "-x--y", "+ a\\"]


@pytest.mark.slow
def test_labels_and_settings_stay_literal(tmp_path, capsys):
    for index, name in enumerate(["", "", *NAMES]):
        config = records.config(rounds=2, epsilon=0.1 * (index + 1))
        config["data"]["name"] = "[/x] $a_$.csv"
        records.write(tmp_path, "s", config, label=name, accuracy=0.05 * index)
    report_all(str(tmp_path))
    printed = capsys.readouterr().out
    assert all(f"│ {name} " in printed for name in NAMES) and "[/x] $a_$.csv" in printed
    saved = pd.read_csv(tmp_path / "figures/s.csv")
    assert {*saved["name"]} == {"dfrost", *("'" * (n[0] in "=+-@") + n for n in NAMES)}
    assert saved["difference"].min() < 0
    latex = (tmp_path / "figures/s.tex").read_text()
    for text in ("{}[12] prox &", "{}*new &", r"\_base", ":smile:", "-x-{}-y", r"[/x] \$a\_\$"):
        assert text in latex
    legend = curves.rounds_curve(fs.load(tmp_path / "s")).legends[0]
    assert {f"{name} (1 run)" for name in NAMES} <= {text.get_text() for text in legend.texts}
    rows = html_report.sweep_data(tmp_path / "s", "s")["comparison"]["rows"]
    assert {row[0]["text"] for row in rows} == {"dfrost", *NAMES}


def test_swept_values_stay_literal(tmp_path, capsys):
    for name in NAMES[:6]:
        records.write(tmp_path, "s", records.config(rounds=2, kind=name))
    Console(width=200).print(watch.render_status(tmp_path, ["s"]))
    assert "[/b] :smile:" in capsys.readouterr().out
    curves.sweep_curve(fs.load(tmp_path / "s"), "merge.kind").draw_without_rendering()


def test_csv_headers_and_line_breaks():
    text = escaping.csv_text(pd.DataFrame({"=a": ["-1", " =b", "c\r=d"]}))
    assert [*csv.reader(io.StringIO(text))] == [["'=a"], ["-1"], ["' =b"], ["c\n=d"]]


@pytest.mark.slow
@pytest.mark.parametrize("value", [0.5, 2**60 + 1, True, "text"])
def test_custom_fields_named_like_later_settings(tmp_path, value):
    keys = [key for key in LATER if key.startswith("data.")]

    def add(seed, values):
        config = records.config(seed, rounds=2)
        config["data"] |= {key.removeprefix("data."): values[key] for key in keys if key in values}
        records.write(tmp_path, "s", config)
        packs.pack(tmp_path, "s")
        return fs.load(tmp_path / "s", "runs").set_index("seed")

    assert add(0, dict.fromkeys(keys, value)).loc[0, keys].tolist() == [value] * len(keys)
    assert len(add(1, {})) == 2
    assert add(2, LATER).loc[[1, 2], "data.scale"].tolist() == ["none", "none"]
    assert len(html_report.sweep_data(tmp_path / "s", "s")["runs"]) == 3


def write_metrics(root, metrics, primary="accuracy"):
    config = records.config(rounds=1) | {"task": {"name": "Custom", "measures": primary}}
    run_id = records.run_id(config)
    store.write_run(root, "s", records.run_record(config))
    store.write_rows(root, "s", run_id, "clients", [records.client_row(1, 0) | {primary: 0.5}])
    row = records.round_row(1) | {f"{primary}_mean": 0.5} | metrics
    return store.write_rows(root, "s", run_id, "rounds", [row])


@pytest.mark.slow
def test_custom_metrics_named_like_summary_columns(tmp_path):
    clashing = ["name", "runs", "difference", "failed", "measure", "f1_std"]
    values = {name: float(k) for k, name in enumerate([*clashing, "f1", "accuracy_score", "bytes"])}
    write_metrics(tmp_path, values)
    (row,) = sweep_table(fs.load(tmp_path / "s")).to_dict("records")
    assert (row["name"], row["runs"], row["accuracy"]) == ("dfrost", 1, 0.5)
    (run,) = html_report.sweep_data(tmp_path / "s", "s")["runs"]
    for name, value in values.items():
        assert [row[name + "_metric" * (name in clashing)]] == run["metrics"][name] == [value]
    assert run["rounds"]["bytes"] == [4000]


@pytest.mark.slow
@pytest.mark.parametrize("primary", ["score", "precision"])
def test_primary_metric_named_like_a_built_in_column(tmp_path, primary):
    write_metrics(tmp_path, {}, primary)
    packs.pack(tmp_path, "s")
    assert sweep_table(fs.load(tmp_path / "s"))[primary].tolist() == [0.5]
    assert html_report.sweep_data(tmp_path / "s", "s")["runs"][0]["clients"] == [0.5]


@pytest.mark.slow
def test_evaluated_clients_is_optional_and_appears_in_captions(tmp_path):
    def caption():
        return str(render(tables.sweep_summary(fs.load(tmp_path / "s"))).caption)

    write_metrics(tmp_path, {"evaluated_clients": 3})
    assert "fixed random sample of 3 of 4 clients" in caption()
    path = write_metrics(tmp_path, {"evaluated_clients": 4})
    assert "random sample" not in caption()
    older = pq.ParquetFile(path).read().drop_columns("evaluated_clients")
    pq.write_table(older, path)
    assert "random sample" not in caption()
    pq.write_table(older.append_column("evaluated_clients", pa.array([0.5])), path)
    packs.pack(tmp_path, "s")
    assert fs.load(tmp_path / "s")["evaluated_clients"].tolist() == [0.5]
