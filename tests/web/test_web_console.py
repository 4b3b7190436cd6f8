"""`covey web` against real daemons: its API over HTTP, and its pages in Chromium."""

import asyncio
import json
import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from covey.bus.capture.record import Record
from covey.cli.web.api import MAX_TAPS, LiveApi
from covey.cli.web.tap_views import MAX_BATCH_MESSAGES, BatchView
from covey.errors import NotFound
from covey.testing import Cluster, Node
from playwright.sync_api import Locator, Page, Request, Route, expect
from support.bus.fake_tap import record
from support.nodes.output_schema import check
from support.queue_samples import failed_job, queue_stats
from support.status import service_status
from support.waiting import block_until
from support.web import MARKUP, SECRET, Console, events, running_console

# The cluster must start before the browser, whichever tests are selected: it needs this thread's event loop.
pytestmark = [pytest.mark.cluster, pytest.mark.xdist_group("web"), pytest.mark.usefixtures("lab")]

SUPPORT = Path(__file__).parents[1] / "support"


def run_in_thread(function: Any, *arguments: Any, **keywords: Any) -> Any:
    """Call something that runs an event loop in another thread, because Playwright's occupies this one."""
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(function, *arguments, **keywords).result()


def panel(page: Page, name: str) -> Locator:
    return page.get_by_role("region", name=name, exact=True)


def search(page: Page, text: str) -> None:
    page.get_by_role("searchbox").fill(text)
    page.keyboard.press("Enter")


def flood(node: Node, count: int) -> None:
    async def publish() -> None:
        async with node.connect() as bus:
            for index in range(count):
                await bus.publish("app.flood", {"index": index})
            await bus.call("bus", "ping")

    run_in_thread(asyncio.run, publish())


@pytest.mark.parametrize(
    ("path", "line"),
    [
        ("cluster/ls", "cluster ls"),
        ("node/ls", "node ls"),
        ("node/boot-log?node=n3", "node boot-log n3"),
        ("registry/ls?prefix=/nodes/&consistency=stale", "registry ls /nodes/ --consistency stale"),
        ("resource/class?class=Lamp", "resource class Lamp"),
        ("condition/ls?all", "condition ls --all"),
        ("registry/get?key=/app/missing", "registry get /app/missing"),
    ],
)
def test_the_api_returns_what_the_command_prints(lab: Cluster, console: Console, path: str, line: str) -> None:
    words = ["-o", "json", *shlex.split(line)]
    served, printed = console.get(f"/api/{path}"), json.loads(lab[2].covey(*words).out)
    check(words, served.text)
    assert served.json | {"generated_at": ""} == printed | {"generated_at": ""}
    assert served.status == (404 if "error" in printed else 200)


def test_commands_without_a_node_option_can_be_sent_to_another_node(console: Console) -> None:
    third = console.get("/api/node/ls").json["data"][2]
    assert console.get("/api/node/verdict", node="n3").json["data"]["original"] == third["id"]


def test_paging_does_not_hide_the_limit_option_of_a_command(lab: Cluster, console: Console) -> None:
    for _ in range(21):  # one more than the default
        run_in_thread(lab[2].call, "resources", "run", cls="Lamp", key="lamp-03", action="Stop", of_node=2)
    assert len(console.get("/api/resource/actions", limit=21).json["data"]) == 21


def test_only_the_health_route_works_without_the_token(console: Console) -> None:
    routes = [route.path for route in LiveApi(Mock(), Mock()).routes() if "{" not in route.path]
    for path in routes + console.get("/api").json["commands"]:
        assert console.get(path, token=False).status == (200 if path == "/healthz" else 401), path


def test_even_the_token_changes_nothing(console: Console) -> None:
    assert console.get("/api/registry/put", key="/app/x", value="1").status == 404
    assert console.get("/api/registry/get", method="POST").status == 405


def test_secrets_are_redacted(lab: Cluster, console: Console) -> None:
    with console.open("/api/tap", payload="true", filter='topic == "resources.set"') as response:
        batches = events(response)
        next(batches)
        assert lab[2].covey("resource", "set", "Lamp", "lamp-07", f"Pin={SECRET}", "--node", "2").code == 0
        request = next(message for batch in batches for message in batch["messages"] if message["kind"] == "request")
    assert request["body"]["values"] == {"Pin": "<redacted>"}
    resource = console.get("/api/resource/show", key="lamp-07", node=2, **{"class": "Lamp"})
    assert resource.status == 200
    assert SECRET not in resource.text + json.dumps(request)


def test_taps_are_limited(console: Console) -> None:
    def occupy_tap(stack: ExitStack) -> None:
        block_until(lambda: stack.enter_context(console.open("/api/tap")).status == 200, "a free tap")

    with ExitStack() as stack:
        for _ in range(MAX_TAPS):
            occupy_tap(stack)
        assert console.get("/api/tap").json["error"]["code"] == "bus.overloaded"
        assert console.get("/api/trace", cause="none").status == 200
    with ExitStack() as stack:
        occupy_tap(stack)


