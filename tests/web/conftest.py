"""One cluster, one console and one Chromium, which the tests of a module share."""

import shutil
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from covey.testing import Cluster, running_cluster
from playwright.sync_api import Browser, Page, expect, sync_playwright
from support.web import CHROMIUM_FLAGS, TIMEOUT_SECONDS, Console, install_lamps, running_console


@pytest.fixture(scope="module")
def lab() -> Iterator[Cluster]:
    """Three nodes with a third-party controller. Node 1 is the only registry server."""
    with TemporaryDirectory() as site:
        install_lamps(Path(site))
        with running_cluster(3, isolation="inline", environment={"PYTHONPATH": site}) as cluster:
            yield cluster


@pytest.fixture(scope="module")
def console(lab: Cluster) -> Iterator[Console]:
    """A console that is connected to node 2."""
    with running_console("--state", str(lab[2].state)) as running:
        yield running


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    """Playwright keeps an event loop running in this thread, so it must not outlive the module."""
    # The headless shell has the same engine, and opens a tab with a quarter of the CPU time.
    if not (chromium := shutil.which("chromium-headless-shell") or shutil.which("chromium")):
        pytest.skip("neither chromium-headless-shell nor chromium is installed")
    expect.set_options(timeout=TIMEOUT_SECONDS * 1000)
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=chromium, args=CHROMIUM_FLAGS)


@pytest.fixture(scope="module")
def _tab(browser: Browser) -> Iterator[tuple[Page, list[object]]]:
    """One tab for all tests, because a new one starts a process. The list collects its problems."""
    problems: list[object] = []
    with browser.new_context(permissions=["clipboard-read", "clipboard-write"]) as context:
        tab = context.new_page()
        tab.set_default_timeout(TIMEOUT_SECONDS * 1000)
        tab.on("pageerror", lambda error: problems.append(error.stack))
        tab.on("dialog", lambda dialog: (problems.append(dialog.message), dialog.dismiss()))
        tab.on("console", lambda line: "Content Security Policy" in line.text and problems.append(line.text))
        tab.on("request", lambda request: request.url.startswith("http://127.0.0.1:") or problems.append(request.url))
        yield tab, problems


@pytest.fixture
def page(_tab: tuple[Page, list[object]], console: Console) -> Iterator[Page]:
    """An idle tab that fails the test on a script error, a dialog, a policy violation or a request to another host."""
    tab, problems = _tab
    problems.clear()
    size = tab.viewport_size
    yield tab
    tab.goto(
        f"{console.url_without_token}static/icon.svg"
    )  # This ends the scripts. Another origin would start a process.
    tab.evaluate("sessionStorage.clear()")  # It has the token.
    tab.unroute_all(behavior="ignoreErrors")
    tab.set_viewport_size(size)
    assert not problems
