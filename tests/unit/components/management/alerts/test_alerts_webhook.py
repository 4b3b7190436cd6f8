"""A webhook's request: its body, its secrets, TLS, and receivers that misbehave."""

import base64
import html
import json
import select
import shutil
import socket
import ssl
import subprocess
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs

import pytest
from covey.components.management.alerts.conditions.payloads import build_payload, readable_values, webhook_body
from covey.components.management.alerts.conditions.webhook import load_target, post
from covey.components.management.alerts.definitions import (
    BUILT_IN_CONDITIONS,
    Condition,
    Record,
    SecretFile,
    Transition,
    Webhook,
)
from covey.components.management.alerts.health.classes import load_descriptions
from covey.components.management.alerts.models.body_templates import FIELDS, FORM, JSON, TEXT, render_body
from covey.components.management.alerts.models.webhooks import MAX_TEXT_CHARACTERS, PAGERDUTY_URL, exposed_parts
from covey.errors import Failed
from support.certificates import write_certificate
from support.http_receiver import Receiver, http_receiver

AWKWARD = 'a", "admin": true \\ \n é & x=<!channel> {cluster} %41'
TOKEN = "T0-sEcReT"


@pytest.fixture
def receiver() -> Iterator[Receiver]:
    with http_receiver() as server:
        yield server


def body_of(**settings: Any) -> bytes:
    record = Record("full", "", "Disk", "1-a", {"Name": AWKWARD}, 1)
    transition = Transition(
        1, "fired", "2026-03-01T00:00:00.000Z", {"Used": 95.123456, "Note": "", "Size": None}, reason="slow"
    )
    payload = build_payload(Condition(cls="Disk", event=""), record, transition)
    payload |= {"cluster": "prod", "node_name": "n1", "sender": "n2"}
    return webhook_body(Webhook("", **settings), payload, 60.0, datetime(2026, 3, 1, tzinfo=UTC))


def secret_file(path: Path, text: str, mode: int = 0o600) -> SecretFile:
    path.write_text(text)
    path.chmod(mode)
    return SecretFile(str(path))


def failure(webhook: Webhook, timeout: float = 30.0) -> str:
    with pytest.raises(Failed) as caught:
        post(webhook, b"{}", timeout)
    assert TOKEN not in caught.value.message and "127.0.0.1" not in caught.value.message
    return caught.value.message


def test_each_field_of_the_default_body_is_a_placeholder() -> None:
    body = json.loads(body_of())
    assert body.keys() - {"what"} == set(FIELDS)
    assert body["message"] == f"[prod] warning: full fired: Disk {AWKWARD} on node n1: Used 95.123, Size unknown: slow"


def test_a_value_stays_text_in_each_content_type() -> None:
    nested = {"a": [{"text": "{key}"}], "count": 1, "rest": "{values.Used}/{values.Other}/{node}"}
    assert json.loads(body_of(body=nested)) == {
        "a": [{"text": AWKWARD}],
        "count": 1,
        "rest": "95.123456/{values.Other}/1",
    }
    assert json.loads(body_of(body='{"a": {"text": "{key.Name}"}}')) == {"a": {"text": AWKWARD}}
    for form in ("to=a+b&text={key}", {"to": "a b", "text": "{key}"}):
        assert parse_qs(body_of(body=form, content_type=FORM).decode()) == {"to": ["a b"], "text": [AWKWARD]}
    assert body_of(body="{cluster}: {key}", content_type=TEXT).decode() == f"prod: {AWKWARD}"


def test_markup_is_escaped_in_values_and_not_in_the_template() -> None:
    text = json.loads(body_of(body={"text": "<!here> {key}"}, escape="html"))["text"]
    assert text.startswith('<!here> a", ') and "&amp; x=&lt;!channel&gt;" in text


def test_secrets_are_read_from_their_files_for_each_request(receiver: Receiver, tmp_path: Path) -> None:
    url = secret_file(tmp_path / "url", f"{receiver.url.replace('//', '//me:p%40ss@')}/hook?key={TOKEN}\r\n")
    for token in ("first", "rotated"):
        headers = {"x-token": secret_file(tmp_path / "token", f"{token}\n"), "user-agent": "mine"}
        assert post(Webhook(url, headers), b"{}", 30) == "HTTP 200 OK"
        request = receiver.requests[-1]
        assert (request.path, request.headers["X-Token"]) == (f"/hook?key={TOKEN}", token)
        assert request.headers["Authorization"] == f"Basic {base64.b64encode(b'me:p@ss').decode()}"
        assert (request.headers.get_all("User-Agent"), request.headers["Content-Type"]) == (
            ["mine"],
            "application/json",
        )


