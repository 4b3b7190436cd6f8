"""A fake broker tap that returns the records that a test provides, for tests of `covey tap`."""

import json
import signal
import time
from collections.abc import Callable
from typing import Any

from support.bus.samples import NAMES


class FakeTap:
    """Returns prepared batches, and keeps the same counters as a real tap."""

    def __init__(self, *batches: list[dict[str, Any]], matched: int | None = None, dropped: int = 0) -> None:
        self.batches = list(batches)
        self.waiting = sum(map(len, batches))
        self.matched = matched if matched is not None else self.waiting + dropped
        self.dropped = dropped
        self.fetched = 0
        self.attached: list[dict[str, Any]] = []
        self.at_end: Callable[[], None] = lambda: signal.raise_signal(signal.SIGINT)
        self.ended = False

    def counters(self) -> dict[str, int]:
        return {
            "passed": 100,
            "matched": self.matched,
            "fetched": self.fetched,
            "dropped": self.dropped,
            "waiting": self.waiting,
        }

    def attach(self, **options: Any) -> dict[str, Any]:
        self.attached.append(options)
        return {"tap": 1, "node": 1, "at": time.time()}

    def next(self, tap: int, wait: float) -> dict[str, Any]:
        if not self.batches:
            if not self.ended:
                self.ended = True  # A second signal would abort the command.
                self.at_end()
            return {"records": [], "counters": self.counters(), "at": time.time()}
        records = self.batches.pop(0)
        self.waiting -= len(records)
        self.fetched += len(records)
        return {"records": records, "counters": self.counters(), "at": time.time()}

    def detach(self, tap: int) -> dict[str, Any]:
        records = self.batches.pop(0) if self.batches else []
        self.waiting -= len(records)
        self.fetched += len(records)
        return {"records": records, "counters": self.counters(), "at": time.time()}

    def put_on(self, bus: Any) -> FakeTap:
        bus.responses["bus", "tap_attach"] = self.attach
        bus.responses["bus", "tap_next"] = self.next
        bus.responses["bus", "tap_detach"] = self.detach
        bus.responses["bus", "tap_classes"] = []
        bus.responses["bus", "tap_names"] = NAMES
        return self


def record(number: int = 1, **fields: Any) -> dict[str, Any]:
    return {
        "at": 1_700_000_000.25,
        "node": 1,
        "direction": "in",
        "kind": "request",
        "source": "client-1@1",
        "destination": "registry",
        "topic": "get",
        "id": number,
        "cause": "abc",
        "size": 20,
        "body": None,
        "compressed": False,
        **fields,
    }


def lines(result: Any) -> tuple[list[dict[str, Any]], dict[str, int]]:
    documents = [json.loads(line) for line in result.stdout.splitlines()]
    return documents[:-1], documents[-1]["summary"]
