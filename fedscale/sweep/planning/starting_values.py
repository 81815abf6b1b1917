"""List the tuned values from which a sweep's methods start.

With `--from`, they are the winners of an earlier, tuned sweep. A winner is the best configuration
that one search has found. Without that option, a benchmark may supply the values that were tuned
for its stored baselines. This module only describes them, for the user and for later reports.
"""

from __future__ import annotations

from collections.abc import Iterator

from fedscale.config.recording import custom_components
from fedscale.store.current import describe
from fedscale.store.history import inputs
from fedscale.store.searches.inherited import Inherited
from fedscale.store.searches.tuning import Selection
from fedscale.sweep.planning.plan import Plan
from fedscale.sweep.planning.winners import Winner


def notes(plan: Plan) -> tuple[str, ...]:
    """Return lines that list the tuned values which `--from` takes from an earlier sweep."""
    winners = plan.request.winners
    if winners is None:
        return ()
    lines = list(winners.describe({*plan.sweep.methods, *plan.sweep.references}))
    components = custom_components(plan.every).values()
    for winner in winners.winners:
        condition = f" for {winner.selection.condition}" if winner.selection.condition else ""
        classes = [f"the code of {name}" for name in winner.edited_classes(components)]
        for name in [*classes, *_edited_files(winner, plan)]:
            lines.append(
                f"warning: {winners.option}: the values{condition} were tuned with an earlier "
                f"version of {name}; repeat that sweep's command to tune them again"
            )
    return tuple(dict.fromkeys(lines))


def _edited_files(winner: Winner, plan: Plan) -> list[str]:
    """Name the files of a winner that the sweep reads with another content."""
    now = {(each.slot, each.name): each for each in inputs.of_settings(plan.base.flat())}
    tuned = inputs.of_settings(winner.settings)
    return [describe(each) for each in tuned if now.get((each.slot, each.name), each) != each]


def inherited(plan: Plan) -> Iterator[Inherited]:
    """Yield the results of earlier tuning from which the sweep's methods start.

    They come from the sweep that `--from` names, or else from the benchmark's stored baselines.
    Each item has a row's name, its source in words, and the `Selection` that describes the search.
    """
    sweep = plan.sweep
    winners = plan.request.winners  # This is None without `--from`.
    components = custom_components(plan.every).values()
    baselines = plan.request._starting_baselines()

    # Besides its methods, a sweep may have references, which are extra rows for comparison.
    # `references` maps the label of each to (method, overrides). Ordinary methods have no label.
    labelled_methods = [(method, "") for method in sweep.methods]
    labelled_methods += [(method, label) for label, (method, _) in sweep.references.items()]
    for method, label in labelled_methods:
        row_name = label or method
        if winners:
            # `_algorithms` maps the name of a custom method to its definition.
            definition = sweep._algorithms.get(method, method)
            # A method has several winners if it was tuned under several conditions.
            for winner in winners.candidates(definition, label):
                source = f"the sweep {winners.name}"
                if winner.edited_classes(components):
                    source += " (tuned with earlier code)"
                elif _edited_files(winner, plan):
                    source += " (tuned with earlier data)"
                yield Inherited(row_name, source, winner.selection)
        elif baselines and method in baselines.selections:
            selection = Selection(**baselines.selections[method])
            yield Inherited(row_name, "the benchmark", selection)
