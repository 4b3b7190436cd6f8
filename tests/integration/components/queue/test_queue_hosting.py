"""Queues start on first use, obey grants, and raise alerts. The calls are those that any language can make."""

import asyncio
import json
import os
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any
from unittest.mock import AsyncMock, Mock

import covey
import pytest
from covey.bus.rpc.client import connect
from covey.cli.core.session import connect_to_node
from covey.components.client.queue_start import are_queues_unused, start_queues
from covey.components.daemon.hosting import demand
from covey.components.daemon.process.test_harness import HostedCluster, HostedNode
from covey.components.dcm.plugins.loading import built_in_components
from covey.components.interfaces.queue import SERVICE, Outcome, call_queue
from covey.errors import Denied, QueuesDown, Refused
from covey.plugins import discovery
from covey.testing import clock, cluster, node
from support.bus.other_users import AS_USER, USER, other_users

__all__ = ["clock", "cluster", "node"]  # fixtures

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _other_users() -> Iterator[None]:
    with other_users():
        yield


def grant(*queues: str) -> str:
    return json.dumps({"covey": 1, "applications": {"shop": {"users": [USER], "queues": queues}}})


def state(node: HostedNode) -> Any:
    return node.call("dcm", "plugin_why", name=SERVICE)["state"]


def firing(node: HostedNode) -> set[str]:
    return {row["name"] for row in node.call("resources", "condition_ls", built_in=True) if row["fired"]}


def test_an_application_starts_queues_and_may_use_only_its_own(cluster: Callable[..., HostedCluster]) -> None:
    first, second = cluster(2)
    first.call("dcm", "cluster_apply", text=grant("shop.*"), timeout=60)
    first.call("dcm", "doctor", timeout=60)
    assert second.run(are_queues_unused(second.bus))
    assert state(first) == state(second) == "found"

    async def main() -> None:
        async with covey.connect(second.state, name=AS_USER) as app:
            await start_queues(app)
            await start_queues(first.bus)
            queues = call_queue(app)
            assert not (await queues.jobs(queue="shop.mail")).total
            assert not await queues.wait_ready(queue="shop.mail", wait=0)
            with pytest.raises(covey.JobNotFound):
                await queues.job(queue="shop.mail", id="a")
            with pytest.raises(Denied):
                await queues.put(queue="bank", id="a")
            assert await are_queues_unused(app)
            assert (await queues.put(queue="shop.mail", id="a")).created
            (taken,) = (await queues.exchange(queue="shop.mail", worker="w", sequence=1, take=1)).jobs
            assert not await are_queues_unused(app)
            for target in (queues, call_queue(app, node=1)):
                for call in (
                    target.put(queue="bank", id="a"),
                    target.exchange(queue="bank", worker="x", sequence=1, take=1),
                    target.job(queue="bank", id="a"),
                    target.jobs(queue="bank"),
                    target.wait_ready(queue="bank", wait=0),
                    target.retry(queue="bank"),
                    target.remove(queue="bank"),
                ):
                    with pytest.raises(Denied) as caught:
                        await call
                    assert "add 'bank' to `applications.shop.queues`" in caught.value.hint
            async with covey.connect(second.state, name=AS_USER, read_only=True) as reader:
                assert (await call_queue(reader).jobs(queue="shop.mail")).total == 1
            waiting = asyncio.ensure_future(queues.job(queue="shop.mail", id="a", wait=5))
            await first.bus.call("dcm", "cluster_apply", text=grant(), timeout=60)
            outcome = {
                "queue": "shop.mail",
                "worker": "w",
                "sequence": 2,
                "outcomes": (Outcome(taken.id, taken.claim),),
            }
            await call_queue(first.bus).exchange(**outcome)
            with pytest.raises(Denied):
                await waiting
            with pytest.raises(Denied):
                await queues.exchange(queue="shop.mail", worker="w", sequence=2, take=1)
            assert (await queues.stats()).queues

    first.run(main())


def test_an_application_needs_the_topic_at_both_ends_and_the_queue_to_subscribe(
    cluster: Callable[..., HostedCluster],
) -> None:
    first, second = cluster(2)
    entry = {"users": [USER], "queues": ["mail"], "topics": ["order.*"]}
    first.call("dcm", "cluster_apply", text=json.dumps({"covey": 1, "applications": {"shop": entry}}), timeout=60)

    async def main() -> None:
        await first.bus.queue("bank").subscribe("*")
        async with covey.connect(second.state, name=AS_USER) as app:
            await app.queue("mail").subscribe("order.*")
            await app.queue("mail").subscribe("order.eu.*")
            for foreign in ("*", "bank.paid", "orders.*"):
                with pytest.raises(Denied, match="the topic"):
                    await app.queue("mail").subscribe(foreign)
            for change in (app.queue("bank").subscribe, app.queue("bank").unsubscribe):
                with pytest.raises(Denied, match="the queue 'bank'"):
                    await change("*")
            events = (app.publish(topic, None, durable=True) for topic in ("order.placed", "bank.paid"))
            allowed, denied = await asyncio.gather(*events, return_exceptions=True)
        assert allowed is None
        assert isinstance(denied, Denied) and "`applications.shop.topics`" in denied.hint
        queues = (await call_queue(first.bus).stats()).queues
        assert {queue.name: queue.ready for queue in queues} == {"bank": 1, "mail": 1}

    first.run(main())


