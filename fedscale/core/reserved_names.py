"""Names that a component must not define, because they would seem to override one of its members.

Nothing reads these names. A class with a method `deploy`, for example, would otherwise be evaluated
without the personal model that this method returns.
"""

from __future__ import annotations

from fedscale.core.introspection.classes import is_builtin_class

_MEMBER_MEANT = {
    "Part": {
        "called": "key",
        "deploy": "eval_parameters",
        "fits": "check_labels",
        "home": "not_sent",
        "idle": "ignored_settings",
        "named": "display_name",
        "serve": "finalize",
        "unused": "unused_slots",
        "weigh": "message_bytes",
    },
    "Backbone": {"pictures": "images_only", "suits": "check_data"},
    "Data": {"facts": "dataset_metadata", "share": "split"},
    "Head": {"describe": "feature_statistics", "describes": "from_statistics"},
    "Optimizer": {"reach": "effective_steps"},
    "Regime": {
        "survey": "collect_client_stats",
        "surveys": "needs_survey",
        "watches": "survey_each_step",
    },
    "Task": {"takes": "target_type"},
}
"""For each base class: a reserved name → the member that a subclass must define instead."""


def member_meant(name: str) -> str:
    """Return the member for which some component reserves `name`, or "" if none does."""
    return next((names[name] for names in _MEMBER_MEANT.values() if name in names), "")


def reserved_names(component_class: type) -> dict[str, str]:
    """Return the names that a component class must not define, each with the member to use."""
    names: dict[str, str] = {}
    for base in filter(is_builtin_class, component_class.__mro__):
        names |= _MEMBER_MEANT.get(base.__name__, {})
    return names
