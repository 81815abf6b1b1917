"""The stored result of trying a tuned method's values on its baseline."""

from typing import TypedDict


class BaselineCheck(TypedDict):
    """How a race's winner compares with its baseline when both have the winner's values."""

    search: str
    """The `search_id` of the baseline's selection."""
    keys: list[str]
    """The settings whose values the baseline has taken from the winner."""
    difference: float
    """The winner's mean validation score minus that of the baseline."""
    mode: str
