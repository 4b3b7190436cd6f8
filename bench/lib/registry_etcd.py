"""An etcd cluster on loopback and its gRPC client, for registry.py.

The client uses one grpcio channel. It needs only two small protobuf messages, which it encodes directly.
"""

from __future__ import annotations

import json
import time
import urllib.request
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

from lib.bus_systems import Failed, daemon, free_port
from lib.registry_common import VALUE, Store, key_of, serve_client

SERIALIZABLE = bytes((7 << 3, 1))
"""The field of a read that asks for what this member knows."""

LIMIT = 30.0
"""Seconds within which the members must have a leader."""


def asked(port: int, path: str, body: dict[str, Any]) -> dict[str, Any]:
    """Ask the gateway once, without hurry."""
    request = urllib.request.Request(f"http://127.0.0.1:{port}{path}", json.dumps(body).encode(), method="POST")
    with urllib.request.urlopen(request, timeout=5) as answer:
        found: dict[str, Any] = json.load(answer)
        return found


def members(stack: ExitStack, folder: Path, number: int) -> tuple[dict[str, Any], list[int]]:
    """Start so many members, wait for their leader; return what a client must know, and the process ids.

    They sync every commit, as they do by default; between them and to their clients nothing is encrypted.
    """
    ports = {f"m{each}": (free_port(), free_port()) for each in range(1, number + 1)}
    peers = ",".join(f"{name}=http://127.0.0.1:{peer}" for name, (_, peer) in ports.items())
    processes = []
    for name, (client, peer) in ports.items():
        here, there = f"http://127.0.0.1:{client}", f"http://127.0.0.1:{peer}"
        options = {
            "name": name,
            "data-dir": str(folder / name),
            "listen-client-urls": here,
            "advertise-client-urls": here,
            "listen-peer-urls": there,
            "initial-advertise-peer-urls": there,
            "initial-cluster": peers,
            "initial-cluster-state": "new",
            "logger": "zap",
            "log-level": "error",
        }
        words = [f"--{option}={value}" for option, value in options.items()]
        processes.append(daemon(stack, client, "etcd", *words))
    given_up = time.monotonic() + LIMIT
    while time.monotonic() < given_up:
        for client, _ in ports.values():
            try:
                status = asked(client, "/v3/maintenance/status", {})
            except OSError:
                continue
            if status.get("leader", "0") == status["header"]["member_id"]:
                return {"port": client}, processes
        time.sleep(0.05)
    raise Failed("etcd did not elect a leader")


def field(number: int, content: bytes) -> bytes:
    """Return a field of a protobuf message."""
    size = len(content)
    length = bytes((size,)) if size < 128 else bytes((size & 127 | 128, size >> 7))
    return bytes((number << 3 | 2,)) + length + content


class Grpc(Store):
    """The benchmark keys in etcd."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._value = field(2, VALUE.encode())

    @asynccontextmanager
    async def opened(self) -> AsyncIterator[None]:
        """Connect."""
        from grpc import aio

        async with aio.insecure_channel(f"127.0.0.1:{self._port}") as channel:
            self._put = channel.unary_unary("/etcdserverpb.KV/Put")
            self._range = channel.unary_unary("/etcdserverpb.KV/Range")
            yield

    async def put(self, number: int) -> None:
        """Write a key; it is on a majority of the disks when this returns."""
        await self._put(self._key(number) + self._value)

    async def linear(self, number: int) -> None:
        """Read a key as of now."""
        self._check(await self._range(self._key(number)))

    async def stale(self, number: int) -> None:
        """Read a key as this member knows it."""
        self._check(await self._range(self._key(number) + SERIALIZABLE))

    def _key(self, number: int) -> bytes:
        return field(1, key_of(number, self.keys).encode())

    @staticmethod
    def _check(answer: bytes) -> None:
        assert VALUE.encode() in answer


if __name__ == "__main__":
    serve_client(lambda said: Grpc(said["port"]))