def test_a_plain_event_that_a_queue_misses_raises_an_alert(node: HostedNode) -> None:
    node.run(node.bus.queue("mail").subscribe("order.placed"))
    node.clock.advance("1s")
    node.run(node.bus.publish("order.placed", bytes(300_000)))
    node.clock.advance("60s")
    assert firing(node) == {"events-not-durable"}


def test_full_queues_raise_a_warning_and_then_a_critical_alert(node: HostedNode) -> None:
    async def fill(count: int) -> None:
        for _ in range(count):
            await node.bus.queue("mail").put(os.urandom(30_000), delay=9999)

    node.call("dcm", "registry_quota", quota_bytes=2**20)
    node.run(fill(11))
    node.clock.advance("60s")
    assert firing(node) == {"queues-nearly-full"}
    with pytest.raises(covey.QueueFull, match="covey registry quota"):
        node.run(fill(11))
    node.clock.advance("60s")
    assert firing(node) == {"queues-nearly-full", "queues-full"}
    node.run(node.bus.registry.put("/app/key", "x" * 100_000))
    node.run(node.bus.queue("mail").purge())
    node.clock.advance("60s")
    assert not firing(node)


def test_the_name_is_reserved_before_first_use_and_a_block_is_explained(node: HostedNode) -> None:
    async def serve() -> None:
        async with covey.connect(node.state) as bus, bus.serve("queue", {}), bus.serve(SERVICE, {}):
            pass

    with pytest.raises(Denied, match="'covey-queue' is reserved"):
        node.run(serve())
    node.call("dcm", "plugin_block", name=SERVICE, reason="a test")
    with pytest.raises(Refused, match="blocked on n1"):
        node.run(start_queues(node.bus))


def test_a_read_only_connection_of_an_admin_reads_jobs_and_changes_none(node: HostedNode) -> None:
    async def main() -> None:
        await node.bus.queue("mail").put("hello", id="a")
        async with connect_to_node(node.state, read_only=True) as reader:
            assert await reader.call("registry", "get", key="/queues/jobs/mail/a")
            assert (await call_queue(reader).job(queue="mail", id="a")).body == "hello"
            with pytest.raises(Denied):
                await call_queue(reader).remove(queue="mail")

    node.run(main())


def test_the_alerts_of_queues_fire_and_end_by_themselves(node: HostedNode) -> None:
    node.run(start_queues(node.bus))
    node.call(SERVICE, "put", queue="mail", id="a", attempts=1)
    node.clock.advance("160s")
    assert firing(node) == {"jobs-waiting"}
    node.call(SERVICE, "exchange", queue="mail", worker="dies", sequence=1, take=1)
    node.clock.advance("55s")
    assert firing(node) == {"jobs-failed"}
    assert [finding["subject"] for finding in node.call("dcm", "doctor") if "subject" in finding] == ["mail"]
    node.call(SERVICE, "remove", queue="mail", state="failed")
    node.clock.advance("35s")
    assert not firing(node)


def test_jobs_behind_those_that_wait_for_them_raise_an_alert(node: HostedNode) -> None:
    queue = node.bus.queue("mail")

    async def wait_for_child(is_parent: bool) -> None:
        if is_parent:
            await (await queue.put(False)).result()

    async def main() -> None:
        parent = await queue.put(True)
        async with queue.work(wait_for_child, drain=0):
            await asyncio.sleep(170)
            alerts = await node.bus.call("resources", "condition_ls", built_in=True)
            assert {row["name"] for row in alerts if row["fired"]} == {"jobs-stalled"}
            assert await parent.cancel()
            await asyncio.sleep(45)

    node.run(main())
    assert not firing(node)


def test_a_handler_with_a_bug_raises_an_alert_until_a_retry_succeeds(node: HostedNode) -> None:
    addresses: dict[str, str] = {}

    async def look_up(name: str) -> str:
        return addresses[name]

    async def postpone(_body: None) -> None:
        raise covey.Retry("not yet")

    async def list_alerts() -> list[tuple[str, str]]:
        rows = await node.bus.call("resources", "condition_ls", built_in=True)
        return [(row["name"], alert["key"]["Name"]) for row in rows for alert in row["fired"]]

    async def main() -> None:
        mail, patient = node.bus.queue("mail"), node.bus.queue("patient")
        async with mail.work(look_up, attempts=153), patient.work(postpone, attempts=153):
            job = await mail.put("ann")
            await patient.put()
            await asyncio.sleep(90)
            assert await list_alerts() == [("jobs-failing", "doctor.jobs_failing/mail")]
            [listed] = (await call_queue(node.bus).jobs(queue="mail", failing=True)).jobs
            assert listed.error and listed.error.message.startswith("KeyError: 'ann'")
            addresses["ann"] = "ann@example.org"
            assert (await call_queue(node.bus).retry(queue="mail", failing=True)).count == 1
            assert await job.result(timeout=20) == "ann@example.org"
            await asyncio.sleep(35)
            assert not await list_alerts()

    node.run(main())


