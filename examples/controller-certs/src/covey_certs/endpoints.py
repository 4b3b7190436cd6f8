"""Ask a TLS server which certificate it presents."""

import hashlib
import ssl

import covey

TIMEOUT = 5.0
"""Seconds that a server may take to respond."""


def address(endpoint: str) -> tuple[str, int]:
    """Split `HOST:PORT` or `[IPV6]:PORT`. Raises Failed."""
    host, _, port = endpoint.rpartition(":")
    if not host or not port.isdecimal() or not 0 < int(port) < 65536:
        raise covey.Failed(f"invalid endpoint {endpoint!r}", "write HOST:PORT, as in www.example.org:443")
    return host.strip("[]"), int(port)


def served_fingerprint(server: tuple[str, int]) -> str | None:
    """Return the SHA-256 digest of a server's certificate, or None if the handshake fails. Nothing is verified."""
    try:
        certificate = ssl.get_server_certificate(server, timeout=TIMEOUT)
    except OSError, ValueError:
        return None
    return hashlib.sha256(ssl.PEM_cert_to_DER_cert(certificate)).hexdigest()
