"""A stream's state machine under lost, repeated and delayed messages, failing generators and readers that leave."""

from random import Random

import msgspec
from covey.bus.rpc.streams.outflow import FULL_BYTES, Batch, Outflow
from covey.errors import CoveyError, UsageError

FAULTS = ("lose", "repeat", "kill", "leave", "partition")
MAX_ITEM_BYTES = 400_000


class Run:
    """One generator and one reader. After a lost message the reader pulls again, which a careless client might do."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.now = 0.0
        self.outflow: Outflow[int] = Outflow(self.now)
        self.total = self.random.choice([0, 1, 30, 100])
        self.fault_rate = self.random.choice([0, 0.003, 0.03])
        self.sizes: list[int] = []
        self.is_open = True
        self.received: list[int] = []
        self.outcome = ""
        self.awaited: int | None = None
        self.pulls: list[tuple[int, int]] = []
        self.responses: list[tuple[int, Batch | CoveyError]] = []
        self.cut_until = 0.0

    def step(self, number: int) -> None:
        self.now += 0.05
        if self.random.random() < self.fault_rate:
            self.inject(self.random.choice(FAULTS))
        action = self.random.choice(["produce", "produce", "read", "deliver"])
        if action == "produce" and self.is_open:
            self.produce()
        elif action == "read" and not self.outcome and self.now >= self.cut_until:
            self.read(number)
        elif self.pulls and self.now >= self.cut_until:
            self.deliver(*self.pulls.pop(0))
        if self.outflow.is_abandoned(self.now):
            self.stop(CoveyError("silent"))
        if due := self.outflow.respond(self.now):
            self.responses.append(due)
        assert sum(self.sizes[self.outflow.sent :]) <= FULL_BYTES + MAX_ITEM_BYTES

    def inject(self, fault: str) -> None:
        if fault == "lose":
            self.responses.clear()
            self.awaited = None
        elif fault == "repeat":
            self.pulls += self.pulls
        elif fault == "kill":
            self.stop(CoveyError("killed"))
            self.outflow.discard()
        elif fault == "leave":
            self.outcome = self.outcome or "left"
        else:
            self.cut_until = self.now + self.random.choice([3, 20])

    def stop(self, error: CoveyError | None) -> None:
        self.is_open = False
        self.outflow.finish(error)

    def produce(self) -> None:
        if len(self.sizes) == self.total:
            self.stop(None)
        elif not self.outflow.is_full:
            item = msgspec.msgpack.encode([len(self.sizes), bytes(self.random.choice([0, MAX_ITEM_BYTES - 20]))])
            self.sizes.append(len(item))
            self.outflow.put(item)

    def deliver(self, pull: int, position: int) -> None:
        try:
            self.outflow.pull(pull, position, self.now)
        except UsageError as error:
            self.responses.append((pull, error))

    def read(self, number: int) -> None:
        self.outflow.renew(self.now)
        if self.awaited is None:
            self.awaited = number
            self.pulls.append((number, len(self.received)))
        elif self.responses:
            pull, response = self.responses.pop(0)
            if pull != self.awaited:
                return
            self.awaited = None
            if isinstance(response, CoveyError):
                self.outcome = "error"
                return
            self.received += [msgspec.msgpack.decode(item)[0] for item in response.items]
            self.outcome = "complete" if response.end else ""


def test_a_reader_has_everything_or_a_prefix_and_an_error() -> None:
    outcomes = set()
    for seed in range(60):
        run = Run(seed)
        for number in range(20_000):
            run.step(number)
            if run.outcome and not run.is_open:
                break
        assert run.outcome and not run.is_open, seed
        assert run.received == list(range(run.total if run.outcome == "complete" else len(run.received))), seed
        assert run.fault_rate or run.outcome == "complete", seed
        outcomes.add(run.outcome)
    assert outcomes == {"complete", "error", "left"}
