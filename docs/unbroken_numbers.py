"""A MkDocs hook that keeps "65 %" and "1.2 ± 0.3" on one line."""

import re

CODE_OR_SPACE = re.compile(r"(<code.*?</code>|<[^>]*>)|(?<=\d) (?=[%±])|(?<=±) (?=\d)", re.S)


def on_page_content(html: str, **_: object) -> str:
    return CODE_OR_SPACE.sub(lambda match: match[1] or "\N{NO-BREAK SPACE}", html)
