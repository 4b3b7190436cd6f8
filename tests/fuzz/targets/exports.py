"""The YAML files of `covey registry import`. An export of format 1 has no checksum to repair."""

import io
from collections.abc import Iterator
from contextlib import redirect_stderr
from pathlib import Path

from covey.cli.registry.file_formats import format_export, read_export
from fuzz.harness import released_files


def seeds() -> Iterator[bytes]:
    yield from released_files("export.yaml")
    keys = {"/app/a": {"b": [1, -2.5e30, None, True]}, "/app/é": "x\ny\0", "/app/c": "0x1F"}
    yield format_export("/app/", {"cluster": "lab"}, keys).encode()
    yield b'covey: 1\nkeys:\n  /app/a: [0x1F, 0o7, 1e3, "\\u00e9\\U0001F600"]\n'
    yield b"covey: 1\nkeys:\n  /app/a: &a {b: ~}\n  /app/b: {<<: *a}\n  /app/c: |\n    x\n"


def parse(data: bytes, directory: Path) -> bool:
    path = directory / "export.yaml"
    path.write_bytes(data)
    with redirect_stderr(io.StringIO()):
        read_export(str(path))
    return True
