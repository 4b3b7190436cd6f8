"""Send millions of messages through one broker; check that memory is stable and every loss is reported.

One of three subscribers is paused twice and must learn exactly how many events it missed. The exit code is 1 if the
counts disagree or, in a long run, if the memory of the broker or of `covey top` grows.
"""

import argparse
import json
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from lib.bus_common import SharedProgress
from lib.bus_systems import Worker, WorkerError, start_worker
from lib.rounds import Log, progress_log

DEFAULT_MESSAGES = 10_000_000
SERVICES = ["echo-1", "echo-2"]
TOPICS = ["soak.a", "soak.b"]
IN_FLIGHT = 100
READER_SLOTS = {"one": {"soak.a": 0}, "both": {"soak.a": 1, "soak.b": 2}, "slow": {}}
"""The shared-memory slots in which each reader reports its position in each topic to the publishers."""

PAUSE_INTERVALS = [(0.05, 0.15), (0.4, 0.6)]
"""When the slow reader is paused, as fractions of all messages."""

WARM_UP_FRACTION = 0.25
"""Memory must not grow after this fraction of all messages. By then every code path has run, including a pause."""

MIN_MESSAGES_FOR_MEMORY_CHECK = 5_000_000
"""In a shorter run, the slow reader's window first fills up after the warm-up."""

MAX_GROWTH_MB = 8.0
"""The allowed growth after the warm-up, because the heap always fluctuates a little."""


def read_memory(pid: int) -> tuple[float, float]:
    """Return a process's proportional and its resident memory in megabytes."""
    lines = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()[1:])
    return int(lines["Pss"].split()[0]) / 1024, int(lines["Rss"].split()[0]) / 1024