def test_the_registry_is_browsed_one_level_at_a_time(lab: Cluster, console: Console) -> None:
    keys = [f"/app/tree/a/{index}" for index in range(110)] + [f"/app/tree/a{index:03}" for index in range(110)]
    for part in (keys[:60], keys[60:120], keys[120:180], keys[180:]):
        run_in_thread(lab[1].call, "registry", "txn", then=[{"op": "put", "key": key, "value": 1} for key in part])
    first = console.get("/api/registry/browse", prefix="/app/tree/").json["data"]
    second = console.get("/api/registry/browse", prefix="/app/tree/", after=first["next"]).json["data"]
    assert [entry["key"] for entry in first["entries"] + second["entries"]] == ["/app/tree/a/", *keys[110:]]
    assert second["next"] is None


def test_node_page_opens_on_health_and_shows_the_log(page: Page, console: Console) -> None:
    page.goto(f"{console.url}#/node?number=3")
    expect(page.locator("main section").first).to_contain_text(re.compile(r"not running: broken.*Memory available\d"))
    expect(panel(page, "Boot")).to_contain_text("joined the membership view")
    expect(panel(page, "Identity check")).to_contain_text("all three ids agree")
    expect(panel(page, "Plugins").get_by_role("listitem").first).to_contain_text(MARKUP)
    expect(panel(page, "Log")).to_contain_text(MARKUP)
    search(page, "ONERROR")
    expect(panel(page, "Log").locator("tbody tr", has_not_text=MARKUP)).to_have_count(0)
    expect(panel(page, "Log")).to_contain_text(MARKUP)
    assert "token" not in page.url
    expect(page.locator("main script, main img")).to_have_count(0)


def test_labels_are_shown_as_text(lab: Cluster, page: Page, console: Console) -> None:
    lab[2].write_labels({"role": "<b>web</b>"})
    assert lab[2].covey("reload").code == 0
    for route in ("", "#/node?number=2"):
        page.goto(console.url + route)
        expect(page.locator("main")).to_contain_text("role=<b>web</b>")
    lab[2].write_labels({})
    assert lab[2].covey("reload").code == 0


def test_a_third_party_class_gets_its_pages(lab: Cluster, page: Page, console: Console) -> None:
    page.goto(f"{console.url}#/resources?class=Lamp")
    lamps = panel(page, "Lamp")
    expect(lamps).to_contain_text("50 of 180")
    expect(lamps.get_by_role("row", name="lamp-02")).to_contain_text(re.compile("1 MiB.*2 W"))
    expect(lamps.get_by_role("row", name="lamp-01")).to_contain_text(re.compile("unreadable.*unknown"))
    page.get_by_role("button", name="Next").click()
    expect(lamps).to_contain_text("100 of 180")
    page.keyboard.press("/")
    page.keyboard.type("Powr > 57\n")
    expect(lamps).to_contain_text("did you mean")
    page.get_by_label("Selection").fill("Power > 57")
    page.keyboard.press("Enter")
    expect(lamps).to_contain_text("6 of 6")
    search(page, "N2 lamp-5")
    expect(lamps).to_contain_text("10 of 10")
    search(page, "Power > 57")
    page.get_by_role("link", name="Power").click()
    page.get_by_role("link", name="Power ↑").click()
    expect(lamps.locator("tbody tr").first).to_contain_text("lamp-59")

    page.goto(f"{console.url}#/resources?class=Lamp")
    page.get_by_role("link", name=MARKUP).click()
    expect(page.get_by_role("heading", level=1)).to_contain_text(MARKUP)
    expect(page.get_by_role("img", name="Recent Power")).to_be_visible()
    page.get_by_role("button", name="Copy covey resource run").first.click()
    copied = shlex.split(page.evaluate("navigator.clipboard.readText()").replace("UINT32", "2"))
    assert copied == ["covey", "resource", "run", "Lamp", MARKUP, "Blink", "Times=2", "--node", "n1"]
    assert lab[2].covey(*copied[1:]).code == 0


def test_registry_keys_and_values_stay_text(lab: Cluster, page: Page, console: Console) -> None:
    key = "/app/<script>alert(3)"
    run_in_thread(lab[1].call, "registry", "put", key=key, value={"text": MARKUP + "\u202e", "large": 2**63 - 1})
    page.goto(f"{console.url}#/registry")
    search(page, "app")
    expect(panel(page, "Keys").get_by_role("link", name="nodes/")).to_have_count(0)
    page.get_by_role("link", name="app/").click()
    page.get_by_role("link", name="<script>alert(3)").click()
    expect(panel(page, "Value")).to_contain_text(MARKUP + "\\u202e")
    expect(panel(page, "Value")).to_contain_text(str(2**63 - 1))
    expect(page.locator("main script, main img")).to_have_count(0)


