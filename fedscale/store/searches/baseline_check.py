"""The stored result of trying a tuned method's values on its baseline."""

from typing import TypedDict


class BaselineCheck(TypedDict):
    """How a method compares with its baseline at equal values.

    In a race, these are the values of the method's winner, and otherwise the untuned ones.
    """

    search: str
    """The `search_id` of the baseline's selection."""
    keys: list[str]
    """The settings in which the two winners differ."""
    difference: float
    """The method's mean validation score minus that of the baseline."""
    mode: str
