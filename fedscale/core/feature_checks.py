"""Reject methods that cannot use privacy, attacks, compression or robust aggregation.

Each of these features is a component (`Part`) of a run, and calls the functions here to check the
run's other components. An error message starts with the component's `as_setting`, which is a text
such as "attack.name=alie".
"""

from __future__ import annotations

from collections.abc import Mapping

from fedscale.core.introspection.classes import is_builtin_class
from fedscale.core.part import Part, RunSettings


def custom_hooks(part: Part, *methods: str) -> list[str]:
    """Return those of `methods` that a class outside fedscale defines for the component."""
    classes = [cls for cls in type(part).__mro__ if not is_builtin_class(cls)]
    return [name for name in methods if any(name in vars(cls) for cls in classes)]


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
    # `run.regime` is the communication protocol. Its `_supports` lists the kinds of components,
    # such as "attack", that may act on its updates, and `part.slot` is the kind of this one.
    if part.slot not in run.regime._supports:
        raise ValueError(
            f"{part.as_setting}: {run.regime.as_setting} does not support this component; use a "
            "synchronous method such as fedavg or dpsgd"
        )
    if getattr(run.regime, "average", "") == "none":
        raise ValueError(
            f"{part.as_setting}: clients send nothing with regime.average=none; choose another "
            "method"
        )
    if run.merge._sends_jacobians:  # `run.merge` is the aggregation rule.
        raise ValueError(
            f"{part.as_setting}: {run.merge.as_setting} exchanges Jacobians and labels, to which "
            "this setting cannot apply; use merge.name=mean"
        )


def require_updates(part: Part, run: RunSettings, trained: bool = True) -> None:
    """Raise a ValueError unless the run's clients send model updates of a fixed size.

    `part` is the privacy mechanism, attack or compressor that needs these updates. With
    `trained=False`, a method that sends only feature statistics is also accepted.
    """
    require_communication(part, run)
    # A method trains nothing if, for example, its classifier (`run.head`) has a closed form.
    if trained and not run.trains:
        raise ValueError(
            f"{part.as_setting}: this setting acts on trained parameters, but "
            f"{run.head.as_setting} trains none here; choose a method with local training"
        )
    if run.merge._resizes_prompts:
        raise ValueError(
            f"{part.as_setting}: this setting needs updates of a fixed size, but "
            f"{run.merge.as_setting} changes the number of prompts; use merge.name=ot or mean"
        )
    # The setting `init` belongs to the soft prompts if there are any, and otherwise to the model.
    initializer = run.prompts or run.backbone
    initial_models_differ = getattr(initializer, "init", "") == "per_client"
    if run.regime.server and run.trains and initial_models_differ:
        raise ValueError(
            f"{part.as_setting}: with a server, this setting needs all clients to start from the "
            f"same model; set {initializer.slot}.init=shared"
        )
