"""A placeholder that keeps custom code from reading private values under differential privacy."""

from __future__ import annotations

from typing import Any, NoReturn

from fedscale.core.part import ConfigError


class Hidden:
    """A placeholder for private values that reveals only their shape, and fails on other uses.

    Attributes:
        name: what the error message calls the values.
        shape: the shape of the values, or () to hide the shape too.
        remedy: the advice in the error message.
        was_read: whether a use has failed, which shows even if the caller caught the error.
    """

    def __init__(
        self, name: str, shape: tuple[int, ...] = (), remedy: str = "treat all clients alike"
    ) -> None:
        self.name = name
        self.shape = shape
        self.remedy = remedy
        self.was_read = False

    def __len__(self) -> int:
        return self.shape[0] if self.shape else self._read()

    def __getitem__(self, index: Any) -> Any:
        # Slicing a placeholder without a shape gives the same placeholder, which reveals nothing.
        if isinstance(index, slice) and not self.shape:
            return self
        return self._read()

    def _read(self, *args: Any, **options: Any) -> NoReturn:
        self.was_read = True
        raise ConfigError(
            f"{self.name}: privacy does not cover these values, so using them would leak client "
            f"data; {self.remedy}, or disable privacy"
        )


# Every other way of reading a placeholder must fail too. For each word below, such as "add", the
# loop has the effect of `Hidden.__add__ = Hidden._read`.
_USES = "getattr array iter bool int float index neg eq ne lt le gt ge"
_OPERATORS = "add radd sub rsub mul rmul truediv rtruediv floordiv mod pow matmul rmatmul"
for _name in f"{_USES} {_OPERATORS}".split():
    setattr(Hidden, f"__{_name}__", Hidden._read)
