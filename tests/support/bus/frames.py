"""Frames with checksums, and programs that send and check them: `python -m support.bus.frames ROLE FOLDER SEED`.

Each program appends its findings to the file `FOLDER/SEED.log`, one word on each line.
"""

import asyncio
import os
import random
import sys
import time
import zlib
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import covey
from covey.bus.segments.reader import SegmentReader
from covey.bus.server.broker import BrokerSettings
from covey.bus.server.broker_service import run_broker

SIZES = (50_000, 64_000, 70_000, 300_000, 1_000_000)

Frame = dict[str, Any]


def make_frame(rng: random.Random, size: int, identity: object = None) -> Frame:
    """Return a frame. It is cheap to make, but differs from every other in each of its parts."""
    data = (rng.randbytes(997) * (size // 997 + 1))[:size]
    return {"id": identity, "checksum": zlib.crc32(data), "data": data}


def is_intact(frame: Frame) -> bool:
    return bool(zlib.crc32(frame["data"]) == frame["checksum"])


def list_segments(pid: int | str = "self") -> list[Path]:
    """Return the descriptors with which a process has segments open."""
    found = []
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            if str(descriptor.readlink()).startswith("/memfd:covey-"):
                found.append(descriptor)
    return found


async def broker(folder: Path, rng: random.Random, report: Callable[[str], None]) -> None:
    async with run_broker(BrokerSettings(f"{folder}/run")):
        report("ready")
        await asyncio.Event().wait()


async def publisher(folder: Path, rng: random.Random, report: Callable[[str], None]) -> None:
    """Publish frames on two topics. A frame's id is the sequence number that it must arrive with."""
    import numpy  # The fast suite imports this module too.

    counts = dict.fromkeys(("frames.left", "frames.right"), 0)
    async with covey.connect(folder) as bus:
        report("ready")
        while True:
            topic = rng.choice(list(counts))
            frame = make_frame(rng, rng.choice(SIZES), counts[topic] + 1)
            if rng.random() < 0.5:  # An array is encoded straight into its slot.
                frame["data"] = numpy.frombuffer(frame["data"], numpy.uint8)
            with suppress(covey.CoveyError):
                await bus.publish(topic, frame)
                counts[topic] += 1
            await asyncio.sleep(rng.choice((0, 0, 0.002, 0.005)))


async def subscriber(folder: Path, rng: random.Random, report: Callable[[str], None]) -> None:
    """Read frames, at times slowly, and check each again a while later."""
    find_body = SegmentReader.find_body

    def report_reference(*arguments: Any) -> Any:
        report("reference")
        return find_body(*arguments)

    SegmentReader.find_body = report_reference  # type: ignore[method-assign,assignment]
    kept: deque[Frame] = deque(maxlen=5)
    async with covey.connect(folder) as bus, bus.subscribe("frames.*") as events:
        report("ready")
        async for event in events:
            kept.append(event.body)
            is_right = event.body["id"] == event.sequence and is_intact(kept[-1]) and is_intact(kept[0])
            report("intact" if is_right else "damaged")
            if rng.random() < 0.02:
                await asyncio.sleep(0.2)  # Frames wait in the subscription.
            elif rng.random() < 0.02:
                time.sleep(0.2)  # noqa: ASYNC251 (references wait in the socket)


def main(role: str, folder: str, seed: str) -> None:
    log = os.open(f"{folder}/{seed}.log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)

    def report(word: str) -> None:
        os.write(log, f"{word}\n".encode())

    program = {"broker": broker, "publisher": publisher, "subscriber": subscriber}[role]
    asyncio.run(program(Path(folder), random.Random(seed), report))


if __name__ == "__main__":
    main(*sys.argv[1:])
