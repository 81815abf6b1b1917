"""Extract the settings that a message advises."""

import re

_SETTING = r"([a-z_]+(?:\.[a-z_0-9]+)?)=([\w.+:/-]*\w)"
_OTHER_VALUE = r"(?:,| or) (?!or\b)(\w+)(?=$|,| or | with| to )"
_CHOICE = re.compile(rf"{_SETTING}((?:{_OTHER_VALUE})*)")


def advised(message: str) -> list[dict[str, str]]:
    """Return each alternative in the remedy, which follows a message's last semicolon.

    For "…; set a=1 and b=2, or use c=x or y", the result is {a: 1, b: 2}, {c: x} and {c: y}.
    """
    cause, _, remedy = message.rpartition("; ")
    if remedy.startswith("change the configuration accordingly"):
        remedy = cause.partition(": needs ")[2]
    alternatives = []
    previous_end = 0
    for match in _CHOICE.finditer(remedy):
        key, first_value, other_values = match.group(1, 2, 3)
        values = [first_value, *re.findall(_OTHER_VALUE, other_values)]
        continues = alternatives and remedy[previous_end : match.start()] in (
            " ",
            " and ",
            " with ",
        )
        earlier = alternatives.pop() if continues else {}
        alternatives += [earlier | {key: value} for value in values]
        previous_end = match.end()
    return alternatives
