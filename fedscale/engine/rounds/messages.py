"""Decide which tensors clients send and which, such as personalized layers, stay local.

Each component of a run, such as its algorithm, has a method `not_sent` that returns patterns for
what stays local. `sent_entries` matches these patterns against a client's tensors (entries).

A pattern can refer to a tensor in two ways. The tensor's name is the one that fedscale gives it,
such as `head.weight`. Its path is its key in the model's `state_dict`, such as `fc2.weight`.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any

from fedscale.config import RunConfig
from fedscale.core.part import ConfigError, Part, has_custom_hook
from fedscale.core.payload import BATCH_NORM, BUFFERS, KEPT, SENT
from fedscale.core.steps.step import Step
from fedscale.engine.hooks.calls import attribute_errors

if TYPE_CHECKING:
    from fedscale.models.learner import Learner

_MAX_EXAMPLES = 8
"""An error message lists this many tensor names, so that it stays one line."""


def sent_entries(run: RunConfig, learner: Learner, step: Step, entries: Iterable[str]) -> list[str]:
    """Select, from the tensor names in `entries`, those that clients send in this round.

    Personalized layers and private algorithm state are left out. If all parameters of a layer are
    personalized, its buffers are left out too.

    Raises:
        ConfigError: a component's `not_sent` method names a layer that does not exist.
    """
    names = list(entries)
    paths = _module_paths(learner, names)
    personal_names: set[str] = set()
    for component in run.parts:
        with attribute_errors(component, "not_sent"):  # An exception then names a custom component.
            patterns = component.not_sent(step)
        if isinstance(patterns, str):
            patterns = (patterns,)
        for pattern in patterns:
            if pattern == BATCH_NORM:  # This special pattern stands for all BatchNorm layers.
                personal_names.update(_batch_norm_entries(component, learner))
            elif matches := [name for name in names if name.startswith(pattern)]:
                personal_names.update(matches)
            elif _must_name_layer(run, component, step, pattern):  # such as a user's "fc1"
                personal_names.update(_layer_entries(component, pattern, paths))
            # Any other pattern has no effect.
    personal_names.update(_entries_of_personal_layers(paths, personal_names))
    # The prefix `KEPT` ("kept.") marks algorithm state that never leaves its client.
    return [name for name in names if name not in personal_names and not name.startswith(KEPT)]


def _entries_of_personal_layers(paths: dict[str, str], personal_names: set[str]) -> list[str]:
    """Return the parameters and buffers of the layers whose parameters are all personal."""
    layer_of = {name: path.rpartition(".")[0] for name, path in paths.items()}
    # The names of buffers start with `BUFFERS`.
    parameter_names = {name for name in layer_of if not name.startswith(BUFFERS)}
    with_personal = {layer_of[name] for name in parameter_names & personal_names}
    with_shared = {layer_of[name] for name in parameter_names - personal_names}
    personal_layers = with_personal - with_shared
    return [name for name, layer in layer_of.items() if layer in personal_layers]


def _module_paths(learner: Learner, names: Sequence[str]) -> dict[str, str]:
    """Map fedscale's parameter and buffer names to the model's `state_dict` keys."""
    # The learner is fedscale's wrapper of the model. If that is an `nn.Module`, `_trained_paths`
    # maps each trainable parameter's name to its path. Otherwise, the name serves as the path.
    parameter_paths = getattr(getattr(learner, "network", None), "_trained_paths", {})
    paths = {}
    for name in names:
        # A buffer is named "sent.buffers.PATH". Any other name that starts with `SENT` ("sent.") or
        # `KEPT` ("kept.") belongs to an algorithm's state, which has no path in the model.
        is_buffer = name.startswith(BUFFERS)
        is_parameter = not name.startswith((SENT, KEPT))
        if is_buffer or is_parameter:
            paths[name] = parameter_paths.get(name, name.removeprefix(f"{BUFFERS}."))
    return paths


def _must_name_layer(run: RunConfig, component: Part, step: Step, pattern: str) -> bool:
    """Return whether a pattern that matches no tensor's name must match a layer's path instead.

    This is required of the patterns that a user has written, so that a typo causes an error. A
    built-in component's patterns may match nothing, and so may those for an algorithm's state.
    """
    if not has_custom_hook(component, "not_sent"):  # The method is built in.
        return False
    if pattern.startswith(KEPT):  # Such state stays on the client in any case.
        return False
    # A closed-form classifier head is fitted from feature statistics, whose names start with
    # `SENT`. They may not exist yet, because they are created only after training has begun.
    if run.head.from_statistics and pattern.startswith(SENT):
        return False
    # A user's method may pass on the patterns of its built-in base class through `super()`.
    bases = type(component).__mro__
    built_in: Any = next(base for base in bases if base.__module__.startswith("fedscale."))
    inherited_patterns = built_in.not_sent(component, step)
    return pattern not in inherited_patterns


def _layer_entries(component: Part, pattern: str, paths: dict[str, str]) -> list[str]:
    """Return the names of the parameters and buffers in the layers that match `pattern`.

    `paths` maps tensor names to paths. In a model with the layers bn1, layer1.0.bn1 and
    layer1.0.bn2, for example:

    - "bn" matches all three, because a pattern of only letters matches at any depth.
    - "bn1" matches only the first, because it is the full path of that layer.
    - "bn2" matches the third. It is not a full path, so it is looked for at any depth.

    Raises:
        ConfigError: no layer matches.
    """
    # The added dots make the pattern match only at the start of a part of the path.
    at_any_depth = [name for name, path in paths.items() if f".{pattern}" in f".{path}"]
    if not at_any_depth:
        raise _no_match_error(component, pattern, list(paths))
    if pattern.isalpha():
        return at_any_depth
    # The final dots keep "layer1" from matching "layer10".
    prefix = f"{pattern.rstrip('.')}."
    by_full_path = [name for name, path in paths.items() if f"{path}.".startswith(prefix)]
    return by_full_path or at_any_depth


def _no_match_error(component: Part, pattern: str, names: Sequence[str]) -> ConfigError:
    examples = ", ".join(names[:_MAX_EXAMPLES])
    if len(names) > _MAX_EXAMPLES:
        examples += ", …"
    return ConfigError(
        f"{component.as_setting}: not_sent returned {pattern!r}, which matches no parameter or "
        "buffer; to keep a layer on the clients, return its name or a prefix of its tensor "
        f"names ({examples})"
    )


def _batch_norm_entries(component: Part, learner: Learner) -> tuple[str, ...]:
    entries: tuple[str, ...] = learner.normalization_entries()
    if not entries:
        raise ConfigError(
            f"{component.as_setting}: this method keeps BatchNorm layers on the clients, but the "
            "model trains no BatchNorm layer; choose a model that does, such as backbone.name=mlp "
            "backbone.batch_norm=true"
        )
    return entries
