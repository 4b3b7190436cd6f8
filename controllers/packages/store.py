"""The unpacked packages of a node. Each version has a directory, which appears whole or not at all.

All users can read the versions. A version stays while `usage.py` has a mark for it, and `UNUSED_SECONDS` longer.
Versions share the files of equal wheels through hard links, so an edit of a project unpacks only the project's wheel.
"""

import base64
import csv
import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from importlib.metadata import distributions
from pathlib import Path
from tempfile import TemporaryDirectory
from zipfile import BadZipFile, ZipFile

from covey.config.atomic_files import sync_directory
from covey.config.priority import drop_priority
from covey.controllers.schema.content import REFERENCE_PREFIX, content_reference
from covey.errors import Failed

from .manifest import Manifest, Wheel, decode_manifest

PACKAGES_DIRECTORY = "packages"
"""The directory in a state directory that has the versions."""

MANIFEST_FILE = ".manifest.json"
"""The copy of the manifest in a version's directory."""

UNUSED_SECONDS = 15 * 60.0
"""How long a version outlasts its last use. That covers the time from `unpack` to its mark, and a prompt undo."""

SPARE_DISK_BYTES = 32 * 1024 * 1024
"""What unpacking leaves free, because the registry writes to the same disk."""

_SCRATCH_PREFIX = ".scratch-"

ReadContent = Callable[[str], bytes]


def locate_version(state_dir: str | Path, reference: str) -> Path:
    """Return the directory that the package with this reference has once it is unpacked."""
    return Path(state_dir, PACKAGES_DIRECTORY, reference.removeprefix(REFERENCE_PREFIX)).absolute()


def read_manifest(directory: Path) -> Manifest:
    """Return the manifest of an unpacked version. This blocks. Raises Failed or OSError."""
    return decode_manifest((directory / MANIFEST_FILE).read_bytes())


def unpack(manifest: Manifest, read_content: ReadContent, state_dir: str) -> Path:
    """Return the directory from which a package is imported, after creating it if necessary. This blocks.

    Raises Failed, and whatever `read_content` raises.
    """
    directory = locate_version(state_dir, manifest.reference)
    try:
        directory.parent.mkdir(exist_ok=True)
        directory.parent.chmod(0o755)
        with _locked(directory.parent):
            if not directory.is_dir():
                _create_version(directory, manifest, read_content)
            os.utime(directory)
    except OSError as error:
        raise Failed(f"cannot unpack {manifest.name} in {directory.parent}: {error.strerror or error}") from None
    return directory


def delete_unused(state_dir: str | Path, used: Collection[str]) -> None:
    """Delete old versions other than the `used` references, and what a crash has left. Blocks. Raises OSError."""
    parent = Path(state_dir, PACKAGES_DIRECTORY)
    if not parent.is_dir():
        return
    with _locked(parent):
        for directory in _list_versions(parent):
            is_old = time.time() - directory.stat().st_mtime > UNUSED_SECONDS
            if is_old and REFERENCE_PREFIX + directory.name not in used:
                # A version that is half deleted must not keep its name.
                directory.rename(parent / f"{_SCRATCH_PREFIX}{directory.name}")
                sync_directory(parent)
        for scratch in parent.glob(f"{_SCRATCH_PREFIX}*"):
            shutil.rmtree(scratch)


@contextmanager
def _locked(parent: Path) -> Iterator[None]:
    """Keep other threads and processes from changing the versions. Other users cannot open the lock."""
    descriptor = os.open(parent / ".lock", os.O_RDWR | os.O_CREAT, 0o600)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def _list_versions(parent: Path) -> list[Path]:
    return [path for path in parent.iterdir() if path.is_dir() and not path.name.startswith(".")]


def _create_version(directory: Path, manifest: Manifest, read_content: ReadContent) -> None:
    parent = directory.parent
    shared = _find_unpacked_wheels(parent, manifest.wheels)
    with TemporaryDirectory(dir=parent, prefix=_SCRATCH_PREFIX) as name:
        scratch = Path(name)
        target = scratch / "site"
        target.mkdir()
        files = [_fetch_wheel(wheel, read_content, scratch) for wheel in manifest.wheels if wheel not in shared]
        if files:
            _require_space(files, parent)
            _install(files, target, scratch)
        (target / MANIFEST_FILE).write_bytes(manifest.encode())
        _finish_files(target)
        for version, paths in shared.values():
            _link_files(version, paths, target)
        for each, _, _ in target.walk():
            each.chmod(0o755)
            sync_directory(each)
        target.rename(directory)
    sync_directory(parent)
    sync_directory(parent.parent)


