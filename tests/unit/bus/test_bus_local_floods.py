"""A component that users have flooded still gets the cluster's own messages, and runs its timers."""

import asyncio

import pytest
from covey.bus.messages import CLIENT_TOPIC, Envelope, Hello, Kind, Role
from covey.bus.peers.endpoints import Connection, LocalClient
from covey.bus.rpc.services import inbox
from covey.bus.server.local.large_messages import LARGE_BYTES, MAX_WAITING_BYTES, LargeMessages
from covey.bus.server.routing.client_queues import MAX_SENDS_FOR_COMPONENT, admit_request, admit_response
from covey.bus.server.routing.router import Router
from covey.bus.transport.flow_control import WINDOW_BYTES
from msgspec.structs import replace
from support.waiting import wait_until

READ = Envelope(Kind.REQUEST, (1,), topic="registry.get", role=Role.ADMIN)
RENEWAL = replace(READ, topic="registry.lease_renew")
DEPARTURE = Envelope(Kind.EVENT, topic=CLIENT_TOPIC)


@pytest.fixture
def handled(monkeypatch):
    """The handled messages. Each takes a millisecond on the inbox's clock."""
    envelopes = []
    monkeypatch.setattr(inbox, "monotonic", lambda: len(envelopes) / 1000)
    return envelopes


def receive(handled, envelopes):
    box = inbox.Inbox(
        lambda envelope, body, size, is_late: handled.append("late" if is_late else envelope), lambda: None
    )
    for envelope in envelopes:
        box.put(envelope, b"", 0)
    return box


async def test_a_short_burst_keeps_its_order(handled):
    envelopes = [*[READ] * 50, DEPARTURE, RENEWAL, READ]
    receive(handled, envelopes)
    await wait_until(lambda: len(handled) == len(envelopes))
    assert handled == envelopes


async def test_a_flood_yields_to_the_loop_and_is_overtaken_by_a_renewal_but_not_by_a_departure(handled):
    receive(handled, [*[READ] * 1000, DEPARTURE, RENEWAL])
    await asyncio.sleep(0)
    assert len(handled) < 20
    await wait_until(lambda: len(handled) == 1002)
    assert handled.index(RENEWAL) < 120
    assert handled[-1] == DEPARTURE


async def test_waiting_messages_are_handled_when_their_connection_ends(handled):
    receive(handled, [READ] * 1000).finish()
    assert len(handled) == 1000


async def test_only_users_requests_become_late(handled):
    receive(handled, [*[READ] * 6000, DEPARTURE]).finish()
    assert handled[:5000] == [READ] * 5000
    assert handled[-2:] == ["late", DEPARTURE]


def test_only_the_clusters_own_messages_enter_a_full_window():
    registry = LocalClient(Connection("local", 1), "registry", Role.COMPONENT, 0, 0, 1)
    window = registry.window
    window.add(WINDOW_BYTES)
    assert admit_request(window, Role.COMPONENT, READ, 100)
    assert admit_request(window, Role.LOOK, RENEWAL, 100)
    assert admit_response(window, registry, "registry.get", 100)
    assert not admit_request(window, Role.ADMIN, READ, 100)
    assert not admit_request(window, Role.ADMIN, replace(RENEWAL, ids=()), 100)
    assert not admit_request(window, Role.COMPONENT, replace(READ, topic="registry.get.user"), 100)
    assert not admit_response(window, registry, "registry.get.user", 100)


@pytest.mark.parametrize(
    ("provider_role", "sender_role", "is_limited"),
    [(Role.COMPONENT, Role.ADMIN, True), (Role.COMPONENT, Role.COMPONENT, False), (Role.ADMIN, Role.ADMIN, False)],
)
def test_a_components_queue_takes_a_limited_number_of_users_sends(provider_role, sender_role, is_limited):
    router = Router()
    router.connections.hello("store", Hello("store", provider_role is Role.COMPONENT, ("store",)), provider_role, 0, 2)
    router.connections.hello("sender", Hello("sender", sender_role is Role.COMPONENT), sender_role, 0, 3)
    sends = Envelope(Kind.REQUEST, (), "", "store", "store.put", count=100)
    batches = MAX_SENDS_FOR_COMPONENT // sends.count - 1  # The welcome is in the queue too.
    for _ in range(batches + 5):
        router.from_client("sender", sends, b"", 0.0)
    assert router.counters["notes_dropped"] == (500 if is_limited else 0)
    (output,) = router.from_client("sender", replace(sends, ids=tuple(range(1, 101)), budget=5.0), b"", 0.0)
    assert output.kind is Kind.REQUEST, "calls still pass"


async def test_a_users_large_message_delays_only_its_own_connection():
    routed = []
    queue = LargeMessages(lambda connection, frames: routed.append(frames[0]), lambda: None)
    queue.components.add("registry")
    large = bytes(LARGE_BYTES)
    queue.put("camera", ["first", large])
    queue.put("camera", ["second", b""])
    queue.put("shop", ["small", b""])
    queue.put("registry", ["listing", large])
    await asyncio.sleep(0)
    assert routed == ["small", "listing", "first"]
    queue.finish("camera")
    assert routed[3:] == ["second"]


async def test_waiting_large_messages_are_bounded():
    routed = []
    queue = LargeMessages(lambda connection, frames: routed.append(connection), lambda: None)
    large = bytes(LARGE_BYTES)
    for _ in range(2000):
        queue.put("camera", [large])
    assert 0 < (2000 - len(routed)) * LARGE_BYTES <= MAX_WAITING_BYTES
    await wait_until(lambda: len(routed) == 2000)
