"""Find the members of a custom `Algorithm` that both fedscale and the class itself use.

They are marked in the run ID, because the code's hash does not show that fedscale uses them too.
"""

from __future__ import annotations

from fedscale.algorithms.runtime.declarations import protocol, referenced_names
from fedscale.algorithms.runtime.loss_hook import LOSS_HOOK, calls_own_loss, has_custom_loss
from fedscale.core.part import Part, overrides_hook


def shared_members(algorithm: Part) -> list[str]:
    """Return those of `client_loss` and `protocol` that the algorithm's own methods use too."""
    algorithm_class: type = type(algorithm)
    names = referenced_names(algorithm_class)
    shared = []
    # Only the default `client_update` and `client.train` call the loss hook.
    has_own_loop = overrides_hook(algorithm, "client_update")
    may_call_hook = not has_own_loop or not names.isdisjoint({"client_update", "train"})
    if has_custom_loss(algorithm) and calls_own_loss(algorithm_class) and may_call_hook:
        shared.append(LOSS_HOOK)
    if protocol(algorithm_class) and "protocol" in names:
        shared.append("protocol")
    return shared
