"""The unpacked packages of a node. Each version has a directory, which appears whole or not at all."""

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory

from covey.controllers.schema.content import REFERENCE_PREFIX, content_reference
from covey.errors import Failed

from .manifest import Manifest, Wheel

PACKAGES_DIRECTORY = "packages"
"""The directory in a state directory that has the versions."""

ReadContent = Callable[[str], bytes]


def unpack(manifest: Manifest, read_content: ReadContent, state_dir: str) -> Path:
    """Return the directory from which a package is imported, after creating it if necessary. This blocks.

    Raises Failed, OSError, and whatever `read_content` raises.
    """
    parent = Path(state_dir, PACKAGES_DIRECTORY).absolute()
    directory = parent / manifest.reference.removeprefix(REFERENCE_PREFIX)
    if directory.is_dir():
        return directory
    parent.mkdir(exist_ok=True)
    with TemporaryDirectory(dir=parent, prefix=".new-") as scratch:
        files = [_fetch_wheel(wheel, read_content, Path(scratch)) for wheel in manifest.wheels]
        target = Path(scratch, "site")
        _install(files, target)
        target.rename(directory)
    return directory


def _fetch_wheel(wheel: Wheel, read_content: ReadContent, directory: Path) -> Path:
    data = b"".join(map(read_content, wheel.chunks))
    if content_reference(data) != wheel.digest:
        raise Failed(f"{wheel.filename} does not match its digest")
    path = directory / Path(wheel.filename).name
    path.write_bytes(data)
    return path


def _install(wheels: list[Path], target: Path) -> None:
    options = ("--quiet", "--no-index", "--no-deps", "--no-cache-dir", "--root-user-action=ignore")
    command = [sys.executable, "-P", "-m", "pip", "--isolated", "install", *options, f"--target={target}", *wheels]
    environment = os.environ | {"PIP_CONFIG_FILE": os.devnull}  # The host's settings are for other installations.
    result = subprocess.run(
        command, stdin=subprocess.DEVNULL, capture_output=True, text=True, env=environment, check=False
    )
    if result.returncode:
        raise Failed(f"cannot unpack the package: {result.stderr.strip()}")
