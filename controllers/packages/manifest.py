"""The stored form of a package. Pure: no I/O.

A *package* is a project's wheel together with the wheels of all that it needs. Its *manifest* lists them, each as
*chunks*. The manifest and the chunks are contents, so a declaration has only the manifest's reference.
"""

import msgspec
from covey.controllers.schema.content import MAX_CONTENT_BYTES, content_reference
from covey.errors import Failed

PLUGIN_CLASS = "Plugin"

APP_CLASS = "App"

PACKAGE_CLASSES = (PLUGIN_CLASS, APP_CLASS)
"""The built-in classes whose `PACKAGE_ATTRIBUTE` is the reference of a manifest."""

PACKAGE_ATTRIBUTE = "Package"

MANIFEST_FORMAT = 1

MAX_PACKAGE_BYTES = 64 * 1024 * 1024
"""The wheels of one package."""


class Wheel(msgspec.Struct, frozen=True):
    """A wheel's file. `digest` is the reference that its bytes would have as one content."""

    filename: str
    size: int
    digest: str
    chunks: tuple[str, ...]


class Need(msgspec.Struct, frozen=True):
    """What the distribution `needed_by` requires of something that a node provides: `python`, covey or a library."""

    name: str
    specifier: str
    needed_by: str


class Manifest(msgspec.Struct, frozen=True, kw_only=True):
    """A package. `name` and `version` are those of its project, whose wheel is the first."""

    format: int = MANIFEST_FORMAT
    name: str
    version: str
    source_digest: str
    """Identifies what it was built from, so that an unchanged source need not be built again."""
    requirements_digest: str = ""
    """Identifies what its libraries were chosen for, so that a change of the project's own code keeps them."""
    wheels: tuple[Wheel, ...]
    needs: tuple[Need, ...] = ()

    @property
    def size(self) -> int:
        """The bytes of its wheels."""
        return sum(wheel.size for wheel in self.wheels)

    @property
    def chunks(self) -> list[str]:
        """The references of its wheels' chunks."""
        return [chunk for wheel in self.wheels for chunk in wheel.chunks]

    @property
    def reference(self) -> str:
        """The value that stands for it in a declaration."""
        return content_reference(self.encode())

    def encode(self) -> bytes:
        """Return it as a content. Equal manifests give equal bytes."""
        return msgspec.json.encode(self)


class _Header(msgspec.Struct):
    format: int


def decode_manifest(data: bytes) -> Manifest:
    """Return the manifest in a content. Raises Failed."""
    try:
        if (found := msgspec.json.decode(data, type=_Header).format) != MANIFEST_FORMAT:
            raise Failed(f"the package has format {found}, which this release cannot read", "upgrade covey")
        return msgspec.json.decode(data, type=Manifest)
    except ValueError as error:
        hint = "write {source: PATH} or {requirement: TEXT}"
        raise Failed(f"the content is not a package: {error}", hint) from None


def split_wheel(filename: str, data: bytes) -> tuple[Wheel, dict[str, bytes]]:
    """Return a wheel's entry in a manifest, and its chunks by reference."""
    parts = [data[start : start + MAX_CONTENT_BYTES] for start in range(0, len(data), MAX_CONTENT_BYTES)]
    references = tuple(map(content_reference, parts))
    return Wheel(filename, len(data), content_reference(data), references), dict(zip(references, parts, strict=True))
