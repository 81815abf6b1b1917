"""A MkDocs hook that shows links to source files as paths, because the site has no source."""

import re


def on_page_markdown(markdown: str, **_: object) -> str:
    return re.sub(r"\[([^\]]+)\]\(\.\./\.\./(fedscale/[\w/]+\.py)\)", r"\1 (`\2`)", markdown)
