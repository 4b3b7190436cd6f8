"""The console as a visitor uses it: searches, the keyboard, other tabs, restarts and a role below admin."""

import os
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import covey
import pytest
from covey.testing import Cluster, Node
from playwright.sync_api import Locator, Page, Request, expect
from support.waiting import block_until
from support.web import MARKUP, Console, install_lamps, running_console

# The cluster must start before the browser, whichever tests are selected: it needs this thread's event loop.
pytestmark = [
    pytest.mark.extended,
    pytest.mark.cluster,
    pytest.mark.xdist_group("web-interaction"),
    pytest.mark.usefixtures("lab"),
]

OPERATOR = "nobody"

SET_HIDDEN = """(isHidden) => {
    Object.defineProperty(document, "hidden", { value: isHidden, configurable: true });
    document.dispatchEvent(new Event("visibilitychange"));
}"""
"""A headless browser has no hidden tabs."""

SLOW_READER = """\
import time, types
from covey.cli.tap.sources import capture

read_all = capture.Capture._read_all

async def read_an_hour_later(self):
    capture.time = types.SimpleNamespace(time=lambda: time.time() + 3600, monotonic=time.monotonic)
    await read_all(self)

capture.Capture._read_all = read_an_hour_later
"""


@pytest.fixture(scope="module")
def lab() -> Iterator[Cluster]:
    """Two nodes with a third-party controller and an operator. Node 1 is the only registry server."""
    with TemporaryDirectory() as site:
        install_lamps(Path(site))
        with closing(Cluster(2, isolation="inline", environment={"PYTHONPATH": site})) as cluster:
            cluster.folder.chmod(0o711)
            for node in cluster:
                roles = f"security: {{roles: {{operator: [{OPERATOR}]}}, "
                node.file.write_text(node.file.read_text().replace("security: {", roles))
            cluster.up()
            yield cluster


@pytest.fixture(scope="module")
def console(lab: Cluster) -> Iterator[Console]:
    """A console that is connected to node 1."""
    with running_console("--state", str(lab[1].state)) as running:
        yield running


def run_in_thread(function: Any, *arguments: Any, **keywords: Any) -> Any:
    """Call something that runs an event loop in another thread, because Playwright's occupies this one."""
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(function, *arguments, **keywords).result()


def run(node: Node, *words: str) -> None:
    answer = node.covey(*words)
    assert answer.code == 0, answer


def panel(page: Page, name: str) -> Locator:
    return page.get_by_role("region", name=name, exact=True)


def search(page: Page, text: str) -> None:
    page.get_by_role("searchbox").fill(text)
    page.keyboard.press("Enter")


@pytest.fixture(scope="module")
def many_keys(lab: Cluster) -> None:
    values = {f"/app/many/key{index:03}": index for index in range(250)}
    values["/app/many/key200"] = {"padding": "-" * 500, "note": "Far Behind"}
    puts = [{"op": "put", "key": key, "value": value} for key, value in values.items()]
    for start in range(0, len(puts), 50):
        run_in_thread(lab[1].call, "registry", "txn", then=puts[start : start + 50])


@pytest.mark.usefixtures("many_keys")
def test_a_search_of_the_registry_covers_all_pages_folders_and_values(page: Page, console: Console) -> None:
    page.goto(f"{console.url}#/registry?prefix=/app/many/")
    links = panel(page, "Keys").get_by_role("cell").get_by_role("link")
    search(page, "key150")
    expect(links).to_have_text(["key150"])
    search(page, "behind far")
    expect(links).to_have_text(["key200"])
    search(page, MARKUP)
    expect(panel(page, "Keys")).to_contain_text(f'No keys with "{MARKUP}" found under /app/many/')
    page.get_by_role("link", name="root /").click()
    expect(page.get_by_role("searchbox")).to_have_value("/")
    search(page, "key249")
    expect(links).to_have_text(["app/many/key249"])
    search(page, "Lamp")
    expect(links.filter(has_text="resources/Lamp/")).to_have_text(["resources/Lamp/"])
    search(page, "alert(1) Memory")
    expect(links).to_have_text([re.compile("resources/Lamp/1-"), re.compile("resources/Lamp/2-")])
    expect(page.locator("main script, main img")).to_have_count(0)


def test_resources_are_found_by_a_class_and_by_a_name_with_signs(page: Page, console: Console) -> None:
    page.goto(f"{console.url}#/resources?class=Host")
    search(page, "lamp")
    panel(page, "Host").get_by_role("link", name="Lamp", exact=True).click()
    lamps = panel(page, "Lamp")
    expect(lamps).to_contain_text("50 of 120")
    for text in ("alert(1)", "Lamp", MARKUP):
        search(page, text)
        expect(lamps).to_contain_text("50 of 120" if text == "Lamp" else "2 of 2")
    search(page, "(Powr > 57)")
    expect(lamps).to_contain_text("did you mean")


