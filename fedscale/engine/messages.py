"""Decide which tensors clients send and which, such as personalized layers, stay local."""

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
        for pattern in [patterns] if isinstance(patterns, str) else patterns:
            if pattern == BATCH_NORM:
                personal.update(_batch_norm_entries(part, learner))
            elif matches := [name for name in names if name.startswith(pattern)]:
                personal.update(matches)
            elif _must_match(run, part, step, pattern):
                personal.update(_layer_entries(part, pattern, paths))
    layers = {name: path.rpartition(".")[0] for name, path in paths.items()}
    parameters = {name for name in layers if not name.startswith(BUFFERS)}
    private = {layers[name] for name in parameters & personal}
    private -= {layers[name] for name in parameters - personal}
    personal.update(name for name, layer in layers.items() if layer in private)
    return [name for name in names if name not in personal and not name.startswith(KEPT)]


def _module_paths(learner: Learner, names: Sequence[str]) -> dict[str, str]:
    """Map fedscale's parameter and buffer names to the model's `state_dict` keys."""
    known = getattr(getattr(learner, "network", None), "entries", {})
    return {
        name: known.get(name, name.removeprefix(f"{BUFFERS}."))
        for name in names
        if name.startswith(BUFFERS) or not name.startswith((SENT, KEPT))
    }


def _must_match(run: RunConfig, part: Part, step: Step, pattern: str) -> bool:
    """Return whether a layer name pattern must match at least one of the client's tensors.

    The pattern comes from a `not_sent` hook, which lists the tensors that stay local. To catch
    typos, user-written patterns must match, unless they may refer to state that is created later.
    """
    if not has_custom_hook(part, "not_sent") or pattern.startswith(KEPT):
        return False
    if run.head.from_statistics and pattern.startswith(SENT):
        return False
    built_in: Any = next(k for k in type(part).__mro__ if k.__module__.startswith("fedscale."))
    return pattern not in built_in.not_sent(part, step)


def _layer_entries(part: Part, pattern: str, paths: dict[str, str]) -> list[str]:
    """Return the names of the parameters and buffers in the layers that match `pattern`.

    `paths` maps tensor names to `state_dict` keys. A full path such as "layer1.0" matches from the
    model's root, and a name such as "bn" at any depth. Raise a ConfigError if nothing matches.
    """
    exact = [
        name for name, path in paths.items() if f"{path}.".startswith(f"{pattern.rstrip('.')}.")
    ]
    nested = [name for name, path in paths.items() if f".{pattern}" in f".{path}"]
    if not nested:
        examples = ", ".join(list(paths)[:8]) + ", …" * (len(paths) > 8)
        raise ConfigError(
            f"{part.as_setting}: not_sent returned {pattern!r}, which matches no parameter or "
            "buffer; to keep a layer on the clients, return its name or a prefix of its tensor "
            f"names ({examples})"
        )
    return exact if exact and not pattern.isalpha() else nested


def _batch_norm_entries(part: Part, learner: Learner) -> tuple[str, ...]:
    entries: tuple[str, ...] = learner.normalization_entries()
    if not entries:
        raise ConfigError(
            f"{part.as_setting}: this method keeps BatchNorm layers on the clients, but the model "
            "trains no BatchNorm layer; choose a model that does, such as backbone.name=mlp "
            "backbone.batch_norm=true"
        )
    return entries
