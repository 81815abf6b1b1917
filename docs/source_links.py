"""A MkDocs hook that shows links to files outside docs/ as paths, because the site lacks them."""

import re

SOURCE_LINK = re.compile(r"\[([^\]]+)\]\(\.\./\.\./([\w/]+\.(?:py|yaml|md))(?:#[\w-]+)?\)")


def on_page_markdown(markdown: str, **_: object) -> str:
    return SOURCE_LINK.sub(r"\1 (`\2`)", markdown)
