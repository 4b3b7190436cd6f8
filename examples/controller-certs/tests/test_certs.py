"""Test the controller against its description, and on nodes that run in this process."""

import socket
import socketserver
import ssl
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import covey
import pytest
from covey.testing import Clock, HostedCluster, HostedNode, check_controller, contract
from covey_certs.controller import Certificates
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

Start = Callable[..., HostedCluster]

HERE = Path(__file__).resolve().parent
CONDITIONS = HERE.parent / "conditions.yaml"
POLL = 600
"""The class's poll interval in seconds."""

test_contract = contract(
    Certificates, options={"folders": [str(HERE / "samples")]}, actions={"Certificate.CheckServed": {"Endpoints": []}}
)


def issue(path: Path, days: float) -> Path:
    """Write a self-signed certificate that expires in `days`, followed by its key."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "www.example.org")])
    now = datetime.now(UTC)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, now - timedelta(400), now + timedelta(days))
    builder = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName("www.example.org")]), critical=False)
    pem = serialization.Encoding.PEM
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    path.with_suffix(".new").write_bytes(builder.sign(key, hashes.SHA256()).public_bytes(pem) + private)
    return path.with_suffix(".new").replace(path)


def watching(folder: Path) -> dict[str, Any]:
    return {"certs": {"options": {"folders": [str(folder)]}}}


def eventually[T](node: HostedNode, look: Callable[[], T]) -> T:
    """Return the first true result. The watcher's thread runs in real time, so the virtual clock moves slowly."""
    until = time.monotonic() + 60
    while not (found := look()):
        assert time.monotonic() < until, "it did not happen"
        node.clock.advance(0.05)
        time.sleep(0.02)
    return found


def fired(node: HostedNode) -> set[str]:
    (condition,) = [one for one in node.call("resources", "condition_ls") if one["name"] == "certificate-expires"]
    return {f"{one['node']}:{Path(one['key']['Path']).name}" for one in condition["fired"]}


def test_files_are_parsed_or_skipped(tmp_path: Path) -> None:
    pem = issue(tmp_path / "old.pem", -1).read_text()
    der = x509.load_pem_x509_certificate(pem.encode()).public_bytes(serialization.Encoding.DER)
    (tmp_path / "same.der").write_bytes(der)
    (tmp_path / "key.pem").write_text(pem[pem.index("-----BEGIN PRIVATE") :])
    (tmp_path / "broken.crt").write_text(pem[:100])
    (tmp_path / "folder.pem").mkdir()
    old, same = check_controller(Certificates, {"folders": [str(tmp_path)]})
    assert old["attributes"]["Fingerprint"] == same["attributes"]["Fingerprint"]
    assert (old["attributes"]["State"], old["attributes"]["Names"]) == ("expired", ["www.example.org"])
    assert old["attributes"]["PublicKey"] == {"Algorithm": "ec", "Bits": 256}


def test_a_missing_folder_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(AssertionError, match="cannot list"):
        check_controller(Certificates, {"folders": [str(tmp_path / "missing")]})


def test_a_dropped_certificate_fires_on_another_node_without_a_poll(cluster: Start, tmp_path: Path) -> None:
    folders = {number: tmp_path / f"n{number}" for number in (1, 2)}
    for folder in folders.values():
        folder.mkdir()
    first, second = cluster(2, per_node={number: watching(folder) for number, folder in folders.items()})
    first.call("resources", "condition_define", text=CONDITIONS.read_text())
    issue(folders[2] / "fine.pem", 90)
    issue(folders[2] / "www.pem", 5)
    assert eventually(first, lambda: fired(first)) == {"2:www.pem"}

    issue(folders[2] / "www.pem", 90)
    eventually(first, lambda: not fired(first))
    (folders[2] / "www.pem").unlink()
    eventually(first, lambda: len(first.call("resources", "ls", cls="Certificate")["items"]) == 1)
    assert second.clock.now < POLL


def test_a_certificate_ages_with_the_clock(cluster: Start, clock: Clock, tmp_path: Path) -> None:
    about = {"cls": "Certificate", "key": str(issue(tmp_path / "www.pem", 40))}
    (node,) = cluster(controllers=watching(tmp_path))
    node.call("resources", "condition_define", text=CONDITIONS.read_text())

    def state() -> Any:
        return node.call("resources", "show", **about, fresh=True)["attributes"]["State"]

    assert (state(), fired(node)) == ("valid", set())
    node.call("resources", "set", **about, values={"RenewBefore": "45d"})
    assert state() == "due"
    clock.jump("41d")
    assert state() == "expired"
    assert eventually(node, lambda: fired(node)) == {"1:www.pem"}


@pytest.fixture
def server(tmp_path: Path) -> Iterator[str]:
    """A TLS server on loopback that presents whatever is in `served.key` at each connection."""

    class Handshake(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(tmp_path / "served.key")
            with suppress(OSError), context.wrap_socket(self.request, server_side=True):
                pass

    issue(tmp_path / "served.key", 5)
    with socketserver.TCPServer(("127.0.0.1", 0), Handshake) as listening:
        threading.Thread(target=listening.serve_forever, args=(0.05,)).start()
        yield f"127.0.0.1:{listening.server_address[1]}"
        listening.shutdown()


def test_check_served_compares_what_servers_present(cluster: Start, server: str, tmp_path: Path) -> None:
    path = issue(tmp_path / "www.pem", 90)
    (node,) = cluster(controllers=watching(tmp_path))

    def check(*endpoints: str) -> Any:
        about = {"cls": "Certificate", "key": str(path), "action": "CheckServed"}
        return node.call("resources", "run", **about, arguments={"Endpoints": endpoints})["result"]["Endpoints"]

    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        closed = f"127.0.0.1:{unused.getsockname()[1]}"
        assert check(server, closed) == {server: "different", closed: "unreachable"}
    (tmp_path / "served.key").write_bytes(path.read_bytes())
    assert check(server) == {server: "current"}
    with pytest.raises(covey.Failed, match="invalid endpoint"):
        check("no-port")


def test_check_served_waits_reports_progress_and_can_be_cancelled(cluster: Start, server: str, tmp_path: Path) -> None:
    path = issue(tmp_path / "www.pem", 90)
    (node,) = cluster(controllers=watching(tmp_path))

    def start() -> str:
        about = {"cls": "Certificate", "key": str(path), "action": "CheckServed", "detach": True}
        run: str = node.call("resources", "run", **about, arguments={"Endpoints": [server], "Wait": "10m"})["run"]
        assert eventually(node, lambda: status(run)["progress"])["message"] == f"{server}: different"
        return run

    def status(run: str) -> Any:
        return node.call("resources", "action_wait", run=run, wait=0)

    first = start()
    node.call("resources", "action_cancel", run=first)
    eventually(node, lambda: status(first)["state"] == "cancelled")

    second = start()
    (tmp_path / "renewed").write_bytes(path.read_bytes())
    (tmp_path / "renewed").replace(tmp_path / "served.key")
    assert eventually(node, lambda: status(second)["result"]) == {"Endpoints": {server: "current"}}
