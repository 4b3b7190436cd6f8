"""The tap's brief view on real nodes, as a user at a terminal or a pipe sees it."""

import asyncio
import json
import os
import re
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import covey
import pytest
from covey.bus.server.interface import call_broker
from covey.testing import Cluster, Node, running_cluster
from support.terminal import covey_on_terminal
from support.waiting import block_until

pytestmark = [pytest.mark.cluster, pytest.mark.xdist_group("tap")]


@pytest.fixture(scope="module")
def lab() -> Iterator[Cluster]:
    with running_cluster(2) as cluster:
        yield cluster


def tap_words(node: Node, *words: str) -> list[str]:
    return ["--state", str(node.state), "tap", *words]


def test_a_slow_call_waits_and_ctrl_c_prints_the_summary(lab: Cluster) -> None:
    may_answer = threading.Event()
    with (
        covey.connect_sync(lab[1].state) as provider,
        covey.connect_sync(lab[1].state) as caller,
        provider.serve("oven", {"bake": lambda: may_answer.wait(60)}),
        covey_on_terminal(*tap_words(lab[1], "--destination", "oven")) as terminal,
        ThreadPoolExecutor(1) as thread,
    ):
        assert "Ctrl-C" in terminal.process.stderr.readline()
        call = thread.submit(caller.call, "oven", "bake", timeout=60)
        terminal.read_until("waiting")
        may_answer.set()
        call.result()
        terminal.read_until(" ok ")
        terminal.process.send_signal(signal.SIGINT)
        waiting, answered, summary = terminal.read_to_end().splitlines()
    assert re.search(r" > oven +bake +waiting ", waiting) and re.search(r" > oven +bake +ok +[\d.]+ s ", answered)
    assert (summary, terminal.process.returncode) == ("Showed 1 call.", 0)


def test_a_program_that_starts_after_the_tap_is_found_by_its_name(lab: Cluster) -> None:
    with (
        covey.connect_sync(lab[1].state) as shop,
        covey.connect_sync(lab[1].state, name="till") as till,
        covey_on_terminal(*tap_words(lab[2], "--source", "shop", "--count", "1")) as terminal,
    ):
        assert "Ctrl-C" in terminal.process.stderr.readline()
        with shop.serve("shop", {"order": lambda: shop.call("dcm", "version", node="n2")}):
            till.call("shop", "order")
            assert re.search(r"shop@n1 > dcm +version +ok ", terminal.read_to_end())
            past = lab[2].covey("tap", "--brief", "--last", "5m", "--source", "shop")
            assert re.search(r"shop@n1 > dcm +version +ok ", past.out)


async def test_an_app_without_methods_is_shown_under_its_name(lab: Cluster) -> None:
    """So is another connection of its process, whose label is ignored because it is the name of a component."""
    async with (
        covey.App("auditor").running(lab[1].state) as app_bus,
        covey.connect(lab[1].state, label="registry") as other,
    ):
        for bus in (app_bus, other):
            await bus.publish("audit.began", None)
            await bus.call("bus", "ping")
        answer = await asyncio.to_thread(lab[1].covey, "tap", "--brief", "--last", "1m", "--topic", "audit.began")
    assert re.findall(r"(\S+) +audit.began", answer.out) == ["auditor", "auditor"]


def test_a_flood_into_grep_is_reported_on_standard_error(lab: Cluster) -> None:
    command = [sys.executable, "-m", "covey.cli", *tap_words(lab[1], "flood.*", "-o", "table")]
    reading, writing = os.pipe()
    with subprocess.Popen(command, stdout=writing, stderr=subprocess.PIPE, text=True) as tap:
        try:
            os.close(writing)
            assert "Ctrl-C" in tap.stderr.readline()
            with covey.connect_sync(lab[1].state) as bus:  # Nobody reads the pipe yet, so the tap falls behind.
                for number in range(15_000):
                    bus.publish("flood.x", number)
                bus.call("bus", "ping")
            tap.send_signal(signal.SIGINT)
            grep = subprocess.run(["grep", "-c", "flood.x"], stdin=reading, capture_output=True, check=True, timeout=60)
            dropped = re.search(r"the tap has dropped (\d+) messages", tap.stderr.read())
        finally:
            tap.kill()
            os.close(reading)
    assert dropped and int(grep.stdout) + int(dropped[1]) == 15_000


def test_a_filter_without_matches_names_the_node_that_has_them(lab: Cluster) -> None:
    assert lab[2].covey("publish", "app.elsewhere", "x").code == 0
    answer = lab[1].covey("tap", "--brief", "--last", "1m", "--topic", "app.elsewhere")
    assert "hint: there are matches on n2; use --node n2 or --node all" in answer.err


@pytest.mark.parametrize(("words", "warns"), [(['{"a": 5}'], True), (['{"a": 5}', "--json"], False), (["on"], False)])
def test_publish_warns_of_json_that_is_sent_as_a_string(lab: Cluster, words: list[str], warns: bool) -> None:
    answer = lab[1].covey("-o", "table", "publish", "app.temp", *words)
    assert (answer.code, "add --json" in answer.err) == (0, warns)


