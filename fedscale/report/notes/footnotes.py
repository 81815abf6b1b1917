"""Mark the rows whose effort differs from the baseline's, and write the footnotes of any table.

Effort is what a row's runs spent, such as gradient computations, bytes and tuning trials. The
baseline is the row with which the others are compared. `compare` gives each row a `Note`, and
`write` turns the notes into marks and footnotes such as "Compared with FedAvg: ᵃ 2.0 times the
bytes."
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from fedscale.report.notes import effort
from fedscale.report.notes.effort import Effort

_LETTERS = "ᵃᵇᶜᵈᵉᶠᵍʰⁱʲᵏˡᵐⁿᵒᵖʳˢᵗᵘᵛʷˣʸᶻ"
"""The footnote marks. Few fonts have a superscript q."""
_MAX_NAMED = 12
"""The most rows that a footnote lists by name."""
_MAX_PER_LINE = 3
"""With more footnotes than this, each gets its own line."""
_NUMBER = re.compile(r"\d[\d,]*(?:\.\d+)?(?:e[-+]\d+)?(?<!,)")
_UNMEASURED = "Training effort was not measured for"


class Note(NamedTuple):
    """How one row differs from its baseline."""

    text: str = ""
    """Such as "2.0 times the gradient computations; ignores weight decay"; "" for an equal row."""
    baseline: str = ""
    """The printed name of the baseline, or "" if `text` makes no comparison with it.

    For example, the text "ignores weight decay" describes the row alone, and has no baseline.
    """
    is_measured: bool = True
    """Whether the effort of the row's runs was measured."""


def compare[Row](
    rows: Mapping[Row, Sequence[Effort]],
    baseline: Row | None,
    title: Callable[[Row], str],
    shown: Collection[str],
) -> dict[Row, Note]:
    """Return a note for each of the comparable `rows` that has a completed run.

    Args:
        rows: The effort of each row's completed runs.
        baseline: The row that the user named as the baseline, or None.
        title: Returns a row's printed name.
        shown: The settings whose values the table states itself, so that notes omit them.
    """
    rows = {row: runs for row, runs in rows.items() if runs}
    if not rows:
        return {}
    if baseline is None or baseline not in rows:
        baseline = effort.default_baseline(rows)  # FedAvg or D-PSGD, if the table has one
    baseline_title = title(baseline)
    notes = {}
    for row, runs in rows.items():
        # An example is "2.0 times the bytes". An equal row has no phrases.
        phrases = [*effort.differences(runs, rows[baseline], shown)]
        compared_with = baseline_title if phrases else ""
        # A row that ignores a shared setting, such as weight decay, is marked in any case.
        phrases += effort.departures(runs)
        notes[row] = Note("; ".join(phrases), compared_with, effort.is_measured(runs))
    return notes


def across_columns(notes: Mapping[str, Note]) -> Note:
    """Combine the notes of one row, given by column title, naming the columns if they disagree."""
    # Columns agree if their notes have the same text and baseline, regardless of `is_measured`.
    titles_by_note: dict[Note, list[str]] = {}
    for title, note in notes.items():
        titles_by_note.setdefault(Note(note.text, note.baseline), []).append(title)
    is_measured = all(note.is_measured for note in notes.values())
    if len(titles_by_note) < 2:  # All columns agree.
        common = next(iter(titles_by_note), Note())
        return common._replace(is_measured=is_measured)
    # Each text is followed by its columns, as in "2.0 times the bytes (MNIST, CIFAR-10)".
    texts = [
        f"{note.text} ({', '.join(titles)})" for note, titles in titles_by_note.items() if note.text
    ]
    baselines = dict.fromkeys(note.baseline for note in titles_by_note if note.baseline)
    return Note("; ".join(texts), " or ".join(baselines), is_measured)


def with_ranges(notes: Sequence[Note]) -> list[Note]:
    """If there are many notes, give those that differ only in numbers one text with their ranges.

    Each trial of a search may have its own effort, as in "2.0 times the bytes".
    """
    if len({note.text for note in notes if note.text}) <= _MAX_PER_LINE:
        return [*notes]
    forms = [(note.baseline, *_NUMBER.split(note.text)) for note in notes]
    numbers: dict[tuple[str, ...], list[list[str]]] = {}
    for form, note in zip(forms, notes, strict=True):
        numbers.setdefault(form, []).append(_NUMBER.findall(note.text))
    texts = {}
    for form, rows in numbers.items():
        ranges = [*map(_range, zip(*rows, strict=True)), ""]
        texts[form] = "".join(words + span for words, span in zip(form[1:], ranges, strict=True))
    return [note._replace(text=texts[form]) for form, note in zip(forms, notes, strict=True)]


def _range(numbers: Iterable[str]) -> str:
    ordered = sorted(numbers, key=lambda text: float(text.replace(",", "")))
    return " to ".join(dict.fromkeys([ordered[0], ordered[-1]]))


def paper_wording(paragraphs: Iterable[str]) -> dict[str, str]:
    """Return the `TextTable.paper_wording` of the paragraphs from `write`."""
    return {text: "" for text in paragraphs if text.startswith(_UNMEASURED)}


def write(notes: Sequence[Note], titles: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return each row's mark, which is "" for an equal row, and the paragraphs of footnotes.

    Rows with the same note share a mark. `titles` are the rows' names.
    """
    marks, paragraphs = _mark_differences(notes)
    unmeasured = [title for note, title in zip(notes, titles, strict=True) if not note.is_measured]
    if unmeasured and len(notes) > 1:  # A single row is not compared with anything.
        subject = "these runs" if len(unmeasured) == len(notes) else _list_names(unmeasured)
        paragraphs.append(f"{_UNMEASURED} {subject}.")
    return [marks.get((note.baseline, note.text), "") for note in notes], paragraphs


def _mark_differences(notes: Sequence[Note]) -> tuple[dict[tuple[str, str], str], list[str]]:
    """Return the mark of each distinct (baseline, text), and one paragraph per baseline."""
    texts_by_baseline: dict[str, list[str]] = {}
    for note in notes:
        if note.text:
            texts_by_baseline.setdefault(note.baseline, []).append(note.text)
    marks: dict[tuple[str, str], str] = {}
    paragraphs = []
    for baseline, texts in texts_by_baseline.items():
        sentences = [f"Compared with {baseline}:"] if baseline else []
        distinct_texts = dict.fromkeys(texts)
        for text in distinct_texts:
            mark = _letters(len(marks))  # the next unused mark
            marks[baseline, text] = mark
            sentences.append(f"{mark} {text}.")
        separator = "\n" if len(distinct_texts) > _MAX_PER_LINE else " "
        paragraphs.append(separator.join(sentences))
    return marks, paragraphs


def _list_names(titles: Sequence[str]) -> str:
    """Join the distinct titles with commas, and shorten a long list with an ellipsis."""
    names = [*dict.fromkeys(titles)]
    listed = ", ".join(names[:_MAX_NAMED])
    return f"{listed}, …" if len(names) > _MAX_NAMED else listed


def marked(name: str, mark: str) -> str:
    """Return a row's name, followed by its mark if it has one."""
    return f"{name} {mark}" if mark else name


def marked_names(notes: Sequence[Note], titles: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return the rows' names with their marks, and the paragraphs of footnotes."""
    marks, paragraphs = write(notes, titles)
    return [*map(marked, titles, marks)], paragraphs


def _letters(index: int) -> str:
    """Return the superscripts a to z, then aa, ab and so on."""
    prefix, last = divmod(index, len(_LETTERS))
    return (_letters(prefix - 1) if prefix else "") + _LETTERS[last]
