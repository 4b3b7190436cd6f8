"""The UDP exchange of `Hello` and `Greeting`, on the port with the join port's number."""

from __future__ import annotations

import asyncio
import logging
import os
import socket
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

import msgspec

from ....bus.transport.trust import RateLimit, rate_limit_key
from ..model.join_token import NONCE_BYTES
from ..settings import HELLO_AGAIN, HELLO_BYTES, HELLO_RATE, HELLO_TIME
from .messages import Greeting, Hello, Rejection, Status, greeted_with, hello

log = logging.getLogger(__name__)

_hellos = msgspec.msgpack.Decoder(Hello)
_responses = msgspec.msgpack.Decoder(Greeting | Rejection)
_INVALID = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError)

_REJECTIONS = {
    "wrong_secret": "refused this node's secret as a wrong secret (compare the files that `cluster.secret` names)",
    "closed": "has enrolment switched off (`enrol: false`)",
    "no_secret": "cannot read its secret file",
}


class Contact(NamedTuple):
    """A server that proved `secret`, at the address `host`. This node sent from `source`."""

    status: Status
    secret: str
    host: str
    source: str


class Listener:
    """Answers each `Hello` with `respond(hello, sender's address)`, subject to a rate limit per sender."""

    def __init__(self, respond: Callable[[Hello, str], Greeting | Rejection]) -> None:
        self._respond = respond
        self._loop = asyncio.get_running_loop()
        self._limit = RateLimit(*HELLO_RATE)
        self._sockets: dict[str, socket.socket] = {}
        self._problems: dict[str, str] = {}

    def listen(self, hosts: Collection[str], port: int) -> None:
        """Listen on exactly these addresses. One that cannot be bound is logged, and retried at the next call."""
        for host in self._sockets.keys() - set(hosts):
            closing = self._sockets.pop(host)
            self._loop.remove_reader(closing)
            closing.close()
        for host in set(hosts) - self._sockets.keys():
            try:
                opened = self._sockets[host] = _bound(host, port)
            except OSError as why:
                if self._problems.get(host) != str(why):
                    log.warning("cannot answer enrolling nodes on UDP port %d of %s: %s", port, host, why.strerror)
                self._problems[host] = str(why)
            else:
                self._problems.pop(host, None)
                self._loop.add_reader(opened, self._read, opened)

    def close(self) -> None:
        self.listen((), 0)

    def _read(self, opened: socket.socket) -> None:
        try:
            data, sender = opened.recvfrom(HELLO_BYTES)
            if self._limit.allow(self._loop.time(), rate_limit_key(sender[0])):
                opened.sendto(msgspec.msgpack.encode(self._respond(_hellos.decode(data), sender[0])), sender)
        except (OSError, *_INVALID) as why:
            log.debug("dropped an enrolment datagram: %s", why)


async def contact(host: str, port: int, source: str, key: str, secrets: Sequence[str]) -> Contact | str:
    """Send a `Hello`, from `source` unless that is empty. Return the server's proved status, or what went wrong."""
    loop, sent = asyncio.get_running_loop(), hello(secrets, key, os.urandom(NONCE_BYTES))
    problem = f"does not answer on UDP port {port}"
    try:
        with _bound(source or ("::" if ":" in host else "0.0.0.0"), 0) as opened:
            opened.connect(_address(host, port)[1])
            until = loop.time() + HELLO_TIME
            while loop.time() < until:
                opened.send(msgspec.msgpack.encode(sent))
                response = await _response(opened)
                if isinstance(response, Rejection) and response.nonce == sent.nonce:
                    return _REJECTIONS[response.reason]
                if isinstance(response, Greeting):
                    if secret := greeted_with(secrets, sent, response):
                        return Contact(response.status, secret, host, opened.getsockname()[0])
                    return "answered, but did not prove the secret"
    except ConnectionRefusedError:
        pass  # the same text as for silence, so that a booting host does not change the reason for waiting
    except OSError as why:
        problem = f"cannot be reached at {host}: {why.strerror}"
    return problem


async def _response(opened: socket.socket) -> Greeting | Rejection | None:
    try:
        async with asyncio.timeout(HELLO_AGAIN):
            data = await asyncio.get_running_loop().sock_recv(opened, HELLO_BYTES)
        response: Greeting | Rejection = _responses.decode(data)
    except (TimeoutError, *_INVALID):
        return None
    return response


def _address(host: str, port: int) -> tuple[socket.AddressFamily, Any]:
    family, _, _, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM, flags=socket.AI_NUMERICHOST)[0]
    return family, address


def _bound(host: str, port: int) -> socket.socket:
    family, address = _address(host, port)
    opened = socket.socket(family, socket.SOCK_DGRAM)
    try:
        opened.setblocking(False)
        opened.bind(address)
    except OSError:
        opened.close()
        raise
    return opened
