"""Captions, footnotes and caveats, which all kinds of table share."""