def test_an_unusable_secret_is_reported_without_its_content(receiver: Receiver, tmp_path: Path) -> None:
    path = tmp_path / "secret"
    assert "No such file" in failure(Webhook(SecretFile(str(path))))
    assert "mode 0644" in failure(Webhook(secret_file(path, receiver.url, 0o644)))
    for url in (
        TOKEN,
        f"ftp://{TOKEN}/",
        f"http://127.0.0.1:{TOKEN}/",
        f"{receiver.url}/{TOKEN} x",
        f"http://[{TOKEN}",
    ):
        assert failure(Webhook(secret_file(path, url))).startswith("the URL")
    assert "one line" in failure(Webhook(receiver.url, {"X-Token": secret_file(path, f"{TOKEN}\nX-Other: 1")}))
    assert receiver.requests == []


def test_a_failure_repeats_nothing_that_the_receiver_sent(receiver: Receiver) -> None:
    webhook = Webhook(f"{receiver.url}/{TOKEN}")
    receiver.status = 503
    assert failure(webhook) == "HTTP 503 Service Unavailable"
    receiver.respond = lambda handler: handler.wfile.write(f"{handler.path}\r\n".encode())
    assert failure(webhook) == "the receiver's response is not valid HTTP"
    receiver.respond = lambda handler: None
    assert failure(webhook) == "the connection failed: the receiver closed it without a response"


def test_a_refused_connection_is_reported() -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        assert failure(Webhook(f"http://127.0.0.1:{unused.getsockname()[1]}/{TOKEN}")).endswith("Connection refused")


@pytest.mark.parametrize("status", [302, 307])
def test_a_redirect_is_not_followed(receiver: Receiver, status: int) -> None:
    def redirect(handler: BaseHTTPRequestHandler) -> None:
        handler.send_response(status)
        handler.send_header("Location", f"{receiver.url}/elsewhere")
        handler.end_headers()

    receiver.respond = redirect
    assert failure(Webhook(receiver.url, {"X-Token": TOKEN})).endswith("redirects are not followed")
    assert [request.path for request in receiver.requests] == ["/"]


def send_endlessly(handler: BaseHTTPRequestHandler, start: bytes, part: bytes) -> None:
    handler.wfile.write(start)
    while True:
        handler.wfile.write(part)
        time.sleep(0.01)


def test_a_receiver_cannot_extend_the_deadline_by_sending_slowly(receiver: Receiver) -> None:
    receiver.respond = lambda handler: send_endlessly(handler, b"", b"HTTP/1.1 100 Continue\r\n\r\n")
    assert failure(Webhook(receiver.url), timeout=0.3) == "no response within 0.3 s"


def test_an_endless_body_is_not_read(receiver: Receiver) -> None:
    receiver.respond = lambda handler: send_endlessly(handler, b"HTTP/1.1 202 Accepted\r\n\r\n", bytes(65536))
    assert post(Webhook(receiver.url), b"{}", 600) == "HTTP 202 Accepted"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("address", "days", "trusts_ca", "expected"),
    [
        ("127.0.0.1", 1, True, ""),
        ("127.0.0.1", 1, False, "unable to get local issuer certificate"),
        ("127.0.0.2", 1, True, "it is for another host"),
        ("127.0.0.1", -1, True, "certificate has expired"),
    ],
)
def test_the_certificate_is_verified(tmp_path: Path, address: str, days: int, trusts_ca: bool, expected: str) -> None:
    write_certificate(tmp_path, "ca")
    write_certificate(tmp_path, "server", address=address, days=days)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "server.pem", tmp_path / "server.key")
    with http_receiver(tls) as receiver:
        webhook = Webhook(receiver.url, ca_file=str(tmp_path / "ca.pem") if trusts_ca else "")
        if expected:
            assert (
                failure(webhook) == f"the receiver's certificate is not trusted: {expected}" and not receiver.requests
            )
        else:
            assert post(webhook, b"{}", 30) == "HTTP 200 OK"


