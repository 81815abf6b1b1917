"""Decide which tensors clients send and which, such as personalized layers, stay local.

Each component (`Part`) lists in its `not_sent` hook the name patterns of what stays local. Tensors
have fedscale's own names, such as `head.weight`; a path is the tensor's key in the model's
`state_dict`. The name prefix `SENT` marks algorithm state that is communicated, `KEPT` state that
never is, and `BUFFERS` the model's buffers.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any

from fedscale.config import RunConfig
from fedscale.engine.hooks import attribute_errors
from fedscale.part import ConfigError, Part, has_custom_hook
from fedscale.payload import BATCH_NORM, BUFFERS, KEPT, SENT
from fedscale.steps.step import Step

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
    personal: set[str] = set()
    for part in run.parts:
        with attribute_errors(part, "not_sent"):
            patterns = part.not_sent(step)
        if isinstance(patterns, str):
            patterns = (patterns,)
        # A pattern is `BATCH_NORM`, the start of tensor names (such as "head"), or the user's name
        # for a layer (such as "fc1"). Any other pattern has no effect.
        for pattern in patterns:
            if pattern == BATCH_NORM:
                personal.update(_batch_norm_entries(part, learner))
            elif matches := [name for name in names if name.startswith(pattern)]:
                personal.update(matches)
            elif _is_layer_name(run, part, step, pattern):
                personal.update(_layer_entries(part, pattern, paths))
    personal.update(_entries_of_personal_layers(paths, personal))
    return [name for name in names if name not in personal and not name.startswith(KEPT)]


def _entries_of_personal_layers(paths: dict[str, str], personal: set[str]) -> list[str]:
    """Return the parameters and buffers of the layers whose parameters are all `personal`."""
    layer_of = {name: path.rpartition(".")[0] for name, path in paths.items()}
    parameters = {name for name in layer_of if not name.startswith(BUFFERS)}
    with_personal = {layer_of[name] for name in parameters & personal}
    with_shared = {layer_of[name] for name in parameters - personal}
    personal_layers = with_personal - with_shared
    return [name for name, layer in layer_of.items() if layer in personal_layers]


def _module_paths(learner: Learner, names: Sequence[str]) -> dict[str, str]:
    """Map fedscale's parameter and buffer names to the model's `state_dict` keys."""
    # A learner that wraps an `nn.Module` knows the path of each trainable parameter.
    parameter_paths = getattr(getattr(learner, "network", None), "entries", {})
    return {
        name: parameter_paths.get(name, name.removeprefix(f"{BUFFERS}."))
        for name in names
        # Algorithm state has no path. `BUFFERS` is tested first, because it starts with `SENT`.
        if name.startswith(BUFFERS) or not name.startswith((SENT, KEPT))
    }


def _is_layer_name(run: RunConfig, part: Part, step: Step, pattern: str) -> bool:
    """Return whether a pattern that starts no tensor name is to be looked up among the layers.

    This holds for the patterns that a user has written, unless they may refer to state that is
    created later. A typo in them then causes an error.
    """
    is_user_hook = has_custom_hook(part, "not_sent")
    if not is_user_hook or pattern.startswith(KEPT):
        return False
    # The feature statistics of a closed-form head are created only after training has begun.
    if run.head.from_statistics and pattern.startswith(SENT):
        return False
    # The user has not written the patterns that the class inherits from a built-in one.
    bases = type(part).__mro__
    built_in: Any = next(base for base in bases if base.__module__.startswith("fedscale."))
    inherited_patterns = built_in.not_sent(part, step)
    return pattern not in inherited_patterns


def _layer_entries(part: Part, pattern: str, paths: dict[str, str]) -> list[str]:
    """Return the names of the parameters and buffers in the layers that match `pattern`.

    `paths` maps tensor names to `state_dict` keys. A full path such as "layer1.0" matches from the
    model's root, and a name such as "bn" at any depth. Raise a ConfigError if nothing matches.
    """
    prefix = f"{pattern.rstrip('.')}."
    from_root = [name for name, path in paths.items() if f"{path}.".startswith(prefix)]
    at_any_depth = [name for name, path in paths.items() if f".{pattern}" in f".{path}"]
    if not at_any_depth:
        examples = ", ".join(list(paths)[:_MAX_EXAMPLES])
        if len(paths) > _MAX_EXAMPLES:
            examples += ", …"
        raise ConfigError(
            f"{part.as_setting}: not_sent returned {pattern!r}, which matches no parameter or "
            "buffer; to keep a layer on the clients, return its name or a prefix of its tensor "
            f"names ({examples})"
        )
    # A pattern of only letters, such as "bn", matches at any depth even if the root has such a
    # layer. Others, such as "bn1", do so only if the root has none.
    is_full_path = bool(from_root) and not pattern.isalpha()
    return from_root if is_full_path else at_any_depth


def _batch_norm_entries(part: Part, learner: Learner) -> tuple[str, ...]:
    entries: tuple[str, ...] = learner.normalization_entries()
    if not entries:
        raise ConfigError(
            f"{part.as_setting}: this method keeps BatchNorm layers on the clients, but the model "
            "trains no BatchNorm layer; choose a model that does, such as backbone.name=mlp "
            "backbone.batch_norm=true"
        )
    return entries
