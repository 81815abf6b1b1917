"""Every table marks the rows whose measured effort or conditions differ from the baseline's."""

import json

import pandas as pd
import pytest

import fedscale as fs
from fedscale.report.html.comparison import comparison_table
from fedscale.report.notes import footnotes
from fedscale.report.options import DEFAULTS
from fedscale.report.saving import save_text_table
from fedscale.report.summary.layout import summary_table
from fedscale.store.parquet import store
from fedscale.store.searches import tuning
from tests.support import records
from tests.support.summaries import latex, render, summary_of

USUAL = {"gradient_samples": 1000, "trained_weights": 500, "finetuning_samples": 0}
USUAL |= {"gradient_steps": 50, "bytes_sent": 4000, "bytes_downloaded": 4000}
UNMEASURED = dict.fromkeys(["gradient_samples", "trained_weights", "finetuning_samples"])


def write(root, method, seeds=(0,), ignored="", score=0.5, label="", settings=(), **counts):
    """Store runs of two rounds that have the `USUAL` counts per round, except for `counts`."""
    for seed in seeds:
        config = {"method": method, "seed": seed, "rounds": 2, "precision": "auto"}
        config["data"] = {"name": "cifar10", "partition": "iid", "clients": 4}
        for key, value in dict(settings).items():
            slot, name = key.split(".")
            config.setdefault(slot, {})[name] = value
        record = records.run_record(config, label=label, ignored_conditions=ignored)
        store.write_run(root, "s", record)
        rows = [records.round_row(number, score, **USUAL | counts) for number in (1, 2)]
        store.write_rows(root, "s", record["run_id"], "rounds", rows)


def test_a_method_with_its_own_batch_size_is_marked(tmp_path):
    write(tmp_path, "fedavg")
    write(tmp_path, "Mine", gradient_steps=200)
    assert notes(tmp_path) == {"Mine": "4.0 times the gradient steps"}


def summary(root):
    return summary_of(root / "s")


def notes(root, **options):
    """Return the notes by method, after checking that the sweep's table and the export agree."""
    table = summary(root).rows
    own = dict(zip(table["name"], table.get("effort.note", [""] * len(table)), strict=True))
    exported = fs.compare(root, **options)._summary.flat_frame()
    assert sorted(exported.get("effort.note", [""] * len(exported))) == sorted(own.values())
    return {name: note for name, note in own.items() if note}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "note"),
    [
        pytest.param(changes, note, id=str(number))
        for number, (changes, note) in enumerate(
            [
                ({"bytes_sent": 4016}, ""),
                ({"gradient_samples": 1010}, "1.01 times the gradient computations"),
                ({"finetuning_samples": 2000}, "2.0 times the gradient computations"),
                ({"trained_weights": 6000}, "12 times the trained weights"),
                ({"bytes_sent": 40}, "0.010 times the bytes sent"),
                ({"bytes_sent": 0, "bytes_downloaded": 0}, "no communication"),
                ({"ignored": "local.random_flip"}, "ignores random flipping"),
                ({"gradient_samples": 1040, "seeds": [1]}, ""),  # It samples other clients.
                (
                    {"settings": {"optimizer.weight_decay": 0.0}},
                    "weight decay 0 against 0.01",
                ),
            ]
        )
    ],
)
def test_only_the_row_that_differs_is_marked_even_if_it_wins(tmp_path, changes, note):
    write(tmp_path, "fedavg", settings={"optimizer.weight_decay": 0.01})
    write(tmp_path, "Mine", score=0.9, **changes)
    assert notes(tmp_path) == ({"Mine": note} if note else {})


