"""Names that are used once leave the broker's and the clients' tables, and take nothing from those in use."""

import gc
import weakref

import pytest
from covey.bus import codec
from covey.bus.messages import Envelope, Hello, Kind, Role
from covey.bus.rpc.services.service import MAX_CACHED_METHODS, Service, verb
from covey.bus.server.routing import latencies
from covey.bus.server.routing.latencies import MAX_TOPICS, OTHER, Latencies
from covey.bus.server.routing.responses import MAX_ERROR_CODES
from covey.bus.server.routing.router import Router
from covey.bus.transport.counted_names import IDLE_SECONDS, MAX_UNUSED_NAMES
from covey.bus.transport.traffic import MAX_COUNTERS, Traffic
from covey.errors import Failed
from support.bus.router import make_router, reply


def call(router: Router, provider: str, service: str) -> None:
    router.from_client("a", Envelope(Kind.REQUEST, (7,), "", service, f"{service}.get", budget=5.0), b"\x80", 0.0)
    router.from_client(provider, reply(router.clients["a"].source, 7), b"\xc0", 0.0)


def test_ended_services_lose_their_histograms_and_an_idle_provider_keeps_its_own() -> None:
    router = make_router()
    call(router, "s", "store")
    for number in range(MAX_TOPICS + 100):
        service = f"job.n{number}"
        router.connections.hello("j", Hello("worker", False, (service,)), Role.ADMIN, 1000, 102)
        call(router, "j", service)
    for now in (1.0, 10 * IDLE_SECONDS):
        router.sweep(now)
        state = router.exchange.latencies.state()
        assert {"store.get", f"{service}.get"} <= state.keys()
        assert len(state) == MAX_UNUSED_NAMES + 2


def test_a_busy_remote_method_outlasts_a_burst_of_new_ones() -> None:
    histograms = Latencies(lambda topic: False)
    for number in range(2 * MAX_TOPICS):
        histograms.record_response("shop.buy", 0.0, 1, False, "outbound")
        histograms.record_response(f"job{number}.get", 0.0, 1, False, "outbound")
    assert OTHER not in histograms.state()
    histograms.sweep(IDLE_SECONDS - 1)
    histograms.record_response("shop.buy", 0.0, 1, False, "outbound")
    histograms.sweep(IDLE_SECONDS)
    assert len(histograms.state()) == MAX_UNUSED_NAMES + 1
    assert histograms.state()["shop.buy"].steps == [(0, 2 * MAX_TOPICS + 1)]


def test_idle_methods_of_a_provider_make_room_in_a_full_table(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(latencies, "MAX_TOPICS", 2)
    histograms = Latencies(lambda topic: True)
    for topic in ("shop.buy", "shop.typo", "shop.sell"):
        histograms.record_unanswered(topic, 1)
    histograms.sweep(IDLE_SECONDS)
    for topic in ("shop.buy", "shop.sell"):
        histograms.record_unanswered(topic, 1)
    assert histograms.state().keys() == {"shop.buy", "shop.sell", OTHER}


def test_the_traffic_of_forgotten_services_stays_in_the_total() -> None:
    traffic = Traffic(lambda service: service == "dcm")
    traffic.sent("10.1.0.2", "dcm", 1)
    names = MAX_COUNTERS + 100
    for number in range(names):
        traffic.sent("10.1.0.2", "shop", 1)
        traffic.sent("10.1.0.2", f"job{number}", 1)
    traffic.sweep(IDLE_SECONDS)
    sent = {row.service: row.bytes_out for row in traffic.counters()}
    assert (sent["dcm"], sent["shop"], sent[f"job{number}"]) == (1, names, 1)
    assert len(sent) == MAX_UNUSED_NAMES + 2
    assert sum(sent.values()) == 2 * names + 1


def test_error_codes_that_no_longer_occur_make_room_and_stay_in_the_total() -> None:
    router = make_router()
    codes = MAX_ERROR_CODES + 50
    for number in range(codes):
        for code in ("shop.closed", f"job.n{number}"):
            error = Failed("it failed")
            error.code = code
            router.from_client("s", Envelope(Kind.ERROR, topic="store.get"), codec.encode_error(error), 0.0)
    router.sweep(IDLE_SECONDS)
    counts = {name: count for name, count in router.counters.items() if name.startswith("error ")}
    assert (counts["error shop.closed"], counts[f"error {code}"]) == (codes, 1)
    assert len(counts) == MAX_UNUSED_NAMES + 1
    assert sum(counts.values()) == 2 * codes


def test_the_broker_numbers_only_its_latest_topics(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("covey.bus.server.routing.publishing.MAX_OWN_TOPICS", 2)
    router = make_router()
    assert [router.publishing.next_event_envelope("replay", topic).sequence for topic in "abacab"] == [1, 1, 2, 1, 3, 1]


@pytest.mark.slow
def test_the_class_of_an_ended_service_is_released() -> None:
    def serve_new_class() -> weakref.ref[type]:
        class Job:
            @verb()
            def name(self) -> str:
                return Job.__name__

        Service("job", Job())
        return weakref.ref(Job)

    classes = [serve_new_class() for _ in range(MAX_CACHED_METHODS + 1)]
    gc.collect()
    assert classes[0]() is None
