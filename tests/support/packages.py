"""Makes wheels and manifests for tests, without an index or a build tool."""

import base64
import hashlib
import re
import zipfile
from pathlib import Path

from covey.controllers.packages.manifest import Manifest, split_wheel
from covey.controllers.schema.content import content_reference


def make_wheel(directory, name, version, files, *, requires=(), entry_points=None, tag="py3-none-any"):
    """Write a wheel and return its path. `entry_points` is `{group: {name: "module:attribute"}}`."""
    stem = f"{name.replace('-', '_')}-{version}"
    info = f"{stem}.dist-info"
    metadata = ["Metadata-Version: 2.1", f"Name: {name}", f"Version: {version}"]
    metadata += [f"Requires-Dist: {requirement}" for requirement in requires]
    extras = {extra for requirement in requires for extra in re.findall(r"extra == '(\w+)'", requirement)}
    metadata += [f"Provides-Extra: {extra}" for extra in sorted(extras)]
    members = dict(files)
    members[f"{info}/METADATA"] = "\n".join(metadata) + "\n"
    members[f"{info}/WHEEL"] = f"Wheel-Version: 1.0\nGenerator: test\nRoot-Is-Purelib: true\nTag: {tag}\n"
    if entry_points:
        members[f"{info}/entry_points.txt"] = _format_entry_points(entry_points)
    members = {member: data.encode() if isinstance(data, str) else data for member, data in members.items()}
    rows = [_format_record_row(member, data) for member, data in members.items()]
    members[f"{info}/RECORD"] = "\n".join([*rows, f"{info}/RECORD,,", ""]).encode()
    Path(directory).mkdir(parents=True, exist_ok=True)
    path = Path(directory, f"{stem}-{tag}.whl")
    with zipfile.ZipFile(path, "w") as archive:
        for member, data in members.items():
            archive.writestr(zipfile.ZipInfo(member), data)
    return path


def make_manifest(*paths, needs=()):
    """Return the manifest of some wheels, of which the first is the project's, and all its contents by reference."""
    wheels, contents = [], {}
    for path in paths:
        wheel, chunks = split_wheel(path.name, path.read_bytes())
        wheels.append(wheel)
        contents |= chunks
    name, version, *_ = paths[0].name.split("-")
    manifest = Manifest(
        name=name.replace("_", "-"),
        version=version,
        source_digest=content_reference(paths[0].read_bytes()),
        wheels=tuple(wheels),
        needs=tuple(needs),
    )
    return manifest, contents | {manifest.reference: manifest.encode()}


def _format_entry_points(groups):
    lines = []
    for group, entries in groups.items():
        lines.append(f"[{group}]")
        lines += [f"{name} = {value}" for name, value in entries.items()]
    return "\n".join([*lines, ""])


def _format_record_row(member, data):
    digest = base64.urlsafe_b64encode(hashlib.sha256(data).digest()).rstrip(b"=").decode()
    return f"{member},sha256={digest},{len(data)}"
