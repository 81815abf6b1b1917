"""Maps values of `backbone` and `backbone.name` to component classes.

Importing this module registers the mapping with `Backbone.class_for`.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Any

from fedscale.models import hub, registry
from fedscale.models.base import RESOLVERS, Backbone
from fedscale.models.errors import Unknown
from fedscale.models.factories import class_for
from fedscale.models.full import custom
from fedscale.models.specs import Network
from fedscale.part import ConfigError, Origin


@lru_cache(maxsize=256)
def resolve_name(name: str) -> type[Backbone] | None:
    """Return the component class for a `timm:` or `hf:` name, or None for any other name.

    Raises:
        ConfigError: the Hugging Face model does not exist or is not supported.
    """
    if not name.startswith((registry.TIMM, hub.HUB)):
        return None
    # Defining these Pydantic classes would slow down the start of every other command.
    from fedscale.models import named
    from fedscale.models.language.component import Language

    origin = Origin(name, installed=True)
    if name.startswith(registry.TIMM):
        return class_for(named.Named, name, name, named.__name__, origin=origin)
    try:
        spec = registry.find(name)
    except Unknown as error:
        raise ConfigError(str(error)) from None
    base = named.OfHubForPictures if isinstance(spec, Network) else Language
    return class_for(base, spec, name, named.__name__, origin=origin)


def _resolve(value: Any) -> type[Backbone] | None:
    return resolve_name(value) if isinstance(value, str) else custom.part_of(value)


RESOLVERS.append(_resolve)
