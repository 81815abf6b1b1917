"""Items of an update that differ by receiver.

An update is the dict that a node's `client_update` returns. The engine stores one update per
sender, and adds to it the receivers of each `To` item. `delivered` extracts one receiver's part:
node 2 gets `{"x": b}` from `{"x": {1: a, 2: b}, RECEIVERS: {"x": [1, 2]}}`. The "model" item is an
exception, because it is stored as a single state dict and not by receiver.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from fedscale.core.containers.mappings import without

RECEIVERS = "<receivers>"
"""The item of a stored update that has, for each `To` item, the IDs of its receivers."""


class To(dict[int, Any]):
    """An item of a gossip update that differs by receiver, as `{receiver ID: value}`.

    Each receiver gets only its own value, and the sender pays only for that. The sender's own entry
    stays local and is free. A neighbour for which an update has no item gets no update.

    Examples:
        >>> import fedscale as fs
        >>> class Greeting(fs.Algorithm):
        ...     protocol = "gossip"
        ...
        ...     def client_update(self, client, message):
        ...         greetings = fs.To({id: 10 * client.id + id for id in client.neighbours})
        ...         return super().client_update(client, message) | {"greeting": greetings}
        ...
        ...     def aggregate(self, server, updates):
        ...         super().aggregate(server, updates)
        ...         server.state["greetings"] = [update["greeting"] for update in updates[1:]]
        >>> small = {"data.name": "synthetic", "backbone.name": "linear", "data.clients": 3}
        >>> config = fs.preset(Greeting, rounds=1, **small, **{"graph.name": "ring"})
        >>> fs.run(config).server_state(1)
        {'greetings': [1, 21]}
    """

    _value: Any = None
    """The value that `fromkeys` gave to all receivers."""

    def __init__(self, values: Mapping[int, Any] | Iterable[tuple[int, Any]] = ()) -> None:
        """Take `values`, which maps the ID of each receiver to its value."""
        super().__init__(values)

    @classmethod
    def fromkeys(cls, receivers: Iterable[int], value: Any = None) -> To:  # type: ignore[override]
        """Return an item that sends one `value`, such as the "model", only to `receivers`."""
        item = cls(dict.fromkeys(receivers, value))
        item._value = value
        return item


def is_addressed(items: Mapping[Any, Any]) -> bool:
    """Return whether a stored update has `To` items, and no others besides "model"."""
    if RECEIVERS not in items:
        return False
    addressed: Mapping[Any, Any] = items[RECEIVERS]
    other_keys = items.keys() - {RECEIVERS, "model"}
    return other_keys <= addressed.keys()


def delivered(items: Mapping[Any, Any], receiver: int, is_sender: bool) -> dict[Any, Any] | None:
    """Return the part of a stored update that reaches `receiver`, or None if nothing does.

    `is_sender` means that the node receives its own update. It then always gets a dict, which
    includes its "model" even if that is addressed only to others.
    """
    if RECEIVERS not in items:
        return dict(items)
    result = without(items, RECEIVERS)
    for key, receivers in items[RECEIVERS].items():
        is_delivered = receiver in receivers or (is_sender and key == "model")
        if not is_delivered:
            del result[key]
        elif key != "model":  # All receivers of "model" get the same weights.
            result[key] = result[key][receiver]
    return result if result or is_sender else None
