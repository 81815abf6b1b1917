"""The sentences of a `fedscale.compare` caption that describe the experiment.

Tables and figures share these sentences, which are written in `markup`. The `grid` holds the
table's runs, and `grid.sweeps` their results. `grid.row_keys` and `grid.column_keys` name the
settings that the table itself shows.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

import pandas as pd

from fedscale.report.compare import citations, clients, folds
from fedscale.report.compare.arrangement import Arrangement
from fedscale.report.compare.run import SPLIT, Run
from fedscale.report.compare.sweeps import inheritance_note
from fedscale.report.compare.titles import STORED
from fedscale.report.compare.values import Quantity
from fedscale.report.notes import experiment, subsets
from fedscale.report.notes.guarantee import phrase
from fedscale.report.summary.layout import with_remarks
from fedscale.report.table import markup
from fedscale.report.values import finals, scores
from fedscale.store.searches import caveats

_SETTING_PHRASES = {
    "data.name": "{}",
    "data.clients": "{} clients",
    "data.alpha": "α = {}",
    "data.labels_per_client": "{} labels per client",
    "data.test_client": "{} held out",
}
"""How a caption states each of these settings."""
_PARTITION_PARAMETERS = ("data.alpha", "data.labels_per_client")


def describe_experiment(grid: Arrangement) -> str:
    """Return the benchmark, data, model, graph or sampling, and budget that the runs share."""
    runs = grid.runs
    setup = []
    for key, pattern in _SETTING_PHRASES.items():
        if titles := [grid.titles.of_value(key, value) for value in _stated_values(grid, key)]:
            setup.append(pattern.format(" or ".join(titles)))
    if "method" not in grid.keys:
        methods = dict.fromkeys(run.settings["method"] for run in runs)
        setup.insert(0, " or ".join(grid.titles.of_value("method", name) for name in methods))
    settings = _settings(grid)
    # These phrases describe the model, the graph or sampling, and the budget. The lambda
    # formats a name in them without knowing its setting, so it passes "" as the key.
    setup += experiment.phrases(
        settings, lambda name: grid.titles.of_value("", name), grid.sweeps.rounds
    )
    text = ", ".join(setup)
    # Only a run on a benchmark has the setting "overridden". The others have a scale in its place.
    if all("overridden" in run.settings for run in runs):
        names = dict.fromkeys(markup.plain(run.settings["benchmark"]) for run in grid.sweeps.runs)
        return f"{'Benchmarks' if len(names) > 1 else 'Benchmark'} {' and '.join(names)}: {text}"
    return text


def _settings(grid: Arrangement) -> pd.DataFrame:
    """Return each run's settings, with its ID and its warnings."""
    return pd.DataFrame(
        {**run.settings, "run_id": run.id, "warnings": run.row.get("warnings")} for run in grid.runs
    )


def _stated_values(grid: Arrangement, key: str) -> list[object]:
    """Return a setting's value if all runs share it, or those that a partition's name hides."""
    values = dict.fromkeys(run.settings.get(key) for run in grid.runs)
    is_hidden = key in _PARTITION_PARAMETERS and key not in grid.keys
    return [value for value in values if value] if is_hidden or len(values) == 1 else []


def about_samples(grid: Arrangement, quantities: Sequence[Quantity]) -> Iterator[str]:
    """Yield the sentences that say on which samples the table's `quantities` were evaluated."""
    split = scores.split_name(grid.sweeps.rounds)
    if split == "test" and any(run.settings.get("data.test_client") for run in grid.runs):
        yield "A held-out client does not train, and its samples are the test set."
    if grid.sweeps.by_client:  # The table shows per-client scores, which need explaining.
        yield from clients.caption(grid.sweeps, quantities)
    for sentence in _partial_data(grid):
        yield _with_dataset_titles(grid, sentence)


def _with_dataset_titles(grid: Arrangement, sentence: str) -> str:
    for name in {subset.name for subset in subsets.subsets(grid.evidence.runs)}:
        title = grid.titles.of_value("data.name", name)
        for ending in ",. ":
            sentence = sentence.replace(f" of {name}{ending}", f" of {title}{ending}")
    return sentence


def evaluation_note(grid: Arrangement, last: int, num_seeds: int, final: bool) -> str:
    """Return a sentence on the reported round, the data split and the seeds.

    Args:
        grid: the table's runs.
        last: the number of last evaluations whose mean is a run's final value.
        num_seeds: the usual number of seeds in a cell.
        final: whether the runs' final values are shown, as opposed to curves.
    """
    evaluation = finals.reported_round(grid.sweeps.rounds, last).capitalize()
    seeds = f"mean ± standard deviation over {num_seeds} seeds" if num_seeds > 1 else "one seed"
    note = f"{evaluation if final else 'Evaluated'} on {_evaluated_data(grid)}; {seeds}."
    return " ".join([note, *folds.caption(grid)])


