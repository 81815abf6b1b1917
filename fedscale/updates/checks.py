"""Reject methods that cannot use privacy, attacks, compression or robust aggregation."""

from __future__ import annotations

from collections.abc import Mapping

from fedscale.part import Part, RunSettings

SUPPORTED_SLOTS = {
    "fedbuff": ("attack", "compression", "merge"),
    "fedasync": ("compression",),
    "async_gossip": ("merge",),
    "push_sum": (),
}
"""The protocols that support only some of these components, with the slots that they support."""


def refuse(part: Part, conflicts: Mapping[str, object]) -> None:
    """Raise a ValueError if the component `part` conflicts with another setting.

    `conflicts` maps error messages to conditions. The first message with a true condition is used.
    """
    for message, applies in conflicts.items():
        if applies:
            raise ValueError(f"{part.as_setting}: {message}")


def require_communication(part: Part, run: RunSettings) -> None:
    """Raise a ValueError if the run's method has no model exchange that `part` supports.

    `part` is a privacy mechanism, attack, compressor or robust aggregation rule.
    """
    isolated = getattr(run.regime, "average", "") == "none"
    supported = part.slot in SUPPORTED_SLOTS.get(run.regime.key, (part.slot,))
    conflicts = {
        f"{run.regime.as_setting} does not support this component; use a synchronous method "
        "such as fedavg or dpsgd": not supported,
        "clients send nothing with regime.average=none; choose another method": isolated,
        "merge.name=ntk exchanges Jacobians and labels, to which this setting cannot apply; "
        "use merge.name=mean": run.merge.key == "ntk",
    }
    refuse(part, conflicts)


def require_updates(part: Part, run: RunSettings, trained: bool = True) -> None:
    """Raise a ValueError unless the run's clients send model updates of a fixed size.

    `part` is the privacy mechanism, attack or compressor that needs these updates. With
    `trained=False`, a method that sends only feature statistics is also accepted.
    """
    require_communication(part, run)
    initializer = run.prompts or run.backbone
    individual = getattr(initializer, "init", "") == "per_client"
    conflicts = {
        f"this setting acts on trained parameters, but {run.head.as_setting} trains none here; "
        "choose a method with local training": trained and not run.trains,
        "this setting needs updates of a fixed size, but merge.name=pfpt changes the number of "
        "prompts; use merge.name=ot or mean": run.merge.key == "pfpt",
        "with a server, this setting needs all clients to start from the same model; "
        f"set {initializer.slot}.init=shared": (run.regime.server and run.trains and individual),
    }
    refuse(part, conflicts)
