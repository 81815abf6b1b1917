"""The report and the site in a real browser: wide and narrow, light and dark, a thousand runs.

Playwright is installed for the time of the tests, and chromium where there is none.
"""

import os
import shutil
import subprocess
import sys
import threading
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import numpy as np
import pytest

from fedscale.cli import cli
from fedscale.records import packs
from fedscale.sweep.options import run_command
from tests.support import records

ROOT = Path(__file__).parents[2]
pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def page(tmp_path_factory):
    root, rng = tmp_path_factory.mktemp("thousand"), np.random.default_rng(0)
    for number in range(1000):
        config = records.config(number % 5, epsilon=0.001 * (1 + number // 5))
        records.write(root, "eps", config, accuracy=rng.uniform(0.4, 0.6))
    packs.pack(root, "eps")
    for seed in range(3):  # the mean of three times 0.7 is not 0.7
        records.write(root, "equal", records.config(seed), accuracy=0.7)
    records.write_sweep(root, "other")
    assert run_command(cli, ["report", str(root), "--html"]) == 0
    return root / "report.html"


@pytest.fixture(scope="module")
def browser(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        try:
            import playwright  # noqa: F401
        except ImportError:
            folder = str(tmp_path_factory.mktemp("playwright"))
            pip = [sys.executable, "-m", "pip", "install", "--quiet", "--target", folder]
            subprocess.run([*pip, "playwright"], check=True)
            patch.syspath_prepend(folder)
            patch.setenv("PYTHONPATH", folder)
        from playwright.sync_api import sync_playwright

        own = shutil.which("chromium") or shutil.which("google-chrome")
        if own is None:
            subprocess.run([sys.executable, "-m", "playwright", "install", "chromium"], check=True)
        with sync_playwright() as started:
            args = ["--no-sandbox"] if os.geteuid() == 0 else []
            yield started.chromium.launch(executable_path=own, args=args)


def opened(browser, address, width, scheme="light"):
    """Return a tab and the list of its errors."""
    tab, errors = browser.new_page(viewport={"width": width, "height": 900}), []
    tab.emulate_media(color_scheme=scheme)
    tab.on("pageerror", lambda error: errors.append(str(error)))
    tab.on("console", lambda said: errors.append(said.text) if said.type == "error" else None)
    tab.goto(address)
    assert tab.evaluate("document.documentElement.scrollWidth") <= width, address
    return tab, errors


@pytest.fixture(scope="module")
def site():
    """The documentation on a server of its own: address and pages."""
    subprocess.run(["make", "docs"], cwd=ROOT, check=True, capture_output=True)
    root = ROOT / "build/site"
    pages = [str(page.relative_to(root)) for page in sorted(root.rglob("*.html"))]
    quiet = type("Quiet", (SimpleHTTPRequestHandler,), {"log_message": lambda *_: None})
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(quiet, directory=root)) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}", pages
        server.shutdown()


def test_every_page_of_the_site_opens(browser, site):
    address, pages = site
    assert len(pages) > 15
    for page in pages:
        for width in (1280, 390):
            tab, errors = opened(browser, f"{address}/{page}", width)
            assert errors == [], page
            assert tab.locator("h1").count() and all(
                tab.evaluate("[...document.images].map((image) => image.naturalWidth > 0)")
            ), page
            tab.close()


@pytest.mark.parametrize(("width", "scheme"), [(1280, "light"), (1280, "dark"), (390, "light")])
def test_a_filter_changes_the_curves(page, browser, width, scheme):
    tab, errors = opened(browser, page.as_uri(), width, scheme)
    before = tab.locator("#charts svg").nth(1).inner_html()
    tab.get_by_label("only merge.epsilon").select_option(index=2)
    assert tab.locator("#charts svg").nth(1).inner_html() != before
    assert tab.locator("#runs tbody tr").count() == 5
    tab.get_by_label("beside").select_option(label="other")
    assert tab.locator("#charts section").count() == 2
    tab.get_by_label("group by").select_option("method")
    assert tab.locator("#charts section").nth(1).locator("svg").nth(1).locator("polyline").count()
    assert errors == []
    tab.close()
