"""Refuse the parts of the `Algorithm` interface that a run's other components cannot support.

A feature is an optional part of that interface, such as several exchanges of messages per round.
`obstacle` says why a run cannot use a feature. `check_features` calls it before the run starts, for
the features that it finds in the algorithm's code. The engine calls it again when a hook uses one.
"""

from __future__ import annotations

from typing import Any

from fedscale.algorithms._runtime import declarations
from fedscale.updates.checks import refuse

# The features, spelled as error messages name them.
EXCHANGES = "exchanges"  # A round has several exchanges of messages.
SELECT = "select()"  # The algorithm chooses the clients or neighbours that take part.
COUNT_BYTES = "count_bytes()"  # A hook declares additional traffic.
TO = "fs.To"  # An item of an update differs by receiver.
OWN_CLIENT = "server.client"  # A node's server hook uses that node's client, such as its data.

_PROTOCOLS = {
    EXCHANGES: ("server", "gossip"),
    SELECT: ("server", "gossip"),
    COUNT_BYTES: ("server", "gossip", "push_sum"),
    TO: ("gossip",),
    OWN_CLIENT: ("gossip", "push_sum"),
}
"""The protocols that support each feature."""


def obstacle(run: Any, feature: str) -> str:
    """Return why a run cannot use a feature, with the remedy, or "" if it can."""
    regime = run.regime  # the communication protocol, whose `key` is its name
    protocols = _PROTOCOLS[feature]
    if regime.key not in protocols:
        choices = " or ".join(protocols)
        return f"{feature} does not work with {regime.as_setting}; use regime.name={choices}"
    if run.privacy:
        return f"the privacy guarantee does not cover {feature}; remove the privacy settings"
    # `run.devices` simulates the clients' speeds, and may drop the slow clients from a round.
    if run.devices is not None and run.devices.drops_clients:
        return (
            f"the server cannot predict which clients are late if the algorithm uses {feature}; "
            "remove devices.deadline and devices.over_selection"
        )
    is_compressed_gossip = run.compression is not None and not regime.server
    if is_compressed_gossip and feature in (SELECT, TO):
        return (
            f"compressed gossip sends every message to every neighbour, which {feature} prevents; "
            "remove the compression settings"
        )
    if getattr(regime, "average", "") == "none":
        return f"{feature} needs clients that communicate; remove regime.average=none"
    return ""


def check_features(algorithm: Any, run: Any) -> None:
    """Raise a ValueError if the algorithm's code uses a feature that the run cannot support."""
    count = declarations.exchanges(algorithm)
    if type(count) is not int or not 1 <= count <= 10_000:
        raise ValueError(
            f"{algorithm.as_setting}: exchanges={count!r} is not a number of exchanges per round; "
            "use an integer from 1 to 10000"
        )
    obstacles = [obstacle(run, feature) for feature in _features_in_code(algorithm, run, count)]
    # `offers` is the set of the protocol's capabilities.
    if count > 1 and "training in every round" not in run.regime.offers:
        obstacles.append("exchanges needs training in every round; remove regime.train_rounds")
    # `refuse` takes {message: condition}, and raises the first message whose condition is true.
    # A feature without an obstacle has contributed an empty text.
    refuse(algorithm, {text: text != "" for text in obstacles})


def _features_in_code(algorithm: Any, run: Any, num_exchanges: int) -> list[str]:
    """Return the features that must be checked before the run starts."""
    algorithm_class = type(algorithm)
    # These are the expressions of the form "a.b" that occur in the class's methods.
    expressions = declarations.attributes_read(algorithm_class)
    # A class whose code reads `regime` may use `fs.To` or `server.client` only in the protocols
    # that support them, so it is not refused in advance. Privacy rules them out in any protocol.
    may_avoid_feature = (
        "regime" in declarations.referenced_names(algorithm_class) and not run.privacy
    )

    found = []
    if num_exchanges > 1:
        found.append(EXCHANGES)
    if declarations.has_hook(algorithm_class, "select"):
        found.append(SELECT)
    if expressions & {"client.count_bytes", "server.count_bytes"}:
        found.append(COUNT_BYTES)
    if expressions & {"fs.To", "fedscale.To"} and not may_avoid_feature:
        found.append(TO)
    if OWN_CLIENT in expressions and not may_avoid_feature:
        found.append(OWN_CLIENT)
    return found
