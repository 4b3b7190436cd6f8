"""Each line of random traffic is found again by what it shows: in a recording, in the past, and live."""

import itertools
import random
import re
import signal
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import pytest
from covey.bus.capture.capture_file import Segments
from covey.bus.capture.record import Record
from covey.bus.capture.tap import FIELDS
from covey.config.expressions.predicate import compile_predicate
from support.bus.fake_tap import FakeTap, record
from support.bus.samples import NAMES, broker_status, node_row, party, tap_state

NODES = (1, 3)
PROVIDERS = {"shop": "client-7@1", "stock": "client-8@3", "covey-queue": "covey-queue@3"}
CALLERS = ("client-9@1", "till@1", "client-7@3")
WORKER = "client-5@3"
ERROR = {"code": "core.internal", "message": "why"}

Message = dict[str, Any]


def node_of(address: str) -> int:
    return int(address.partition("@")[2])


class Traffic:
    """Random messages, each as the brokers of its sender and its recipient see it."""

    def __init__(self, seed: int) -> None:
        self.messages: list[Message] = []
        self._chance = random.Random(seed)
        self._ids = itertools.count(1)
        self._at = time.time() - 5
        steps = [self._order, self._publish, self._send, self._run_job, self._call_lost_node] * 2
        self._chance.shuffle(steps)
        for step in [self._order, *steps]:
            caller = self._chance.choice(CALLERS)
            step(caller, f"{caller}#{next(self._ids)}")

    def _add(self, nodes: list[int], body: Any = None, **fields: Any) -> None:
        data = msgspec.msgpack.encode(body)
        for node in dict.fromkeys(nodes):
            self._at += 0.002
            self.messages.append(record(at=self._at, node=node, body=data, size=len(data), **fields))

    def _request(self, caller: str, topic: str, cause: str, body: Any = None) -> Callable[..., None]:
        """Add a request, and return the function that adds its response."""
        service = topic.partition(".")[0]
        provider = PROVIDERS[service]
        nodes = [node_of(caller), node_of(provider)]
        common = {"id": next(self._ids), "topic": topic, "cause": cause}
        destination = service if nodes[0] == nodes[1] else f"{service}@{nodes[1]}"
        self._add(nodes, body, source=caller, destination=destination, **common)

        def respond(body: Any = None, kind: str = "reply") -> None:
            self._add(nodes[::-1], body, kind=kind, source=provider, destination=caller, **common)

        return respond

    def _order(self, caller: str, cause: str) -> None:
        respond = self._request(caller, self._chance.choice(["shop.order", "shop.browse"]), cause)
        respond_to_shop = self._request(PROVIDERS["shop"], "stock.reserve", cause)
        respond_to_shop(ERROR, self._chance.choice(["reply", "error"]))
        self._publish(PROVIDERS["shop"], cause)
        respond()

    def _call_lost_node(self, caller: str, cause: str) -> None:
        node = node_of(caller)
        common = {"id": next(self._ids), "topic": "depot.count", "cause": cause}
        self._add([node], source=caller, destination="depot@2", **common)
        error = {"code": "bus.unreachable", "message": "why"}
        self._add([node], error, kind="error", source=f"bus@{node}", destination=caller, **common)

    def _publish(self, sender: str, cause: str) -> None:
        nodes = [node_of(sender), self._chance.choice(NODES)]
        topic = self._chance.choice(["app.temp", "shop.ordered"])
        self._add(nodes, kind="event", id=0, source=sender, destination="", topic=topic, cause=cause)

    def _send(self, sender: str, cause: str) -> None:
        self._add([node_of(sender), 3], id=0, source=sender, destination="stock@3", topic="stock.note", cause=cause)

    def _run_job(self, producer: str, cause: str) -> None:
        job = self._chance.randbytes(12).hex()
        claim = {"id": job, "claim": 1}
        self._request(producer, "covey-queue.put", cause, {"queue": "mail", "id": job})({"id": job, "created": True})
        assignment = claim | {"body": None, "headers": {}, "attempt": 1, "attempts": 1, "timeout": None}
        self._exchange([], [assignment])
        self._exchange([claim | self._chance.choice([{}, {"error": ERROR}])], [])

    def _exchange(self, outcomes: list[Any], jobs: list[Any]) -> None:
        cause = f"{WORKER}#{next(self._ids)}"
        respond = self._request(WORKER, "covey-queue.exchange", cause, {"queue": "mail", "outcomes": outcomes})
        respond({"jobs": jobs, "lost": []})