def test_the_overview_explains_alerts_and_services(lab: Cluster, page: Page, console: Console, tmp_path: Path) -> None:
    condition = {"class": "Lamp", "event": "Power < 0.6", "severity": "critical", "summary": MARKUP}
    file = tmp_path / "conditions.yaml"
    file.write_text(json.dumps({"covey": 1, "conditions": {"dim": condition}}))
    page.goto(console.url)
    expect(panel(page, "Failover services")).to_contain_text("No services are defined")
    expect(panel(page, "Doctor findings")).to_contain_text("broken")
    assert lab[2].covey("condition", "define", str(file)).code == 0
    expect(panel(page, "Health")).to_contain_text(re.compile("Needs attention.*3 critical alerts"))
    assert lab[2].covey("condition", "silence", "dim", "--node", "n3", "--for", "1h", "--reason", MARKUP).code == 0
    page.reload()  # The alerts have shown that the page updates itself, which takes 5 s each time.
    expect(panel(page, "Silences")).to_contain_text(re.compile(f"dim, node n3.*until.*{re.escape(MARKUP)}"))
    expect(panel(page, "Alerts").get_by_text("silenced")).to_have_count(1)
    assert lab[2].covey("condition", "unsilence", "dim", "--node", "n3").code == 0
    file.write_text(
        json.dumps(
            {"covey": 1, "failover": {"shop": {"resources": [{"class": "Lamp", "key": "lamp-05"}], "fence": "none"}}}
        )
    )
    assert lab[2].covey("failover", "define", str(file), "--no-wait").code == 0
    page.reload()
    expect(panel(page, "Failover services")).to_contain_text("shop")
    expect(panel(page, "Health")).to_contain_text("service shop is")  # the lamp never comes on
    panel(page, "Failover services").get_by_role("link", name="shop").click()
    expect(panel(page, "Explanation")).to_contain_text("shop")
    page.go_back()
    assert lab[2].covey("failover", "undefine", "shop", "--yes").code == 0
    panel(page, "Alerts").get_by_role("link", name=f"Lamp {MARKUP}").first.click()
    expect(panel(page, "Attributes")).to_contain_text("0.5 W")


def test_the_overview_shows_the_instances_of_a_replicated_service(page: Page, console: Console) -> None:
    replica = {"node": "n2", "role": "replica", "in_sync": True, "can_take_over": True, "lag_bytes": 8, "note": ""}
    silent = {
        "node": "n3",
        "role": "unknown",
        "in_sync": None,
        "can_take_over": None,
        "lag_bytes": None,
        "note": MARKUP,
    }
    replication = {"synchronous": True, "max_lag_bytes": None, "degraded": True, "commits_wait": True}
    service = service_status("db", "running") | {"instances": [replica, silent], "replication": replication}
    keys = {"data": {"entries": [{}]}, "warnings": []}
    page.route("**/api/registry/browse?*failover*", lambda route: route.fulfill(json=keys))
    page.route("**/api/failover/ls*", lambda route: route.fulfill(json={"data": [service], "warnings": []}))
    page.goto(console.url)
    rows = panel(page, "Failover services").get_by_role("row")
    expect(rows.nth(3).get_by_role("cell")).to_have_text(["n2", "replica", "yes", "yes", "8 B", "\N{EN DASH}"])
    expect(rows.nth(4).get_by_role("cell")).to_have_text(["n3", *["unknown"] * 4, MARKUP])
    expect(panel(page, "Health")).to_contain_text("commits to db wait")


def test_the_overview_shows_the_selector_of_a_service_as_text(page: Page, console: Console) -> None:
    service = service_status("web", "running") | {"selector": {"role": MARKUP}, "nodes": ["n1", "n2"]}
    keys = {"data": {"entries": [{}]}, "warnings": []}
    page.route("**/api/registry/browse?*failover*", lambda route: route.fulfill(json=keys))
    page.route("**/api/failover/ls*", lambda route: route.fulfill(json={"data": [service], "warnings": []}))
    page.goto(console.url)
    expect(panel(page, "Failover services")).to_contain_text(f"role={MARKUP} (n1, n2)")


def test_the_services_page_shows_failover_services_with_nodes_and_reasons(page: Page, console: Console) -> None:
    services = [
        service_status("db", "running", node="n1", pending_restart=["port"]),
        service_status("web", "blocked", node="n2", reason=MARKUP),
    ]
    keys = {"data": {"entries": [{}]}, "warnings": []}
    # Only a stale read finds the keys without a quorum.
    page.route("**/api/registry/browse?*failover*consistency=stale", lambda route: route.fulfill(json=keys))
    page.route("**/api/failover/ls*", lambda route: route.fulfill(json={"data": services, "warnings": []}))
    page.goto(f"{console.url}#/services")
    cells = panel(page, "Failover services").get_by_role("cell")
    web = ["web", "blocked", "n2", MARKUP, "0"]
    expect(cells).to_have_text(["db", "running", "n1", "restart pending for port", "0", *web])
    page.get_by_label("Node", exact=True).select_option("2")
    expect(cells).to_have_text(web)


