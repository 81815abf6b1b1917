"""The report of a reproduction whose runs judge no claim."""

from fedscale.papers.report import document
from tests.papers.test_verdicts import invent


def test_the_report_says_so_instead_of_showing_an_empty_table(tmp_path):
    results, _ = invent(None)
    results.values.clear()
    document.write(results, str(tmp_path))
    text = (tmp_path / "report.md").read_text()
    assert "judge no claim" in text and "| source |" not in text
