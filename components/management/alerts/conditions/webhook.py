"""Send a webhook's request. Everything here blocks.

The URL and the headers may be secrets, and a receiver may echo them. An outcome therefore has only the status code or a
fixed description of the error: nothing from the request, and no text from the receiver. Redirects are not followed.

Only HTTPS uses a proxy, as a tunnel, so a proxy in the daemon's environment learns no more than the receiver's host.
"""

import base64
import http.client
import ipaddress
import json
import socket
import ssl
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from datetime import UTC
from email.utils import parsedate_to_datetime
from pathlib import Path
from typing import NamedTuple
from urllib.parse import SplitResult, unquote_to_bytes, urlsplit
from urllib.request import getproxies, proxy_bypass

from covey.components.management.alerts.definitions import SecretFile, Webhook
from covey.components.management.alerts.models.webhooks import header_problem, url_problem
from covey.components.system.tls import client_context
from covey.config.fields.field_types import read_secret_file
from covey.errors import Failed

_NAME_MISMATCH_CODES = (62, 64)
"""OpenSSL's codes for a certificate of another host or address. Python's message for them names the host."""

PAGERDUTY_KEY_CHARACTERS = 32


class Target(NamedTuple):
    """Where a request goes, with the secrets filled in. `tls` is None for plain HTTP."""

    url: SplitResult
    headers: dict[str, str]
    tls: ssl.SSLContext | None
    proxy: SplitResult | None = None
    routing_key: str = ""


def load_target(webhook: Webhook) -> Target:
    """Read a webhook's files on this node. Raises Failed."""
    url_text = _read_text(webhook.url)
    headers = {name.title(): _read_text(value) for name, value in webhook.headers.items()}
    for problem in (url_problem(url_text), *(header_problem(name, value) for name, value in headers.items())):
        if problem:
            raise Failed(problem)
    url = urlsplit(url_text)
    if url.username is not None:
        headers.setdefault("Authorization", _basic_credentials(url))
    routing_key = _read_routing_key(webhook.routing_key, url) if webhook.routing_key else ""
    if url.scheme == "http":
        if webhook.ca_file:
            raise Failed("'ca_file' needs a URL with https://")
        return Target(url, headers, None, None, routing_key)
    try:
        return Target(url, headers, client_context(webhook.ca_file or None), _find_proxy(url), routing_key)
    except OSError as error:
        reason = "it contains no PEM certificate" if isinstance(error, ssl.SSLError) else error.strerror
        raise Failed(f"'{webhook.ca_file}' cannot be read: {reason}") from None


def post(webhook: Webhook, body: bytes, timeout: float) -> str:
    """Send a request and return its status. Raises Failed unless a status of 2xx arrives within `timeout` seconds.

    The body of the response is not read. The error's detail `retry_after` has the seconds that the receiver asks for,
    and `http_status` has the status of any other refusal.
    """
    deadline = time.monotonic() + timeout
    target = load_target(webhook)
    url = target.url
    if target.routing_key:
        body = json.dumps({"routing_key": target.routing_key, **json.loads(body)}).encode()
    content_type = webhook.content_type + ("; charset=utf-8" if webhook.content_type.startswith("text/") else "")
    headers = {"User-Agent": "covey", **target.headers, "Content-Type": content_type, "Connection": "close"}
    try:
        with closing(_new_connection(target, timeout)) as connection:
            connection.connect()
            with _shut_down_at(connection.sock, deadline):
                connection.request("POST", (url.path or "/") + (f"?{url.query}" if url.query else ""), body, headers)
                with connection.getresponse() as response:
                    status, retry_after = response.status, response.getheader("Retry-After", "")
    except (OSError, ValueError, http.client.HTTPException) as error:
        is_late = isinstance(error, TimeoutError) or time.monotonic() >= deadline
        problem = f"no response within {timeout:g} s" if is_late else _describe_error(error)
        raise Failed(f"through the proxy: {problem}" if target.proxy else problem) from None
    outcome = f"HTTP {status} {http.client.responses.get(status, '')}".rstrip()
    if status in (http.HTTPStatus.TOO_MANY_REQUESTS, http.HTTPStatus.SERVICE_UNAVAILABLE):
        raise Failed(outcome, retry_after=_parse_retry_after(retry_after))
    if not 200 <= status < 300:
        raise Failed(f"{outcome}; redirects are not followed" if 300 <= status < 400 else outcome, http_status=status)
    return outcome