def test_the_queues_page_starts_nothing_and_shows_jobs_as_text(page: Page, console: Console) -> None:
    page.goto(console.url)
    page.get_by_role("link", name="Queues").click()
    expect(panel(page, "Jobs by queue")).to_contain_text("No queue has jobs or workers")
    assert "covey-queue" not in {row["service"] for row in console.get("/api/bus/services").json["data"]}

    jobs = {"jobs": [failed_job(MARKUP, MARKUP)], "total": 1}
    jobs["jobs"][:0] = [failed_job(str(number)) | {"state": "delayed"} for number in range(100)]
    jobs["jobs"][-1] |= {"state": "cancelled", "progress": {"message": MARKUP, "fraction": 0.5}}
    jobs["total"] = 101
    queues = [queue_stats("mail", failing=5, cancelled=3)]
    page.route("**/api/queue/ls", lambda route: route.fulfill(json={"data": queues, "warnings": []}))
    page.route("**/api/queue/ls?*", lambda route: route.fulfill(json={"data": jobs, "warnings": []}))
    page.reload()
    counts = ["7", "0", "2", "5", "1", "4", "3"]
    expect(page.get_by_role("cell")).to_have_text(["mail failed failing", *counts, "1 min 30 s", "3", "500 B"])
    page.get_by_role("link", name="5", exact=True).click()
    expect(panel(page, "Jobs").locator(".badge", has_text="failing")).to_have_count(100)
    page.get_by_role("button", name="Next").click()
    expect(panel(page, "Jobs").locator("tbody tr")).to_contain_text([f"50% {MARKUP}app.error: {MARKUP}"])
    expect(page.locator("main script, main img")).to_have_count(0)


def test_the_configuration_page_shows_versions_the_rollout_and_drift(
    lab: Cluster, page: Page, console: Console, tmp_path: Path
) -> None:
    def apply(resources: dict[str, Any], code: int = 0) -> None:
        (tmp_path / "cluster.yaml").write_text(json.dumps({"covey": 1, "resources": resources}))
        applied = lab[2].covey("cluster", "apply", str(tmp_path / "cluster.yaml"), "--prune", "--yes")
        assert applied.code == code, applied.err

    def lamp(label: str) -> dict[str, Any]:
        values = {"Name": "lamp-09", "Label": "first line\nfor the others\n"}
        return {"class": "Lamp", "values": values, "per_node": {"n1": {"Label": label}}, "rollout": {"at_once": 1}}

    apply({"desk": lamp("first line\nsecond line\n")})
    page.goto(f"{console.url}#/configuration")
    expect(panel(page, "Rollout")).to_contain_text(re.compile("complete.*desk.*n1.*done.*n3.*done"))
    changes = page.get_by_role("region", name="Changes in version")
    expect(changes).to_contain_text(re.compile("create.*resources/desk"))

    apply({"desk": lamp(f"first line\n{MARKUP}\n")}, code=1)  # The controller refuses this label.
    page.reload()
    expect(panel(page, "Rollout").get_by_role("row", name="n1")).to_contain_text(f"set failed: {MARKUP}")
    expect(panel(page, "Drift")).to_contain_text("resources/desk")
    expect(changes.locator(".diff .bad")).to_have_text("-second line")
    expect(changes.locator(".diff .good")).to_have_text(f"+{MARKUP}")
    panel(page, "Versions").get_by_role("link").nth(1).click()
    expect(changes).to_contain_text(re.compile("create.*resources/desk"))

    page.goto(f"{console.url}#/resource?class=Lamp&key=lamp-09&node=1")
    expect(panel(page, "Declaration").get_by_role("row", name="Label")).to_contain_text("second line")
    expect(panel(page, "Declaration")).to_contain_text(f"set failed: {MARKUP} is no label")
    apply({})


def test_a_hold_is_shown_on_the_overview(page: Page, console: Console) -> None:
    """The key is added on its way to the browser."""
    listing = {"data": [{"key": "/hold", "value": {"since": "2026-01-01T00:00:00.000Z"}}], "warnings": []}
    page.route("**/api/registry/ls?prefix=%2Fhold", lambda route: route.fulfill(json=listing))
    page.goto(console.url)
    expect(panel(page, "Held after a restore")).to_contain_text("covey cluster resume --plan")


def test_networks_page_shows_paths_and_traffic(page: Page, console: Console) -> None:
    page.goto(f"{console.url}#/networks")
    expect(panel(page, "Paths").locator("figure").first.locator("td.good")).to_have_count(6)
    expect(panel(page, "Traffic by service").get_by_role("row", name="liveness").first).to_contain_text("B/s")
    expect(panel(page, "Link load").get_by_role("row", name="n1 → n2 bus")).to_contain_text("bit/s")