def _find_unpacked_wheels(parent: Path, wheels: Collection[Wheel]) -> dict[Wheel, tuple[Path, list[Path]]]:
    """Return, for each of these wheels that another version has, that version and the wheel's files in it."""
    found = {}
    for version in _list_versions(parent):
        with suppress(Failed, OSError, ValueError):  # The wheels of a damaged version are fetched again.
            for wheel in read_manifest(version).wheels:
                if wheel in wheels and wheel not in found and (paths := _list_wheel_files(version, wheel)):
                    found[wheel] = version, paths
    return found


def _list_wheel_files(version: Path, wheel: Wheel) -> list[Path]:
    """Return the paths of a wheel's files within a version, or none if one of them is missing or was changed."""
    paths = []
    for distribution in distributions(name=wheel.filename.partition("-")[0], path=[str(version)]):
        for name, digest, _ in csv.reader((distribution.read_text("RECORD") or "").splitlines()):
            # pip records scripts and data as `../../bin/NAME`, and then moves them into the target.
            path = Path(*(part for part in name.split("/") if part != ".."))
            if not _is_intact(version / path, digest):
                return []
            paths.append(path)
    return paths


def _is_intact(path: Path, recorded: str) -> bool:
    """Return whether a file exists and has the digest in its row of RECORD. Bytecode has none there."""
    if not path.is_file():
        return False
    if not recorded:
        return True
    algorithm, _, expected = recorded.partition("=")
    with path.open("rb") as file:
        digest = hashlib.file_digest(file, algorithm).digest()
    return base64.urlsafe_b64encode(digest).decode().rstrip("=") == expected


def _link_files(version: Path, paths: list[Path], target: Path) -> None:
    for path in paths:
        (target / path).parent.mkdir(parents=True, exist_ok=True)
        with suppress(FileExistsError):  # The wheels of one namespace may each have its `__init__.py`.
            (target / path).hardlink_to(version / path)


def _fetch_wheel(wheel: Wheel, read_content: ReadContent, directory: Path) -> Path:
    path = directory / Path(wheel.filename).name
    data = b"".join(map(read_content, wheel.chunks))
    if content_reference(data) != wheel.digest:
        raise Failed(f"{wheel.filename} does not match its digest")
    path.write_bytes(data)
    return path


def _require_space(wheels: list[Path], parent: Path) -> None:
    needed = SPARE_DISK_BYTES + 2 * sum(map(_measure_wheel, wheels))  # Bytecode is about as large as its source.
    free = shutil.disk_usage(parent).free
    if free < needed:
        message = f"the disk of {parent} has {free // 2**20} MiB free, and the package needs {needed // 2**20} MiB"
        raise Failed(message, "free some space, and apply again")


def _measure_wheel(path: Path) -> int:
    try:
        with ZipFile(path) as archive:
            return sum(member.file_size for member in archive.infolist())
    except BadZipFile as error:
        raise Failed(f"{path.name} is not a wheel: {error}") from None


def _install(wheels: list[Path], target: Path, scratch: Path) -> None:
    """Unpack wheels and compile their bytecode, which a plugin's process does not write."""
    options = ("--quiet", "--no-index", "--no-deps", "--no-cache-dir", "--root-user-action=ignore")
    arguments = (*options, f"--target={target}", *map(str, wheels))
    command = [sys.executable, "-P", "-m", "pip", "--isolated", "install", *arguments]
    # The host's settings are for other installations, and its temporary directory may be small.
    environment = os.environ | {"PIP_CONFIG_FILE": os.devnull, "TMPDIR": str(scratch)}
    with subprocess.Popen(
        command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True, env=environment
    ) as pip:
        drop_priority(pip.pid)  # A plan unpacks in the DCM, whose priority is meant for heartbeats.
        _, errors = pip.communicate()
    if pip.returncode:
        raise Failed(f"cannot unpack the package: {errors.strip()}")


def _finish_files(target: Path) -> None:
    """Make the new files durable, and readable by all whatever the umask is."""
    for directory, _, names in target.walk():
        for path in map(directory.joinpath, names):
            path.chmod(0o755 if path.stat().st_mode & 0o100 else 0o644)
            with path.open("rb") as file:
                os.fsync(file)
