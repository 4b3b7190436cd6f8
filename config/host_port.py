"""Reads and writes `HOST:PORT`, in which an IPv6 address has brackets."""

import ipaddress
import re

_HOST_PORT = re.compile(r"(?:\[(?P<bracketed>[^]]+)\]|(?P<host>[^:]*))(?::(?P<port>[0-9]{1,9}))?")

MAX_PORT = 65535


def split_host_port(text: str, default_port: int | None = None) -> tuple[str, int]:
    """Return the host, without brackets, and the port. The caller validates the host, which may be empty.

    With `default_port`, the text may also be a host alone, or an IPv6 address without brackets. Raises ValueError.
    """
    if match := _HOST_PORT.fullmatch(text):
        host = match["bracketed"] or match["host"]
        port = int(match["port"]) if match["port"] else default_port
    else:
        host = str(ipaddress.IPv6Address(text))
        port = default_port
    if port is None or port > MAX_PORT:
        raise ValueError(f"{text!r} has no port from 0 to {MAX_PORT}")
    return host, port


def join_host_port(host: str, port: int) -> str:
    """Return `HOST:PORT`."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def endpoint(address: str, port: int) -> str:
    """Return `HOST:PORT` of an adapter's address, which may have a prefix length."""
    return join_host_port(address.partition("/")[0], port)


def host_of(text: str) -> str:
    """Return the host of `HOST:PORT`. This never fails, because the text may be an unknown host's claim."""
    return text.rpartition(":")[0].strip("[]")
