"""`covey web` without a cluster: access rules, TLS, parameters, paging and bounds."""

import asyncio
import datetime
import ipaddress
import signal
import socket
import ssl
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer
from covey import errors
from covey.bus.capture.capture_file import Segments
from covey.bus.capture.record import Record
from covey.bus.text.trace_ids import short_trace_id
from covey.cli.root import root
from covey.cli.web import call_map, responses
from covey.cli.web.access import Access, Address, parse_address
from covey.cli.web.certificate import Certificate
from covey.cli.web.paging import Paging
from covey.cli.web.queries import COMMANDS, prepare
from covey.cli.web.server import application
from covey.cli.web.tap_views import MAX_BATCH_MESSAGES, MAX_BODY_BYTES, BatchView, MessagesView
from covey.cli.web.traffic import Search
from covey.testing import run_covey
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from support.bus.samples import tap_state
from support.nodes.output_schema import validator
from support.web import running_console

pytestmark = pytest.mark.slow

TOKEN = "a-token-for-the-tests"
BEARER = {"Authorization": f"Bearer {TOKEN}"}


async def fetch(listen: str, path: str, headers: dict[str, str]) -> Any:
    """Request a path from a server on loopback that applies the rules of `listen`: an address, and allowed names."""

    async def data(request: web.Request) -> web.Response:
        return web.Response()

    address, *names = listen.split()
    access = Access(parse_address(address), TOKEN, names)
    app = application(access, [web.get("/api/data", data), web.get("/healthz", data)])
    async with TestClient(TestServer(app)) as client, client.get(path, headers=headers) as response:
        return response


@pytest.mark.parametrize(
    ("listen", "path", "headers", "status"),
    [
        ("7480", "/api/data", {}, 401),
        ("7480", "/api/data", BEARER, 200),
        ("7480", "/healthz", {}, 200),
        ("7480", "/api/data", {"Host": "LocalHost:9000"} | BEARER, 200),
        ("7480", "/api/data", {"Host": "[::1]:7480"} | BEARER, 200),
        ("7480", "/api/data", {"Host": "other.example"} | BEARER, 403),
        ("7480", "/", {"Host": "127.0.0.1.other.example"}, 403),
        ("7480", "/healthz", {"Host": "other.example"}, 403),
        ("7480 covey.example", "/api/data", {"Host": "covey.example"}, 401),
        ("7480 covey.example", "/api/data", {"Host": "covey.example"} | BEARER, 200),
        ("7480 covey.example", "/api/data", {"Host": "localhost"}, 401),
        ("7480 covey.example", "/api/data", {}, 401),
        ("7480 covey.example", "/api/data", {"X-Covey-Token": TOKEN, "Authorization": "Bearer of-a-proxy"}, 200),
        ("7480 covey.example", "/healthz", {}, 200),
        ("7480", "/api/data", {"X-Forwarded-For": "192.0.2.1"}, 401),
        ("7480", "/api/data", {"Sec-Fetch-Site": "cross-site"}, 403),
        ("7480", "/api/data", {"X-Covey-Token": "wrong-ä"}, 401),
        ("7480", "/static/missing.js", {}, 404),
        (":7480", "/api/data", {}, 401),
        (":7480", "/", {}, 200),
        (":7480", "/api/data", {"Host": "192.0.2.1:7480"} | BEARER, 200),
        (":7480", f"/api/data?token={TOKEN}", {}, 401),
        (":7480", "/api/data", {"Host": "other.example"} | BEARER, 403),
        (":7480", "/healthz", {}, 200),
    ],
)
async def test_access_depends_on_host_origin_and_token(
    listen: str, path: str, headers: dict[str, str], status: int
) -> None:
    response = await fetch(listen, path, headers)
    assert response.status == status
    policy = response.headers["Content-Security-Policy"]
    assert policy.startswith("default-src 'none'") and "unsafe" not in policy


def test_listen_addresses_are_parsed_or_rejected() -> None:
    assert parse_address("[::1]:80") == Address("::1", 80)
    assert parse_address("localhost") == Address("localhost", 7480)
    for text in ("", "::1", "host:port", "host:70000", "http://host"):
        with pytest.raises(errors.UsageError):
            parse_address(text)


def record(at: float = 1.0, kind: str = "request", **fields: Any) -> Record:
    defaults = {"node": 1, "direction": "in", "source": "client-1@1", "destination": "shop@2", "topic": "shop.buy"}
    return Record(at=at, kind=kind, **defaults | {"id": 1, "cause": "", "size": 1} | fields)