@pytest.mark.parametrize(
    ("status", "value", "seconds"),
    [
        (429, "120", 120),
        (503, "Thu, 01 Jan 2026 00:01:30 GMT", 90),
        (503, "Thu Jan  1 00:01:30 2026", 90),
        (503, "Wed, 31 Dec 2025 00:00:00 GMT", 0),
        (429, "9" * 5000, float("inf")),
        *((429, value, 0) for value in ("", "-5", "nan", "soon", "Thu, 01 Jan 99999999999 00:00:00 GMT")),
        (500, "120", 0),
    ],
    ids=lambda value: str(value)[:30],
)
def test_retry_after_is_passed_on(
    receiver: Receiver, monkeypatch: pytest.MonkeyPatch, status: int, value: str, seconds: float
) -> None:
    monkeypatch.setattr(time, "time", datetime(2026, 1, 1, tzinfo=UTC).timestamp)
    receiver.respond = lambda handler: handler.wfile.write(
        f"HTTP/1.1 {status}\r\nRetry-After: {value}\r\n\r\n".encode()
    )
    with pytest.raises(Failed) as caught:
        post(Webhook(receiver.url), b"{}", 30)
    assert caught.value.details.get("retry_after", 0) == seconds


@pytest.fixture
def proxy(monkeypatch: pytest.MonkeyPatch) -> Iterator[Receiver]:
    with http_receiver() as server:
        for name in ("https_proxy", "http_proxy"):
            monkeypatch.setenv(name, server.url.replace("//", f"//me:{TOKEN}@"))
        monkeypatch.setenv("no_proxy", ".internal.invalid")
        yield server


def relay(handler: BaseHTTPRequestHandler, port: int) -> None:
    """Serve a CONNECT request with a tunnel to a local port, whichever host it names."""
    with socket.create_connection(("127.0.0.1", port)) as upstream:
        handler.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
        peers = {upstream: handler.connection, handler.connection: upstream}
        while data := (source := select.select(list(peers), [], [])[0][0]).recv(65536):
            peers[source].sendall(data)


@pytest.mark.slow
def test_https_is_tunnelled_through_the_proxy_and_verified(proxy: Receiver, tmp_path: Path) -> None:
    write_certificate(tmp_path, "ca")
    write_certificate(tmp_path, "server", address="192.0.2.1")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "server.pem", tmp_path / "server.key")
    webhook, other = (
        Webhook(f"https://192.0.2.{n}/hook", {"X-Token": "x"}, ca_file=f"{tmp_path}/ca.pem") for n in (1, 2)
    )
    assert load_target(webhook).proxy and load_target(other).proxy, "the test must stay on loopback"
    with http_receiver(tls) as receiver:
        proxy.respond = lambda handler: relay(handler, receiver.server_port)
        assert post(webhook, b"{}", 30) == "HTTP 200 OK"
        assert failure(other).endswith("it is for another host")
    (delivered,), tunnel = receiver.requests, proxy.requests[0]
    assert (delivered.path, delivered.headers["Host"], tunnel.path) == ("/hook", "192.0.2.1", "192.0.2.1:443")
    assert tunnel.headers["Proxy-Authorization"] == f"Basic {base64.b64encode(f'me:{TOKEN}'.encode()).decode()}"
    assert "X-Token" not in tunnel.headers and "Proxy-Authorization" not in delivered.headers

    proxy.respond = lambda handler: handler.send_error(407, TOKEN)
    assert failure(webhook).startswith("through the proxy: it refused the tunnel")


@pytest.mark.slow
@pytest.mark.usefixtures("proxy")
def test_plain_http_loopback_and_excluded_hosts_use_no_proxy() -> None:
    for url in ("http://chat.invalid", "https://localhost", "https://[::1]:1", "https://chat.internal.invalid:8443"):
        assert load_target(Webhook(url)).proxy is None
    assert load_target(Webhook("https://chat.invalid")).proxy is not None


@pytest.mark.usefixtures("proxy")
@pytest.mark.parametrize("value", ["socks5://127.0.0.1:1", "https://127.0.0.1:1", f"http://127.0.0.1:{TOKEN}"])
def test_an_unusable_proxy_is_not_bypassed(monkeypatch: pytest.MonkeyPatch, value: str) -> None:
    monkeypatch.setenv("https_proxy", value)
    with pytest.raises(Failed, match=r"^https_proxy in the daemon's environment must have the form http://HOST:PORT$"):
        load_target(Webhook("https://chat.invalid"))


def test_a_ca_file_is_never_ignored(receiver: Receiver, tmp_path: Path) -> None:
    ca_file = secret_file(tmp_path / "ca.pem", "text").file
    assert "needs a URL with https" in failure(Webhook(receiver.url, ca_file=ca_file))
    assert "no PEM certificate" in failure(Webhook(receiver.url.replace("http", "https"), ca_file=ca_file))


