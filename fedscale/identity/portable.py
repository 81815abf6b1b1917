"""A base class for configurations that are pickled together with their custom components' code.

A run's configuration, `RunConfig`, consists of components (`Part`), such as its aggregation rule.
Pickle normally refers to a class by name, but a worker may be unable to import a class from the
user's script or notebook. `PortableModel` therefore pickles the code of such classes too.
"""

from __future__ import annotations

import uuid
from collections.abc import Iterable
from functools import cached_property
from typing import Any

from pydantic import BaseModel, PrivateAttr

from fedscale.core.part import Part
from fedscale.identity.fingerprint import Identity, identify


class PortableModel(BaseModel):
    """A frozen pydantic model that hashes the code of its custom components on creation."""

    _identities: dict[str, Identity] = PrivateAttr(default_factory=dict)
    """The fingerprint of each custom component, by the kind of component (slot), such as "merge".

    An `Identity` has the hash of the class's code, and the user's modules on which it depends.
    """

    @cached_property
    def ticket(self) -> str:
        """A random ID by which a process recognizes a configuration it has already unpickled."""
        return uuid.uuid4().hex

    def _identify(self, parts: Iterable[Part]) -> None:
        """Fill `_identities`. `RunConfig` calls this when it is created."""
        for part in parts:
            # A built-in component has no `origin`. One from an installed package has an origin, but
            # workers can import it.
            if part.origin and not part.origin.installed:
                self._identities[part.slot] = identify(type(part))

    def code(self, slot: str) -> str:
        """Return the hash of a user-defined component's code, or "" for a built-in component.

        `slot` is the kind of component, such as "merge" for the aggregation rule.
        """
        return self._identities[slot].code if slot in self._identities else ""

    def __reduce_ex__(self, protocol: Any) -> Any:
        if not self._identities:  # Workers can import all components, so plain pickling works.
            return super().__reduce_ex__(protocol)
        from fedscale.identity import serialization

        # This pickles the model together with its components' code. A process that already has the
        # model with this `ticket` reuses it instead of unpickling it again.
        return serialization.reduce_by_value(self, self.ticket, [*self._identities.values()])