@pytest.mark.slow
def test_every_format_has_the_mark_and_its_footnote(tmp_path):
    write(tmp_path, "fedavg")
    write(tmp_path, "fedprox")
    write(tmp_path, "Mine", ignored="optimizer.weight_decay", gradient_samples=2000)
    note = "2.0 times the gradient computations; ignores weight decay"
    table, comparison = summary(tmp_path), fs.compare(tmp_path)
    shown = render(table)
    assert [*map(str, shown.columns[0].cells)] == ["Mine ᵃ", "fedavg", "fedprox"]
    assert str(shown.caption).endswith(f"\nCompared with fedavg: ᵃ {note}.")
    page = comparison_table(table, "s")
    assert page["rows"][0][0]["text"] == "Mine ᵃ" and note in page["findings"][0]
    save_text_table(tmp_path, "s", summary_table(table), DEFAULTS)
    row = pd.read_csv(tmp_path / "figures/s.csv").iloc[0]
    assert (row["effort.note"], row["effort.baseline"]) == (note, "fedavg")
    for source in (latex(table), comparison.to_latex()):
        above, below = source.split(r"\end{tabular}")
        assert r"Mine \textsuperscript{a} &" in above and above.count("superscript") == 1
        assert rf"\textsuperscript{{a}} {note}." in below
    assert "| Mine ᵃ |" in comparison.to_markdown()
    assert comparison.to_markdown().endswith(f"\n\nCompared with FedAvg: ᵃ {note}.\n")


@pytest.mark.slow
def test_weight_decay_in_a_run_without_any_is_called_added(tmp_path):
    settings = {"optimizer.weight_decay": 0.0}
    write(tmp_path, "fedavg", settings=settings)
    write(tmp_path, "Mine", settings=settings, ignored="optimizer.weight_decay,local.lr_schedule")
    assert notes(tmp_path) == {"Mine": "adds weight decay; ignores the learning rate schedule"}


@pytest.mark.slow
def test_a_named_baseline_replaces_the_usual_one(tmp_path):
    write(tmp_path, "fedavg")
    write(tmp_path, "fedsam", label="fedsam", gradient_samples=2000)
    assert notes(tmp_path, versus="fedsam") == {"fedavg": "0.50 times the gradient computations"}


@pytest.mark.slow
def test_unmeasured_runs_are_named_and_cause_no_false_marks(tmp_path):
    write(tmp_path, "fedavg", ignored=None, gradient_steps=10, **UNMEASURED)
    write(tmp_path, "Mine", gradient_steps=20)
    write(tmp_path, "Other", ignored="optimizer.weight_decay")
    assert notes(tmp_path) == {"Other": "ignores weight decay"}
    assert "effort was not measured for FedAvg." in repr(fs.compare(tmp_path))
    assert "not measured" not in fs.compare(tmp_path).to_latex()
    table = summary(tmp_path)
    assert "not measured for fedavg" in str(render(table).caption)
    assert table.rows["effort.measured"].tolist() == [True, True, False]


@pytest.mark.slow
def test_rows_are_compared_within_their_conditions(tmp_path):
    for clients in (4, 40):
        same = {"settings": {"data.clients": clients}, "bytes_sent": 1000 * clients}
        write(tmp_path, "fedavg", **same)
        write(tmp_path, "Mine", trained_weights=500 if clients == 4 else 1000, **same)
    assert summary(tmp_path).rows["effort.note"].tolist() == [
        "",
        "2.0 times the trained weights",
        "",
        "",
    ]
    text = fs.compare(tmp_path, columns="data.clients").to_markdown()
    assert text.endswith("ᵃ 2.0 times the trained weights (clients = 40).\n")


@pytest.mark.slow
def test_unequal_tuning_is_marked(tmp_path):
    selections = []
    for method, trials in (("fedavg", 12), ("fedprox", 2)):
        config = fs.preset(method, rounds=1)
        record = records.run_record(json.loads(config.json_text()), run_id=config.run_id)
        store.write_run(tmp_path, "s", record)
        store.write_rows(tmp_path, "s", config.run_id, "rounds", [records.round_row(1, 0.5)])
        about = {}, [], "accuracy_mean", [0.5] * trials, {}, config.content()
        selections.append(tuning.Selection(method, "", *about))
    tuning.write(tmp_path / "s", selections)
    assert notes(tmp_path) == {"fedprox": "2 trials against 12"}
    caption = str(render(summary(tmp_path)).caption)
    assert "No trial beat the starting values of fedavg, fedprox," in caption


def test_equal_notes_share_a_mark_and_marks_never_run_out():
    texts = ["first", "", "first", *map(str, range(30))]
    marks, _ = footnotes.write([*map(footnotes.Note, texts)], texts)
    assert marks[:4] == ["ᵃ", "", "ᵃ", "ᵇ"] and len({*marks}) == 32
