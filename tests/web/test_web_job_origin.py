"""The console shows where a failed job came from, although no flight recorder has that call any more."""

import re
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest
from covey.testing import Cluster, Node
from playwright.sync_api import Page, expect
from support.queue_samples import failed_job
from support.waiting import block_until
from support.web import MARKUP, Console

# The cluster must start before the browser: it needs this thread's event loop.
pytestmark = [pytest.mark.cluster, pytest.mark.extended, pytest.mark.usefixtures("lab")]

SUPPORT = Path(__file__).parents[1] / "support"


@contextmanager
def running_orders(node: Node) -> Iterator[None]:
    words = [sys.executable, "-P", "-m", "covey.cli", "--state", node.state, "run", "parcels:app"]
    with subprocess.Popen(words, cwd=SUPPORT, stderr=subprocess.PIPE, text=True) as app:
        try:
            assert any("is ready" in line for line in app.stderr or ())
            yield
        finally:
            app.terminate()


def test_a_failed_job_shows_its_origin_after_the_node_that_added_it_has_restarted(
    lab: Cluster, page: Page, console: Console
) -> None:
    def list_failed() -> list[dict[str, str]]:
        return console.get("/api/queue/ls?queue=parcels&failed=true").json["data"]["jobs"]

    node = lab[3]
    with running_orders(node):
        assert node.covey("call", "orders", "order", "item=coffee").code == 0
        block_until(list_failed, "the job's failure")
    node.stop()
    node.start()
    with ThreadPoolExecutor(1) as pool:  # The browser occupies this thread's event loop.
        pool.submit(lab.wait_ready, allow_failed=True).result()
    job_id = list_failed()[0]["id"]
    with running_orders(node):  # The recorder gets an attempt, but lacks the addition.
        assert node.covey("queue", "retry", "parcels", job_id).code == 0
        block_until(list_failed, "the job's second failure")

    origin = re.compile(r"Added by\S+@n3In methodorders\.orderCalled by\S+@n3Trace\S+@3#\d+")
    page.goto(f"{console.url}#/queues?queue=parcels")
    page.get_by_role("link", name=job_id).click()
    expect(page.get_by_role("region", name="Origin")).to_contain_text(origin)
    page.get_by_role("region", name="Job", exact=True).get_by_role("link").click()
    expect(page.get_by_role("region", name=f"Origin of job {job_id}")).to_contain_text(origin)
    expect(page.locator("main")).not_to_contain_text("too old")


def test_the_claims_of_an_origin_stay_text(page: Page, console: Console) -> None:
    claims = {"sender": "shop@2", "cause": MARKUP, "method": MARKUP, "caller": MARKUP, "job": f"mail/{MARKUP}"}
    job = failed_job("a") | {"body": None, "headers": {}, "cause": "job:1", "trace": "abcd", "origin": claims}
    page.route("**/api/queue/show?*", lambda route: route.fulfill(json={"data": job, "warnings": []}))
    page.goto(f"{console.url}#/job?queue=mail&id=a")
    values = page.get_by_role("region", name="Origin").locator("dd")
    expect(values).to_have_text(["shop@n2", MARKUP, MARKUP, f"mail/{MARKUP}", MARKUP])
    expect(page.locator("main script, main img")).to_have_count(0)