def test_a_log_and_the_bus_are_searched_for_words_with_signs(lab: Cluster, page: Page, console: Console) -> None:
    page.goto(f"{console.url}#/node?number=1&select=alert(2)")
    expect(panel(page, "Log").locator("tbody tr").first).to_contain_text(MARKUP)
    assert lab[1].covey("registry", "get", "/app/missing (old)").code != 0
    page.goto(f"{console.url}#/bus?filter=missing (old)")
    expect(page.locator(".topic")).to_have_text(["get"])
    search(page, 'kind == "eror')
    expect(page.locator(".notice.bad")).to_be_visible()


@pytest.mark.usefixtures("many_keys")
@pytest.mark.parametrize(
    ("route", "last_row"), [("resources?class=Lamp", "120 of 120"), ("registry?prefix=/app/many/", "key249")]
)
def test_next_keeps_the_focus_up_to_the_last_page(page: Page, console: Console, route: str, last_row: str) -> None:
    page.goto(f"{console.url}#/{route}")
    next_page = page.get_by_role("button", name="Next")
    next_page.focus()
    for _ in range(2):
        with page.expect_response(re.compile(r"offset=[1-9]|after=")):
            page.keyboard.press("Enter")
        expect(next_page).to_be_focused()
    expect(page.locator("main")).to_contain_text(last_row)
    expect(next_page).to_be_disabled()
    expect(next_page).to_be_focused()


def test_a_column_heading_keeps_the_focus_when_it_sorts(page: Page, console: Console) -> None:
    page.goto(f"{console.url}#/resources?class=Lamp")
    page.get_by_role("link", name="Power").press("Enter")
    expect(page.get_by_role("link", name="Power ↑")).to_be_focused()


@pytest.mark.parametrize("token", ["wrong", "ключ", "x" * 10_000], ids=["ascii", "cyrillic", "long"])
def test_a_wrong_token_gets_a_message(page: Page, console: Console, token: str) -> None:
    page.goto(console.url_without_token)
    field = page.get_by_label("Token")
    expect(field).to_be_visible()
    expect(page.get_by_role("alert")).to_have_count(0)
    field.fill(token)
    field.press("Enter")
    expect(page.get_by_role("alert")).to_contain_text("The token was not accepted")
    field.fill(console.ready["token"])
    field.press("Enter")
    expect(page.locator(".session")).to_contain_text("live")


def test_a_link_that_opens_another_tab_does_not_pause_the_list(lab: Cluster, page: Page, console: Console) -> None:
    run(lab[1], "call", "dcm", "version")
    page.goto(f"{console.url}#/bus?filter=topic in ['dcm.version', 'clicked.later']")
    with page.context.expect_page() as opened:
        page.get_by_role("link", name="trace").first.click(modifiers=["Control"])
    opened.value.close()
    run(lab[1], "publish", "clicked.later")
    expect(page.locator(".topic").first).to_have_text("clicked.later")


def test_a_hidden_tab_has_no_stream_and_catches_up(lab: Cluster, page: Page, console: Console) -> None:
    def is_stream(request: Request) -> bool:
        return bool(re.search("api/(tap|events)", request.url))

    run(lab[1], "publish", "hidden.before")
    page.goto(f"{console.url}#/bus?filter=hidden.*")
    expect(page.locator(".topic")).to_have_text(["hidden.before"])
    with page.expect_event("requestfailed", lambda request: "api/tap" in request.url):
        page.evaluate(SET_HIDDEN, True)
    streams: list[Request] = []

    def note_start(request: Request) -> None:
        streams.extend(filter(is_stream, [request]))

    page.on("request", note_start)
    run(lab[1], "publish", "hidden.meanwhile")
    expect(page.get_by_role("alert")).to_contain_text("paused while this tab was hidden")
    page.remove_listener("request", note_start)
    assert not streams
    page.evaluate(SET_HIDDEN, False)
    expect(page.locator(".topic")).to_have_text(["hidden.meanwhile", "hidden.before"])
    expect(page.get_by_role("alert")).to_be_empty()