def open_tap(page: Page, console: Console, expression: str) -> Locator:
    """Open the live messages, which begin with those that earlier tests have left in the recorder."""
    page.goto(f"{console.url}#/bus?view=messages&payload=true&filter=size<0")
    with page.expect_response(lambda response: "api/tap" in response.url and "size" not in response.url):
        page.get_by_label("Filter").fill(expression)
        page.keyboard.press("Enter")
    return panel(page, "Messages")


def test_tap_hides_routine_traffic_until_it_is_asked_for(page: Page, console: Console) -> None:
    page.goto(f"{console.url}#/bus")
    page.get_by_role("link", name="Messages").click()
    messages = panel(page, "Messages")
    heartbeats = messages.locator(".topic", has_text="groups.message.beat")
    expect(messages).to_contain_text(re.compile(r"\d routine hidden"))
    expect(heartbeats).to_have_count(0)
    page.get_by_label("Routine traffic").check()
    expect(heartbeats.first).to_be_visible()


def test_tap_can_be_filtered_and_opens_a_trace(lab: Cluster, page: Page, console: Console) -> None:
    messages = open_tap(page, console, 'topic == "resources.ls" || topic =~ "app.*"')
    assert lab[2].covey("publish", "app.<script>alert(4)</script>", json.dumps(MARKUP)).code == 0
    assert lab[2].covey("resource", "ls", "Host").code == 0
    newest = messages.locator(".message:nth-child(-n+3)")
    expect(newest.locator(".topic")).to_have_text(["resources.ls", "resources.ls", "app.<script>alert(4)</script>"])
    expect(newest.locator(".preview").last).to_contain_text(MARKUP)
    expect(page.locator("main script, main img")).to_have_count(0)

    messages.locator("summary").first.click()
    expect(messages.get_by_role("button", name="Resume")).to_be_visible()
    messages.get_by_role("link").first.click()
    diagram = page.get_by_role("img", name="Sequence diagram")
    expect(diagram.locator(".band")).to_have_count(3)
    expect(diagram.locator(".arrow.request", has_text="resources.read_local")).to_have_count(2)


def test_tap_selects_by_the_names_that_it_shows(lab: Cluster, page: Page, console: Console) -> None:
    messages = open_tap(page, console, 'destination == "resources@n2" && topic == "resources.ls"')
    assert lab[2].covey("resource", "ls", "Host").code == 0
    messages.locator("summary").first.click()
    expect(messages.locator(".message").first).to_contain_text(re.compile(r"Addresses\s*client-[\d.]+@n2 → resources"))


@pytest.fixture(scope="module")
def shop(lab: Cluster) -> Iterator[None]:
    """Three programs, of which shop on node 2 calls stock on node 3, which calls price on node 1."""
    with ExitStack() as stack:
        programs = [
            stack.enter_context(
                subprocess.Popen(
                    [sys.executable, "-P", SUPPORT / "shop.py", service],
                    env=os.environ | {"COVEY_STATE": str(lab[number].state)},
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                )
            )
            for service, number in (("shop", 2), ("stock", 3), ("price", 1))
        ]
        assert [program.stdout and program.stdout.readline() for program in programs] == [b"ready\n"] * 3
        yield


@pytest.mark.usefixtures("shop")
def test_nested_calls_are_mapped_traced_and_counted_once(lab: Cluster, page: Page, console: Console) -> None:
    page.goto(f'{console.url}#/bus?node=all&filter=topic in ["shop.get", "stock.get", "price.get"]')
    activity = panel(page, "Activity")
    expect(activity.locator(".badge").first).to_have_text("live")
    assert [lab[2].covey("call", "shop", "get", f"item={item}").code for item in ("tea", MARKUP)] == [0, 4]
    page.get_by_role("link", name="Call map").click()
    for edge in ("clientshop", "shopstock", "stockprice"):
        expect(panel(page, "Call map").locator("tbody tr", has_text=edge)).to_have_text(re.compile(r"s21$"))

    page.get_by_role("link", name="Activity").click()
    expect(activity.locator(".entry")).to_have_count(6)
    failed = activity.locator(".entry", has_text="→ shop@n2").first
    expect(failed.locator(".latency")).to_have_text(re.compile(r"\d m?s"))
    failed.get_by_role("link", name="trace").click()
    lanes = page.get_by_role("img", name="Sequence diagram").locator("text.strong title")
    expect(lanes).to_have_text([re.compile("client-.*@n2"), "shop@n2", "stock@n3", "price@n1"])
    expect(panel(page, "Steps").locator(".way").last).to_have_text("stock@n3 → price@n1")
    expect(panel(page, "Steps").locator(".entry", has_text=re.compile(r"@\d"))).to_have_count(0)
    price = panel(page, "Steps").locator(".entry", has_text="price.get")
    expect(price.locator(".outcome")).to_have_text(NotFound.code)
    expect(price.locator(".cause")).to_have_text(f"{MARKUP} has no price")
    expect(price.locator("pre").first).to_contain_text(f'"item": "{MARKUP}"')
    expect(page.locator("main script, main img")).to_have_count(0)

    page.get_by_role("link", name="Services").click()
    programs = [re.compile(f"^{provider}.*210$") for provider in ("pricen1", "shopn2", "stockn3")]
    plugins = [re.compile(f"^controller.{name}") for name in ("broken", "lamps")]
    expect(panel(page, "Programs").locator("tbody tr")).to_have_text(plugins + programs)
    expect(panel(page, "Subscriptions")).to_contain_text("No program has a subscription")
    search(page, "liveness.view")
    expect(panel(page, "Subscriptions").locator("tbody tr").first).to_contain_text("liveness.")
    rows = json.loads(lab[2].covey("tap", "hist", "--node", "all", "-o", "json").out)["data"]
    counts = {row["topic"]: (row["count"], row["errors"]) for row in rows}
    assert [counts[f"{service}.get"] for service in ("shop", "stock", "price")] == [(2, 1)] * 3

    panel(page, "Programs").get_by_role("row", name="shop").get_by_role("link", name="1", exact=True).click()
    expect(activity.locator(".cause")).to_have_text([f"{MARKUP} has no price"])
    activity.locator(".topic").click()
    activity.get_by_role("link", name="shop.get").click()
    expect(panel(page, "Messages").locator(".kind")).to_have_text(["error", "request"])
    expect(panel(page, "Messages").locator(".latency").first).to_have_text(re.compile(r"\d m?s"))


