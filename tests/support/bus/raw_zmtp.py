"""Raw ZMTP bytes, for input that no ZeroMQ library would send: unfinished, endless or oversized messages."""

import asyncio
import socket
from pathlib import Path


def greeting(mechanism: bytes = b"NULL") -> bytes:
    return b"\xff" + bytes(8) + b"\x7f\x03\x00" + mechanism.ljust(52, b"\0")


def opening(kind: bytes = b"DEALER") -> bytes:
    """The greeting and the READY command."""
    ready = b"\x05READY\x0bSocket-Type" + len(kind).to_bytes(4, "big") + kind
    return greeting() + bytes([4, len(ready)]) + ready


def frame(data: bytes, more: bool = False, claimed: int = 0) -> bytes:
    return bytes([2 | more]) + (claimed or len(data)).to_bytes(8, "big") + data


async def handshake(address: Path | tuple[str, int], kind: bytes = b"DEALER") -> socket.socket:
    """Return a non-blocking socket that is ready for messages."""
    loop = asyncio.get_running_loop()
    raw = socket.socket(socket.AF_UNIX if isinstance(address, Path) else socket.AF_INET)
    raw.setblocking(False)
    await loop.sock_connect(raw, str(address) if isinstance(address, Path) else address)
    await loop.sock_sendall(raw, opening(kind))
    received = b""
    while b"READY" not in received:
        data = await loop.sock_recv(raw, 1000)
        assert data, "closed during the handshake"
        received += data
    for _ in range(3):  # Let a broker on this loop read its monitor.
        await asyncio.sleep(0)
    return raw


async def send_until_closed(raw: socket.socket, chunk: bytes, limit: int) -> int:
    """Send `chunk` repeatedly, and return how many bytes the peer took before it disconnected."""
    for sent in range(0, limit, len(chunk)):
        try:
            await asyncio.get_running_loop().sock_sendall(raw, chunk)
        except ConnectionError:
            return sent
        await asyncio.sleep(0.001)
    raise AssertionError(f"still connected after {limit} bytes")