def _evaluated_data(grid: Arrangement) -> str:
    """Return "the test set" or, if the columns differ in their splits, those of each."""
    if len(grid.splits) < 2 or SPLIT in grid.keys:
        return f"the {' or '.join(grid.splits)} set"
    columns: dict[str, list[str]] = {}
    for place, runs in grid.cells.items():
        title = grid.title_at(place, grid.column_keys)
        columns.setdefault(runs[0].settings[SPLIT], []).append(title)
    parts = (f"the {split} set ({'; '.join(dict.fromkeys(own))})" for split, own in columns.items())
    return " and ".join(parts)


def problems(grid: Arrangement) -> list[str]:
    """Return the sentences that limit how far these results can be compared, for the author."""
    unequal_settings = _unequal_settings(grid, ", ".join)
    return [*unequal_settings, *_partial_data(grid), *_stored_remarks(grid)]


def _partial_data(grid: Arrangement) -> list[str]:
    """Say if the runs use only a subset of a dataset, or evaluate only a sample of the clients."""
    notes = [subsets.caption(grid.evidence.runs), scores.client_sample_note(grid.sweeps.rounds)]
    return [markup.plain(note) for note in notes if note]


def about_settings(grid: Arrangement) -> Iterator[str]:
    """Yield the sentences on settings that were tuned, were changed, or differ between runs."""
    runs = grid.runs
    is_tuned = [run.is_tuned for run in runs]
    if any(is_tuned):
        subject = "Hyperparameters" if all(is_tuned) else "Some rows' hyperparameters"
        yield f"{subject} were tuned on validation data."
    yield from inheritance_note(runs, for_paper=True)

    def titles(keys: Sequence[str]) -> str:
        return ", ".join(grid.titles.of_key(key, beside=keys) for key in keys)

    yield from _unequal_settings(grid, titles)


def _unequal_settings(grid: Arrangement, listed: Callable[[Sequence[str]], str]) -> Iterator[str]:
    if changed_keys := _overridden_keys(grid.runs, grid.keys):
        yield f"Changed from the benchmark: {listed(changed_keys)}."
    # These are settings of the experiment, such as `rounds`, that differ without being shown.
    if unequal_keys := grid.unequal_conditions():
        more = " and other settings" if len(unequal_keys) > 4 else ""
        yield f"The compared runs differ in {listed(unequal_keys[:4])}{more}."


def _overridden_keys(runs: Sequence[Run], shown_keys: Sequence[str]) -> list[str]:
    """Return the untuned settings, besides `shown_keys`, in which runs depart from a benchmark."""
    # A run on a benchmark has the setting "overridden", a text with the keys in which it departs
    # from the benchmark, such as "local.lr rounds". `selection.chosen` has the tuned keys.
    changed = {
        key
        for run in runs
        for key in run.settings.get("overridden", "").split()
        if not (run.selection and key in run.selection.chosen)
    }
    return sorted(changed - {*shown_keys})


def about_stored_results(grid: Arrangement) -> Iterator[str]:
    """Yield the sentences on results that came with a benchmark, if the table has any."""
    if grid.has_stored_runs:
        yield stored_note(grid)
    yield from _stored_remarks(grid)


def stored_note(grid: Arrangement) -> str:
    """Explain the mark of stored results, and credit fedscale with those that it supplies."""
    note = f"{STORED} Stored result of the benchmark"
    shipped = grid.sweeps.shipped_benchmarks
    if not shipped:
        return f"{note}."
    source = citations.SOFTWARE.title + markup.cite(citations.SOFTWARE.key)
    if all(run.settings["benchmark"] in shipped for run in grid.runs if run.is_stored):
        return f"{note}, from {source}."
    return f"{note}, from {source} for {', '.join(shipped)}."


def with_stored_remarks(table: pd.DataFrame, grid: Arrangement) -> pd.DataFrame:
    """Return a table for a CSV file, with columns for privacy and remarks on stored results."""
    if guarantee := phrase(_settings(grid), grid.sweeps.rounds):
        table = table.assign(privacy_guarantee=guarantee)
    return with_remarks(table, _stored_remarks(grid))


def _stored_remarks(grid: Arrangement) -> list[str]:
    """Return the remarks that were saved with stored results, and the benchmarks' caveats."""
    if not grid.has_stored_runs:
        return []
    benchmarks = [run.settings["benchmark"] for run in grid.runs]
    return [*grid.sweeps.stored_notes(), *caveats.sentences(benchmarks)]