def test_a_failed_job_is_shown_and_leads_to_its_call(lab: Cluster, page: Page, console: Console) -> None:
    words = [sys.executable, "-P", "-m", "covey.cli", "--state", lab[2].state, "run", "parcels:app"]
    with ExitStack() as stack:
        app = stack.enter_context(subprocess.Popen(words, cwd=SUPPORT, stderr=subprocess.PIPE, text=True))
        stack.callback(app.terminate)
        assert any("is ready" in line for line in app.stderr or ())
        page.goto(f'{console.url}#/bus?filter=source == "orders" || destination == "orders"')
        activity = panel(page, "Activity")
        # The idle app has renewed its subscription.
        expect(activity).to_contain_text(re.compile(r": 0 matched · \d+ routine hidden"))

        assert lab[2].covey("call", "orders", "order", f"item={MARKUP}").code == 0
        failed = activity.locator(".entry", has=page.locator(".outcome", has_text="failed"))
        expect(failed.locator("summary")).to_contain_text(re.compile(r"orders@n2 → parcelsjob \w+failed"))
        expect(failed.locator(".cause")).to_contain_text(f"{MARKUP} fits into no parcel")
        expect(page.locator("main script, main img")).to_have_count(0)
        failed.get_by_role("link", name="trace").click()
        steps = panel(page, "Steps").locator(".entry")
        expect(steps.first).to_contain_text(re.compile(r"client-[\d.]+@n2 → orders@n2orderok"))
        outcomes = steps.filter(has_text="→ parcels").locator(".outcome .badge")
        expect(outcomes).to_have_text(["added", "started", "failed"])
        expect(page.locator(".arrow.error")).to_contain_text(re.compile(r"job \w+ failed"))
        steps.first.get_by_role("link", name="trace").click()
        expect(steps.first.locator("pre").first).to_contain_text(MARKUP)

    page.goto(console.url)
    panel(page, "Doctor findings").get_by_role("link", name="jobs have failed: 1 in parcels").click()
    panel(page, "Jobs").get_by_role("cell").get_by_role("link").click()
    expect(panel(page, "Body")).to_contain_text(MARKUP)
    expect(panel(page, "Last error")).to_contain_text(re.compile(r'parcels\.py", line \d+, in ship'))
    expect(page.locator("main script, main img")).to_have_count(0)
    trace = panel(page, "Job").get_by_role("link").inner_text()
    panel(page, "Job").get_by_role("link").click()
    expect(outcomes).to_have_text(["added", "started", "failed"])
    page.get_by_role("link", name="Bus").first.click()
    search(page, trace)
    expect(activity.locator(".outcome .badge")).to_have_text(["failed", "started"])
    assert lab[2].covey("queue", "rm", "parcels", "--failed", "--yes").code == 0  # Its alert would disturb others.


def test_the_alert_of_failed_jobs_leads_to_them(page: Page, console: Console) -> None:
    alert = {"key": {"Name": "doctor.jobs_failed/mail"}, "node": 1, "since": "2026-01-01T00:00:00Z"}
    conditions = [{"name": "jobs-failed", "class": "Finding", "fired": [alert], "evaluable": True}]
    page.route("**/api/condition/ls?*", lambda route: route.fulfill(json={"data": conditions, "warnings": []}))
    page.goto(console.url)
    expect(panel(page, "Alerts").get_by_role("link")).to_have_attribute("href", "#/queues?queue=mail&state=failed")


