"""What names a user's parts, and takes them to other processes: the base of a run's settings."""

from __future__ import annotations

import uuid
from collections.abc import Iterable
from functools import cached_property
from typing import Any

from pydantic import BaseModel, PrivateAttr

from fedscale.identity.fingerprint import Identity, identify
from fedscale.part import Part


class Carried(BaseModel):
    """A frozen model with parts, whose code is named as it was when the model was made."""

    _identities: dict[str, Identity] = PrivateAttr(default_factory=dict)
    """Slot → what its part is, if that is a user's."""

    @cached_property
    def ticket(self) -> str:
        """Tells it from all others, wherever it goes."""
        return uuid.uuid4().hex

    def _identify(self, parts: Iterable[Part]) -> None:
        for part in parts:
            if part.origin and not part.origin.installed:
                self._identities[part.slot] = identify(type(part))

    def code(self, slot: str) -> str:
        """Return what names the code of a slot's part; "" = it is no user's."""
        return self._identities[slot].code if slot in self._identities else ""

    def __reduce_ex__(self, protocol: Any) -> Any:
        if not self._identities:
            return super().__reduce_ex__(protocol)
        from fedscale.identity import serialization

        return serialization.packed(self, self.ticket, [*self._identities.values()])
