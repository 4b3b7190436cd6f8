"""Baseline for bus.py: libzmq's C proxies between blocking sockets, without batching or decoding.

Requests pass through `monitored_queue` between two ROUTER sockets. Events pass through `proxy` between XSUB and XPUB,
with XPUB_NODROP.
"""

import time
from typing import Any

import zmq
from lib.bus_common import (
    BURST_EVENTS,
    PAYLOAD,
    WARM_UP_FRACTION,
    Meter,
    SharedProgress,
    clock,
    latency_percentiles,
    read_commands_sync,
    respond,
    run_worker,
)
from zmq.devices import monitored_queue

BODY = PAYLOAD.encode()
SERVICE_NAME = b"echo"
RECEIVE_TIMEOUT_MS = 60_000


def open_socket(kind: int, **options: Any) -> zmq.Socket[bytes]:
    """Return a socket with the same high-water marks as covey's."""
    socket: zmq.Socket[bytes] = zmq.Context.instance().socket(kind)
    for name, value in {"LINGER": 0, "SNDHWM": 10_000, "RCVHWM": 10_000, **options}.items():
        socket.setsockopt(getattr(zmq, name), value)
    return socket


def queue(options: dict[str, Any]) -> None:
    """Run `monitored_queue` until this process is killed."""
    front, back, monitor = open_socket(zmq.ROUTER), open_socket(zmq.ROUTER), open_socket(zmq.PUB)
    front.bind(f"ipc://{options['folder']}/front")
    back.bind(f"ipc://{options['folder']}/back")
    monitor.bind("inproc://monitor")
    respond(ready=True)
    monitored_queue(front, back, monitor, b"in", b"out")


def proxy(options: dict[str, Any]) -> None:
    """Run `proxy` until this process is killed."""
    publishers, subscribers = open_socket(zmq.XSUB), open_socket(zmq.XPUB, XPUB_NODROP=1)
    publishers.bind(f"ipc://{options['folder']}/publishers")
    subscribers.bind(f"ipc://{options['folder']}/subscribers")
    respond(ready=True)
    zmq.proxy(publishers, subscribers)


def service(options: dict[str, Any]) -> None:
    socket = open_socket(zmq.DEALER, ROUTING_ID=SERVICE_NAME)
    socket.connect(f"ipc://{options['folder']}/back")
    respond(ready=True)
    while True:
        socket.send_multipart(socket.recv_multipart())


def client(options: dict[str, Any]) -> None:
    socket = open_socket(zmq.DEALER, RCVTIMEO=200)
    socket.connect(f"ipc://{options['folder']}/front")
    for _ in range(50):  # The queue drops requests until the service has connected.
        socket.send_multipart([SERVICE_NAME, BODY])
        try:
            assert socket.recv_multipart() == [SERVICE_NAME, BODY]
            break
        except zmq.Again:
            continue
    socket.setsockopt(zmq.RCVTIMEO, RECEIVE_TIMEOUT_MS)
    for command in read_commands_sync():
        measure = _measure_round_trips if command["do"] == "round_trip" else _measure_pipelined
        respond(**measure(socket, command))


def _measure_round_trips(socket: zmq.Socket[bytes], command: dict[str, Any]) -> dict[str, float]:
    warm_up_end = clock() + command["seconds"] * WARM_UP_FRACTION
    end_time = warm_up_end + command["seconds"]
    latencies: list[float] = []
    while (start_time := clock()) < end_time or not latencies:
        socket.send_multipart([SERVICE_NAME, BODY])
        socket.recv_multipart()
        if start_time >= warm_up_end:
            latencies.append(clock() - start_time)
    return latency_percentiles(latencies)


def _measure_pipelined(socket: zmq.Socket[bytes], command: dict[str, Any]) -> dict[str, float]:
    for _ in range(command["in_flight"]):
        socket.send_multipart([SERVICE_NAME, BODY])
    warm_up_end = clock() + command["seconds"] * WARM_UP_FRACTION
    while clock() < warm_up_end:
        socket.recv_multipart()
        socket.send_multipart([SERVICE_NAME, BODY])
    start_time = clock()
    responses = 0
    while (now := clock()) - start_time < command["seconds"]:
        for _ in range(20):
            socket.recv_multipart()
            socket.send_multipart([SERVICE_NAME, BODY])
        responses += 20
    for _ in range(command["in_flight"]):
        socket.recv_multipart()
    return {"rate": responses / (now - start_time)}


def subscriber(options: dict[str, Any]) -> None:
    """Count events. Their first eight bytes are a sequence number, which reveals losses."""
    socket = open_socket(zmq.SUB, RCVTIMEO=RECEIVE_TIMEOUT_MS)
    socket.subscribe(b"")
    socket.connect(f"ipc://{options['folder']}/subscribers")
    time.sleep(0.1)  # ZeroMQ does not confirm subscriptions.
    for command in read_commands_sync():
        meter = Meter(SharedProgress(options["shared"]), command["seconds"])
        while not meter.record(int.from_bytes(socket.recv()[:8], "little")):
            pass
        respond(**meter.result)


def publisher(options: dict[str, Any]) -> None:
    socket = open_socket(zmq.PUB, XPUB_NODROP=1, SNDTIMEO=1000)
    socket.connect(f"ipc://{options['folder']}/publishers")
    time.sleep(0.1)
    for _ in read_commands_sync():
        shared = SharedProgress(options["shared"])
        sent = 0
        padding = BODY[8:]
        while not shared.stopped:
            for number in range(sent + 1, sent + BURST_EVENTS + 1):
                socket.send(number.to_bytes(8, "little") + padding)
            sent += BURST_EVENTS
            shared.wait_for_window_sync(sent)
        respond(published=sent)


if __name__ == "__main__":
    run_worker(
        {
            "queue": queue,
            "proxy": proxy,
            "service": service,
            "client": client,
            "subscriber": subscriber,
            "publisher": publisher,
        }
    )
