"""kombu's transport."""

import asyncio
import collections
import concurrent.futures
import contextlib
import os
import select
import socket
import threading
from datetime import datetime, timezone

import covey
from kombu.transport import virtual

from .connection import connect

FOR_EVER = 366 * 86400


class Channel(virtual.Channel):
    supports_fanout = True
    body_encoding = None  # the bus carries bytes
    do_restore = False  # the queue takes back what we have not acknowledged

    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        self.bus = connect(self.connection.client.hostname)
        self.transient, self.subscriptions, self.stops, self.workers, self.held = set(), {}, {}, [], {}

    def basic_publish(self, message, exchange, routing_key, **kwargs):
        if not exchange or (message["properties"].get("delivery_mode") != 1 and self.typeof(exchange).type != "fanout"):
            return super().basic_publish(message, exchange, routing_key, **kwargs)
        self._inplace_augment_message(message, exchange, routing_key)
        self.bus.publish(f"kombu.{exchange}", message)

    def _put(self, queue, message, **kwargs):
        headers = message["headers"]
        eta = datetime.fromisoformat(headers["eta"]) if headers.get("eta") else None
        delay = max(0.0, (eta - datetime.now(timezone.utc)).total_seconds()) if eta and eta.tzinfo else 0.0
        id = f"{headers.get('task', '')}:{message['properties']['delivery_tag']}".encode("ascii", "ignore").decode()
        self.bus.queue(queue).put(message, id=id.replace(" ", "_")[-128:], delay=delay)

    def _new_queue(self, queue, auto_delete=False, **kwargs):
        if auto_delete:
            self.transient.add(queue)

    def _queue_bind(self, exchange, routing_key, pattern, queue):
        if queue in self.transient and queue not in self.subscriptions:
            events = self.subscriptions[queue] = self.bus.subscribe(f"kombu.{exchange}", node="all")
            events.ready()
            threading.Thread(target=self._listen, args=(events, exchange, queue, self.connection), daemon=True).start()

    def _listen(self, events, exchange, queue, transport):
        for event in events:
            if not self.closed and queue in self._lookup(exchange, event.body["properties"]["delivery_info"]["routing_key"]):
                transport.arrive(queue, event.body)

    def _delete(self, queue, *args, **kwargs):
        if events := self.subscriptions.pop(queue, None):
            events.close()
        self.connection.inbox.pop(queue, None)

    def basic_consume(self, queue, no_ack, callback, consumer_tag, **kwargs):
        super().basic_consume(queue, no_ack, callback, consumer_tag, **kwargs)
        os.eventfd_write(self.connection.bell, 1)
        if queue not in self.transient:
            stop = self.stops[consumer_tag] = threading.Event()
            self.workers.append(threading.Thread(target=self._work, args=(queue, no_ack, stop, self.connection), daemon=True))
            self.workers[-1].start()

    def _work(self, queue, no_ack, stop, transport):
        async def hold(message: dict) -> None:
            tag = message["properties"]["delivery_tag"] = self._next_delivery_tag()
            acknowledged = self.held[tag] = concurrent.futures.Future()
            try:
                if not stop.is_set():
                    transport.arrive(queue, message)
                    if no_ack or await asyncio.wrap_future(acknowledged):
                        return
                raise covey.Retry("returned by Celery", after=0, uses_attempt=False)
            finally:
                del self.held[tag]

        with self.bus.queue(queue).work(hold, concurrency=self.qos.prefetch_count or 100, drain=FOR_EVER):
            stop.wait()

    def _settle(self, tag, done):
        with contextlib.suppress(KeyError, concurrent.futures.InvalidStateError):
            self.held[tag].set_result(done)

    def basic_ack(self, delivery_tag, multiple=False):
        self.qos.ack(delivery_tag)
        self._settle(delivery_tag, True)

    def basic_reject(self, delivery_tag, requeue=False):
        self.qos.ack(delivery_tag)
        self._settle(delivery_tag, not requeue)

    def basic_cancel(self, consumer_tag):
        if stop := self.stops.pop(consumer_tag, None):
            stop.set()
        super().basic_cancel(consumer_tag)

    def close(self):
        super().close()
        for events in self.subscriptions.values():
            events.close()
        for tag in list(self.held):
            self._settle(tag, False)
        for worker in self.workers:
            worker.join(10)


class CeleryTransport(virtual.Transport):
    Channel = Channel
    can_parse_url = True
    driver_type = driver_name = "covey"
    connection_errors = (*virtual.Transport.connection_errors, covey.NoDaemon, covey.Timeout, covey.ConnectionLost, covey.NoService)
    implements = virtual.Transport.implements.extend(asynchronous=True, exchange_type=frozenset(["direct", "topic", "fanout"]))

    def __init__(self, client, **kwargs):
        super().__init__(client, **kwargs)
        self.inbox = collections.defaultdict(collections.deque)
        self.bell = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)

    def __del__(self):
        os.close(self.bell)

    def arrive(self, queue, message):
        self.inbox[queue].append(message)
        os.eventfd_write(self.bell, 1)

    def deliver(self) -> int:
        with contextlib.suppress(BlockingIOError):
            os.eventfd_read(self.bell)
        for queue, messages in list(self.inbox.items()):
            if messages and queue in self._callbacks:
                self.inbox[queue] = self.inbox.pop(queue)  # queues take turns
                os.eventfd_write(self.bell, 1)
                self._deliver(messages.popleft(), queue)
                return True
        return False

    def register_with_event_loop(self, connection, loop):
        loop.add_reader(self.bell, self.deliver)

    def drain_events(self, connection, timeout=None):
        while not self.deliver():
            if not select.select([self.bell], [], [], timeout)[0]:
                raise socket.timeout()
