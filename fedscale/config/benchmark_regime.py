"""Reconcile the communication protocol that a method needs with that of a benchmark.

The protocol is the component in the field "regime" of `RunConfig`. Its `key` is its value of
`regime.name`, such as "server" or "gossip".
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fedscale.config.settings import ConfigError, apply_overrides, combine
from fedscale.core.part import Part
from fedscale.regimes.base import Regime


def with_regime(
    fields: Mapping[str, Any], method_regime: Part, overrides: Mapping[str, Any]
) -> dict[str, Any]:
    """Return a copy of `fields` with a protocol that suits both the method and the benchmark.

    Args:
        fields: The fields of a `RunConfig`, with the benchmark's protocol.
        method_regime: The method's protocol.
        overrides: The user's overrides, which must choose a protocol if the two disagree.

    Raises:
        ConfigError: The protocols disagree, and the user has not chosen one.
    """
    benchmark_regime: Regime = fields["regime"]
    if type(method_regime) is type(benchmark_regime):  # The method only adds its settings.
        return {**fields, "regime": combine(benchmark_regime, method_regime)}
    if _is_custom_variant(benchmark_regime, method_regime):
        return {**fields, "regime": _with_common_settings(benchmark_regime, method_regime)}
    if method_regime.key == "centralized":  # It is allowed on every benchmark.
        return {**fields, "regime": method_regime}

    # The two disagree. For example, the method needs gossip, but the benchmark has a server.
    user_choice = overrides.get("regime.name", overrides.get("regime"))
    if user_choice is None:
        benchmark_name = fields["scale"]
        raise ConfigError(
            f"method={fields['method']}: this method uses {method_regime.as_setting}, but the "
            f"benchmark {benchmark_name} has {benchmark_regime.as_setting}; choose another "
            "method or benchmark, or set regime.name"
        )
    if user_choice == method_regime.key:
        # The method's own component is used, so that its settings are kept. The field "overridden"
        # records that the run departs from the benchmark.
        return {**fields, "regime": method_regime, "overridden": "regime.name"}
    return dict(fields)  # Any other choice is applied later, with the user's other overrides.


def _is_custom_variant(benchmark_regime: Regime, method_regime: Part) -> bool:
    """Return whether a benchmark's protocol is a user's variant of the method's plain one.

    For example, a user's protocol with a server can run a method that needs `regime.name=server`.
    """
    plain_name = "server" if benchmark_regime.server else "gossip"
    is_custom = bool(benchmark_regime.origin)
    return is_custom and method_regime.key == plain_name


def _with_common_settings(benchmark_regime: Regime, method_regime: Part) -> Part:
    """Return the benchmark's protocol with the method's values of the settings that both have."""
    common_names = method_regime.model_fields_set & type(benchmark_regime).model_fields.keys()
    if not common_names:
        return benchmark_regime
    settings = {name: getattr(method_regime, name) for name in common_names}
    return apply_overrides(benchmark_regime, Regime, settings)
