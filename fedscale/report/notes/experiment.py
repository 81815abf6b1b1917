"""State in a caption the model, the graph or client sampling, the budget and any attack.

Each of `_model`, `_communication` and the like describes one aspect of a run, given its settings by
dotted key, and returns "" if the aspect does not apply. The backbone is the model, and the
`regime.*` settings describe the communication protocol.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import pandas as pd

from fedscale.report.compare import component_titles
from fedscale.report.figures import legends
from fedscale.report.notes import guarantee

CYCLE_KEY = "regime.tau_a"
"""In a run with this setting, `rounds` counts cycles of several rounds."""
_KEYS = (
    *("backbone.name", "backbone.width", "backbone.train", "backbone.rank"),
    *("graph.name", "regime.mix_after"),
    *("regime.participation", "regime.clients_per_round"),
    *("rounds", CYCLE_KEY, "local.epochs", "local.steps", "local.batch_size"),
    *("early_stopping.patience", "warm_start.sha256"),
    *("attack.name", "attack.fraction", "attack.scale", "attack.first_round", "attack.last_round"),
)
_MAX_ALTERNATIVES = 2
"""An aspect with more values is a swept setting, which the rows or columns already show."""

Settings = Mapping[Any, Any]


def phrases(
    runs: pd.DataFrame,
    name: Callable[[str], str] = legends.name,
    rounds: pd.DataFrame | None = None,
) -> list[str]:
    """Return phrases such as "MLP of width 100" and "ring graph" for a table from `fedscale.load`.

    `name` returns the printed name of a component. `rounds` has the privacy budgets spent.
    """
    distinct_settings = []
    for row in runs.filter(_KEYS).drop_duplicates().to_dict("records"):
        settings = {str(key): value for key, value in row.items() if pd.notna(value)}
        for key in settings.keys() & {"backbone.name", "graph.name", "attack.name"}:
            settings[key] = _component_title(key, settings[key], name)
        distinct_settings.append(settings)
    found = []
    for describe in (_model, _adaptation, _communication, _rounds, _local_work, _batch_size):
        texts = (describe(settings) for settings in distinct_settings)
        alternatives = list(dict.fromkeys(text for text in texts if text))
        if 0 < len(alternatives) <= _MAX_ALTERNATIVES:
            found.append(_either(alternatives))
    if attack := _attack(distinct_settings):
        found.append(attack)
    if privacy := guarantee.phrase(runs, rounds):
        found.append(privacy)
    return found


def _either(alternatives: Sequence[str]) -> str:
    """Join phrases. If one only adds a parenthesis to the other, say that it holds in some runs."""
    short = min(alternatives, key=len)
    long = max(alternatives, key=len)
    if long.startswith(f"{short} ("):
        return f"{long.removesuffix(')')} in some runs)"
    return " or ".join(alternatives)


def counted(number: float, noun: str) -> str:
    """Return a text such as "1 round" or "2,000 rounds"."""
    return f"1 {noun}" if number == 1 else f"{number:,.0f} {noun}s"


def _component_title(key: str, reference: str, name: Callable[[str], str]) -> str:
    """Return a component's name in print, unless the user has given it a label."""
    title = name(reference)
    source, _, short_name = reference.rpartition(":")
    if title not in (reference, short_name):
        return title
    if key != "backbone.name":
        return component_titles.title(key, short_name)
    if reference in component_titles.MODELS:
        return component_titles.MODELS[reference]
    if source.endswith(".py") and short_name.islower():  # A function such as "make" names nothing.
        return "custom model"
    return f"{short_name} model"


def _adaptation(settings: Settings) -> str:
    if settings.get("backbone.train") == "lora" and "backbone.rank" in settings:
        return f"LoRA of rank {settings['backbone.rank']:.0f}"
    return ""


def _model(settings: Settings) -> str:
    if "backbone.name" not in settings:
        return ""
    model: str = settings["backbone.name"]
    width = settings.get("backbone.width")
    return f"{model} of width {width:g}" if isinstance(width, int | float) else model


def _communication(settings: Settings) -> str:
    parts = []
    if "graph.name" in settings:
        parts.append(f"{settings['graph.name']} graph")
        if settings.get("regime.mix_after") == "batch":
            parts.append("mixing after every step")
    share = settings.get("regime.participation")
    if count := settings.get("regime.clients_per_round"):
        parts.append(f"{counted(count, 'client')} per round")
    elif share is not None and share < 1:
        parts.append(f"{100 * share:g} % of the clients per round")
    elif share is not None and not parts:
        parts.append("all clients in every round")
    return " and ".join(parts)


def _rounds(settings: Settings) -> str:
    if "rounds" not in settings:
        return ""
    text = counted(settings["rounds"], "cycle" if CYCLE_KEY in settings else "round")
    if settings.get("early_stopping.patience"):
        text = f"at most {text}"
    # Only a run that starts from a weights file records that file's hash.
    return f"{text} from saved weights" if "warm_start.sha256" in settings else text


def _local_work(settings: Settings) -> str:
    if "local.epochs" not in settings:
        return ""
    epochs = counted(settings["local.epochs"], "local epoch")
    steps = settings.get("local.steps")
    return f"{epochs} (at most {counted(steps, 'step')})" if steps else epochs


def _batch_size(settings: Settings) -> str:
    size = settings.get("local.batch_size")
    return f"batch size {size:.0f}" if size else ""


def _attack(variants: Sequence[Settings]) -> str:
    """Name the attacks, with the settings that all attacked runs share."""
    attacked = [settings for settings in variants if settings.get("attack.fraction")]
    if not attacked:
        return ""
    names = dict.fromkeys(settings["attack.name"] for settings in attacked)
    text = f"{' or '.join(names)} attack"
    details = [_attack_details(settings) for settings in attacked]
    shared = [detail for detail in details[0] if all(detail in other for other in details)]
    if shared:
        text += f" ({', '.join(shared)})"
    return text if len(attacked) == len(variants) else f"{text} in some runs"


def _attack_details(settings: Settings) -> list[str]:
    details = [f"faulty fraction {settings['attack.fraction']:g}"]
    scale = settings.get("attack.scale")
    if isinstance(scale, int | float):
        details.append(f"scale {scale:g}")
    first = settings.get("attack.first_round", 1)
    if last := settings.get("attack.last_round"):
        details.append(f"round {last:.0f}" if first == last else f"rounds {first:.0f}–{last:.0f}")
    elif first > 1:
        details.append(f"from round {first:.0f}")
    return details
