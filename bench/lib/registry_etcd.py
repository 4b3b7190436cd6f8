"""An etcd cluster on loopback and its gRPC client, for registry.py.

The client uses one grpcio channel. It needs only two small protobuf messages, which it encodes directly.
"""

import json
import time
import urllib.request
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

from lib.bus_systems import WorkerError, free_port, start_server
from lib.registry_common import VALUE, Store, key_name, serve_client

SERIALIZABLE = bytes((7 << 3, 1))
"""The encoded `serializable` field of a RangeRequest."""

ELECTION_TIMEOUT_SECONDS = 30.0


def call_gateway(port: int, path: str, body: dict[str, Any]) -> dict[str, Any]:
    """Call a method through etcd's JSON gateway."""
    request = urllib.request.Request(f"http://127.0.0.1:{port}{path}", json.dumps(body).encode(), method="POST")
    with urllib.request.urlopen(request, timeout=5) as response:
        result: dict[str, Any] = json.load(response)
        return result


def start_etcd_members(stack: ExitStack, directory: Path, count: int, *flags: str) -> tuple[dict[str, Any], list[int]]:
    """Start etcd members and wait for a leader. Return the options for a client of the leader, and the process ids.

    The members sync every commit, which is etcd's default, and use no encryption.
    """
    ports = {f"m{index}": (free_port(), free_port()) for index in range(1, count + 1)}
    peers = ",".join(f"{name}=http://127.0.0.1:{peer}" for name, (_, peer) in ports.items())
    pids = []
    for name, (client, peer) in ports.items():
        client_url, peer_url = f"http://127.0.0.1:{client}", f"http://127.0.0.1:{peer}"
        options = {
            "name": name,
            "data-dir": str(directory / name),
            "listen-client-urls": client_url,
            "advertise-client-urls": client_url,
            "listen-peer-urls": peer_url,
            "initial-advertise-peer-urls": peer_url,
            "initial-cluster": peers,
            "initial-cluster-state": "new",
            "logger": "zap",
            "log-level": "error",
        }
        argv = [f"--{option}={value}" for option, value in options.items()]
        pids.append(start_server(stack, client, "etcd", *argv, *flags))
    deadline = time.monotonic() + ELECTION_TIMEOUT_SECONDS
    while time.monotonic() < deadline:
        for client, _ in ports.values():
            try:
                status = call_gateway(client, "/v3/maintenance/status", {})
            except OSError:
                continue
            if status.get("leader", "0") == status["header"]["member_id"]:
                return {"port": client}, pids
        time.sleep(0.05)
    raise WorkerError("etcd did not elect a leader")


def encode_field(number: int, content: bytes) -> bytes:
    """Encode a length-delimited protobuf field of less than 16 KiB."""
    size = len(content)
    length = bytes((size,)) if size < 128 else bytes((size & 127 | 128, size >> 7))
    return bytes((number << 3 | 2,)) + length + content


class EtcdStore(Store):
    """The benchmark keys in etcd."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._value = encode_field(2, VALUE.encode())

    @asynccontextmanager
    async def connect(self) -> AsyncIterator[None]:
        from grpc import aio

        async with aio.insecure_channel(f"127.0.0.1:{self._port}") as channel:
            self._put = channel.unary_unary("/etcdserverpb.KV/Put")
            self._range = channel.unary_unary("/etcdserverpb.KV/Range")
            yield

    async def put(self, number: int) -> None:
        await self._put(self._key(number) + self._value)

    async def get_linearizable(self, number: int) -> None:
        self._check_value(await self._range(self._key(number)))

    async def get_stale(self, number: int) -> None:
        self._check_value(await self._range(self._key(number) + SERIALIZABLE))

    def _key(self, number: int) -> bytes:
        return encode_field(1, key_name(number, self.keys).encode())

    @staticmethod
    def _check_value(response: bytes) -> None:
        assert VALUE.encode() in response


if __name__ == "__main__":
    serve_client(lambda options: EtcdStore(options["port"]))
