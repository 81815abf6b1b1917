"""Describe the built-in methods for `fedscale methods` and the manual.

`indexed` and `by_mechanism` build the list of all methods, grouped by their main mechanism, such as
personalized aggregation. `describe` gives the details of one method.
"""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from typing import NamedTuple

from fedscale.config.help_texts import describe_setting, format_setting
from fedscale.config.method_index import INDEX
from fedscale.config.methods import MECHANISMS, METHODS
from fedscale.config.presets import preset
from fedscale.config.settings import ConfigError
from fedscale.core.part import Part


class Entry(NamedTuple):
    """The row of a method in the list of all methods."""

    mechanism: str
    server: str
    sends: str
    summary: str
    paper: str

    @staticmethod
    def of(name: str) -> Entry:
        """Return a method's entry from its definition, which may import PyTorch."""
        method = METHODS[name]
        return Entry(method.mechanism, server_use(name), method.sends, method.summary, method.paper)


def indexed() -> dict[str, Entry]:
    """Return all methods' entries without importing their files, unless the index lacks one."""
    # `INDEX` stores the fields of each method's `Entry` as a tuple.
    return {name: Entry(*INDEX[name]) if name in INDEX else Entry.of(name) for name in METHODS}


def by_mechanism(entries: Mapping[str, Entry]) -> dict[str, list[str]]:
    """Return the methods' names under the title of their mechanism, starting with FedAvg."""
    groups: dict[str, list[str]] = {title: [] for title in MECHANISMS.values()}
    fedavg_first = sorted(entries, key=lambda name: 0 if name == "fedavg" else 1)
    for name in fedavg_first:
        title = MECHANISMS[entries[name].mechanism]
        groups[title].append(name)
    return {title: names for title, names in groups.items() if names}


def server_use(name: str) -> str:
    """Return how a method uses a server: "none", "required", or "optional" if it can gossip too."""
    # `preset` returns a method's run configuration, whose `regime` is the communication protocol.
    regime = preset(name).regime
    # The protocol of TT-HF counts as gossip, but it also has a server that averages its clusters.
    has_server = regime.server or regime.key == "tthf"
    communicates = METHODS[name].sends != "nothing"
    if not (communicates and has_server):
        return "none"
    # Gossip can replace only the plain server protocol, and not a special one such as TT-HF's.
    if _accepts_gossip(name) and regime.key == "server":
        return "optional"
    return "required"


def _accepts_gossip(name: str) -> bool:
    """Return whether a method's configuration remains valid with `regime.name=gossip`."""
    try:
        preset(name, overrides={"regime.name": "gossip"})
    except ConfigError:
        return False
    return True


def describe(name: str) -> str:
    """Return a method's description, and the settings and source file of each of its components.

    Raises:
        ConfigError: the method is unknown.
    """
    run = preset(name)
    method = METHODS[name]
    details = {
        "paper": method.paper,
        "mechanism": MECHANISMS[method.mechanism],
        "sends": method.sends,
        "server": server_use(name),
    }
    lines = [f"{name}: {method.summary}"]
    lines += [f"{title}: {text}" for title, text in details.items() if text]

    # `method.parts` has the components (`Part`) that define the method, by slot, such as
    # "optimizer". They are read from the run, which has their final settings or None for each slot.
    slots = [slot for slot, part in method.parts.items() if isinstance(part, Part)]
    parts = [getattr(run, slot) for slot in slots if getattr(run, slot)]
    for part in sorted(parts, key=_display_rank):
        lines += ["", *_describe_component(part)]
    return "\n".join([*lines, "", f"For all settings: fedscale run {name} --dry-run"])


def _display_rank(part: Part) -> int:
    """Put the algorithm and the local update first, since most methods share the other parts."""
    return {"algorithm": 0, "local": 1}.get(part.slot, 2)


def _describe_component(part: Part) -> list[str]:
    """Return a heading with a component's source file, and one line for each of its settings."""
    cls = type(part)
    # `as_setting` is the setting that selects the component, such as "optimizer.name=sgd".
    lines = [f"{part.as_setting}  ({inspect.getsourcefile(cls)})"]
    for key in cls.model_fields:
        if key not in part.derived:  # Derived settings are computed, not set by users.
            setting = f"{part.slot}.{key}={format_setting(getattr(part, key))}"
            lines.append(f"  {setting:<32}  {describe_setting(cls, key)}")
    return lines
