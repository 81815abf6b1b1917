"""Tell a regular expression from a list of layer names in `lora.target_modules`."""

from __future__ import annotations

import re

PATTERN_SYNTAX = re.compile(r"[*?|()\[\]\\^$]|\.\+")
"""Matches what a regular expression can contain, but a list of module names cannot."""
