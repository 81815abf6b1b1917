"""Rebuild configurations from stored results.

A stored configuration only names its custom components, and reading it never runs code.
To rebuild such a run, the caller passes its custom components again, except for a metric of
scikit-learn.

A custom component stores the hash of its code as the setting "code". A built-in one stores nothing
there, unless a bug fix has changed its results: it then stores `CORRECTION_PREFIX` and a label.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from pydantic import ValidationError

from fedscale.config.presets import preset
from fedscale.config.run import RunConfig
from fedscale.config.settings import ConfigError, choices, format_validation_error, make_component
from fedscale.config.slots import BASES, DEFAULTS, resolve_component
from fedscale.core.containers.mappings import without
from fedscale.core.credentials import is_placeholder
from fedscale.core.keys import LATER, fill_added_settings, selector_key
from fedscale.core.part import CORRECTION_PREFIX, Part
from fedscale.store.history.versions import is_code_hash
from fedscale.store.migrations import old_configs


def restore_component(slot: str, written: Any, own: Any = None) -> Part:
    """Rebuild one of a run's components, such as its optimizer, from the saved configuration.

    Args:
        slot: the kind of component, such as "optimizer".
        written: its stored name and settings.
        own: for a custom component, the component itself in any form that `preset` accepts.

    Raises:
        ConfigError: `own` is missing or unexpected, or a setting is invalid.
    """
    base = BASES[slot]  # The base class of all components of this kind, such as `Optimizer`
    if not isinstance(written, Mapping):
        raise ConfigError(
            f"{slot}={written}: expected a component's name and settings as a JSON object; "
            "use the unmodified output of RunConfig.json_text()"
        )
    written = old_configs.current_settings(slot, written)
    # `selector` is the setting that chooses the class, usually "name", as in `optimizer.name=sgd`.
    name = str(written.get(base.selector))
    code = str(written.get("code") or "")
    cls = _stored_class(slot, name, code, custom_component=own)

    # A stored run can have a setting of `LATER` at its neutral value even if its class lacks that
    # setting, and the class would reject it.
    inapplicable = [
        setting
        for setting, value in written.items()
        if setting not in cls.model_fields and LATER.get(f"{slot}.{setting}") == value
    ]
    skipped = (base.selector, "code", *inapplicable)
    settings = without(written, *skipped)
    if isinstance(own, Part) and own.model_fields_set - written.keys():
        settings = _with_renamed_settings(settings, own)
    settings = _with_secrets(cls, settings, own)
    component: Part = make_component(cls, settings)
    # A component that was stored without its correction's label must behave as it did in that run.
    if not code and hasattr(component, "without_correction"):
        component = component.without_correction()
    return component


def _with_secrets(cls: type[Part], stored: Mapping[str, Any], own: Any) -> dict[str, Any]:
    """Replace the secrets that were not stored by those of the caller's component, or defaults."""
    settings = dict(stored)
    for name, field in cls.model_fields.items():
        if not is_placeholder(name, stored.get(name)):
            continue
        if isinstance(own, Part):
            settings[name] = getattr(own, name)
        elif not field.is_required():
            del settings[name]
    return settings


def _with_renamed_settings(stored: Mapping[str, Any], edited: Part) -> dict[str, Any]:
    """Return the settings for an edited component that states a setting which the run lacks.

    Its stated values take precedence, and the stored settings that it no longer has are dropped.
    """
    kept = {name: stored[name] for name in stored if name in type(edited).model_fields}
    return kept | {name: getattr(edited, name) for name in edited.model_fields_set}


def is_sklearn_metric(name: str) -> bool:
    """Return whether a stored name is that of a scikit-learn metric, which is safe to load."""
    module, _, function = name.partition(":")
    if module != "sklearn.metrics":
        return False
    from sklearn import metrics

    return function in metrics.__all__


def _stored_class(slot: str, name: str, code: str, custom_component: Any) -> type[Part]:
    """Return the class of a stored component, which is either built in or passed by the caller."""
    base = BASES[slot]
    as_setting = f"{selector_key(slot)}={name}"
    has_custom_code = bool(code) and not code.startswith(CORRECTION_PREFIX)
    built_in_class: type[Part] | None = None
    if not has_custom_code:
        # `choices` has the classes with fixed names, and `class_for` creates one for a name such as
        # "timm:resnet18". Both give None for an unknown name.
        built_in_class = choices(base).get(name) or base.class_for(name)

    is_repeated = isinstance(custom_component, type) and (
        base.class_for(custom_component) is built_in_class  # such as `torch.optim.RMSprop`
    )
    if built_in_class is not None and custom_component is not None and not is_repeated:
        raise ConfigError(
            f"{slot}={custom_component}: the run used the built-in {as_setting}; omit this "
            "argument, which is only needed to restore a custom component"
        )
    if custom_component is None and slot == "metric" and is_sklearn_metric(name):
        custom_component = name
    if built_in_class is None and custom_component is None:
        raise ConfigError(
            f"{as_setting}: stored code is never executed, so this component cannot be "
            f"restored; pass it again as {slot}=…, giving either the object or 'FILE.py:Class'"
        )
    # Only the class of the caller's component is used, because the settings must be as stored.
    return built_in_class or type(resolve_component(slot, DEFAULTS[slot], custom_component))


def _require_custom_components(tree: Mapping[str, Any], own: Mapping[str, Any]) -> None:
    """Name all missing custom components in one error, if there are several."""
    missing = []
    for slot in BASES:
        written = tree.get(slot)
        is_custom = isinstance(written, Mapping) and is_code_hash(written.get("code"))
        if is_custom and slot not in own and not is_sklearn_metric(str(tree[slot].get("name"))):
            missing.append(slot)
    if len(missing) > 1:
        arguments = ", ".join(f"{slot}=…" for slot in missing)
        raise ConfigError(
            "stored code is never executed, so the run's custom code cannot be restored; pass it "
            f"again as {arguments}, giving either the objects or 'FILE.py:Name'"
        )


def from_json(text: str, **own: Any) -> RunConfig:
    """Rebuild a configuration from the output of `RunConfig.json_text`.

    Args:
        text: the JSON text.
        own: the run's custom components, such as `merge=MyRule()`, because JSON holds no code.

    Raises:
        ConfigError: the text is not a valid configuration, or a custom component is missing.
    """
    if not own and (arguments := old_configs.as_preset(text)):
        return preset(*arguments, [])  # With this list, it skips the settings that a method lacks.
    try:
        tree = json.loads(text)
        if not isinstance(tree, dict):
            raise ConfigError(
                "the text is not a configuration; expected a JSON object "
                "as returned by RunConfig.json_text()"
            )
        # Add the settings that the stored run lacks. Every valid configuration has
        # a "data" section; without one, the text is left as it is for the checks below.
        if isinstance(tree.get("data"), dict):
            tree = fill_added_settings(tree)
        # The keys of `BASES` are the kinds of components (slots), such as "optimizer".
        stored_slots = tree.keys() & BASES.keys()
        if unexpected := sorted(own.keys() - stored_slots):
            raise ConfigError(
                f"{unexpected[0]}={own[unexpected[0]]}: the run has no such component "
                "in its stored configuration; remove this keyword argument"
            )
        _require_custom_components(tree, own)
        parts = {
            slot: restore_component(slot, tree[slot], own.get(slot))
            for slot in BASES
            if slot in tree
        }
        return RunConfig(**{**tree, **parts})
    except ValidationError as error:
        raise ConfigError(format_validation_error(error)) from None
    except ValueError as error:
        raise ConfigError(str(error)) from None
