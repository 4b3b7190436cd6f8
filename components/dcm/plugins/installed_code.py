"""Identifies a plugin's code by the contents of its files and of those of its libraries.

What depends on the installer or the place is left out: metadata, bytecode and scripts. So are covey and its own
libraries, because a plugin's process gets those from the daemon, whatever is on disk.
"""

import base64
import csv
import hashlib
import json
from collections.abc import Iterator
from contextlib import suppress
from importlib.metadata import Distribution
from importlib.util import find_spec
from pathlib import Path

import msgspec
from covey.config.hints.broken_packages import read_name_and_version
from covey.plugins.discovery import OWN_PACKAGE, Candidate

from .requirements import find_closure

DIGEST_LENGTH = 16
"""Hexadecimal digits of a digest."""

MAX_CACHED_PACKAGES = 1000

_UNREADABLE = "unreadable"


class PackageCode(msgspec.Struct, frozen=True):
    """An installed package, or with no `version` a missing one.

    Digests can be compared only if `tags`, the platforms of the wheel, are equal.
    """

    version: str = ""
    tags: str = ""
    digest: str = ""


class Code(msgspec.Struct, frozen=True):
    """A plugin's package and its libraries, by normalized name.

    `version` is that of its package, and `altered` has the files that are no longer as they were installed.
    """

    version: str = ""
    packages: dict[str, PackageCode] = {}
    altered: tuple[str, ...] = ()

    @property
    def digest(self) -> str:
        """A digest of all its files, or "" if its package was not found."""
        parts = sorted((name, each.version, each.digest) for name, each in self.packages.items())
        return _digest_of(parts) if parts else ""


_hashed: dict[str, tuple[str, list[str]]] = {}
"""The results of `_hash_package`, oldest first, by a digest of the files' paths, sizes and times."""


def read_code(plugin: Candidate) -> Code:
    """Return the code that is on disk now. Blocks, and is for one thread at a time."""
    closure = find_closure(plugin)
    packages = dict.fromkeys(closure.missing, PackageCode())
    altered: list[str] = []
    for name, distribution in closure.found.items():
        digest, changed = _hash_package(name, distribution)
        packages[name] = PackageCode(read_name_and_version(distribution)[1], _read_tags(distribution), digest)
        altered += changed
    own = next(iter(closure.found), None)
    return Code(packages[own].version if own else "", packages, tuple(sorted(altered)))


def _hash_package(name: str, distribution: Distribution) -> tuple[str, list[str]]:
    """Return the digest of a package's files, and those that differ from what the installer has recorded."""
    recorded = {} if _is_editable(distribution) else _read_record(distribution)
    root = str(distribution.locate_file(""))
    paths = {file: f"{root}/{file}" for file in recorded} or dict(_find_sources(name, distribution))
    stamp = _digest_of([(path, recorded.get(file), _read_stamp(path)) for file, path in paths.items()])
    if stamp not in _hashed:
        if len(_hashed) >= MAX_CACHED_PACKAGES:
            del _hashed[next(iter(_hashed))]
        hashes = {file: _hash_file(Path(path)) for file, path in paths.items()}
        altered = [file for file, value in recorded.items() if value.startswith("sha256=") and value != hashes[file]]
        _hashed[stamp] = _digest_of(sorted(hashes.items())), altered
    return _hashed[stamp]


def _read_record(distribution: Distribution) -> dict[str, str]:
    """Return the recorded hash of each file that can be imported or read by the package."""
    rows = [row for row in csv.reader(_read_text(distribution, "RECORD").splitlines()) if len(row) > 1]
    return {file: value for file, value, *_ in rows if not _depends_on_installer(file)}


def _depends_on_installer(file: str) -> bool:
    is_script = file.startswith(("../", "bin/"))  # Its first line names the interpreter.
    return is_script or "__pycache__/" in file or file.partition("/")[0].endswith(".dist-info")


def _is_editable(distribution: Distribution) -> bool:
    with suppress(ValueError, KeyError, TypeError):
        return bool(json.loads(_read_text(distribution, "direct_url.json"))["dir_info"]["editable"])
    return False


def _find_sources(name: str, distribution: Distribution) -> Iterator[tuple[str, str]]:
    """Yield the name and the path of each file of a package whose files are not recorded, such as an editable one."""
    modules = {name.replace("-", "_"), *_read_text(distribution, "top_level.txt").split()}
    with suppress(Exception):  # Discovery reports entry points that cannot be parsed.
        modules |= {entry.module.partition(".")[0] for entry in distribution.entry_points}
    for module in sorted(filter(str.isidentifier, modules - {OWN_PACKAGE})):
        try:
            spec = find_spec(module)  # For a top-level module, this imports nothing.
        except ImportError, ValueError:
            continue
        if spec is None:
            continue
        if spec.submodule_search_locations is None and spec.origin:
            yield Path(spec.origin).name, spec.origin
        for location in map(Path, spec.submodule_search_locations or ()):
            yield from ((f"{module}/{path.relative_to(location)}", str(path)) for path in _walk_sources(location))


def _walk_sources(top: Path) -> Iterator[Path]:
    """Yield the files below a directory, except bytecode and what editors and other tools leave there."""
    for directory, subdirectories, files in top.walk():
        subdirectories[:] = [name for name in subdirectories if not name.startswith((".", "__pycache__"))]
        yield from (directory / name for name in files if not (name.startswith((".", "#")) or name.endswith("~")))


def _read_stamp(path: str) -> tuple[int, ...]:
    try:
        status = Path(path).stat()
    except OSError, ValueError:
        return ()
    return status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns


def _hash_file(path: Path) -> str:
    """Return a file's hash as a RECORD has it."""
    if not path.is_file():  # Opening a pipe could block forever.
        return _UNREADABLE
    try:
        with path.open("rb") as file:
            digest = hashlib.file_digest(file, "sha256").digest()
    except OSError:
        return _UNREADABLE
    return "sha256=" + base64.urlsafe_b64encode(digest).rstrip(b"=").decode()


def _read_tags(distribution: Distribution) -> str:
    """Return the platforms of a compiled wheel, or "" for one that runs anywhere."""
    lines = _read_text(distribution, "WHEEL").splitlines()
    tags = [line.removeprefix("Tag:").strip() for line in lines if line.startswith("Tag:")]
    return " ".join(sorted(tag for tag in tags if not tag.endswith("-none-any")))


def _read_text(distribution: Distribution, name: str) -> str:
    try:
        return distribution.read_text(name) or ""
    except OSError, UnicodeError:
        return ""


def _digest_of(value: object) -> str:
    return hashlib.sha256(json.dumps(value).encode()).hexdigest()[:DIGEST_LENGTH]
