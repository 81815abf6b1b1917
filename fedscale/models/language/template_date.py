"""Give chat templates a fixed date, so that a conversation is always rendered as the same text."""

from __future__ import annotations

from datetime import UTC, datetime
from functools import lru_cache

_TEMPLATE_DATE = datetime(2024, 7, 26, tzinfo=UTC)
"""The fixed date that chat templates see. It is also the fallback date of Llama 3's templates."""
_ENGLISH_DATE = {
    "a": "Fri", "A": "Friday", "b": "Jul", "h": "Jul", "B": "July", "p": "AM", "P": "am",
    "c": "Fri Jul 26 00:00:00 2024", "x": "07/26/24", "X": "00:00:00", "r": "12:00:00 AM",
    "s": "1721952000",
}  # fmt: skip
"""The `strftime` fields of that date that would depend on the locale or the time zone."""


@lru_cache(maxsize=8)
def with_fixed_date(template: str) -> str:
    """Make a chat template see `_TEMPLATE_DATE` instead of the current date.

    Templates get the date by calling `strftime_now(format)`, which `transformers` provides. The
    result starts with a Jinja macro of the same name, which takes precedence.
    """
    if "strftime_now" not in template:
        return template
    # `fields` maps each `strftime` code to its text, such as "Y" to "2024".
    fields = {code: _TEMPLATE_DATE.strftime(f"%{code}") for code in "CdDeFgGHIjmMRSTuUVwWyYzZf"}
    for code in "deHIjmMSy":  # "%-d" is "%d" without padding
        fields[f"-{code}"] = str(int(fields[code]))
    fields |= _ENGLISH_DATE
    # The macro is a chain of Jinja filters, such as format|replace('%Y', '2024'). An escaped "%%"
    # becomes a null character first and "%" last, so that it is not read as the start of a code.
    replacements = [("%%", "\0")]
    replacements += [(f"%{code}", value) for code, value in fields.items()]
    replacements.append(("\0", "%"))
    calls = "".join(f"|replace({old!r}, {new!r})" for old, new in replacements)
    return "{% macro strftime_now(format) %}{{ format" + calls + " }}{% endmacro %}\n" + template