def test_the_bus_page_loses_no_rows_and_has_one_stream(lab: Cluster, page: Page, console: Console) -> None:
    def publish(topic: str) -> None:
        assert lab[2].covey("publish", topic).code == 0

    streams: set[Request] = set()

    def note_start(request: Request) -> None:
        if re.search("api/(tap|events)", request.url):
            streams.add(request)

    def note_end(request: Request) -> None:
        streams.discard(request)

    page.on("request", note_start)
    page.on("requestfailed", note_end)
    publish("kept.before")
    page.goto(f"{console.url}#/bus?filter=kept")
    activity = panel(page, "Activity")
    topics = activity.locator(".topic")
    topics.click()
    publish("kept.while_open")
    expect(activity).to_contain_text("1 matched")
    expect(topics).to_have_text(["kept.before"])
    assert len(streams) == 1
    page.remove_listener("request", note_start)
    page.remove_listener("requestfailed", note_end)

    topics.click()
    expect(topics).to_have_text(["kept.while_open", "kept.before"])
    page.get_by_role("link", name="Queues").click()
    publish("kept.while_away")
    page.go_back()  # Only the recorder has the new row, and it has the others again.
    expect(topics).to_have_text(["kept.while_away", "kept.while_open", "kept.before"])
    search(page, "n2 KEPT.while")
    expect(topics).to_have_text(["kept.while_away", "kept.while_open"])


def test_a_calls_outcome_replaces_the_row_that_was_waiting(page: Page, console: Console) -> None:
    view = BatchView("")
    view.is_live = True
    request = record(at=1.0, source="shop@2", destination="stock", topic="stock.count")
    view.take(Record(**request))
    view.until(3.0)
    waiting = view.batch()["entries"]
    view.take(Record(**request | {"at": 4.0, "kind": "reply", "source": "stock@2", "destination": "shop@2"}))
    batch = view.batch()
    batch["entries"][:0] = waiting
    assert [entry["outcome"] for entry in batch["entries"]] == ["waiting", "ok"]
    page.route("**/api/recent?*", lambda route: route.fulfill(json={"data": batch, "warnings": []}))
    page.goto(f"{console.url}#/bus?period=recent")
    expect(page.locator(".outcome")).to_have_text(["ok"])


def test_the_tap_does_not_round_large_integers(lab: Cluster, page: Page, console: Console) -> None:
    messages = open_tap(page, console, "app.large")
    assert lab[2].covey("publish", "app.large", json.dumps({"count": 2**63 - 1}), "--json").code == 0
    expect(messages.locator("pre")).to_contain_text(str(2**63 - 1))


def test_a_recording_needs_no_cluster(lab: Cluster, page: Page, tmp_path: Path) -> None:
    file = tmp_path / "incident.pcapng"
    assert lab[2].covey("resource", "ls", "Host", "-s", 'Name != "needle"').code == 0
    assert lab[2].covey("call", "dcm", "version", "--header", f"note={MARKUP}").code == 0
    assert lab[2].covey("tap", "snap", str(file), "--node", "all", "--last", "30s").code == 0
    with running_console(str(file), "--state", str(tmp_path)) as console:
        assert console.get("/api/recording", token=False).status == 401
        envelopes = console.get("/api/recording", filter='topic == "resources.ls"')
        assert envelopes.json["data"]["messages"] and "needle" not in envelopes.text
        page.goto(f"{console.url}#/bus?payload=true&filter=topic==%22resources.ls%22")
        message = page.locator(".message", has_text="needle")
        expect(message.locator(".way")).to_contain_text("@n2")
        message.locator("summary").click()
        message.get_by_role("link").click()
        expect(page.get_by_role("img", name="Sequence diagram").locator(".band")).to_have_count(3)
        expect(page.locator(".way").first).to_have_text(re.compile("@n2 → resources@n2"))
        page.goto(f"{console.url}#/bus?payload=true&filter=%22note%22 in headers")
        message = page.locator(".message", has_text="dcm.version")
        message.locator("summary").click()
        expect(message).to_contain_text(json.dumps(MARKUP))
        message.get_by_role("link").click()
        expect(page.locator(".entry")).to_contain_text(json.dumps(MARKUP))


@pytest.mark.extended
def test_a_flood_does_not_grow_the_page(lab: Cluster, page: Page, console: Console) -> None:
    """This follows the test of a recording, which would otherwise have to read the flood."""
    messages = open_tap(page, console, "app.fl*")
    flood(lab[2], 3000)
    expect(messages).to_contain_text(re.compile(r"3,000 matched · [1-9][\d,]* skipped · 0 dropped"))
    expect(messages.locator(".message")).to_have_count(MAX_BATCH_MESSAGES)
    messages.get_by_role("button", name="Pause").click()
    flood(lab[2], 5)
    expect(messages).to_contain_text("3,005 matched")
    expect(messages.locator(".preview").first).to_contain_text("2999")


