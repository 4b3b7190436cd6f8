"""Baseline for bus.py: a minimal asyncio broker, service and client on pyzmq.

It has no headers, roles, deadlines, batching or encoding, so it shows the cost of Python and its event loop alone.
"""

import asyncio
from collections.abc import Callable
from typing import Any

import zmq
from lib.bus_common import PAYLOAD, run_client, run_worker, wait_for_exit

BODY = PAYLOAD.encode()
NOBLOCK, MORE = int(zmq.NOBLOCK), int(zmq.NOBLOCK | zmq.SNDMORE)
EVENTS, POLLIN = int(zmq.EVENTS), int(zmq.POLLIN)


def open_socket(kind: int, endpoint: str, name: bytes = b"") -> zmq.Socket[bytes]:
    """Return a socket, bound if it is a ROUTER."""
    socket: zmq.Socket[bytes] = zmq.Context.instance().socket(kind)
    socket.setsockopt(zmq.LINGER, 0)
    if name:
        socket.setsockopt(zmq.ROUTING_ID, name)
    if kind == zmq.ROUTER:
        socket.bind(endpoint)
    else:
        socket.connect(endpoint)
    return socket


def listen(socket: zmq.Socket[bytes], on_message: Callable[[], None]) -> Callable[[], None]:
    """Call `on_message` whenever a message is ready; it must receive all frames.

    Return a function to call after each send: ZeroMQ's descriptor is edge-triggered, and a send can consume the edge.
    """
    loop = asyncio.get_running_loop()

    def drain() -> None:
        while socket.get(EVENTS) & POLLIN:
            on_message()

    def check_pending() -> None:
        if socket.get(EVENTS) & POLLIN:
            loop.call_soon(drain)

    loop.add_reader(socket.getsockopt(zmq.FD), drain)
    check_pending()
    return check_pending


async def broker(options: dict[str, Any]) -> None:
    socket = open_socket(zmq.ROUTER, options["endpoint"])
    receive, send = socket.recv, super(zmq.Socket, socket).send

    def on_message() -> None:
        source, destination, body = receive(NOBLOCK), receive(NOBLOCK), receive(NOBLOCK)
        send(destination, MORE)
        send(source, MORE)
        send(body, NOBLOCK)

    listen(socket, on_message)
    await wait_for_exit()


async def service(options: dict[str, Any]) -> None:
    socket = open_socket(zmq.DEALER, options["endpoint"], b"echo")
    receive, send = socket.recv, super(zmq.Socket, socket).send

    def on_message() -> None:
        source, body = receive(NOBLOCK), receive(NOBLOCK)
        send(source, MORE)
        send(body, NOBLOCK)

    listen(socket, on_message)
    await wait_for_exit()


async def client(options: dict[str, Any]) -> None:
    socket = open_socket(zmq.DEALER, options["endpoint"])
    receive, send = socket.recv, super(zmq.Socket, socket).send
    pending: list[asyncio.Future[bytes]] = []  # Responses arrive in the order of the requests.
    loop = asyncio.get_running_loop()

    def on_message() -> None:
        receive(NOBLOCK)
        future, body = pending.pop(0), receive(NOBLOCK)
        if not future.done():
            future.set_result(body)

    check_pending = listen(socket, on_message)

    async def request() -> None:
        future: asyncio.Future[bytes] = loop.create_future()
        pending.append(future)
        send(b"echo", MORE)
        send(BODY, NOBLOCK)
        check_pending()
        await future

    await asyncio.sleep(0.2)  # This broker cannot report whether the service has connected.
    await run_client(request)


if __name__ == "__main__":
    run_worker({"broker": broker, "service": service, "client": client})
