"""The manual's links name existing definitions, and its figures show their pages' values."""

import re

import pytest
from PIL import Image

from tools.manual.page_figures import CHARTS, DOCS

CODE_LINK = re.compile(r"\[`([\w.]+)(?<!\.py)`\]\(\.\./\.\./([\w/]+\.py)\)")


def test_a_link_to_code_leads_to_the_file_that_defines_its_name():
    links = {link for page in DOCS.rglob("*.md") for link in CODE_LINK.findall(page.read_text())}
    stale = []
    for name, file in sorted(links):
        path = DOCS.parent / file
        member = name.split(".")[-1]
        definition = rf"(def|class) {member}\b|^\s*{member}(:| =)"
        if member != path.stem and not re.search(definition, path.read_text(), re.M):
            stale.append((name, file))
    assert links and not stale


@pytest.mark.parametrize("chart", CHARTS, ids=lambda chart: chart.page)
def test_a_chart_shows_the_values_of_its_table(chart):
    with Image.open(chart.path) as image:
        assert image.info["Comment"] == repr(chart.values()), (
            "Run: python -m tools.manual.page_figures"
        )
