"""kombu's transport. Tasks are jobs. Remote control, monitoring events and broadcast tasks are events."""

import asyncio
import logging
import math
import os
import select
import time
import warnings
import weakref
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any

import covey
from amqp.protocol import queue_declare_ok_t
from celery import current_app, current_task
from celery.exceptions import CeleryWarning
from celery.worker import state
from kombu.exceptions import ChannelError, EncodeError, OperationalError
from kombu.transport import base, virtual
from kombu.utils.uuid import uuid

from . import requests  # noqa: F401  It connects to the signals of a worker.
from .connection import call_when_online, connect
from .deliveries import Delivery
from .inbox import Inbox
from .ledgers import Ledger, ledgers
from .losses import LostTask
from .messages import pack_message
from .namespace import parse_url
from .outages import grace, is_stopping, wait_in_task
from .replies import is_reply, is_reply_queue, is_transient, to_reply_exchange
from .reply_inboxes import reply_inboxes
from .revocations import recall_revocation
from .routing import Binding, Bindings
from .sending import put_message

log = logging.getLogger(__name__)

DEFAULT_SLOTS = 1000
"""How many jobs of a queue a consumer without a prefetch count holds, unless its worker's pool can run more."""

DEFAULT_TIMEOUT_SECONDS = 4.0
"""The default of `broker_connection_timeout`, which Celery unsets under gevent."""

CLOSE_SECONDS = 10.0
"""How long closing a channel waits in an outage for the last acknowledgements to be stored."""

MAX_PRIORITY = 9
STORAGE_ARGUMENTS = {"x-queue-type", "x-queue-mode", "x-queue-version", "x-ha-policy", "x-quorum-initial-group-size"}
"""The arguments of a queue that do not change what is delivered."""

RETRY_OPTIONS = {
    "max_retries", "interval_start", "interval_step", "interval_max", "connect_retries_timeout", "retry_errors",
    "errback", "callback", "on_revive",
}  # fmt: skip
"""The transport options that kombu itself applies."""


def _warn_of_unsupported(settings: Iterable[str]) -> None:
    for setting in settings:
        warnings.warn(f"covey does not support {setting}, and ignores it", CeleryWarning, stacklevel=1)


def _require_node(bus: covey.SyncConnection, timeout: float) -> None:
    try:
        bus.wait_for_service("bus", timeout=timeout)
    except covey.Timeout:
        raise covey.NoDaemon(f"the node in {bus.state_directory} did not respond within {timeout:g} s") from None


def _is_for_monitoring(queue: str) -> bool:
    """Return whether a queue is that of a receiver of events. As on Redis, it keeps none, even if it is durable."""
    return queue.startswith(f"{current_app.conf.event_queue_prefix}.") and queue not in current_app.amqp.queues


async def _fetch_stats(queue: str, timeout: float, bus: covey.Connection) -> dict[str, Any]:
    try:
        stats = await bus.call("covey-queue", "stats", timeout=timeout)
    except covey.NoService:  # The service starts on demand. `count` tells an outage from a cluster without jobs.
        with suppress(TimeoutError):
            return await asyncio.wait_for(bus.queue(queue).count(), timeout)
        raise
    return next((row for row in stats["queues"] if row["name"] == queue), {})


@dataclass(eq=False)
class Consumer:
    """Gives the messages of an inbox to a callback, as far as the channel's prefetch count allows."""

    channel: Channel
    inbox: Inbox
    callback: Callable[[virtual.Message], object]
    no_ack: bool
    takes_jobs: bool
    worker: Any
    """Celery's own `Consumer`, or None outside a worker."""

    def poll(self) -> bool:
        """Ask for as many jobs as Celery wants, and return whether a message can be delivered."""
        qos = self.channel.qos
        if not (self.no_ack or qos.can_consume()):
            return False
        if self.takes_jobs:
            self.inbox.grow(qos.prefetch_count or max(DEFAULT_SLOTS, self.worker.pool.limit if self.worker else 0))
        return self.inbox.is_ready

    def deliver(self, delivery: Delivery) -> None:
        """Run the callback, unless the task must not run again."""
        message = self.channel.accept(delivery, self.no_ack)
        if not delivery.was_begun:
            recall_revocation(message.headers)
            self.callback(message)
        elif self.worker is None:
            failure = covey.Failed("the task's worker was lost, which only another worker can record", expires=True)
            self.channel.ledger.end(message.delivery_tag, failure)
        elif (task := LostTask(message, self.worker)).may_run_again:
            self.callback(message)
        else:
            self.channel.ledger.end(message.delivery_tag, task.record())