IS_ANY_CLIPPED = """(elements) => new Promise((resolve) => {
    const observer = new IntersectionObserver((entries) => {
        observer.disconnect();
        resolve(entries.some((entry) => entry.intersectionRatio < 0.99));
    });
    elements.forEach((element) => observer.observe(element));
})"""
"""Checks all elements as `to_be_in_viewport` does, but in one call to the browser."""


def test_every_tab_of_every_page_is_within_a_narrow_window(page: Page, console: Console) -> None:
    page.goto(console.url)
    sections = page.get_by_role("navigation", name="Sections").get_by_role("link")
    expect(sections).to_have_count(9)
    tabs = page.locator(".top nav a, .tabs a")
    addresses = [link.get_attribute("href") for link in sections.all()]
    addresses += ["#/node?number=2", "#/queues?queue=mail", "#/resources?class=Host", "#/trace?cause=x"]
    for width in (400, 800):
        page.set_viewport_size({"width": width, "height": 800})
        for address in addresses:
            page.goto(f"{console.url}{address}")
            expect(page.locator("main")).to_have_attribute("data-key", re.split(r"[/?]", address)[1])
            block_until(lambda: not tabs.evaluate_all(IS_ANY_CLIPPED), f"the tabs of {address} to fit in {width} px")
            assert page.evaluate("document.documentElement.scrollWidth") <= width, address


def test_128_nodes_fit_on_the_screen(page: Page, console: Console) -> None:
    """The status is enlarged on its way to the browser."""
    with console.open("/api/events") as response:
        event = next(events(response))
    data = event["status"]["data"]
    data["nodes"] = [data["nodes"][0] | {"number": number, "name": f"n{number}"} for number in range(1, 129)]
    data["nodes"][99] |= {"state": "offline", "name": MARKUP}

    def respond(route: Route) -> None:
        route.fulfill(body=f"event: status\ndata: {json.dumps(event)}\n\n")

    page.route("**/api/events", respond)
    page.goto(console.url)
    tiles = panel(page, "Nodes").get_by_role("link")
    expect(tiles).to_have_count(128)
    expect(tiles.first).to_contain_text(MARKUP)
    box = panel(page, "Nodes").bounding_box()
    assert box and box["height"] < 720


def test_a_lost_node_quorum_or_daemon_never_looks_healthy(lab: Cluster, page: Page, console: Console) -> None:
    page.goto(console.url)
    health, banner, nodes = panel(page, "Health"), page.get_by_role("alert"), panel(page, "Nodes")
    expect(health).to_contain_text(re.compile("3 of 3.*tolerates 0 server losses"))
    assert console.get("/healthz").status == 200

    lab[3].kill()
    expect(health).to_contain_text("n3 is down")
    expect(nodes.get_by_role("row", name="n3")).to_contain_text("down")
    expect(panel(page, "Membership")).to_contain_text("n3 left")
    nodes.get_by_role("link", name="n3").click()
    expect(health).to_contain_text(re.compile("Needs attention.*n3 is down.*Loadunknown"))
    page.go_back()

    for number, reason in ((1, "no quorum|registry is unavailable"), (2, "daemon is unavailable")):
        lab[number].kill()
        expect(banner).to_contain_text(re.compile(f"Stale data.*({reason})"))
        expect(health).to_contain_text("State unknown")
        expect(nodes.locator(".badge")).to_have_text(["unknown"] * 3)
        assert console.get("/healthz").status == 503

    for node in lab:
        node.start()
    run_in_thread(lab.wait_ready, allow_failed=True)
    expect(health).to_contain_text("3 of 3")
    expect(banner).to_be_empty()
    assert console.get("/healthz").status == 200


def test_the_bus_page_follows_a_node_that_returns(lab: Cluster, page: Page, console: Console) -> None:
    assert lab[3].covey("publish", "returned.before").code == 0
    page.goto(f"{console.url}#/bus?node=all&filter=returned.*")
    activity = panel(page, "Activity")
    expect(activity.locator(".topic")).to_have_text(["returned.before"])
    lab[3].kill()
    expect(activity).to_contain_text("offline: n3")
    lab[3].start()
    run_in_thread(lab.wait_ready, allow_failed=True)
    assert lab[3].covey("publish", "returned.after").code == 0
    expect(activity.locator(".topic")).to_have_text(["returned.after", "returned.before"])
    expect(activity.locator(".notice")).to_have_count(0)


def test_a_restarted_console_is_found_again(lab: Cluster, page: Page) -> None:
    with running_console("--state", str(lab[1].state)) as first:
        page.goto(first.url)
        expect(page.locator(".session")).to_contain_text("n1live")
    expect(page.get_by_role("alert")).to_contain_text("server is not responding")
    expect(panel(page, "Health")).to_contain_text("State unknown")
    with running_console("--state", str(lab[1].state), listen=first.ready["listen"]) as second:
        expect(page.get_by_role("heading", name="Token required")).to_be_visible()
        page.goto(second.url)
        expect(page.locator(".session")).to_contain_text("n1live")
