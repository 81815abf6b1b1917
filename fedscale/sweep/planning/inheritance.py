"""The rules on which settings a sweep with `--from` inherits from a tuned configuration.

That configuration is called the winner. The new sweep starts from a preset, the method's default
configuration, so it inherits the settings in which the two differ. Both are given as settings by
dotted key, such as {"local.lr": 0.03}.

A configuration has one component in each slot, such as the aggregation rule in the slot "merge".
The slot's selector, here "merge.name", is the key that names the component's class. `BASES` maps
each slot to the base class of its components.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Any

from fedscale.config import BASES
from fedscale.config.custom_methods import custom_method
from fedscale.config.recorded import is_sklearn_metric
from fedscale.config.settings import choices
from fedscale.core.containers.mappings import without
from fedscale.core.credentials import is_placeholder
from fedscale.core.keys import LAYOUT_KEYS, OPTIONAL_SLOTS, selector_key
from fedscale.core.part import Part
from fedscale.store.history.versions import is_code_hash

_NOT_INHERITED = ("method", "seed", *LAYOUT_KEYS)
"""The settings that the new sweep chooses itself. `LAYOUT_KEYS` are resources and labels."""
_COMPUTED = (".code", "sha256", "task.measures", "data.amounts", "data.masks")
"""The endings of the stored keys whose values are computed, and so are not inherited.

The first two are hashes of code and of files. The others follow from the task: the names of its
metrics, and whether custom data is read as regression targets or as segmentation masks.
"""


def differences(
    winner: Mapping[str, Any],
    preset: Mapping[str, Any],
    tuned_keys: Collection[str],
    changes: Mapping[str, Any],
) -> dict[str, Any]:
    """Return a winner's tuned settings, and those that differ from the settings of the `preset`.

    An example of the result is {"local.lr": 0.03, "merge.name": "median"}. If the preset could not
    be built, it is empty, and every setting differs. `changes` has the user's overrides.
    """
    winner_settings = _with_absent_components(winner)
    preset_settings = _with_absent_components(preset) if preset else {}

    # An override such as local.name=fedprox builds a new component, which may lose settings of the
    # preset's component. All settings of such a slot are therefore inherited, even equal ones.
    replaced_slots = _replaced_slots(winner_settings, preset_settings)
    # The same holds for the slot "data" if the winner's dataset replaces the preset's. This needs
    # its own comparison, because the selector of that slot names the partition, not the dataset.
    has_other_dataset = winner_settings["data.name"] != preset_settings.get("data.name")
    user_chooses_dataset = "data.name" in changes
    if has_other_dataset and not user_chooses_dataset:
        replaced_slots.add("data")

    inherited = {}
    for key, value in winner_settings.items():
        if key in _NOT_INHERITED or key.endswith(_COMPUTED) or is_placeholder(key, value):
            continue
        differs = value != preset_settings.get(key)
        is_tuned = key in tuned_keys
        slot = key.partition(".")[0]
        if differs or is_tuned or slot in replaced_slots:
            inherited[key] = value
    # A winner's test runs hold nothing out. As an override, that would forbid tuning it further.
    if not inherited.get("data.validation") and not preset_settings.get("data.validation"):
        inherited.pop("data.validation", None)
    return without(inherited, *_unstated_privacy_settings(winner_settings))


def _unstated_privacy_settings(winner: Mapping[str, Any]) -> Iterator[str]:
    """Yield the defaults that had no effect, but would weaken or waste another run's privacy."""
    if winner.get("privacy.epsilon"):
        yield "privacy.noise"
    if winner.get("privacy.calibration") == "all_rounds":
        participation = winner.get("regime.participation", 1)
        samples_clients = participation < 1 or winner.get("regime.clients_per_round")
        is_client_level = winner.get("privacy.name") != "dp_sgd"
        has_trusted_server = (
            winner.get("regime.name") == "server" and winner.get("privacy.mode") == "auto"
        )
        is_central = is_client_level and has_trusted_server
        if is_central or not (samples_clients and winner.get("privacy.epsilon")):
            yield "privacy.calibration"


