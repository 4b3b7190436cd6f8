"""Three etcd members across a slow line, with the transfers that slow_line.py measures for covey."""

import base64
import http.client
import json
import os
from contextlib import closing, suppress
from typing import Any

from support.network.slow_line import FAR, NEAR, SlowLineCluster
from support.network.transfers import (
    LOGGED_VALUES,
    SNAPSHOT_VALUES,
    TIMEOUT_SECONDS,
    VALUE_BYTES,
    Transfer,
    measure_transfer,
    random_text,
)
from support.waiting import block_until

NEAR_MEMBERS = (1, 2)
MEMBERS = (*NEAR_MEMBERS, FAR)
CLIENT_PORT = 2379
PEER_PORT = 2380

SNAPSHOT_INTERVAL_ENTRIES = 100


class EtcdCluster:
    """The members run until the network is closed."""

    def __init__(self, network: SlowLineCluster) -> None:
        self._network = network
        self._processes: dict[int, Any] = {}
        for number in MEMBERS:
            self._start(number)
        self._move_leader_near()

    def transfer_values(self) -> Transfer:
        self._move_leader_near()
        return measure_transfer(self._network, lambda: self._wait_for_far_member(self._write_values(LOGGED_VALUES)))

    def transfer_snapshot(self) -> Transfer:
        self._move_leader_near()
        self._stop(FAR)
        revision = self._write_values(SNAPSHOT_VALUES)
        # A snapshot is the database file, which would also contain old values and free pages.
        self._call(NEAR, "kv/compaction", revision=revision, physical=True)
        self._call(NEAR, "maintenance/defragment")
        self._compact_logs()

        def start_and_wait() -> None:
            self._start(FAR)
            self._wait_for_far_member(revision)

        transfer = measure_transfer(self._network, start_and_wait)
        assert "applying snapshot" in (self._network.folder / f"etcd{FAR}.log").read_text(), "etcd sent no snapshot"
        return transfer

    def _start(self, number: int) -> None:
        options = {
            "name": f"m{number}",
            "data-dir": self._network.folder / f"etcd{number}",
            "listen-client-urls": self._url(number, CLIENT_PORT),
            "advertise-client-urls": self._url(number, CLIENT_PORT),
            "listen-peer-urls": self._url(number, PEER_PORT),
            "initial-advertise-peer-urls": self._url(number, PEER_PORT),
            "initial-cluster": ",".join(f"m{member}={self._url(member, PEER_PORT)}" for member in MEMBERS),
            "snapshot-count": SNAPSHOT_INTERVAL_ENTRIES,
            "pre-vote": "true",
            "logger": "zap",
        }
        flags = [f"--{name}={value}" for name, value in options.items()]
        environment = {"PATH": os.environ["PATH"]}  # etcd would use the host's HTTP proxy.
        with (self._network.folder / f"etcd{number}.log").open("wb") as log:
            self._processes[number] = self._network.start_program(number, "etcd", *flags, stderr=log, env=environment)

    def _stop(self, number: int) -> None:
        self._processes[number].terminate()
        self._processes[number].wait()

    def _url(self, number: int, port: int) -> str:
        return f"http://{self._network.host_address(number)}:{port}"

    def _call(self, number: int, method: str, **arguments: Any) -> dict[str, Any]:
        """Call a member's JSON gateway from its own host, so that the call does not cross the line."""
        connection = http.client.HTTPConnection(self._network.host_address(number), CLIENT_PORT, TIMEOUT_SECONDS)
        with self._network.inside(number), closing(connection):
            connection.request("POST", f"/v3/{method}", json.dumps(arguments).encode())
            response = connection.getresponse()
            if response.status != http.client.OK:
                raise OSError(f"etcd refused {method}: {response.read()!r}")
            return json.load(response)

    def _read_status(self, number: int) -> dict[str, Any]:
        with suppress(OSError):
            return self._call(number, "maintenance/status")
        return {"header": {"revision": 0}}

    def _move_leader_near(self, running: tuple[int, ...] = MEMBERS) -> None:
        for number in running:
            block_until(lambda number=number: self._read_status(number).get("leader"), "etcd's leader")
        near_id = self._read_status(NEAR)["header"]["member_id"]
        for number in running:
            status = self._read_status(number)
            if status.get("leader") == status["header"]["member_id"]:
                self._call(number, "maintenance/transfer-leadership", targetID=near_id)

    def _write_values(self, count: int) -> int:
        """Return the revision of the last write."""
        for number in range(count):
            result = self._call(
                NEAR, "kv/put", key=_encode(f"values/{number}"), value=_encode(random_text(VALUE_BYTES))
            )
        return int(result["header"]["revision"])

    def _compact_logs(self) -> None:
        """A member keeps 5,000 entries before its last snapshot, until it restarts."""
        for _ in range(SNAPSHOT_INTERVAL_ENTRIES):
            self._call(NEAR, "kv/deleterange", key=_encode("absent"))
        for number in NEAR_MEMBERS:
            self._stop(number)
        for number in NEAR_MEMBERS:
            self._start(number)
        self._move_leader_near(NEAR_MEMBERS)

    def _wait_for_far_member(self, revision: int) -> None:
        def has_revision() -> bool:
            return int(self._read_status(FAR)["header"]["revision"]) >= revision

        block_until(has_revision, "etcd's far member to catch up", TIMEOUT_SECONDS)


def _encode(text: str) -> str:
    return base64.b64encode(text.encode()).decode()
