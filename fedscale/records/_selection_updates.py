"""Add a tuned sweep's winners to those that earlier sweeps have saved under the same name."""

from __future__ import annotations

from collections.abc import Sequence

from fedscale.records import files, tuning
from fedscale.records.tuning import Selection

_IGNORED_KEYS = {"seed", "eval_every", "data.eval_size"}


def add(folder: files.Place, selections: Sequence[Selection]) -> list[Selection]:
    """Save `selections` after the earlier ones that they do not replace, and return those."""
    try:
        saved = tuning.read(folder)
    except tuning._DamagedSelectionsError:  # Repeating a sweep's command rebuilds the file.
        saved = []
    kept = [old for old in saved if not any(_replaces(new, old) for new in selections)]
    tuning.write(folder, [*kept, *selections])
    return kept


def _replaces(new: Selection, old: Selection) -> bool:
    """Return whether two searches tuned the same method under the same fixed settings.

    An edit of a custom component changes its hash and may add or remove settings, so neither tells
    two searches apart.
    """
    if new.content["method"] != old.content["method"]:
        return False
    if new.name != old.name:  # A reference may have been given another label.
        return new.content == old.content
    shared_keys = new.content.keys() & old.content.keys()
    tuned_keys = {*new.chosen, *new.defaults, *old.chosen, *old.defaults}
    for key in (new.content.keys() | old.content.keys()) - tuned_keys - _IGNORED_KEYS:
        code_key = f"{key.partition('.')[0]}.code"
        was_edited = code_key in shared_keys and new.content[code_key] != old.content[code_key]
        if was_edited and (key == code_key or key not in shared_keys):
            continue
        if new.content.get(key) != old.content.get(key):
            return False
    return True