def test_calls_that_are_open_in_the_recorders_do_not_fail_on_a_slow_host(
    lab: Cluster, page: Page, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Long polls are always open. Their timeouts pass, by the console's clock, while it reads the recorders."""
    (tmp_path / "sitecustomize.py").write_text(SLOW_READER)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    with running_console("--state", str(lab[1].state)) as console:
        unanswered = "outcome in ['waiting', 'no answer']"
        page.goto(f"{console.url}#/bus?node=all&period=recent&routine=true&filter={unanswered}")
        expect(page.locator(".outcome").first).to_be_visible()
        assert set(page.locator(".outcome").all_inner_texts()) == {"waiting"}


def test_a_paused_queue_and_priorities_are_shown(lab: Cluster, page: Page, console: Console) -> None:
    run(lab[1], "queue", "put", "mail", "later", "--id", "plain")
    run(lab[1], "queue", "put", "mail", "now", "--id", "urgent", "--priority", "7")
    run(lab[1], "queue", "pause", "mail")
    page.goto(f"{console.url}#/queues?queue=mail")
    expect(page.locator(".heading .badge")).to_have_text("paused")
    expect(panel(page, "The queue is paused")).to_contain_text("covey queue resume mail")
    expect(page.get_by_role("columnheader").nth(2)).to_have_text("Priority")
    expect(page.get_by_role("row", name="urgent").get_by_role("cell").nth(2)).to_have_text("7")
    page.get_by_role("link", name="urgent").click()
    expect(panel(page, "Job")).to_contain_text("Priority7")
    expect(panel(page, "The queue is paused")).to_be_visible()
    run(lab[1], "queue", "resume", "mail")
    expect(panel(page, "The queue is paused")).to_have_count(0)


def test_a_cancelled_job_shows_its_key_and_progress(lab: Cluster, page: Page, console: Console) -> None:
    def export(rows: int) -> None:
        covey.progress(MARKUP, 0.4)
        covey.cancelled(wait=60)

    def cancel_a_running_job() -> None:
        with covey.connect_sync(state=lab[1].state) as bus, bus.queue("exports").work(export):
            job = bus.queue("exports").put(10, id="report", key="<b>customer</b>", priority=3)
            block_until(lambda: job.info().progress)
            job.cancel()

    run_in_thread(cancel_a_running_job)
    page.goto(f"{console.url}#/job?queue=exports&id=report")
    expect(page.locator(".heading .badge")).to_have_text("cancelled")
    expect(panel(page, "Job")).to_contain_text(f"Progress40% {MARKUP}Key<b>customer</b>")
    expect(page.locator("main script, main img, main b")).to_have_count(0)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
def test_a_console_without_the_admin_role_shows_calls_but_no_bodies(lab: Cluster, page: Page) -> None:
    run(lab[1], "call", "registry", "put", "key=/app/private", "value=needle")
    with running_console("--state", str(lab[1].state), user=OPERATOR) as console:
        page.goto(f"{console.url}#/bus?filter=topic == 'registry.put'")
        expect(page.locator(".topic").first).to_have_text("put")
        page.get_by_role("link", name="trace").first.click()
        expect(panel(page, "Steps")).to_contain_text("not available here")
        assert "needle" not in page.content()
        page.go_back()
        page.get_by_role("link", name="Messages").first.click()
        expect(page.locator(".message .topic").first).to_have_text("registry.put")
        page.get_by_label("Bodies").check()
        expect(page.locator(".notice.bad")).to_contain_text("admin")
        assert "needle" not in page.content()
        page.get_by_role("link", name="Registry").click()
        expect(panel(page, "Keys")).to_be_visible()
        search(page, "Lamp")
        expect(page.get_by_role("link", name="resources/Lamp/")).to_be_visible()


def test_a_filter_applies_to_rows_that_a_restarted_node_has_lost(lab: Cluster, page: Page, console: Console) -> None:
    run(lab[2], "publish", "lost.apple")
    run(lab[2], "publish", "lost.pear")
    topics = page.locator(".topic", has_text="lost.")
    page.goto(f"{console.url}#/bus?node=all&view=messages")
    expect(page.locator(".message", has_text="lost.")).to_have_count(2)
    page.get_by_role("link", name="Activity").click()
    expect(page.locator(".entry", has_text="lost.")).to_have_count(2)
    lab[2].kill()
    lab[2].start()
    run_in_thread(lab.wait_ready, allow_failed=True)
    run(lab[2], "publish", "lost.plum")
    searches = {
        "APPLE n2": ["lost.apple"],
        "lost.p*": ["lost.plum", "lost.pear"],
        'kind == "event" && source =~ "*@n2" && topic != "lost.pear"': ["lost.plum", "lost.apple"],
        'outcome == "no subscriber" && topic == "lost.pear"': ["lost.pear"],
    }
    for text, found in searches.items():
        search(page, text)
        expect(topics).to_have_text(found)
    search(page, "lost.*")
    everything = ["lost.plum", "lost.pear", "lost.apple"]
    expect(topics).to_have_text(everything)
    page.get_by_label("Node").select_option("1")
    expect(topics).to_have_count(0)
    page.get_by_label("Node").select_option("2")
    expect(topics).to_have_text(everything)
    page.get_by_label("Period").select_option("recent")
    search(page, "pear")
    expect(topics).to_have_text(["lost.pear"])
    page.get_by_role("link", name="Messages").first.click()
    expect(page.locator(".message .topic")).to_have_text(["lost.pear"])