def test_a_dispatcher_raises_format_1_and_keeps_its_jobs(node: HostedNode) -> None:
    old_job = {"state": "ready", "number": 1, "data": "gaRib2R5Bw==", "attempts": 5, "created": 1, "since": 1}
    old_values = {"/queues/dispatcher": {"format": 1}, "/queues/jobs/mail/old": old_job}

    async def store_old_values() -> None:
        writes = [{"op": "put", "key": key, "value": value} for key, value in old_values.items()]
        async with connect(node.state, component=True) as bus:
            await bus.call("registry", "txn", then=writes)

    node.run(store_old_values())
    node.run(node.bus.queue("mail").put(8))
    assert node.call("registry", "get", key="/queues/dispatcher")["value"] == {"format": 3}
    exchange = {"queue": "mail", "worker": "w", "sequence": 1, "take": 2, "defaults": {"attempts": 9}}
    jobs = node.call(SERVICE, "exchange", **exchange)["jobs"]
    assert [(job["body"], job["attempts"]) for job in jobs] == [(7, 5), (8, 9)]


def test_a_block_on_the_primary_is_explained_and_raises_an_alert(cluster: Callable[..., HostedCluster]) -> None:
    primary, other = cluster(2)
    job = primary.run(primary.bus.queue("mail").put())
    primary.call("dcm", "plugin_block", name=SERVICE, reason="a test")
    primary.clock.advance("80s")
    assert firing(other) == {"queues-down"}
    assert other.call(SERVICE, "put", queue="mail", id="a")["created"]
    with pytest.raises(QueuesDown, match="blocked on n1, the registry's primary"):
        other.call(SERVICE, "job", queue="mail", id="a")
    with pytest.raises(Refused, match="blocked on n1"):
        primary.run(job.result())
    primary.call("dcm", "plugin_unblock", name=SERVICE)
    primary.clock.advance("35s")
    assert not firing(other)


@pytest.mark.parametrize("error", [RuntimeError("a crash"), Refused("a stall")], ids=str)
def test_doctor_reports_a_dispatcher_that_cannot_start(node: HostedNode, monkeypatch: Any, error: Exception) -> None:
    node.run(node.bus.queue("mail").put())
    monkeypatch.setattr("covey.components.queue.storage.Storage.take_over", AsyncMock(side_effect=error))
    node.call("dcm", "plugin_restart", name=SERVICE)
    assert "doctor.queues_down" in [finding["code"] for finding in node.call("dcm", "doctor", timeout=60)]


@pytest.fixture
def _no_entry_point(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    others = tuple(plugin for plugin in discovery.find_plugins() if plugin.name != SERVICE)
    monkeypatch.setattr(discovery, "_cached_candidates", Mock(return_value=others))
    built_in_components.cache_clear()
    yield
    built_in_components.cache_clear()


@pytest.mark.usefixtures("_no_entry_point")
def test_a_node_without_the_plugin_says_so(node: HostedNode) -> None:
    with pytest.raises(Refused, match="covey-queue is not installed on n1"):
        node.run(node.bus.queue("mail").put())


async def test_a_backlog_is_not_read_to_start_the_component(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(demand, "find_key", AsyncMock(return_value="/queues/jobs/mail/a"))
    monkeypatch.setattr(demand, "RegistryWatch", watch := Mock())
    await demand.wait_for_key(Mock(), ("/queues/",))
    watch.assert_not_called()


def test_an_application_can_create_the_keys_of_its_queues_but_not_change_them(node: HostedNode) -> None:
    node.call("dcm", "cluster_apply", text=grant("shop.*"), timeout=60)

    async def main() -> None:
        async with covey.connect(node.state, name=AS_USER) as app:
            for body in ("first", "second"):
                await app.queue("shop.mail").put(body, id="a")
            with pytest.raises(Denied):
                await app.call("registry", "add_job", queue="bank", id="a")
            for write in (app.registry.delete, partial(app.registry.put, value=1)):
                with pytest.raises(Denied):
                    await write("/queues/jobs/shop.mail/a")
            with pytest.raises(Denied):
                await app.call("registry", "txn", follow_up=True)
            assert (await call_queue(app).job(queue="shop.mail", id="a")).body == "first"

    node.run(main())