def _read_routing_key(file: SecretFile, url: SplitResult) -> str:
    """Raise Failed for a malformed key, because PagerDuty would only answer with the status 400."""
    key = _read_text(file)
    if (url.hostname or "").endswith(".pagerduty.com") and len(key) != PAGERDUTY_KEY_CHARACTERS:
        raise Failed(f"'{file.file}' must contain a routing key of {PAGERDUTY_KEY_CHARACTERS} characters")
    if not key:
        raise Failed(f"'{file.file}' is empty")
    return key


def _find_proxy(url: SplitResult) -> SplitResult | None:
    """Return the proxy that the environment names for an HTTPS URL. Raises Failed."""
    proxy = getproxies().get("https")
    if not proxy or _is_loopback(url.hostname or "") or proxy_bypass(url.netloc.rpartition("@")[2]):
        return None
    proxy = proxy if "://" in proxy else f"http://{proxy}"
    if url_problem(proxy) or urlsplit(proxy).scheme != "http":
        raise Failed("https_proxy in the daemon's environment must have the form http://HOST:PORT")
    return urlsplit(proxy)


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def _basic_credentials(url: SplitResult) -> str:
    return "Basic " + base64.b64encode(unquote_to_bytes(f"{url.username}:{url.password or ''}")).decode()


def _new_connection(target: Target, timeout: float) -> http.client.HTTPConnection:
    url, tls, proxy = target.url, target.tls, target.proxy
    if tls is None:
        return http.client.HTTPConnection(url.hostname or "", url.port or http.client.HTTP_PORT, timeout=timeout)
    host, port = url.hostname or "", url.port or http.client.HTTPS_PORT
    if proxy is None:
        return http.client.HTTPSConnection(host, port, timeout=timeout, context=tls)
    proxy_port = proxy.port or http.client.HTTP_PORT
    connection = http.client.HTTPSConnection(proxy.hostname or "", proxy_port, timeout=timeout, context=tls)
    connection.set_tunnel(host, port, {"Proxy-Authorization": _basic_credentials(proxy)} if proxy.username else {})
    return connection


def _parse_retry_after(value: str) -> float:
    """Return the seconds that a number or an HTTP date stands for, or 0 if it is neither."""
    if value.strip().isdecimal():
        return float(value)
    try:
        date = parsedate_to_datetime(value)
        return max(date.replace(tzinfo=date.tzinfo or UTC).timestamp() - time.time(), 0.0)
    except ValueError, OverflowError:
        return 0.0


def _read_text(value: str | SecretFile) -> str:
    try:
        return value if isinstance(value, str) else read_secret_file(Path(value.file)).strip()
    except ValueError as error:
        raise Failed(str(error)) from None


@contextmanager
def _shut_down_at(connection: socket.socket, deadline: float) -> Iterator[None]:
    """Enforce a deadline. A socket's timeout applies to each read, so a receiver could evade it by sending slowly."""

    def shut_down() -> None:
        with suppress(OSError):
            duplicate.shutdown(socket.SHUT_RDWR)

    # The duplicate stays valid when the connection closes its socket, and leaves the TLS state alone.
    with socket.fromfd(connection.fileno(), connection.family, connection.type) as duplicate:
        timer = threading.Timer(deadline - time.monotonic(), shut_down)
        timer.daemon = True
        timer.start()
        try:
            yield
        finally:
            timer.cancel()
            timer.join()


def _describe_error(error: Exception) -> str:
    if isinstance(error, ssl.SSLCertVerificationError):
        reason = "it is for another host" if error.verify_code in _NAME_MISMATCH_CODES else error.verify_message
        return f"the receiver's certificate is not trusted: {reason}"
    if isinstance(error, ssl.SSLError):
        return f"TLS error: {(error.reason or 'unknown').lower().replace('_', ' ')}"
    if isinstance(error, socket.gaierror):
        return f"the host name cannot be resolved: {error.strerror}"
    if type(error) is OSError and error.errno is None:  # http.client raises this, with the proxy's own text.
        return "it refused the tunnel; check its credentials, and that it allows and reaches the receiver"
    if isinstance(error, OSError):
        return f"the connection failed: {error.strerror or 'the receiver closed it without a response'}"
    return "the receiver's response is not valid HTTP"
