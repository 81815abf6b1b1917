"""A sweep's effects as a DataFrame and as a table."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import pandas as pd

from fedscale.report.effects import contrasts, grids
from fedscale.report.effects.common_cells import with_common_cells
from fedscale.report.effects.contrasts import Effect
from fedscale.report.effects.grids import CompleteGrid, value_text
from fedscale.report.figures import legends
from fedscale.report.notes import decisions, footnotes
from fedscale.report.summary import table_caption
from fedscale.report.summary.model import SweepSummary
from fedscale.report.summary.note_columns import NOTE
from fedscale.report.summary.numbers import score_text
from fedscale.report.table.model import ROW_CAVEATS, SEPARATOR, Cell, TextTable
from fedscale.report.values import intervals, scores
from fedscale.tasks import measures

_BRIEF_INTERACTIONS = 3
"""A terminal shows this many of the largest interactions, and all significant ones."""
_EFFECT = (
    "Effect: the largest difference between two values of a setting, averaged over the other "
    "settings within each seed."
)
_INTERACTION = "A × B: how much the change of B alters the effect of A."
_INTERVALS = "All intervals together hold with 95 % confidence{}{}."


@dataclass(frozen=True, eq=False)
class SweepEffects:
    """The effects in all grids of a sweep."""

    summary: SweepSummary
    grids: Sequence[CompleteGrid]
    effects: Sequence[Effect]

    @classmethod
    def of(cls, summary: SweepSummary, runs: pd.DataFrame) -> SweepEffects:
        """Estimate the effects in a sweep's complete grids."""
        found = with_common_cells([*grids.find(summary, runs)])
        return cls(summary, found, contrasts.estimate(found, "verdict" in summary.rows))

    @property
    def sign(self) -> int:
        """The factor that restores the direction of an objective that is minimized."""
        return self.summary.objective.sign if self.summary.objective else 1

    def measure(self, grid: CompleteGrid) -> measures.Measure:
        """Return the measure in which a grid's effects are stated."""
        objective = self.summary.objective
        return objective.measure if objective else measures.score({"task.measures": grid.metric})

    @property
    def score_title(self) -> str:
        """The names of the grids' measures."""
        return " or ".join(dict.fromkeys(scores.title(self.measure(grid)) for grid in self.grids))

    @property
    def notes(self) -> list[str]:
        """Remarks on the runs that the effects leave out."""
        if len(self.grids) == 1:
            return self.grids[0].notes
        titles: dict[str, list[str]] = {}
        for grid in self.grids:
            for note in grid.notes:
                titles.setdefault(note, []).append(grid.title)
        return [f"{'; '.join(own)}: {note}" for note, own in titles.items()]

    def to_frame(self) -> pd.DataFrame:
        """Return the DataFrame that `fedscale.effects` describes."""
        return pd.DataFrame([*map(self._record, self.effects)])

    def _record(self, effect: Effect) -> dict[str, Any]:
        setting, other, *_ = [*effect.keys, None]
        change, other_change, *_ = [*effect.changes, (None, None), (None, None)]
        return {
            "name": effect.grid.name,
            **effect.grid.fixed,
            "setting": setting,
            "first": change[0],
            "second": change[1],
            "other_setting": other,
            "other_first": other_change[0],
            "other_second": other_change[1],
            "effect": self.sign * effect.cell.difference.mean,
            "effect_ci": effect.cell.difference.half_width,
            "significant": effect.is_significant,
            "seeds": len(effect.cell.by_seed),
            "confidence": effect.confidence,
            NOTE: effect.cell.effort.text,
            ROW_CAVEATS: SEPARATOR.join([*effect.cell.caveats, *effect.grid.notes]),
        }

    def brief(self, title: str) -> TextTable:
        """Return the table without the smaller interactions that are not significant."""
        num_shown = sum(len(effect.keys) == 1 for effect in self.effects) + _BRIEF_INTERACTIONS
        further = [effect for effect in self.effects[num_shown:] if effect.is_significant]
        shown = [*self.effects[:num_shown], *further]
        table = replace(self, effects=shown).table(title)
        if num_hidden := len(self.effects) - len(shown):
            note = f"The CSV file has {num_hidden} more interactions, none of them significant."
            table = replace(table, problems=[*table.problems, note])
        return table

    def table(self, title: str) -> TextTable:
        """Return the effects as a table with this title."""
        names, footnotes = marked_names(self.effects)
        rows = [
            [
                Cell(effect.grid.title),
                Cell(name, caveats=effect.cell.caveats),
                Cell(changes_text(effect)),
                Cell(str(len(effect.cell.by_seed))),
                Cell(self._effect_text(effect)),
            ]
            for effect, name in zip(self.effects, names, strict=True)
        ]
        few_words, sentence = intervals.coverage(
            [bool(grid.folds) for grid in self.grids], self.summary.split
        )
        terms = [_EFFECT]
        if any(len(effect.keys) > 1 for effect in self.effects):
            terms.append(_INTERACTION)
        caption = legend = terms
        if any(effect.cell.difference.half_width >= 0 for effect in self.effects):
            star = "; * excludes 0" if any(effect.is_significant for effect in self.effects) else ""
            caption = [*terms, _INTERVALS.format("", star), sentence]
            legend = [*terms, _INTERVALS.format(f" {few_words}", star)]
        return TextTable(
            stubs=["method", "setting", "change"],
            headings=[("seeds",), (f"effect on {self.score_title}",)],
            rows=rows,
            title=title,
            caption=" ".join([*caption, *self.notes]),
            legend=" ".join(legend),
            caveats=self.summary.interval_caveats,
            notes=footnotes,
            paper_wording=self.summary.paper_wording,
            problems=[*decisions.one_line(self._decided()), *self.notes],
            data=self.to_frame(),
        ).literal()

    def _effect_text(self, effect: Effect) -> str:
        record = self._record(effect)
        if math.isnan(record["effect"]):
            return "–"
        sign = "−" if record["effect"] < 0 else "+"
        record["effect"] = abs(record["effect"])
        text = sign + score_text(record, "effect", self.measure(effect.grid), spread="ci")
        return f"*{text}" if effect.is_significant else text

    def _decided(self) -> list[str]:
        """Name the significant effects, and the seeds that may decide the other main effects."""
        found = []
        for effect in self.effects:
            if effect.changes and (len(effect.keys) == 1 or effect.is_significant):
                name = " × ".join(map(legends.name, effect.keys))
                name += f" ({effect.grid.title})" if len(self.grids) > 1 else ""
                point = 0.01 if self.measure(effect.grid).percent else 0.0
                found.append(
                    decisions.Difference(name, effect.cell, effect.comparisons, point=point)
                )
        if not any(grid.seeds for grid in self.grids):
            return ["Effects need a seed that all combinations have."]
        groups = {
            "Significant": [entry for entry in found if entry.is_significant],
            "No effect": [entry for entry in found if entry.is_tie],
            "Under 1 point": [entry for entry in found if entry.is_small],
        }
        lines = [f"{verdict}: {decisions.names(own)}." for verdict, own in groups.items() if own]
        # A sweep has one set of seeds, so the advice below its comparison table stands alone.
        has_advice = table_caption.advises_seeds(self.summary)
        can_add_seeds = not has_advice and "verdict" not in self.summary.rows
        return lines + decisions.undecided(found, can_add_seeds=can_add_seeds, with_until=False)


def marked_names(effects: Sequence[Effect]) -> tuple[list[str], list[str]]:
    """Return the effects' names with their marks for unequal effort, and the footnotes."""
    names = [" × ".join(map(legends.name, effect.keys)) for effect in effects]
    # The comparison table says which runs lack a measured effort.
    notes = [effect.cell.effort._replace(is_measured=True) for effect in effects]
    return footnotes.marked_names(notes, names)


def changes_text(effect: Effect) -> str:
    """Describe the changes of value that an effect compares."""
    changes = [f"{value_text(first)} to {value_text(second)}" for first, second in effect.changes]
    return "; ".join(changes) or "–"
