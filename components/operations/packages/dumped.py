"""A package as `covey cluster dump --files` writes it: a directory with its manifest and its wheels.

As a source it gives the same package again, on any cluster and without an index.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path

from covey.controllers.packages.manifest import Manifest, decode_manifest, split_wheel
from covey.errors import Failed

from .wheels import check_size

MANIFEST_FILE = "covey-package.json"


@dataclass(frozen=True)
class Built:
    """A manifest, and those of its chunks that the cluster may lack, by reference."""

    manifest: Manifest
    chunks: dict[str, bytes]


async def fetch_files(reference: str, fetch: Callable[[str], Awaitable[bytes]]) -> dict[str, bytes]:
    """Return the files of a stored package by name. `fetch` returns a content."""
    files = {MANIFEST_FILE: await fetch(reference)}
    for wheel in decode_manifest(files[MANIFEST_FILE]).wheels:
        files[Path(wheel.filename).name] = b"".join([await fetch(chunk) for chunk in wheel.chunks])
    return files


def read_dumped(directory: Path) -> Built:
    """Read a dumped package. Raises Failed or OSError."""
    manifest = decode_manifest((directory / MANIFEST_FILE).read_bytes())
    paths = [directory / Path(wheel.filename).name for wheel in manifest.wheels]
    check_size({path.name: path.stat().st_size for path in paths})
    chunks: dict[str, bytes] = {}
    for wheel, path in zip(manifest.wheels, paths, strict=True):
        found, parts = split_wheel(path.name, path.read_bytes())
        if found != wheel:
            raise Failed(f"{str(path)!r} has changed since the dump", "name the wheel itself as the source")
        chunks |= parts
    return Built(manifest, chunks)
