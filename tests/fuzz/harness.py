"""What the fuzz targets share. It does not need atheris.

A target is a module in `targets/` with two functions:

- `seeds()` yields valid inputs.
- `parse(data, directory)` gives an input to covey, and may write files in `directory`. It returns whether the input was
  accepted, or raises a `CoveyError`. Any other exception is a failure.

Where a format has checksums or nested lengths, an input is a MessagePack array of its parts, and the target assembles
them. Otherwise nearly every mutation would be refused before it reached the parser.
"""

import importlib
import tarfile
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

import msgspec
from covey.errors import CoveyError

HERE = Path(__file__).parent
FIXTURES = HERE.parent / "upgrade" / "fixtures"
TARGETS = sorted(path.stem for path in (HERE / "targets").glob("*.py"))

pack = msgspec.msgpack.encode


def load_target(name: str) -> ModuleType:
    return importlib.import_module(f"fuzz.targets.{name}")


def is_accepted(target: ModuleType, data: bytes, directory: Path) -> bool:
    """Run a target on one input. Only a failure raises."""
    try:
        return bool(target.parse(data, directory))
    except CoveyError:
        return False


def past_failures(name: str) -> list[Path]:
    """Return the files of the inputs on which a target once failed."""
    return sorted((HERE / "failures" / name).glob("*"))


def unpack(data: bytes, shape: Any = Any) -> Any:
    """Return the parts of an input, or None if it does not have this shape."""
    try:
        return msgspec.msgpack.decode(data, type=shape)
    except msgspec.DecodeError, ValueError, TypeError, RecursionError, MemoryError:
        return None


def released_files(name: str) -> Iterator[bytes]:
    """Yield a fixture from each release that has it."""
    return (path.read_bytes() for path in sorted(FIXTURES.glob(f"*/{name}")))


def released_state_files(pattern: str) -> Iterator[bytes]:
    """Yield the matching files from the state directory of each release."""
    for path in sorted(FIXTURES.glob("*/state.tar.gz")):
        with tarfile.open(path) as archive:
            for member in archive:
                if Path(member.name).match(pattern) and (file := archive.extractfile(member)):
                    yield file.read()