class Channel(virtual.Channel):  # type: ignore[misc]
    """The methods are those of AMQP, as kombu documents them."""

    do_restore = False  # `close` returns the jobs themselves, instead of adding copies.

    def __init__(self, connection: CeleryTransport, **options: Any) -> None:
        super().__init__(connection, **options)
        self.ledger = Ledger(ledgers, self._on_settled)
        self._transport = connection
        self._bus = connect(connection.client.hostname)
        self._names, _ = parse_url(connection.client.hostname)
        self._stored_bindings = Bindings(self._bus, self._names, connection.timeout)
        self._inboxes: dict[str, Inbox] = {}

    # --- declaring ---

    def prepare_queue_arguments(self, arguments: dict[str, Any], **options: Any) -> Any:
        return base.to_rabbitmq_queue_arguments(arguments, **options)

    def exchange_declare(self, exchange: str | None = None, type: str | None = "direct", **options: Any) -> None:
        if type and type not in self.exchange_types:
            raise ChannelError(f"covey does not support exchanges of the type {type!r}")
        super().exchange_declare(exchange, type, **options)

    def queue_declare(self, queue: str | None = None, passive: bool = False, **options: Any) -> Any:
        queue = queue or f"amq.gen-{uuid()}"
        if not passive and (options.get("auto_delete") or options.get("exclusive") or _is_for_monitoring(queue)):
            self._transport.temporary_queues.add(queue)
            if is_reply_queue(queue):
                # Under gevent, a task declares this queue before its next step. After a connection error here,
                # Celery would send that step on the closed channel, and fail the task.
                wait_in_task(partial(reply_inboxes.open, self._bus, self._names, queue))
        if queue in self._transport.temporary_queues or queue.endswith(".pidbox"):
            return queue_declare_ok_t(queue, 0, 0)
        arguments = dict(options.get("arguments") or {})
        if max_priority := arguments.pop("x-max-priority", 0):
            self._transport.max_priorities[queue] = int(max_priority)
        if refused := sorted(arguments.keys() - STORAGE_ARGUMENTS):
            raise ChannelError(f"covey does not support the argument {refused[0]} of the queue {queue!r}")
        _warn_of_unsupported(f"the queue argument {name}" for name in arguments)
        stats = self._read_stats(queue)
        return queue_declare_ok_t(queue, stats.get("ready", 0) + stats.get("delayed", 0), stats.get("workers", 0))

    def _read_stats(self, queue: str) -> dict[str, Any]:
        """Return a queue's row of the statistics, which may be empty if the queue is."""
        timeout = self._transport.timeout
        fetch = partial(_fetch_stats, self._names.to_queue(queue), timeout)
        return call_when_online(self._bus, timeout, partial(self._bus.run_async, fetch))

    def queue_bind(self, queue: str, exchange: str, routing_key: str = "", **_: Any) -> None:
        binding = Binding(exchange, self.typeof(exchange).type, routing_key or "", queue)
        bindings = self._transport.bindings.setdefault(queue, set())
        if binding not in bindings and self._is_stored(binding):
            self._stored_bindings.add(binding)
        bindings.add(binding)
        if binding.is_broadcast and binding.type != "fanout":  # Replies can arrive before their consumer starts.
            self._listen(binding)

    def queue_unbind(self, queue: str, exchange: str, routing_key: str = "", **_: Any) -> None:
        binding = Binding(exchange, self.typeof(exchange).type, routing_key or "", queue)
        self._stored_bindings.remove(binding)
        self._transport.bindings.get(queue, set()).discard(binding)

    def queue_purge(self, queue: str, **_: Any) -> int:
        return self._bus.queue(self._names.to_queue(queue)).purge() if self._has_jobs(queue) else 0

    def queue_delete(self, queue: str, if_unused: bool = False, if_empty: bool = False, **_: Any) -> None:
        if if_empty and self.queue_declare(queue, passive=True).message_count:
            return
        self.queue_purge(queue)
        for binding in filter(self._is_stored, self._transport.bindings.pop(queue, ())):
            self._stored_bindings.remove(binding)
        self._transport.temporary_queues.discard(queue)
        if inbox := self._inboxes.pop(queue, None):
            inbox.stop()

    def _is_stored(self, binding: Binding) -> bool:
        """Return whether the binding brings jobs. Otherwise it brings only events, while the queue has a consumer."""
        is_temporary = binding.queue in self._transport.temporary_queues or binding.exchange.endswith(".pidbox")
        return not (binding.is_broadcast and is_temporary)

    def _has_jobs(self, queue: str) -> bool:
        bindings = self._transport.bindings.get(queue)
        if reply_inboxes.find(queue):
            return False
        return not bindings or any(map(self._is_stored, bindings))

    # --- publishing ---

    def basic_publish(
        self, message: dict[str, Any], exchange: str, routing_key: str, timeout: float | None = None, **_: Any
    ) -> None:
        message["properties"]["delivery_info"] = {"exchange": exchange, "routing_key": routing_key}
        timeout = timeout or self._transport.timeout
        try:
            if exchange:
                self._route(message, exchange, routing_key or "", timeout)
            elif is_reply(message, routing_key):
                self._bus.publish(self._names.to_topic(to_reply_exchange(routing_key), ""), pack_message(message))
            else:
                self._put(message, {routing_key}, timeout)
        except (covey.TooLarge, covey.UsageError) as error:  # After this error, Celery fails a task and does not retry.
            raise EncodeError(str(error)) from error

    def _route(self, message: dict[str, Any], exchange: str, routing_key: str, timeout: float) -> None:
        # Celery does not declare the exchange of a broadcast task.
        exchange_type = self.typeof(exchange, default="fanout").type
        is_control = exchange.endswith(".pidbox")
        is_broadcast = is_control or exchange_type == "fanout"
        is_declared = exchange in self.state.exchanges
        if is_control and exchange_type == "fanout":  # A command must fail in an outage, which an event does not.
            _require_node(self._bus, timeout)
        elif not (is_control or (is_broadcast and is_declared and is_transient(message))):
            queues = self._stored_bindings.find_queues(exchange, routing_key)
            self._put(message, queues, timeout)
            if not (queues or is_broadcast):
                log.warning("dropped a message: no queue is bound to %r with the key %r", exchange, routing_key)
        if is_broadcast:
            self._bus.publish(self._names.to_topic(exchange, routing_key), pack_message(message))

    def _put(self, message: dict[str, Any], queues: set[str], timeout: float) -> None:
        priority = message["properties"].get("priority") or 0
        priorities = {self._names.to_queue(queue): self._scale_priority(priority, queue) for queue in queues}
        put_message(self._bus, message, priorities, timeout)

    def _scale_priority(self, priority: int, queue: str) -> int:
        """Return a job's priority. Redis has the opposite order, so only RabbitMQ's argument says what is meant."""
        limit = self._transport.max_priorities.get(queue)
        if priority and not limit:
            _warn_of_unsupported(["the priority of a task in a queue without x-max-priority"])
        return math.ceil(min(max(priority, 0), limit) * MAX_PRIORITY / max(limit, MAX_PRIORITY)) if limit else 0

    # --- consuming ---

    def basic_consume(
        self, queue: str, no_ack: bool, callback: Callable[[virtual.Message], object], consumer_tag: str, **_: Any
    ) -> None:
        for binding in self._transport.bindings.get(queue, ()):
            if binding.is_broadcast:
                self._listen(binding)
        inbox = self._open_inbox(queue)
        consumer = Consumer(self, inbox, callback, no_ack, self._has_jobs(queue), self._transport.worker)
        inbox.wake = self._transport.bell.ring
        self._transport.consumers[consumer_tag] = consumer

    def basic_get(self, queue: str, no_ack: bool = False, **_: Any) -> virtual.Message | None:
        inbox = self._open_inbox(queue)
        has_job = not inbox.is_ready and self._has_jobs(queue) and self._read_stats(queue).get("ready")
        delivery = inbox.fetch(self._transport.timeout) if has_job else inbox.take()
        return self.accept(delivery, no_ack) if delivery else None

    def accept(self, delivery: Delivery, no_ack: bool) -> virtual.Message:
        """Return a delivery's message. Each has its own tag, so a late acknowledgement cannot end a later delivery."""
        tag = delivery.message["properties"]["delivery_tag"] = uuid()
        message = virtual.Message(delivery.message, channel=self)
        if no_ack:
            delivery.acknowledge()
        else:
            self.ledger.add(tag, delivery)
            self.qos.append(message, tag)
        return message

    def basic_cancel(self, consumer_tag: str) -> None:
        consumer = self._transport.consumers.pop(consumer_tag, None)
        if consumer and consumer.inbox not in reply_inboxes:
            consumer.inbox.stop()

    def basic_ack(self, delivery_tag: str, multiple: bool = False) -> None:
        self.ledger.acknowledge(delivery_tag)

    def basic_reject(self, delivery_tag: str, requeue: bool = False) -> None:
        if requeue:
            self.ledger.give_back(delivery_tag, is_to_blame=True)
        else:
            self.ledger.reject(delivery_tag)

    def basic_recover(self, requeue: bool = False) -> None:
        for tag in list(self.ledger.unacknowledged):
            self.ledger.give_back(tag)

    def close(self) -> None:
        """Return the jobs to the queue, except those whose tasks keep running. Celery acknowledges these later."""
        for tag, consumer in list(self._transport.consumers.items()):
            if consumer.channel is self:
                self.basic_cancel(tag)
        self.ledger.close()
        if self._inboxes or self.ledger.unacknowledged:
            ledgers.return_idle_jobs()
        deadline = time.monotonic() + (0 if self.ledger.has_open_jobs else CLOSE_SECONDS)
        while self._inboxes:
            self._inboxes.popitem()[1].close(max(deadline - time.monotonic(), 0))
        super().close()

    def _on_settled(self, delivery_tag: str) -> None:
        self.qos.ack(delivery_tag)
        self._transport.bell.ring()  # There is room for another message.

    def _on_overdue(self) -> None:
        self.ledger.note_overdue()
        self._transport.bell.ring()

    def _open_inbox(self, queue: str) -> Inbox:
        if inbox := reply_inboxes.find(queue):
            return inbox
        if queue not in self._inboxes:
            name = self._names.to_queue(queue)
            self._inboxes[queue] = Inbox(self._bus, name, self._transport.bell.ring, self._on_overdue)
        return self._inboxes[queue]

    def _listen(self, binding: Binding) -> None:
        is_stored = self._is_stored(binding)

        def accepts(message: dict[str, Any]) -> bool:
            address = message["properties"]["delivery_info"]
            is_bound = address.get("exchange") == binding.exchange and binding.matches(address.get("routing_key"))
            has_job = is_stored and not is_transient(message)
            return is_bound and not has_job

        self._open_inbox(binding.queue).listen(
            binding, self._names.to_pattern(binding.exchange, binding.routing_key), accepts=accepts
        )