def test_a_failed_job_leads_to_its_steps_and_its_body(lab: Cluster) -> None:
    def send(_: str) -> None:
        raise ValueError("no such mailbox")

    with covey.connect_sync(lab[1].state) as bus, bus.queue("mail").work(send), suppress(covey.JobFailed):
        bus.queue("mail").put("nobody", id="j1", attempts=1).result(timeout=60)
    failed = lab[1].covey("tap", "--brief", "--last", "5m", "--kind", "error", "--destination", "mail").out
    trace = lab[1].covey("tap", "--brief", "--trace", failed.splitlines()[0].split()[-1])
    assert "no such mailbox" in trace.out and re.search(r"job j1 +added", trace.out)
    steps = lab[1].covey("tap", "--brief", "--last", "5m", "--topic", "job j1", "--payload").out
    assert re.findall(r"job j1 +(\w+)", steps) == ["added", "started", "failed"] and '"nobody"' in steps
    output = lab[1].covey("tap", "--brief", "-o", "json", "--last", "5m", "--topic", "job j1").out
    job = json.loads(output.splitlines()[2])
    assert (job["type"], job["to"], job["job"], job["outcome"], job["failed"]) == ("job", "mail", "j1", "failed", True)
    assert "no such mailbox" in job["error"]["message"]
    assert "only with --brief" in lab[1].covey("tap", "--last", "5m", "--topic", "job j1").err


async def test_an_orders_trace_leads_to_its_failed_job_among_others(lab: Cluster) -> None:
    """All jobs fail at once, with more bytes of errors than a flight recorder keeps of one message."""
    orders = range(40)
    all_run = asyncio.Barrier(len(orders) + 1)

    async def order(number: int) -> None:
        await shop.publish("shop.ordered", number, durable=True)

    async def invoice(number: int) -> None:
        await worker.queue("books").put(number, id=f"b{number}", attempts=1)

    async def book(number: int) -> None:
        await worker.call("bus", "ping")
        await all_run.wait()
        raise covey.NotFound(f"no account {number}" + "." * 1900)

    async with covey.connect(lab[1].state) as shop, covey.connect(lab[2].state) as worker:
        await worker.queue("invoices").subscribe("shop.ordered")
        async with (
            shop.serve("orders", {"order": order}),
            worker.queue("invoices").work(invoice, concurrency=len(orders)),
            worker.queue("books").work(book, concurrency=len(orders)),
        ):
            await asyncio.gather(*(shop.call("orders", "order", number=n, cause=f"order-{n}") for n in orders))
            await all_run.wait()  # Leaving the block then waits until the errors are reported.
    out = (await asyncio.to_thread(lab[1].covey, "tap", "--brief", "-o", "json", "--trace", "order-7")).out
    entries = [entry for entry in map(json.loads, out.splitlines()) if entry.get("what") in ("job b7", "ping")]
    steps = [(entry["depth"], entry["outcome"]) for entry in entries]
    assert steps == [(3, "added"), (4, "started"), (5, "ok"), (4, "failed")]
    assert re.findall(r"no account \d+", out) == ["no account 7"]


@pytest.mark.parametrize("last", [0.0, 60.0])
async def test_payload_topics_limit_bodies(lab: Cluster, last: float) -> None:
    options = {"filter": f'topic =~ "limit{last:.0f}.*"', "payload_topics": [f"limit{last:.0f}.a"], "last": last}

    async def bodies(reader: covey.Client, *, payload: bool) -> dict[str, bool]:
        broker = call_broker(reader)
        live = None if last else await broker.tap_attach(payload=payload, **options)
        for name in "ab":
            await admin.publish(f"limit{last:.0f}.{name}", "secret")
        await admin.call("bus", "ping")
        tap = (live or await broker.tap_attach(payload=payload, **options)).tap
        records = []
        while len({record.topic for record in records}) < 2:
            records += (await broker.tap_next(tap=tap)).records
        await broker.tap_detach(tap=tap)
        return {record.topic[-1]: record.body is not None for record in records}

    async with covey.connect(lab[1].state) as admin, covey.connect(lab[1].state, read_only=True) as reader:
        assert await bodies(admin, payload=True) == {"a": True, "b": False}
        assert await bodies(reader, payload=False) == {"a": False, "b": False}
        assert await bodies(reader, payload=True) == {"a": True, "b": False}


@pytest.mark.parametrize("number", [signal.SIGHUP, signal.SIGKILL])
def test_a_recording_can_be_read_at_once_and_survives_its_tap(lab: Cluster, tmp_path: Path, number: int) -> None:
    file = tmp_path / "bell.pcapng"

    def count_events() -> int:
        return lab[1].covey("tap", "read", str(file), "-o", "json").out.count('"bell.rang"')

    with covey_on_terminal(*tap_words(lab[1], "bell.*", "--write", str(file))) as terminal:
        assert "Ctrl-C" in terminal.process.stderr.readline()
        lab[1].covey("publish", "bell.rang", "1")
        block_until(count_events)
        terminal.process.send_signal(number)
        terminal.process.wait(30)
    assert count_events()


def test_a_recorded_call_is_repeated_on_its_node_and_counted_once(lab: Cluster, tmp_path: Path) -> None:
    orders = []

    def order(item: str, tag: Any) -> None:
        orders.append((item, tag))

    with covey.connect_sync(lab[2].state) as provider, provider.serve("cafe", {"order": order}):
        with covey.connect_sync(lab[1].state) as caller:
            caller.call("cafe", "order", item="tea", tag=b"\xff", node=2)
        line = lab[1].covey("tap", "--brief", "--last", "5m", "--topic", "cafe.order").out.splitlines()[0]
        words = ["call", "--like", line.split()[-1], "item=7"]
        unconfirmed = lab[1].covey(*words)
        assert "pass --yes" in unconfirmed.err and "cafe@n2 order" in unconfirmed.err
        assert lab[1].covey(*words, "--yes").code == 0
    assert orders == [("tea", b"\xff"), ("7", b"\xff")]

    file = str(tmp_path / "a.pcapng")
    assert lab[1].covey("tap", "snap", file, "--node", "all").code == 0
    rows = json.loads(lab[1].covey("-o", "json", "tap", "hist", file).out)["data"]
    assert [row["count"] for row in rows if row["topic"] == "cafe.order"] == [2]
