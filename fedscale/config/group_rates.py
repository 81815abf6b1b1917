"""Label the runs in which a schedule meets parameter groups with their own rates or momenta.

Releases up to 0.15 built the user's optimizer at each round's rate, and scheduled no single group.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from fedscale.core.introspection.classes import is_builtin_class
from fedscale.local import torch_trials

_LABEL = "each parameter group follows the schedule"  # It is hashed into run IDs.


def with_group_correction(parts: Mapping[str, Any]) -> dict[str, Any]:
    """Return a run's components by slot, with the `correction` if it applies to this run."""
    corrected = dict(parts)
    label = _LABEL if _is_affected(parts) else ""
    # The optimizer is custom, so the first built-in one of these components gets the label. An
    # empty label is set too, because a component may come from another run.
    for slot in ("local", "head"):
        if is_builtin_class(type(parts[slot])):
            corrected[slot] = parts[slot]._with_correction(label)
            label = ""
    return corrected


def _is_affected(parts: Mapping[str, Any]) -> bool:
    optimizer = parts["optimizer"]
    local = parts["local"]
    is_constant = local.lr_schedule == "constant" and not local.warmup_rounds and local.decay == 1
    if not optimizer._has_own_groups:
        return False
    if torch_trials.ignores_rate(optimizer):  # The column `lr` showed a rate that no group had.
        return True
    if is_constant:
        return False
    trials = torch_trials.trial_groups(optimizer)
    if not trials:
        return False
    (rate, groups), (other_rate, other_groups) = trials.items()
    if parts.get("scheduler") is not None:
        differ = any(group != groups[0] for group in groups)
        return differ or torch_trials.has_own_rates(optimizer)
    # A built-in schedule only multiplies the rates, and did so for those proportional to `lr`.
    pairs = zip(groups, other_groups, strict=False)
    return not all(math.isclose(a["lr"] / rate, b["lr"] / other_rate) for a, b in pairs)