def _with_absent_components(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings, with the name "none" for each optional component that they lack.

    For example, a winner without an attack gets attack.name="none". If the preset has an attack,
    this value then differs from the preset's, and becomes an override that removes the attack.
    """
    absent = {selector_key(slot): "none" for slot in OPTIONAL_SLOTS}
    return {**absent, **settings}


def _replaced_slots(
    winner_settings: Mapping[str, Any], preset_settings: Mapping[str, Any]
) -> set[str]:
    """Return the slots in which the winner's class is custom, or differs from the preset's."""
    slots = set()
    for slot, base_class in BASES.items():
        selector = selector_key(slot)
        has_other_class = winner_settings.get(selector) != preset_settings.get(selector)
        if has_other_class or is_custom(base_class, winner_settings):
            slots.add(slot)
    return slots


def is_custom(base_class: type[Part], settings: Mapping[str, Any]) -> bool:
    """Return whether the stored component in the slot of `base_class` is the user's own code."""
    name = settings.get(selector_key(base_class.slot))
    if name in (None, "none") or (base_class.slot == "metric" and is_sklearn_metric(name)):
        return False
    code = settings.get(f"{base_class.slot}.code")
    return is_code_hash(code) or _is_path_to_code(name, base_class)


def _is_path_to_code(name: Any, base_class: type[Part]) -> bool:
    """Return whether a component's name points to the user's code, as "FILE.py:NAME" does."""
    if ":" not in name:
        return False
    # Some names have a colon without being custom: those among the built-in `choices`, and those
    # for which `class_for` can create a class, such as "timm:resnet18".
    is_built_in = name in choices(base_class) or base_class.class_for(name)
    return not is_built_in


def keys_chosen_by_user(slot: str, user_overrides: Mapping[str, Any]) -> list[str]:
    """Return the keys that the user's choice of a component decides; [] if there is no choice."""
    selector = selector_key(slot)
    user_object = user_overrides.get(slot)
    if isinstance(user_object, Part):
        # A component object, as in merge=Trimmed(trim=0.2), decides its class and the settings that
        # were passed to it. Here these are "merge.name" and "merge.trim".
        return [selector, *(f"{slot}.{field}" for field in user_object.model_fields_set)]
    if slot == "data" and user_object is not None:
        return ["data.name"]  # The user has passed the samples themselves, which replace a dataset.
    if user_object is not None or selector in user_overrides:
        return [selector]  # The user has chosen only the class, as in merge.name="mean".
    return []


def ablated_keys(method: Any, tuned_method: str) -> list[str]:
    """Return the settings whose defaults a custom method has changed from those of the tuned class.

    For example, an ablation may subclass the tuned algorithm and set the default of `beta` to 0.
    The winner's value of "algorithm.beta" must not undo that change.
    """
    method_classes = algorithm_classes(method)
    tuned_class = method_classes.get(tuned_method)
    if not tuned_class:
        return []
    method_class = next(iter(method_classes.values()))  # The method's class precedes its parents.
    return [
        f"algorithm.{name}"
        for name, tuned_field in tuned_class.model_fields.items()
        if method_class.model_fields[name].default != tuned_field.default
    ]


def algorithm_classes(method: Any) -> dict[str, Any]:
    """Return a custom method's class and then its parents, by name; {} for a built-in method."""
    overrides = algorithm_overrides(method)
    if not overrides:
        return {}
    algorithm_class = overrides.get("algorithm.name") or type(overrides["algorithm"])
    return {cls.__name__: cls for cls in algorithm_class.__mro__}


def algorithm_overrides(method: Any) -> Mapping[str, Any]:
    """Return the overrides that select a custom method's algorithm; {} for a built-in method."""
    # `custom_method` returns None for a built-in method. For a custom one, it returns the name and
    # either {"algorithm.name": its class} or {"algorithm": an instance of that class}.
    custom = custom_method(method)
    if not custom:
        return {}
    _name, overrides = custom
    return overrides
