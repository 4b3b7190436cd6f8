"""The registry's own store behind a bus on a virtual clock, for a dispatcher to run on."""

import asyncio
import random
from contextlib import suppress
from datetime import UTC, datetime

import covey
import msgspec
from covey.bus.virtual_clock import VirtualClockLoop
from covey.components.interfaces.queue import NewJob
from covey.components.interfaces.registry import Comparison, Operation
from covey.components.queue.dispatcher import Dispatcher
from covey.components.queue.job_keys import DONE_PREFIX, FENCE_KEY, NEWEST_FORMAT, STATES_PREFIX, format_key
from covey.components.queue.records import decode_job, decode_state
from covey.components.queue.storage import Storage
from covey.components.records.registry_keys import check_prefixes, unpack_value
from covey.components.registry import job_writes, messages
from covey.components.registry.requests import queries, quota, validation
from covey.components.registry.requests.job_admission import JobAdmission
from covey.components.registry.state.entries import Entry
from covey.components.registry.state.store import Store

MAX_RESPONSE_BYTES = 4 * 2**20


def run_virtually(coroutine):
    with asyncio.Runner(loop_factory=VirtualClockLoop) as runner:
        return runner.run(coroutine)


def encode(value):
    """Return a body or a result as it arrives in a request."""
    return msgspec.Raw(msgspec.msgpack.encode(value))


def as_received(response):
    """Return a dispatcher's response as its caller decodes it. The dispatcher leaves bodies and results encoded."""
    return msgspec.msgpack.decode(msgspec.msgpack.encode(response), type=type(response))


class SimulatedRegistry:
    """With the probability `loss`, a transaction times out, and is applied at once, later or never."""

    name = "covey-queue@1"

    def __init__(self, seed=0, loss=0.0):
        self.random = random.Random(seed)
        self.loss = loss
        self.skew = 0.0
        self.store = Store()
        self.registry = covey.Registry(self)
        self.commits = 0
        self._admission = JobAdmission()
        self._changed = asyncio.Event()
        self.write(FENCE_KEY, {"format": NEWEST_FORMAT})

    def now(self):
        return datetime.fromtimestamp(asyncio.get_running_loop().time() + self.skew, UTC)

    def draw_latency(self, verb):
        return self.random.uniform(0, 0.01)

    async def take_over(self, max_operations=12):
        return await Dispatcher.take_over(Storage(self, max_operations), self.now)

    # --- the bus ---

    async def call(self, service, verb, arguments=None, timeout=None, request_id="", **keywords):
        arguments = msgspec.msgpack.decode(msgspec.msgpack.encode(arguments or keywords))
        await asyncio.sleep(self.draw_latency(verb))
        if verb == "txn" and self.random.random() < self.loss:
            delay = self.random.choice([0, 0.05, 0.3, 1e6])
            asyncio.get_running_loop().call_later(delay, lambda: self._txn(**arguments))
            raise covey.Timeout("the outcome is unknown")
        result = await self._watch(**arguments) if verb == "watch" else getattr(self, f"_{verb}")(**arguments)
        response = msgspec.msgpack.encode(result)
        await asyncio.sleep(self.draw_latency("response"))
        return msgspec.msgpack.decode(response)

    async def call_as(self, annotation, *arguments, **keywords):
        return msgspec.convert(await self.call(*arguments, **keywords), annotation)

    def _get(self, **arguments):
        return queries.execute(self.store, messages.Get(**arguments), 1, MAX_RESPONSE_BYTES, int)

    def _ls(self, **arguments):
        return queries.execute(self.store, msgspec.convert(arguments, messages.List), 1, MAX_RESPONSE_BYTES, int)

    def _job_usage(self):
        return quota.read_job_usage(self.store)

    def _txn(self, compare, then, otherwise):
        self.commits += 1
        compare, then = msgspec.convert((compare, then), tuple[tuple[Comparison, ...], tuple[Operation, ...]])
        succeeded = self._apply(messages.Transact("", compare, then))
        return {"succeeded": succeeded, "revision": self.store.revision}

    async def _watch(self, prefix, from_revision, wait):
        prefixes = check_prefixes(tuple(prefix))
        with suppress(TimeoutError):
            async with asyncio.timeout(wait):
                while not self.store.changes(prefixes, from_revision, MAX_RESPONSE_BYTES).events:
                    await self._changed.wait()
        return queries.watch_result(self.store.changes(prefixes, from_revision, MAX_RESPONSE_BYTES), from_revision, int)

    def _apply(self, request):
        body, _ = validation.transaction_entry(request)
        if isinstance(request, messages.AddJob):
            self._admission.admit(self.store, body, request.follow_up, self.store.index + 1)
        (outcome,) = self.store.apply(Entry(1, self.store.index + 1, 0, body))
        self._changed.set()
        self._changed.clear()
        return outcome.succeeded

    # --- what tests do themselves ---

    def write(self, key, value):
        self._apply(messages.Transact("", then=(Operation("delete" if value is None else "put", key, value),)))

    def add_job(self, queue, job_id, body=None, cause="", **options):
        """Make a put's write, and return whether the id was free."""
        job = NewJob(queue, job_id, encode(body), **options)
        request = job_writes.build_transaction(job, covey.Request("producer", 1, covey.Role.OPERATOR, cause))
        request.then[0].value["at"] = self.now().timestamp()
        return self._apply(request)

    def read_job(self, queue, job_id):
        """Return a job as it is stored, or None."""
        for prefix in (DONE_PREFIX, STATES_PREFIX):
            if item := self.store.get(format_key((queue, job_id), prefix)):
                return decode_state(unpack_value(item.value))
        item = self.store.get(format_key((queue, job_id)))
        return item and decode_job(unpack_value(item.value), item.mod_revision, 0.0)

    def list_keys(self, prefix):
        return [key for key, _ in self.store.ls(prefix)]