class Brokers:
    """Fake brokers, whose taps pass the messages that match the filter they are given."""

    def __init__(self, bus: Any, messages: list[Message]) -> None:
        self._bus = bus
        self._messages = messages
        self._taps: dict[int, FakeTap] = {}
        bus.responses["dcm", "node_ls"] = [node_row(node) for node in NODES]
        FakeTap().put_on(bus)
        bus.responses["bus", "tap_status"] = self._status
        bus.responses["bus", "tap_attach"] = self._attach
        bus.responses["bus", "tap_next"] = partial(self._forward, "next")
        bus.responses["bus", "tap_detach"] = partial(self._forward, "detach")

    @property
    def _node(self) -> int:
        return self._bus.options[-1]["node"] or 1

    def _forward(self, method: str, **arguments: Any) -> Any:
        return getattr(self._taps[self._node], method)(**arguments)

    def _status(self) -> dict[str, Any]:
        providers = [(address, service) for service, address in PROVIDERS.items() if node_of(address) == self._node]
        parties = [party(address.partition("@")[0], pid, name) for pid, (address, name) in enumerate(providers, 1)]
        return broker_status(self._node, parties=parties)

    def _attach(self, filter: str, last: float = 0.0, **_: Any) -> dict[str, Any]:
        matches = compile_predicate(filter or "id >= 0", FIELDS)
        tap = FakeTap([message for message in self._messages if message["node"] == self._node and matches(message)])
        tap.at_end = (lambda: None) if last else self._interrupt_after_last
        self._taps[self._node] = tap
        return tap.attach() | {"node": self._node}

    def _interrupt_after_last(self) -> None:
        if all(tap.ended for tap in self._taps.values()):
            signal.raise_signal(signal.SIGINT)


@pytest.fixture(params=["recording", "past", "live"])
def source(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture(params=range(2))
def tap(request: pytest.FixtureRequest, source: str, covey: Any, bus: Any, tmp_path: Path) -> Any:
    """Return a function that gives the brief view's lines for some options, each as a tuple of its cells."""
    messages = Traffic(request.param).messages
    segments = Segments(tmp_path / "a.pcapng")
    segments.open({node: tap_state(node) for node in NODES})
    for message in messages:
        segments.write(Record(**message))
    segments.close()
    commands = {"recording": ["read", str(segments.paths[0])], "past": ["--last", "1m"], "live": []}

    def run(*words: str, node: str = "all") -> list[tuple[str, ...]]:
        Brokers(bus, messages)
        bus.calls.clear()
        result = covey("tap", *commands[source], "--brief", "--node", node, *words)
        assert result.exit_code == 0, result.output
        return [tuple(re.split(r"\s\s+", line.strip())) for line in result.stdout.splitlines()[:-1]]

    return run


def test_each_line_is_found_by_what_it_shows(tap: Any) -> None:
    shown = tap()
    assert {"ok", "published", "sent", "added", "started", "bus.unreachable"} <= {line[3] for line in shown}
    wanted: dict[tuple[str, str], set[tuple[str, ...]]] = {}
    for line in shown:
        _, route, subject, *_, trace = line
        sender, _, recipient = route.partition(" > ")
        options = {"--source": sender, "--destination": recipient, "--topic": subject}
        for option, value in options.items():
            if value:
                wanted.setdefault((option, value), set()).add(line)
        wanted.setdefault((f'outcome == "{line[3]}"', "--routine"), set()).add(line)
        wanted.setdefault((f'cause == "{trace}"', "--routine"), set()).add(line)
    for words, lines in wanted.items():
        assert lines <= set(tap(*words)), words


@pytest.mark.parametrize("source", ["recording", "past"])
def test_each_line_is_in_the_trace_that_it_names(tap: Any) -> None:
    for line in tap():
        steps = tap("--trace", line[-1])
        assert line[:4] in [step[:4] for step in steps]


def test_an_error_is_found_by_its_recipient(tap: Any) -> None:
    """Only the request tells the node. A filter that names the service fetches its requests in any case."""
    lost = [line for line in tap() if line[3] == "bus.unreachable"]
    assert lost
    assert tap("--kind", "error", "--destination", f"depot@{NAMES[2]}") == lost
    assert tap("--kind", "error", "--destination", f"*@{NAMES[2]}") == lost


def test_an_error_never_names_a_wrong_node(tap: Any, source: str) -> None:
    recipients = {line[1].partition(" > ")[2] for line in tap("--kind", "error") if line[3] == "bus.unreachable"}
    assert recipients == {"depot@…" if source == "live" else "depot@n3"}


def test_a_caller_keeps_its_name_on_the_node_that_it_calls(tap: Any) -> None:
    calls = [line for line in tap("--source", "shop", node="n2") if line[2] == "reserve"]
    assert [line[1] for line in calls] == ["shop@n1 > stock"] * 3


def test_an_outcome_selects_only_its_lines(tap: Any) -> None:
    assert tap('outcome in ["sent", "added"]') == [line for line in tap() if line[3] in ("sent", "added")]


def test_a_name_selects_what_a_service_sends_and_receives(tap: Any) -> None:
    expected = [line for line in tap() if "shop" in line[1]]
    assert {"reserve"} < {line[2] for line in expected}
    assert tap("shop") == expected
