"""Who may use the console: the listening address, the Host check and the token."""

import hmac
import ipaddress
import re
import socket
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from covey.config.host_port import join_host_port, split_host_port
from covey.config.secrets.file_modes import read_only_mount_hint
from covey.errors import InvalidFile, UsageError

DEFAULT_PORT = 7480

_HOST = re.compile(r"[0-9a-f:.]+|[a-z0-9._-]*")
_TOKEN = re.compile(r"[\w.~+/=-]{16,512}", re.ASCII)


class Address(NamedTuple):
    """A host name or IP address, and a port."""

    host: str
    port: int

    def __str__(self) -> str:
        return join_host_port(self.host, self.port)

    def url(self, tls: bool) -> str:
        """Return the URL to open. It has this host's name in place of a wildcard address."""
        ip = _ip(self.host)
        address = Address(socket.gethostname(), self.port) if ip is not None and ip.is_unspecified else self
        return f"{'https' if tls else 'http'}://{address}/"


def parse_address(text: str) -> Address:
    """Parse `HOST:PORT`, `HOST`, `PORT` (on loopback) or `:PORT` (on all addresses); raises UsageError."""
    if text and (address := _split_authority(f"127.0.0.1:{text}" if text.isdecimal() else text)):
        return Address(address.host or "0.0.0.0", address.port)
    raise UsageError(f"invalid address {text!r}", "use HOST:PORT, such as 127.0.0.1:7480 or [::1]:7480")


def _split_authority(text: str) -> Address | None:
    """Parse `HOST[:PORT]` as in a URL, or return None if it is invalid."""
    try:
        host, port = split_host_port(text.lower(), DEFAULT_PORT)
    except ValueError:
        return None
    if ":" in host and not text.startswith("["):  # `::1:7480` may or may not end in a port.
        return None
    return Address(host, port) if _HOST.fullmatch(host) else None


def read_token(path: Path) -> str:
    """Return the token in a file; raises InvalidFile or OSError."""
    if path.stat().st_mode & 0o007:
        hint = read_only_mount_hint(path) or f"run `chmod o= {path}`"
        raise InvalidFile(f"other users can access the token file {path}", hint)
    with path.open(errors="replace") as file:
        token = file.read(1024).strip()
    if not _TOKEN.fullmatch(token):
        hint = "it must have 16 to 512 base64 or hex characters, as from `openssl rand -hex 32`"
        raise InvalidFile(f"{path} does not hold a usable token", hint)
    return token


class Access:
    """Decides on a request by its Host header and token.

    The Host check defeats DNS rebinding, where a foreign site points its own name at this address.
    """

    def __init__(self, address: Address, token: str, hosts: Iterable[str] = ()) -> None:
        self.address = address
        self.token = token
        self.loopback = _is_loopback(address.host)
        self._names = {_allowed_name(name) for name in hosts}
        if not self.loopback:
            self._names |= {address.host, socket.gethostname().lower(), socket.gethostname().lower().split(".")[0]}

    def accepts(self, header: str) -> bool:
        """Whether a Host header names this server."""
        host = _host(header)
        return _is_loopback(host) or host in self._names or (not self.loopback and _ip(host) is not None)

    def is_token(self, text: str) -> bool:
        """Compare with the token in constant time."""
        return hmac.compare_digest(text.encode(errors="replace"), self.token.encode())


def _allowed_name(text: str) -> str:
    if not (name := _host(text)):
        raise UsageError(f"invalid host name {text!r}", "pass a name such as covey.example.org, without a scheme")
    return name


def _host(header: str) -> str:
    address = _split_authority(header)
    return address.host.removesuffix(".") if address else ""


def _ip(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None


def _is_loopback(host: str) -> bool:
    ip = _ip(host)
    return host == "localhost" or (ip is not None and ip.is_loopback)
