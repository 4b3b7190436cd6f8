"""Durable events with real daemons. `test_queue_faults.py` has all faults, on both engines."""

import json
import os
import random
import shutil
from collections.abc import Callable
from functools import partial
from pathlib import Path

import covey
import pytest
from covey.components.client.blocking.send_queue import BURST_MESSAGES
from covey.components.interfaces.queue import MAX_VALUE_BYTES
from covey.testing import Cluster
from support.queues.faults import Fault, add_jobs_through_fault, kill_component, restart, restart_worker
from support.queues.site import EventSite, running_site
from support.waiting import TIMEOUT_SECONDS, block_until

pytestmark = pytest.mark.cluster


@pytest.mark.extended
def test_each_queue_handles_each_acknowledged_event_through_restarts_and_a_kill() -> None:
    rng = random.Random(0)
    with running_site("embedded", pace_seconds=0.08, kind=EventSite) as site:
        for inject in (restart_worker, kill_component, restart):
            add_jobs_through_fault(site, Fault(inject, "primary", 0), site.find_primary(), 300, rng)
        site.wait_until_empty()
        assert len(site.added) == 3 * 300 * len(site.queues)
        assert site.records.find_violations(site.added) == []


def test_a_blocking_publish_is_durable_within_a_burst(cluster: Callable[..., Cluster]) -> None:
    node = cluster(1)[1]
    with covey.connect_sync(node.state) as bus:
        bus.queue("q").subscribe("order.placed")
        for number in range(5):
            for _ in range(2 * BURST_MESSAGES):
                bus.publish("load", None)
            bus.publish("order.placed", number, durable=True)
            assert node.call("covey-queue", "jobs", queue="q")["total"] == number + 1


def test_the_commands_subscribe_publish_and_unsubscribe(cluster: Callable[..., Cluster]) -> None:
    node = cluster(1)[1]
    publish = ("publish", "order.placed", "book", "--durable", "--id", "7")
    with covey.connect_sync(node.state) as bus, bus.subscribe("order.placed") as events:
        refused = node.covey(*publish)
        assert (refused.code, "no queue is subscribed" in refused.err) == (4, True)
        bus.publish("order.placed", "plain")
        assert events.get(TIMEOUT_SECONDS).body == "plain"
    node.covey("queue", "subscribe", "audit", "order.*", "-o", "json")
    for _ in range(2):
        assert node.covey(*publish, "--header", "tenant=a").err == ""
    (job,) = node.call("covey-queue", "jobs", queue="audit")["jobs"]
    shown = node.covey("queue", "show", "audit", job["id"]).out
    assert all(text in shown for text in ("order.placed", '"book"', "tenant"))
    assert "No queue will store order.*" in node.covey("queue", "unsubscribe", "audit").err
    assert "order.*" in node.covey("queue", "unsubscribe", "audit", "--yes", "-o", "json").out
    assert node.covey(*publish).code == 4
    worker = {"queue": "audit", "worker": "w", "defaults": {"owner": "shop"}}
    node.call("covey-queue", "exchange", sequence=2, **worker)
    node.call("covey-queue", "exchange", sequence=3, leaving=True, **worker)
    assert node.covey("queue", "disown", "audit").out == "audit no longer belongs to shop\n"
    assert json.loads(node.covey("queue", "disown", "audit", "-o", "json").out)["data"]["former_owner"] is None
    for command, is_paused in (("pause", True), ("resume", False)):
        assert [
            json.loads(node.covey("queue", command, "audit", "-o", "json").out)["data"]["changed"] for _ in range(2)
        ] == [True, False]
        assert ("audit (paused)" in node.covey("queue", "ls").out) == is_paused
    assert "no queue named adit" in node.covey("queue", "pause", "adit").err


def test_a_restore_brings_back_the_subscriptions_and_events_of_its_backup(
    cluster: Callable[..., Cluster], tmp_path: Path
) -> None:
    node = cluster(1)[1]
    backup = str(tmp_path / "registry.backup")
    with covey.connect_sync(node.state) as bus:
        bus.queue("audit").subscribe("order.*")
        bus.publish("order.placed", "saved", durable=True, id="1")
        assert node.covey("registry", "backup", backup).code == 0
        bus.queue("audit").unsubscribe("order.*")
    node.stop()
    shutil.rmtree(node.state)
    restored = node.covey("registry", "restore", backup, "--node", str(node.file), "--yes")
    assert restored.code == 0, restored.err
    node.start()
    node.wait_online()
    topics = []
    with covey.connect_sync(node.state) as bus:
        with pytest.raises(covey.Refused, match="held after a restore") as refused:
            bus.publish("order.paid", "during the hold", durable=True)
        assert "`covey cluster resume --plan`" in refused.value.hint
        assert bus.queue("other").put().state() == "ready"
        bus.queue("late").subscribe("order.paid")
        for option in ("--plan", "--yes"):
            rows = [line.split() for line in node.covey("cluster", "resume", option).out.splitlines()]
            assert ["audit", "order.*"] in rows and ["late", "order.paid"] in rows
        bus.publish("order.placed", "repeated", durable=True, id="1")
        bus.publish("order.paid", "after the hold", durable=True)
        assert node.call("covey-queue", "jobs", queue="late")["total"] == 1
        with bus.queue("audit").work(lambda body, job: topics.append(job.topic)):
            bus.queue("audit").put().result(TIMEOUT_SECONDS)
    assert topics == ["order.placed", "order.paid", None]


def test_a_full_queue_is_reported_early_then_named_and_can_be_unsubscribed(cluster: Callable[..., Cluster]) -> None:
    node = cluster(1)[1]
    node.call("dcm", "registry_quota", quota_bytes=32 * 2**20)
    make_body = partial(os.urandom, MAX_VALUE_BYTES - 100)
    with covey.connect_sync(node.state) as bus:
        bus.queue("abandoned").subscribe("order.*")
        for _ in range(8):
            bus.publish("order.large", make_body(), durable=True)
        assert "unsubscribe abandoned" in node.call("covey-queue", "findings")[0]["hint"]
        with pytest.raises(covey.QueueFull):
            for _ in range(64):
                bus.publish("order.large", make_body(), durable=True)
        bus.queue("mail").subscribe("order.large")
        with pytest.raises(covey.QueueFull, match="the subscribed queue 'abandoned' is full"):
            bus.publish("order.large", make_body(), durable=True)
        assert node.call("covey-queue", "jobs", queue="mail")["total"] == 0
        assert bus.queue("other").put(make_body()).state() == "ready"
        bus.queue("abandoned").unsubscribe("order.*")
        bus.publish("order.large", make_body(), durable=True)
        assert node.call("covey-queue", "jobs", queue="mail")["total"] == 1


@pytest.mark.parametrize("wait_for_ready", [False, True])
def test_a_blocking_worker_restores_its_subscription(cluster: Callable[..., Cluster], wait_for_ready: bool) -> None:
    node = cluster(1)[1]
    with covey.connect_sync(node.state, wait_for_ready=wait_for_ready) as bus:
        bus.queue("q").subscribe("t")
        with bus.queue("q").work(lambda body: None):
            assert node.call("covey-queue", "unsubscribe", queue="q") == ["t"]
            block_until(lambda: node.call("covey-queue", "stats")["queues"][0].get("topics"))
