"""The UDP exchange of `Hello`, `Greeting` and `Announcement`, on the port with the join port's number."""

import asyncio
import logging
import os
import socket
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

import msgspec
from covey.bus.codec import DECODE_ERRORS
from covey.bus.transport.trust import RateLimit, rate_limit_key
from covey.components.dcm.join_token import NONCE_BYTES
from covey.components.dcm.settings import HELLO_RATE_LIMIT, HELLO_RESEND_SECONDS, HELLO_TIMEOUT_SECONDS, MAX_HELLO_BYTES

from .messages import Announcement, Greeting, Hello, Rejection, Status, make_hello, verify_greeting

log = logging.getLogger(__name__)


_request_decoder = msgspec.msgpack.Decoder(Hello | Announcement)
_response_decoder = msgspec.msgpack.Decoder(Greeting | Rejection)

_REJECTION_TEXTS = {
    "wrong_secret": "refused this node's secret as a wrong secret (compare the files that `cluster.secret` names)",
    "closed": "has enrolment switched off (`enrol: false`)",
    "no_secret": "cannot read its secret file",
}


class Contact(NamedTuple):
    """A server that proved `secret`, at `host` and the UDP port `port`. This node sent from `source`."""

    status: Status
    secret: str
    host: str
    port: int
    source: str


class HelloListener:
    """Answers each `Hello` with `respond(hello, sender's address)`, subject to a rate limit per sender.

    An `Announcement` is passed to `on_announcement`, with the address and port on which its sender listens.
    """

    def __init__(
        self,
        respond: Callable[[Hello, str], Greeting | Rejection],
        on_announcement: Callable[[Announcement, str, int], None],
    ) -> None:
        self._respond = respond
        self._on_announcement = on_announcement
        self._loop = asyncio.get_running_loop()
        self._rate_limits = {kind: RateLimit(*HELLO_RATE_LIMIT) for kind in (Hello, Announcement)}
        self._listening_since = 0.0
        self._sockets: dict[str, socket.socket] = {}
        self._bind_errors: dict[str, str] = {}

    def listen(self, hosts: Collection[str], port: int) -> None:
        """Listen on exactly these addresses. One that cannot be bound is logged, and retried at the next call."""
        for host in self._sockets.keys() - set(hosts):
            sock = self._sockets.pop(host)
            self._loop.remove_reader(sock)
            sock.close()
        for host in set(hosts) - self._sockets.keys():
            try:
                sock = self._sockets[host] = _bind_socket(host, port)
            except OSError as error:
                if self._bind_errors.get(host) != str(error):
                    log.warning("cannot answer enrolling nodes on UDP port %d of %s: %s", port, host, error.strerror)
                self._bind_errors[host] = str(error)
            else:
                self._bind_errors.pop(host, None)
                self._loop.add_reader(sock, self._on_readable, sock)
                self._listening_since = self._loop.time()

    def seconds_listening(self) -> float:
        """Return for how long it has listened on all of its current addresses; 0 if it has none."""
        return self._loop.time() - self._listening_since if self._sockets else 0.0

    def send(self, announcement: Announcement, host: str, port: int, source: str) -> None:
        """Send from the listening socket at `source`, or if that is empty, from each one of the host's family."""
        for address, sock in self._sockets.items():
            if address == source or (not source and (":" in address) == (":" in host)):
                try:
                    sock.sendto(msgspec.msgpack.encode(announcement), _socket_address(host, port)[1])
                except OSError as error:
                    log.debug("cannot send an announcement to %s: %s", host, error)

    def close(self) -> None:
        self.listen((), 0)

    def _on_readable(self, sock: socket.socket) -> None:
        try:
            data, sender = sock.recvfrom(MAX_HELLO_BYTES)
            request = decode_request(data)
            if request is None:
                return
            if not self._rate_limits[type(request)].allow(self._loop.time(), rate_limit_key(sender[0])):
                return
            if isinstance(request, Announcement):
                self._on_announcement(request, *sender[:2])
            else:
                sock.sendto(msgspec.msgpack.encode(self._respond(request, sender[0])), sender)
        except OSError as error:
            log.debug("dropped an enrolment datagram: %s", error)


async def contact_server(host: str, port: int, source: str, key: str, secrets: Sequence[str]) -> Contact | str:
    """Send a `Hello`, from `source` unless that is empty. Return the server's proved status, or what went wrong."""
    loop, request = asyncio.get_running_loop(), make_hello(secrets, key, os.urandom(NONCE_BYTES))
    problem = f"does not answer on UDP port {port}"
    try:
        with _bind_socket(source or ("::" if ":" in host else "0.0.0.0"), 0) as sock:
            sock.connect(_socket_address(host, port)[1])
            deadline = loop.time() + HELLO_TIMEOUT_SECONDS
            while loop.time() < deadline:
                sock.send(msgspec.msgpack.encode(request))
                response = await _receive_response(sock)
                # A rejection has no proof, so only the nonce ties it to this request.
                if isinstance(response, Rejection) and response.nonce == request.nonce:
                    return _REJECTION_TEXTS[response.reason]
                if isinstance(response, Greeting):
                    if secret := verify_greeting(secrets, request, response):
                        return Contact(response.status, secret, host, port, sock.getsockname()[0])
                    return "answered, but did not prove the secret"
    except ConnectionRefusedError:
        # Report this like silence, so that a booting host does not change the reason for waiting.
        pass
    except OSError as error:
        problem = f"cannot be reached at {host}: {error.strerror}"
    return problem


async def _receive_response(sock: socket.socket) -> Greeting | Rejection | None:
    try:
        async with asyncio.timeout(HELLO_RESEND_SECONDS):
            data = await asyncio.get_running_loop().sock_recv(sock, MAX_HELLO_BYTES)
    except TimeoutError:
        return None
    return decode_response(data)


def decode_request(data: bytes) -> Hello | Announcement | None:
    """Decode a datagram that a listener has received, or return None if it is invalid."""
    return _decode(_request_decoder, data)


def decode_response(data: bytes) -> Greeting | Rejection | None:
    """Decode the response to a `Hello`, or return None if it is invalid."""
    return _decode(_response_decoder, data)


def _decode[T](decoder: msgspec.msgpack.Decoder[T], data: bytes) -> T | None:
    try:
        return decoder.decode(data)
    except DECODE_ERRORS as error:
        log.debug("dropped an enrolment datagram: %s", error)
        return None


def _socket_address(host: str, port: int) -> tuple[socket.AddressFamily, Any]:
    family, _, _, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM, flags=socket.AI_NUMERICHOST)[0]
    return family, address


def _bind_socket(host: str, port: int) -> socket.socket:
    family, address = _socket_address(host, port)
    sock = socket.socket(family, socket.SOCK_DGRAM)
    try:
        sock.setblocking(False)
        sock.bind(address)
    except OSError:
        sock.close()
        raise
    return sock
