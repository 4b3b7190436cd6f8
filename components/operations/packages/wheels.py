"""Reads and writes the files of wheels."""

import csv
import io
import zipfile
import zlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from importlib.metadata import Distribution, distributions
from pathlib import Path

from covey.controllers.packages.manifest import MAX_PACKAGE_BYTES
from covey.errors import Failed
from packaging.metadata import parse_email
from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name, parse_wheel_filename

INSTALLER_FILES = ("INSTALLER", "REQUESTED", "RECORD", "direct_url.json", "uv_cache.json", "uv_build.json")
"""The files in `.dist-info` that describe an installation, and not the distribution."""


@dataclass(frozen=True)
class WheelFile:
    """A wheel and its metadata. `name` is normalized."""

    filename: str
    data: bytes
    name: str
    version: str
    requires: list[Requirement]
    requires_python: SpecifierSet


def parse_wheel(filename: str, data: bytes) -> WheelFile:
    """Return a wheel with its metadata. Raises Failed."""
    try:
        name, version, *_ = parse_wheel_filename(filename)
        with zipfile.ZipFile(io.BytesIO(data)) as archive:
            found = [each for each in archive.namelist() if each.endswith(".dist-info/METADATA")]
            found = [each for each in found if each.count("/") == 1]
            if len(found) != 1:
                raise ValueError("it must have exactly one .dist-info/METADATA")
            metadata, _ = parse_email(archive.read(found[0]))
        requires = [Requirement(text) for text in metadata.get("requires_dist", ())]
        requires_python = SpecifierSet(metadata.get("requires_python", ""))
    except (ValueError, zipfile.BadZipFile, zlib.error) as error:
        raise Failed(f"{filename} is not a valid wheel: {error}") from None
    return WheelFile(filename, data, name, str(version), requires, requires_python)


def read_wheels(paths: Sequence[Path]) -> list[WheelFile]:
    """Read the wheels of one package. Raises Failed, before it reads any if they are too large."""
    check_size({path.name: path.stat().st_size for path in paths})
    return [parse_wheel(path.name, path.read_bytes()) for path in paths]


def check_size(sizes: Mapping[str, int]) -> None:
    """Raise Failed if the wheels of a package are too large. `sizes` has their bytes by name."""
    if sum(sizes.values()) > MAX_PACKAGE_BYTES:
        largest = max(sizes, key=sizes.__getitem__)
        message = f"the package's wheels are larger than {MAX_PACKAGE_BYTES >> 20} MiB; the largest is {largest}"
        raise Failed(message, "drop a library, or install this plugin with pip on each node")


def write_archive(members: Iterable[tuple[str, bytes, bool]]) -> bytes:
    """Return a zip file of members, each a name, its bytes and whether it is executable. It has no dates.

    It ends early once it is too large for a package.
    """
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as archive:
        for name, data, is_executable in members:
            member = zipfile.ZipInfo(name)
            member.external_attr = (0o100755 if is_executable else 0o100644) << 16
            archive.writestr(member, data, zipfile.ZIP_DEFLATED)
            if buffer.tell() > MAX_PACKAGE_BYTES:
                break
    return buffer.getvalue()


def pack_installed(site: Path) -> list[WheelFile]:
    """Return a wheel for each distribution in a directory. Raises Failed.

    uv cannot download wheels, and no other program has its credentials. So it installs them, and they are packed again.
    """
    archives: dict[str, bytes] = {}
    for distribution in distributions(path=[str(site)]):
        archives[_name_wheel(distribution)] = write_archive(_list_members(distribution))
        check_size({filename: len(data) for filename, data in archives.items()})
    return [parse_wheel(filename, data) for filename, data in archives.items()]


def _name_wheel(distribution: Distribution) -> str:
    lines = (distribution.read_text("WHEEL") or "").splitlines()
    tags = [line.removeprefix("Tag:").strip().split("-") for line in lines if line.startswith("Tag:")]
    compressed = [".".join(sorted(set(values))) for values in zip(*tags, strict=False)]
    name = canonicalize_name(distribution.name).replace("-", "_")
    return "-".join([name, distribution.version.replace("-", "_"), *compressed]) + ".whl"


def _list_members(distribution: Distribution) -> Iterable[tuple[str, bytes, bool]]:
    """Yield the files that came from the distribution's wheel, and then their RECORD."""
    # A launcher names this machine's interpreter. The node writes its own.
    launchers = {f"bin/{each.name}" for each in distribution.entry_points if each.group.endswith("_scripts")}
    record = io.StringIO()
    rows = csv.writer(record, lineterminator="\n")
    record_name = ""
    for file in sorted(distribution.files or ()):
        is_metadata = len(file.parts) == 2 and file.parts[0].endswith(".dist-info")
        if is_metadata and file.name == "RECORD":
            record_name = str(file)
        if (is_metadata and file.name in INSTALLER_FILES) or str(file) in launchers:
            continue
        path = Path(str(file.locate()))
        yield str(file), path.read_bytes(), bool(path.stat().st_mode & 0o100)
        rows.writerow((file, file.hash and f"{file.hash.mode}={file.hash.value}", file.size))
    rows.writerow((record_name, "", ""))
    yield record_name, record.getvalue().encode(), False
