"""Check that a run's components provide what the others need, and suggest how to get it.

A component lists the capabilities that it requires in `needs`, and those that it provides in
`offers`. For example, a server optimizer needs "server", which `regime.name=server` offers.
"""

from __future__ import annotations

from collections.abc import Sequence

from fedscale.config.settings import choices, literal_values
from fedscale.core.keys import OPTIONAL_SLOTS, spell_setting
from fedscale.core.part import Part, slot_base_class
from fedscale.regimes.asynchronous import Asynchronous


def check_needs(parts: Sequence[Part]) -> None:
    """Check that a run's components are compatible with each other.

    Each requirement in a component's `needs`, such as "server", must be in the `offers` of some
    component.

    Raises:
        ValueError: names the settings that would provide a missing capability.
    """
    offered = {capability for part in parts for capability in part.offers}
    for part in parts:
        if missing := sorted(set(type(part).needs) - offered):
            required = _required_settings(missing, parts)
            if optimizer := _optimizer_to_replace(required, parts):
                required += f", and does not work with {optimizer.as_setting}"
            raise ValueError(
                f"{part.as_setting}: needs {required}; change the configuration accordingly, or "
                f"{_advice_to_replace(part)}"
            )


def _optimizer_to_replace(required: str, parts: Sequence[Part]) -> Part | None:
    """Return the run's optimizer if the `required` settings choose another one."""
    if "optimizer.name=" not in required:
        return None
    return next((part for part in parts if part.slot == "optimizer"), None)


def _required_settings(missing: Sequence[str], parts: Sequence[Part]) -> str:
    """Return the settings that provide all `missing` capabilities, as in "A or B and C"."""
    # A remedy is a text such as "A" or "A or B", in which each alternative provides one capability.
    remedies = [_remedy_for(capability, parts) for capability in missing]
    distinct_remedies = list(dict.fromkeys(remedy for remedy in remedies if remedy))
    needed = [
        remedy
        for remedy in distinct_remedies
        if not any(_is_stricter(other, remedy) for other in distinct_remedies)
    ]
    if not needed:
        return f"{', '.join(missing)}, which no available component offers"
    return " and ".join(needed)


def _remedy_for(capability: str, parts: Sequence[Part]) -> str:
    """Suggest a `key=value` setting that gives a run a missing capability, such as "server".

    Several alternatives are joined as "A or B". The result is "" if there is none.
    """
    for part in parts:
        if remedy := _setting_that_offers(part, capability):
            return remedy
    # Most models that support LoRA have names such as timm:NAME, which `choices` does not list.
    if capability == "lora":
        return (
            "backbone.train=lora and a model that supports it (backbone.name=mlp, timm:NAME, "
            "hf:NAME or FILE.py:FUNCTION)"
        )
    # No setting of the current components helps, so look for other built-in classes that do.
    remedies = []
    for part in parts:
        base = slot_base_class(type(part))
        for name, kind in choices(base).items():
            if issubclass(kind, Asynchronous) and not isinstance(part, Asynchronous):
                continue  # It would be refused without simulated devices.
            default = kind.model_construct()  # It has the default settings, without validation.
            if capability in default.offers or _setting_that_offers(default, capability):
                # `spell_setting` writes "key=value" with the value's documented name.
                remedies.append(spell_setting(f"{base.slot}.{base.selector}", name))
    return " or ".join(remedies)


def _setting_that_offers(part: Part, capability: str) -> str:
    """Find a `key=value` override that makes a component provide a feature another one needs.

    `capability` names the feature. Each setting of `part` is tried with its default, its `Literal`
    options and, if boolean, both values. Return "" if none works.
    """
    for name, field in type(part).model_fields.items():
        options = literal_values(field.annotation)
        if field.annotation is bool:
            options = (True, False)
        for value in (field.default, *options):
            if capability in part.model_copy(update={name: value}).offers:
                text = f"{value:g}" if type(value) is float else str(value)
                return f"{part.slot}.{name}={text}"
    return ""


def _is_stricter(first: str, second: str) -> bool:
    """Return whether the remedy `first` allows only some of the alternatives of `second`.

    For example, "A" is stricter than "A or B". A message that asks for "A" need not ask for the
    other one too.
    """
    return set(first.split(" or ")) < set(second.split(" or "))


def _advice_to_replace(part: Part) -> str:
    """Tell the user how to do without a component whose requirements are not met."""
    if part.slot in OPTIONAL_SLOTS:
        built_in_names = list(choices(slot_base_class(type(part))))
        if built_in_names == [part.key]:  # There is no other class to choose.
            return f"remove the {part.slot}.* settings"
    return f"choose another {part.slot}.{part.selector}"
