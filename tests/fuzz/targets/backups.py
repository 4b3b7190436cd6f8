"""Backups and the snapshots in them, up to the plan of a restore.

An input is a file, or two parts: an image of the store, and fields that replace those of the correct header.
"""

import io
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from covey.components.dcm.recovery.restore_backup import HostIdentity, plan_restore
from covey.components.registry.admin import backup
from fuzz.harness import pack, released_files, unpack
from fuzz.snapshots import make_snapshot, released_images

HOST = HostIdentity("new", "new", ("127.9.9.9/8",), 7000)
TAKEN_AT = "2026-01-31T12:00:00Z"


def seeds() -> Iterator[bytes]:
    yield from released_files("registry.backup")
    yield from (pack((image, {"taken_at": TAKEN_AT})) for image in released_images())


def assemble(image: bytes, fields: dict[str, Any]) -> bytes:
    record = make_snapshot(image)
    magic, version, _, header = backup.make_header(record, TAKEN_AT, "backup")[1].split(b" ", 3)
    header = json.dumps(json.loads(header) | fields, default=repr).encode()
    return b" ".join((magic, version, backup._header_digest(header).encode(), header)) + b"\n" + record


def parse(data: bytes, _directory: Path) -> bool:
    parts = unpack(data, tuple[bytes, dict[str, int | float | str | list[int] | None]])
    plan_restore(backup.read_from(io.BytesIO(assemble(*parts) if parts else data), "backup"), HOST)
    return True