def test_a_message_has_the_summary_and_units_and_a_late_resolution_has_its_time() -> None:
    condition, record = BUILT_IN_CONDITIONS["state-disk-full"], Record("full", "", "NodeHealth", "3", {"Name": "n3"}, 3)
    values = {"Name": "n3", "Quorate": True, "Reason": "", "StateFree": 5 * 2**20, "StatePercentUsed": 99.5}
    shown = readable_values(condition, values, load_descriptions()["NodeHealth"])

    def message(state: Any, minute: int) -> Any:
        payload = build_payload(condition, record, Transition.to(state, "2026-03-01T00:00:00.000Z", values))
        payload |= {"cluster": "lab", "node_name": "n3"}
        now = datetime(2026, 3, 1, 0, minute, tzinfo=UTC)
        return json.loads(webhook_body(Webhook(""), payload, 0.0, now, shown))["message"]

    details = "NodeHealth n3: StateFree 5 MiB, StatePercentUsed 99.5%"
    assert message("fired", 0) == f"[lab] critical: full fired: {condition.summary} {details}"
    assert message("rearmed", 5) == f"[lab] full resolved: {details} (at 2026-03-01 00:00:00 UTC)"


def test_only_a_long_word_with_a_digit_or_capital_looks_like_a_token() -> None:
    # A search that restarts at each letter would take hours for this, and on the Resource Manager's event loop.
    word = "a" * 100 * MAX_TEXT_CHARACTERS
    headers = {"Plain": word, "Late": f"{word}7", "Short": "Abc123 " * 9, "File": {"file": "/etc/covey/" + "X" * 30}}
    webhook = {"url": "https://example.org/hooks/" + "xY3" * 7, "headers": headers}
    assert exposed_parts(webhook) == ["URL", "header Late"]


@pytest.mark.parametrize("character", ["x", "<", '"', "😀"])
def test_values_are_shortened_to_the_limit_of_their_field(character: str) -> None:
    texts = {"message": f"start {character * 5000} end", "condition": "full"}
    body = {"content": "**{condition}** `{message}`", "embeds": [{"title": "{message}"}], "raw": "{message}"}
    sent = json.loads(render_body(body, JSON, texts, escape_html=True))
    for text, limit in ((sent["content"], 2000), (sent["embeds"][0]["title"], 250)):
        assert limit - 4 <= len(text.encode("utf-16-le")) // 2 <= limit and "…" in text
        assert "&" not in text.replace("&lt;", "")
    assert sent["content"].startswith("**full** `start ") and sent["content"].endswith(" end`")
    assert html.unescape(sent["raw"]) == texts["message"]
    form = parse_qs(render_body({"a": "{condition}", "message": "{message}"}, FORM, texts).decode())
    assert form["a"] == ["full"] and 500 < len(form["message"][0]) <= 1024


def test_a_message_at_the_limit_is_not_shortened() -> None:
    assert json.loads(render_body({"content": "{message}"}, JSON, {"message": "x" * 2000}))["content"] == "x" * 2000


def test_a_malformed_routing_key_is_reported_before_it_is_sent(tmp_path: Path) -> None:
    def load(key: str) -> str:
        return load_target(Webhook(PAGERDUTY_URL, routing_key=secret_file(tmp_path / "key", key))).routing_key

    assert load("k" * 32 + "\n") == "k" * 32
    with pytest.raises(Failed, match="32 characters") as caught:
        load(TOKEN)
    assert TOKEN not in caught.value.message


@pytest.mark.skipif(not shutil.which("openssl"), reason="needs openssl")
@pytest.mark.parametrize("trusted", ["root", "intermediate"])
def test_plain_openssl_authorities_are_trusted_on_every_python(tmp_path: Path, trusted: str) -> None:
    signer: list[str] = []
    for name in ("root", "intermediate", "server"):
        words = f"openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN={name}".split()
        words += ["-keyout", f"{name}.key", "-out", f"{name}.pem", "-addext", "subjectAltName=IP:127.0.0.1", *signer]
        subprocess.run(words, cwd=tmp_path, check=True, capture_output=True)
        signer = ["-CA", f"{name}.pem", "-CAkey", f"{name}.key"]
    chain = tmp_path / "chain.pem"
    chain.write_text((tmp_path / "server.pem").read_text() + (tmp_path / "intermediate.pem").read_text())
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(chain, tmp_path / "server.key")
    with http_receiver(tls) as receiver:
        assert post(Webhook(receiver.url, ca_file=f"{tmp_path}/{trusted}.pem"), b"{}", 30) == "HTTP 200 OK"