class Soak:
    """The workers and their message counts."""

    def __init__(self, stack: ExitStack, directory: Path, size: int, log: Log) -> None:
        self._log = log
        self.samples: list[tuple[float, float, float]] = []
        """The fraction of all messages sent so far, and the megabytes of the broker and of `covey top`."""
        self.problems: list[str] = []
        self.calls: Counter[str] = Counter()
        self.requests = 0
        self.sent: dict[str, int] = {}
        shared = directory / "shared"
        SharedProgress(shared)
        options = {"state": str(directory), "shared": str(shared)}

        def start(role: str, module: str = "workers.soak_workers", **extra: Any) -> Worker:
            return start_worker(stack, module, role, {**options, **extra})

        self.broker = start("broker", "workers.bus_covey")
        for name in SERVICES:
            start("service", "workers.bus_covey", name=name)
        self.callers = [start("caller", services=SERVICES) for _ in range(2)]
        self.readers = {
            name: start(
                "reader", name=f"reader-{name}", slots=slots, subscription="soak.a" if name == "one" else "soak.*"
            )
            for name, slots in READER_SLOTS.items()
        }
        slots_by_topic = {
            topic: [slots[topic] for slots in READER_SLOTS.values() if topic in slots] for topic in TOPICS
        }
        self.publishers = [start("publisher", topic=topic, slots=slots_by_topic[topic], size=size) for topic in TOPICS]
        self.watcher = start("watcher")
        start("status")
        self._top_output = directory / "top.ndjson"
        top = ["--state", str(directory), "top", "-o", "json", "--timeout", "5m"]  # The broker is saturated.
        with self._top_output.open("w") as output:
            self.top = subprocess.Popen([sys.executable, "-m", "covey.cli", *top], stdout=output)
        stack.callback(self.top.wait)
        stack.callback(self.top.kill)

    def run(self, count: int) -> None:
        """Send the messages in steps: 30% requests, as many replies, and 40% events."""
        steps = max(10, min(100, count // 20_000))
        calls = count // steps * 3 // 10 // len(self.callers)
        events = count // steps * 4 // 10 // len(self.publishers)
        start_time = time.monotonic()
        paused = False
        for step in range(steps):
            progress = step / steps
            should_pause = any(first <= progress < last for first, last in PAUSE_INTERVALS)
            if should_pause != paused:
                paused = should_pause
                (self.readers["slow"].pause if paused else self.readers["slow"].resume)()
            for caller in self.callers:
                caller.send(count=calls, in_flight=IN_FLIGHT)
            for publisher in self.publishers:
                publisher.send(count=events)
            for caller in self.callers:
                self.requests += calls
                self.calls.update(caller.receive(300))
            for topic, publisher in zip(TOPICS, self.publishers, strict=True):
                self.sent[topic] = publisher.receive(300)["sent"]
            pss, rss = read_memory(self.broker.pid)
            if self.top.poll() is not None:
                raise WorkerError(f"`covey top` exited: {self._top_output.read_text().splitlines()[-1:]}")
            self.samples.append((progress, pss, read_memory(self.top.pid)[0]))
            if step % max(1, steps // 20) == 0 or step == steps - 1:
                messages = 2 * self.requests + sum(self.sent.values())
                rate = messages / (time.monotonic() - start_time)
                state = ", the slow reader is stopped" if paused else ""
                memory = f"broker {pss:.1f} MB (resident {rss:.1f})"
                self._log(f"{messages:>12,} messages, {rate:>8,.0f} per second, {memory}{state}")

    def check_counts(self) -> dict[str, Any]:
        """Wait until all events are read, check that the counts of all workers agree, and return them."""
        readers = {}
        for name, worker in self.readers.items():
            topics = TOPICS[:1] if name == "one" else TOPICS
            readers[name] = worker.request(until={topic: self.sent[topic] for topic in topics})
            for topic in topics:
                received, lost = readers[name]["received"].get(topic, 0), readers[name]["missed"].get(topic, 0)
                self._check(
                    received + lost == self.sent[topic],
                    f"reader '{name}' got {received} and missed {lost} of {self.sent[topic]} events of {topic}",
                )
            self._check(
                not readers[name]["wrong"], f"reader '{name}' got a wrong missed count {readers[name]['wrong']} times"
            )
        self._check(
            self.requests == sum(self.calls.values()),
            f"{self.requests} requests, {sum(self.calls.values())} ended: {self.calls}",
        )
        failed = {code: number for code, number in self.calls.items() if code != "answered"}
        self._check(not failed, f"requests failed: {failed}")
        counters = self.watcher.request()
        expected = 3 * self.sent["soak.a"] + 2 * self.sent["soak.b"]
        delivered, dropped = counters.get("events_delivered", 0), counters.get("events_dropped", 0)
        self._check(
            delivered + dropped == expected,
            f"the broker delivered {delivered} events and dropped {dropped}, of {expected}",
        )
        missed = sum(sum(reader["missed"].values()) for reader in readers.values())
        not_redelivered = dropped - counters.get("events_told_again", 0)
        self._check(
            missed >= not_redelivered, f"the broker dropped {dropped} events, but the readers miss only {missed}"
        )
        self._check_memory()
        return {"readers": readers, "calls": dict(self.calls), "published": self.sent, "counters": counters}

    def _check_memory(self) -> None:
        if sum(self.sent.values()) + 2 * self.requests < MIN_MESSAGES_FOR_MEMORY_CHECK:
            return
        for column, owner in enumerate(("the broker's", "covey top's"), 1):
            settled = max(sample[column] for sample in self.samples if sample[0] < WARM_UP_FRACTION)
            after = max(sample[column] for sample in self.samples if sample[0] >= WARM_UP_FRACTION)
            self._log(f"{owner} memory: {settled:.1f} MB in the first part, {after:.1f} MB after it")
            self._check(
                after <= settled + MAX_GROWTH_MB, f"{owner} memory grew from {settled:.1f} MB to {after:.1f} MB"
            )

    def _check(self, condition: bool, message: str) -> None:
        if not condition:
            self.problems.append(message)


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description="Send millions of messages through a broker and check the counts.")
    parser.add_argument(
        "--count", type=int, default=DEFAULT_MESSAGES, help=f"total messages (default {DEFAULT_MESSAGES:,})"
    )
    parser.add_argument("--size", type=int, default=256, help="bytes of an event (default 256)")
    parser.add_argument("--json", action="store_true", help="print JSON; progress goes to standard error")
    options = parser.parse_args(arguments)
    if options.count < 1000:
        parser.error("--count must be at least 1000")

    log = progress_log(options.json)

    start_time = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="covey-soak-") as directory, ExitStack() as stack:
        try:
            soak = Soak(stack, Path(directory), options.size, log)
            soak.run(options.count)
            counts = soak.check_counts()
        except WorkerError as error:
            log(f"bench/checks/soak.py: {error}")
            return 1
    seconds = time.monotonic() - start_time
    slow = counts["readers"]["slow"]
    if options.json:
        report = {"schema": "covey/bench.soak/1", "seconds": seconds, "problems": soak.problems, **counts}
        print(json.dumps({**report, "memory": soak.samples}))
    log(
        f"{soak.requests:,} requests, {soak.calls['answered']:,} answered; {sum(soak.sent.values()):,} events published"
    )
    log(
        f"the slow reader got {sum(slow['received'].values()):,} events; "
        f"{sum(slow['missed'].values()):,} were reported missed and {slow['known']} were redelivered"
    )
    log(f"counters: {', '.join(f'{name} {number:,}' for name, number in sorted(counts['counters'].items()))}")
    for failure in soak.problems:
        log(f"WRONG: {failure}")
    log(f"{'FAILED' if soak.problems else 'all checks passed'}, {seconds:.0f} s")
    return 1 if soak.problems else 0


if __name__ == "__main__":
    sys.exit(main())
