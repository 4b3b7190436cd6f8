"""Tells which of a recording's clients belonged to a program. Pure: no I/O.

A recording names clients, such as `client-7@1`, and a program has several. A client is linked to a service by a
response, and to a queue by asking for its jobs. Its other connections are found by their process id, if the recording
has that, or because they continue the trace of a call or a job that the program was handling.
"""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass

import msgspec
from covey.bus.capture.record import Record
from covey.bus.codec import decode_body
from covey.bus.messages import FIRST_RECEIPT_ID
from covey.components.client.built_in import BUILT_IN
from covey.components.interfaces.queue import SERVICE, job_trace_id
from covey.errors import Malformed

Client = tuple[str, int]
"""A client's address, and how many clients had joined under it by then. A restarted broker uses the names again."""


@dataclass(frozen=True)
class Program:
    """The services that a program serves, the queues that it works on, and the patterns of the events that it gets."""

    services: frozenset[str]
    queues: frozenset[str]
    patterns: frozenset[str] = frozenset()


class _ClientChange(msgspec.Struct):
    party: str
    state: str
    pid: int = 0


class _Exchange(msgspec.Struct):
    queue: str


class _StartedJob(msgspec.Struct):
    id: str


class _StartedJobs(msgspec.Struct):
    jobs: list[_StartedJob]


def service_of(request: Record) -> str:
    """Return the service that a request is addressed to."""
    return request.destination.partition("@")[0]


def has_callers_id(record: Record) -> bool:
    """Whether a message is a request whose caller waits, or the response to one."""
    return 0 < record.id < FIRST_RECEIPT_ID


def is_from_covey(record: Record) -> bool:
    """Whether a broker or one of covey's own components has sent a message."""
    return record.source.partition("@")[0] in BUILT_IN


def read_body[Body](record: Record, body_type: type[Body]) -> Body | None:
    """Return a message's body, or None if it was not captured or has another type."""
    with suppress(Malformed, msgspec.ValidationError):
        decoder = msgspec.msgpack.Decoder(body_type)
        body: Body = decode_body(bytes(record.body or b""), record.compressed, decoder.decode)
        return body
    return None


class Senders:
    """The clients of `program` among the senders of `records`, which are in the order of their times."""

    def __init__(self, records: Iterable[Record], program: Program) -> None:
        self._program = program
        self._job_traces: set[str] = set()
        self._exchanges: dict[tuple[str, int], str] = {}  # The queue of each open exchange of the program's workers.
        self._joined_at: defaultdict[str, list[float]] = defaultdict(list)
        self._processes: dict[Client, tuple[int, int]] = {}  # The node and the process id.
        self._known: dict[Client, bool] = {}  # Whether a provider or a worker is the program's.
        self._inferred: set[Client] = set()
        self._open_calls: defaultdict[str, dict[tuple[str, int], Record]] = defaultdict(dict)  # By trace.
        self._published_traces: set[str] = set()
        for record in records:
            self._take(record)
        self._own = {client for client, is_own in self._known.items() if is_own}
        processes = {self._processes[client] for client in self._own if client in self._processes}
        self._own |= {client for client, process in self._processes.items() if process in processes}
        self._own |= self._inferred - self._known.keys()

    def is_from_program(self, record: Record) -> bool:
        """Whether the program has sent a message."""
        return self._identify(record.source, record.at) in self._own

    def _identify(self, address: str, at: float) -> Client:
        return address, bisect_right(self._joined_at.get(address, ()), at)

    def _take(self, record: Record) -> None:
        sender = self._identify(record.source, record.at)
        if record.kind in ("reply", "error"):
            self._take_response(sender, record)
            return
        if record.topic == "bus.party":
            self._take_client_change(record)
        if is_from_covey(record):
            return
        if record.topic == f"{SERVICE}.exchange":
            self._take_exchange(sender, record)
        elif self._continues_programs_work(record):
            self._inferred.add(sender)
        if record.kind == "event":
            self._published_traces.add(record.cause)
        elif record.id and service_of(record) not in BUILT_IN:
            self._open_calls[record.cause][record.source, record.id] = record

    def _take_response(self, sender: Client, response: Record) -> None:
        key = response.destination, response.id
        request = self._open_calls.get(response.cause, {}).pop(key, None)
        if request and not is_from_covey(response):
            self._note(sender, is_own=service_of(request) in self._program.services)
        queue = self._exchanges.pop(key, None)
        if queue is None:
            return
        if started := read_body(response, _StartedJobs):
            self._job_traces.update(job_trace_id(queue, job.id) for job in started.jobs)

    def _take_exchange(self, sender: Client, request: Record) -> None:
        if exchange := read_body(request, _Exchange):
            is_own = exchange.queue in self._program.queues
            self._note(sender, is_own=is_own)
            if is_own:
                self._exchanges[request.source, request.id] = exchange.queue

    def _note(self, client: Client, *, is_own: bool) -> None:
        self._known[client] = is_own or self._known.get(client, False)

    def _take_client_change(self, record: Record) -> None:
        change = read_body(record, _ClientChange)
        if change is None:
            return
        if record.retained or record.source != f"bus@{record.node}":  # It is the copy of an earlier or a remote event.
            return
        address = f"{change.party}@{record.node}"
        if change.state == "joined":
            self._joined_at[address].append(record.at)
        if change.pid:
            self._processes[self._identify(address, record.at)] = record.node, change.pid

    def _continues_programs_work(self, record: Record) -> bool:
        if not record.cause or record.cause in self._published_traces:  # Any subscriber may continue that trace.
            return False
        calls = list(self._open_calls.get(record.cause, {}).values())
        if not calls:
            return record.cause in self._job_traces
        if any(call.source == record.source for call in calls):  # A caller can send more while it waits.
            return False
        return service_of(calls[-1]) in self._program.services