@pytest.fixture
def recording(tmp_path: Path) -> Path:
    segments = Segments(tmp_path / "one.pcapng")
    segments.open({1: tap_state()})
    for number in range(MAX_BATCH_MESSAGES + 5):
        segments.write(record(id=number + 1, body=b"\x01"))
    segments.close()
    return segments.paths[0]


def make_certificate() -> tuple[bytes, bytes]:
    """Return a self-signed certificate and its key."""
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.datetime.now(datetime.UTC)
    name = x509.Name.from_rfc4514_string("CN=test")
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, now, now + datetime.timedelta(days=1))
    names = x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address("127.0.0.1"))])
    pem = serialization.Encoding.PEM
    certificate = builder.add_extension(names, critical=False).sign(key, hashes.SHA256()).public_bytes(pem)
    return certificate, key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())


def trusting(certificate: bytes) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(cadata=certificate.decode())
    return context


async def test_a_renewed_certificate_is_served_once_the_pair_is_complete(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    old, old_key = make_certificate()
    new, new_key = make_certificate()
    chain_file = tmp_path / "web.crt"
    key_file = tmp_path / "web.key"
    chain_file.write_bytes(old)
    key_file.write_bytes(old_key)
    server = TestServer(web.Application())
    await server.start_server(ssl=Certificate(chain_file, key_file).context)
    async with TestClient(server) as client:
        for file, content, served in (
            (chain_file, new[:100], old),
            (chain_file, new, old),
            (key_file, None, old),
            (key_file, new_key, new),
            (chain_file, new + old[:100], new),
        ):
            file.unlink(missing_ok=True)
            if content:
                file.write_bytes(content)
            for _ in range(2):
                await client.head("/", ssl=trusting(served), headers={"Connection": "close"})
    assert capsys.readouterr().err.count("the previous certificate stays in use") == 4


def test_recording_is_served_in_pages_over_tls_after_a_renewal_and_sighup(recording: Path, tmp_path: Path) -> None:
    file = tmp_path / "web.pem"
    file.write_bytes(b"".join(make_certificate()))
    certificate, key = make_certificate()
    tls = trusting(certificate)
    with running_console(str(recording), "--tls-cert", str(file)) as console:
        validator("covey/web/1").validate(console.ready)
        assert console.url.startswith("https://127.0.0.1:")
        file.write_bytes(certificate + key)
        console.process.send_signal(signal.SIGHUP)
        page = console.get("/api/recording", tls=tls, offset=MAX_BATCH_MESSAGES).json["data"]
    assert [message["id"] for message in page["messages"]] == list(
        range(MAX_BATCH_MESSAGES + 1, MAX_BATCH_MESSAGES + 6)
    )
    assert page["counts"]["seen"] == MAX_BATCH_MESSAGES + 5


@pytest.fixture
def used_address() -> Iterator[str]:
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield f"127.0.0.1:{server.getsockname()[1]}"


def test_startup_errors_are_explained(recording: Path, tmp_path: Path, used_address: str) -> None:
    text = tmp_path / "text"
    text.write_text("too short")
    text.chmod(0o600)
    for words, code, message in (
        ([], 9, "no daemon"),
        ([text], 10, str(text)),
        ([recording, "--listen", used_address], 1, "Address already in use"),
        ([recording, "--tls-cert", text], 10, "cannot load"),
        ([recording, "--tls-key", text], 2, "requires --tls-cert"),
        ([recording, "--allow-host", "https://covey.example"], 2, "invalid host name"),
        ([recording, "--token-file", text], 10, "usable token"),
    ):
        result = run_covey(["web", "--state", str(tmp_path), *map(str, words)], {})
        assert (result.code, message in result.err) == (code, True), result.err


@pytest.mark.parametrize("path", [f"{group}/{name}".rstrip("/") for group, names in COMMANDS.items() for name in names])
def test_every_listed_command_can_be_deferred(path: str) -> None:
    try:
        prepare(root, path, {})
    except errors.UsageError as error:
        assert "Missing argument" in error.message


def test_parameters_cannot_become_other_options() -> None:
    for parameters in ({"state": "/tmp"}, {"follow": "true"}, {"help": ""}, {"last": "--help"}):
        with pytest.raises(errors.UsageError):
            prepare(root, "log/show", parameters)
    assert prepare(root, "registry/get", {"key": "--help"}).work


def test_unknown_values_sort_last() -> None:
    rows = [{"attributes": {"Level": level}} for level in (2, None, 10, 1)]
    for sort, levels in (("Level", [2, 10, None]), ("-Level", [2, 1, None])):
        assert [row["attributes"]["Level"] for row in Paging(1, 5, sort).apply(rows)] == levels


def test_a_call_is_mapped_once_although_two_brokers_see_it() -> None:
    view = BatchView("")
    reply = {"source": "shop@2", "destination": "client-1@1"}
    for message in (
        record(1.0),
        record(1.1, node=2),
        record(1.2, "error", node=2, **reply),
        record(1.5, "error", **reply),
    ):
        view.take(message)
    edge = {"from": "client", "to": "shop", "calls": 1, "errors": 1, "rate": 1.0, "p50_ms": 500.0, "p99_ms": 500.0}
    assert view.batch()["map"]["edges"] == [edge]
    view.until(60.0)
    assert view.batch()["map"]["edges"] == [edge | {"rate": 0.0}]


def test_a_waiting_call_is_mapped_at_once_and_not_again_when_it_ends() -> None:
    view = BatchView("")
    view.is_live = True
    view.take(record(1.0))
    view.until(3.0)
    assert [(edge["calls"], edge["errors"]) for edge in view.batch()["map"]["edges"]] == [(1, 0)]
    view.take(record(4.0, "error", source="shop@2", destination="client-1@1"))
    assert [(edge["calls"], edge["errors"]) for edge in view.batch()["map"]["edges"]] == [(1, 1)]


def test_idle_edges_make_room_in_a_full_map() -> None:
    view = BatchView("")
    for number in range(call_map.MAX_EDGES):
        view.take(record(1.0, destination=f"job{number}", id=0))
    view.take(record(60.0, destination="job0", id=0))
    view.batch()
    view.take(record(61.0, id=0))
    assert {edge["to"]: edge["calls"] for edge in view.batch()["map"]["edges"]} == {"job0": 2, "shop": 1}


def test_a_batch_is_bounded_and_counts_the_rest() -> None:
    view = MessagesView(payload=True)
    for number in range(1000):
        view.take(record(destination=f"shop{number}", body=b"\x01" * (MAX_BODY_BYTES + 1), lost=1))
    view.end()
    batch = view.batch()
    assert batch["counts"] == {"seen": 1000, "skipped": 1000 - MAX_BATCH_MESSAGES, "dropped": 1000}
    assert [message["number"] for message in batch["messages"]] == list(range(1001 - MAX_BATCH_MESSAGES, 1001))
    assert not any("body" in message for message in batch["messages"])
    assert (len(batch["map"]["edges"]), batch["map"]["unmapped"]) == (call_map.MAX_EDGES, 1000 - call_map.MAX_EDGES)


@pytest.mark.parametrize("brief", [True, False])
@pytest.mark.parametrize("words", ["n2", "BUY", "shop.b n2", "client-1@1#7", f"trace {short_trace_id('client-1@1#7')}"])
def test_words_find_what_a_row_shows(words: str, brief: bool) -> None:
    view, _ = Search(words, brief=brief).prepare()
    view.node_names.update({1: "n1", 2: "n2"})
    view.take(record(cause="client-1@1#7"))
    view.take(record(id=2, destination="stock@1", topic="stock.count"))
    view.end()
    assert [row["topic"] for row in view.batch()["entries" if brief else "messages"]] == ["shop.buy"]


async def test_a_browser_that_stops_reading_is_disconnected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(responses, "STALL_SECONDS", 0.1)

    sent, ended = [], asyncio.Event()

    async def produce(send: Any) -> None:
        for _ in range(1000):
            sent.append(await send("batch", "x" * 2**18))

    async def handler(request: web.Request) -> web.StreamResponse:
        response = await responses.event_stream(request, produce)
        ended.set()
        return response

    app = web.Application()
    app.add_routes([web.get("/", handler)])
    async with TestClient(TestServer(app)) as client, client.get("/"):
        await ended.wait()
    assert len(sent) < 500


async def test_a_stream_that_ends_as_the_shutdown_times_out_logs_no_error(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    timeout = 0.05
    monkeypatch.setattr("covey.cli.web.server.SHUTDOWN_SECONDS", timeout, raising=False)
    stopping = asyncio.Event()

    async def stream(request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse()
        await response.prepare(request)
        await stopping.wait()
        # The loop stalls as on a busy host, so this sleep and the timeout expire in the same turn.
        asyncio.get_running_loop().call_later(timeout / 4, time.sleep, 2 * timeout)
        await asyncio.sleep(timeout / 2)
        return response

    server = TestServer(application(Access(parse_address("7480"), TOKEN, []), [web.get("/api/data", stream)]))
    await server.start_server(shutdown_timeout=timeout)
    async with TestClient(server) as client, client.get("/api/data", headers=BEARER):
        stopping.set()
        await server.close()
    assert "InvalidStateError" not in caplog.text