class Bell:
    """A file descriptor that any thread can make readable. It stays open while anything could still ring it."""

    def __init__(self) -> None:
        self.descriptor = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        weakref.finalize(self, os.close, self.descriptor).atexit = False

    def ring(self) -> None:
        os.eventfd_write(self.descriptor, 1)

    def clear(self) -> None:
        self.ring()  # Reading fails otherwise.
        os.eventfd_read(self.descriptor)


class CeleryTransport(virtual.Transport):  # type: ignore[misc]
    """Celery's `broker_transport`, for the `broker_url` `covey://NAME/PATH`."""

    Channel = Channel
    can_parse_url = True
    driver_name = "covey"
    driver_type = "redis"
    """Celery lets a starting worker learn the revoked tasks only for the types that it knows. This is the nearest."""
    implements = virtual.Transport.implements.extend(
        asynchronous=True, exchange_type=frozenset(["direct", "topic", "fanout"])
    )
    connection_errors = recoverable_connection_errors = (
        *virtual.Transport.connection_errors,
        covey.ConnectionLost, covey.NoDaemon, covey.NoQuorum, covey.NoService, covey.NotOnline, covey.Overloaded,
        covey.QueueFull, covey.ReadOnly, covey.ServiceDied, covey.Timeout, covey.Unreachable, covey.WrongCluster,
    )  # fmt: skip

    def __init__(self, client: Any, **options: Any) -> None:
        super().__init__(client, **options)
        self.timeout: float = client.connect_timeout or DEFAULT_TIMEOUT_SECONDS
        self.bindings: dict[str, set[Binding]] = {}
        """The bindings that this connection has declared, by queue."""
        self.temporary_queues: set[str] = set()
        self.max_priorities: dict[str, int] = {}
        self.consumers: dict[str, Consumer] = {}
        """By tag, in the order of their next turns."""
        self.worker: Any = None
        """Celery's own `Consumer`, if this is the connection from which a worker gets its tasks."""
        self._hub: Any = None

    @cached_property
    def bell(self) -> Bell:
        """Wakes Celery's thread. A connection that only publishes needs none."""
        return Bell()

    def driver_version(self) -> str:
        return covey.__version__

    def establish_connection(self) -> Any:
        _warn_of_unsupported(f"the option {name}" for name in self.client.transport_options.keys() - RETRY_OPTIONS)
        try:
            wait_in_task(lambda: _require_node(connect(self.client.hostname), self.timeout))
        except covey.NoDaemon as error:
            if is_stopping() and not current_task:  # The worker's heartbeat retries a connection error for ever.
                raise OperationalError(f"{error}, and the worker is shutting down") from None
            raise
        return super().establish_connection()

    def close_connection(self, connection: Any) -> None:
        if self._hub:
            self._hub.on_tick.discard(self._ring_if_ready)
            self._hub.remove(self.bell.descriptor)
            self._hub = None
        super().close_connection(connection)

    def register_with_event_loop(self, connection: Any, loop: Any) -> None:
        if state.active_requests:  # Celery has reconnected. It now runs the time limits that have expired meanwhile.
            grace.start()
        self._hub = loop
        loop.on_tick.add(self._ring_if_ready)
        loop.add_reader(self.bell.descriptor, self._deliver_next)

    def drain_events(self, connection: Any, timeout: float | None = None) -> None:
        deadline = None if timeout is None else time.monotonic() + timeout
        poller = select.poll()
        poller.register(self.bell.descriptor, select.POLLIN)
        while not self._deliver_next():
            if not poller.poll(None if deadline is None else max(deadline - time.monotonic(), 0) * 1000):
                raise TimeoutError

    def _ring_if_ready(self) -> None:
        if any(consumer.poll() for consumer in list(self.consumers.values())):
            self.bell.ring()

    def _deliver_next(self) -> bool:
        """Deliver one message, and return whether there was one. The consumers take turns."""
        self.bell.clear()
        for channel in self.channels:
            channel.ledger.check_leases()
        for tag, consumer in list(self.consumers.items()):
            if consumer.poll() and (delivery := consumer.inbox.take()):
                if self.consumers.pop(tag, None):  # A signal handler may have cancelled it.
                    self.consumers[tag] = consumer
                consumer.deliver(delivery)
                return True
        return False
