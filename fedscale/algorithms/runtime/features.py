"""Refuse the parts of the `Algorithm` interface that a run's other components cannot support.

A feature is an optional part of that interface, such as several exchanges of messages per round.
`obstacle` says why a run cannot use a feature. `check_features` calls it before the run starts, for
the features that are declared. The engine calls it again when a hook uses one, so a refusal never
depends on how the algorithm's code is written.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from fedscale.algorithms.runtime import declarations
from fedscale.core.feature_checks import refuse
from fedscale.core.introspection.classes import is_builtin_class
from fedscale.core.introspection.signatures import is_method
from fedscale.core.part import ConfigError, Part, overrides_hook

# The features, spelled as error messages name them.
EXCHANGES = "exchanges"  # A round has several exchanges of messages.
SELECT = "select()"  # The algorithm chooses the clients or neighbours that take part.
COUNT_BYTES = "count_bytes()"  # A hook declares additional traffic.
TO = "fs.To"  # An item of an update differs by receiver.
OWN_CLIENT = "server.client"  # A node's server hook uses that node's client, such as its data.
RUN_LENGTH = "config.rounds"  # A hook reads the number of rounds.
OWN_AGGREGATION = "aggregate()"  # The hook `aggregate` never calls the default one.

PLAIN_METHOD = "use a method with local.name=train, such as fedavg or dpsgd"
"""The remedy for an algorithm that cannot be combined with a method's local update."""

BUILTIN_USERS = {
    TO: {"epidemic", "relaysgd"},
    OWN_CLIENT: {"dac", "dispfl", "l2c", "qg_dsgdm", "relaysgd"},
    RUN_LENGTH: {"ccvr", "cfl", "dispfl", "lg_fedavg"},
    OWN_AGGREGATION: {
        *("cfl", "dispfl", "fedala", "fedamp", "fedavg", "feddistill", "fedem", "fedfomo"),
        *("fedmd", "fedproto", "fjord", "heterofl", "ifca", "l2c", "pfedhn", "relaysgd"),
    },
}
"""The built-in algorithms that use each feature, so that they can be refused before they start."""

_PROTOCOLS = {
    EXCHANGES: ("server", "gossip"),
    SELECT: ("server", "gossip"),
    COUNT_BYTES: ("server", "gossip", "push_sum"),
    TO: ("gossip",),
    OWN_CLIENT: ("gossip", "push_sum"),
}
"""The protocols that support each feature."""
_OFFERED_BY = {"server": ("server", "fedbuff"), "gossip": ("gossip",)}
"""The protocols to advise for each of these entries of an algorithm's `needs`."""


class UnsupportedFeatureError(ValueError):
    """A hook has used a feature that the run cannot support."""


class SettingsConflictError(ConfigError):
    """What a hook does conflicts with the run's settings. At a run's start, this stops a sweep."""


def is_declared(algorithm: object, feature: str) -> bool:
    """Return whether an algorithm is known to use a feature before any of its hooks has run.

    This is known for a built-in algorithm, and for a subclass that overrides none of its methods.
    """
    classes = declarations.own_classes(type(algorithm))
    builtin = next(filter(is_builtin_class, classes), None)
    if builtin is None or getattr(builtin, "key", "") not in BUILTIN_USERS[feature]:
        return False
    methods = {name for name, member in vars(builtin).items() if is_method(member)}
    methods -= {"__hash__", "check", "search_space"}  # They do not run during a round.
    subclasses = classes[: classes.index(builtin)]
    return all(methods.isdisjoint(vars(subclass)) for subclass in subclasses)


def obstacle(run: Any, feature: str) -> str:
    """Return why a run cannot use a feature, with the remedy, or "" if it can."""
    regime = run.regime  # the communication protocol, whose `key` is its name
    protocols = _PROTOCOLS[feature]
    if regime.key not in protocols:
        remedy = protocol_remedy(run.algorithm, protocols)
        return f"{feature} does not work with {regime.as_setting}; {remedy}"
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
    return _local_update_obstacle(run, feature)


def has_local_update(run: Any) -> bool:
    """Return whether a run's method changes local training, as FedProx and SCAFFOLD do."""
    # The built-in component "train" is ordinary local training. A user's component has an `origin`.
    return run.local is not None and bool(run.local.key != "train" or run.local.origin)


def _local_update_obstacle(run: Any, feature: str) -> str:
    """Return why the method's local update rules out a feature, with the remedy, or ""."""
    if not has_local_update(run):
        return ""
    local = run.local
    if feature == OWN_CLIENT:
        return f"{local.as_setting} corrects no training with {feature}; {PLAIN_METHOD}"
    if feature in (EXCHANGES, TO) and overrides_hook(local, "initial"):
        return (
            f"{local.as_setting} updates and shares its state once per round, which {feature} "
            f"would change; {PLAIN_METHOD}"
        )
    return ""


def own_loop_conflict(local: Part) -> str:
    """Return the cause and the remedy if an algorithm's own loop would bypass a local update."""
    return (
        f"a training loop of its own replaces {local.as_setting}; train with "
        f"client.train(client.model, loss), or {PLAIN_METHOD}"
    )


def protocol_remedy(algorithm: Any, protocols: Sequence[str]) -> str:
    """Advise those of the `protocols` that also suit the algorithm's `needs` and features."""
    requirements = [_PROTOCOLS[feature] for feature in _declared_features(algorithm)]
    requirements += [names for need, names in _OFFERED_BY.items() if need in algorithm.needs]
    suitable = [name for name in protocols if all(name in names for names in requirements)]
    *others, last = suitable or protocols
    choices = f"{', '.join(others)} or {last}" if others else last
    return f"use regime.name={choices}"


def check_features(algorithm: Any, run: Any) -> None:
    """Raise a ValueError if the algorithm declares a feature that the run cannot support."""
    count = declarations.exchanges(algorithm)
    if type(count) is not int or not 1 <= count <= 10_000:
        raise ValueError(
            f"{algorithm.as_setting}: exchanges={count!r} is not a number of exchanges per round; "
            "use an integer from 1 to 10000"
        )
    if count > 1 and _may_repeat_by_itself(type(algorithm)):
        raise ValueError(
            f"{algorithm.as_setting}: the class reads self.exchanges but not client.exchange, so "
            "it may repeat work that fedscale repeats too; rename the setting, or declare a "
            "protocol if fedscale should repeat the hooks"
        )
    obstacles = [obstacle(run, feature) for feature in _declared_features(algorithm)]
    # `offers` is the set of the protocol's capabilities.
    if count > 1 and "training in every round" not in run.regime.offers:
        obstacles.append("exchanges needs training in every round; remove regime.train_rounds")
    # `refuse` takes {message: condition}, and raises the first message whose condition is true.
    # A feature without an obstacle has contributed an empty text.
    refuse(algorithm, {text: text != "" for text in obstacles})


def _may_repeat_by_itself(algorithm_class: type) -> bool:
    """Return whether a class may have a loop such as `for _ in range(self.exchanges)`."""
    names = declarations.referenced_names(algorithm_class)
    relies_on_engine = "exchange" in names or declarations.protocol(algorithm_class)
    return "exchanges" in names and not relies_on_engine


def _declared_features(algorithm: Any) -> list[str]:
    """Return the features that can be checked before the run starts."""
    found = []
    if declarations.exchanges(algorithm) != 1:
        found.append(EXCHANGES)
    if algorithm._selects:
        found.append(SELECT)
    return found + [feature for feature in (TO, OWN_CLIENT) if is_declared(algorithm, feature)]
