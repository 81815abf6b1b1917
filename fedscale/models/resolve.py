"""Maps values of `backbone` and `backbone.name` to component classes.

A component class is a Pydantic model that holds the `backbone.*` settings. Each pretrained model
and each model of the user's gets its own class, which is created on demand.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Any

from fedscale.core.factories import make_component_class
from fedscale.core.part import ConfigError, Origin
from fedscale.models.base import RESOLVERS, Backbone
from fedscale.models.errors import UnknownModelError
from fedscale.models.full import custom
from fedscale.models.pretrained import hub, registry
from fedscale.models.pretrained.specs import VisionModelSpec


@lru_cache(maxsize=256)
def resolve_name(name: str) -> type[Backbone] | None:
    """Return the component class for a `timm:` or `hf:` name, or None for any other name.

    Raises:
        ConfigError: the Hugging Face model does not exist or is not supported.
    """
    if not name.startswith((registry.TIMM_PREFIX, hub.HUB_PREFIX)):
        return None
    # Defining these Pydantic classes would slow down the start of every other command.
    from fedscale.models.language.component import Language
    from fedscale.models.pretrained import named

    # `make_component_class` returns a new subclass of its first argument. The subclass stores
    # `source`, from which it later builds the model. Its `origin` gives the name that results show,
    # and `installed=True` keeps the class's code from being hashed into run IDs.
    origin = Origin(name, installed=True)
    module = named.__name__
    if name.startswith(registry.TIMM_PREFIX):
        return make_component_class(
            named.PretrainedVisionBackbone, source=name, name=name, module=module, origin=origin
        )
    # A Hugging Face model may be for images or for text. Its `spec`, which describes how to build
    # it, tells which.
    try:
        spec = registry.find(name)
    except UnknownModelError as error:
        raise ConfigError(str(error)) from None
    base = named.HuggingFaceVisionBackbone if isinstance(spec, VisionModelSpec) else Language
    return make_component_class(base, source=spec, name=name, module=module, origin=origin)


def _resolve(value: Any) -> type[Backbone] | None:
    """Return the component class for a model's name, or for a user's function, class or module."""
    return resolve_name(value) if isinstance(value, str) else custom.backbone_class_for(value)


# `Backbone.class_for` tries the functions in this list for any value that is not a built-in name.
RESOLVERS.append(_resolve)
