"""What a package is built from: a project's directory, a wheel or a requirement.

Each has a `digest`, which a manifest stores. An origin with the digest of a stored manifest is not built again.
"""

import stat
from dataclasses import dataclass
from pathlib import Path

from covey.controllers.schema.content import content_reference
from covey.errors import Failed
from packaging.requirements import InvalidRequirement, Requirement
from packaging.utils import canonicalize_name

from .dumped import MANIFEST_FILE, Built, read_dumped
from .project import Project, read_project
from .wheels import WheelFile, read_wheels


@dataclass(frozen=True)
class Prebuilt:
    """A wheel that the user has built."""

    path: Path
    wheel: WheelFile

    @property
    def digest(self) -> str:
        return content_reference(f"{self.wheel.filename} {content_reference(self.wheel.data)}".encode())


@dataclass(frozen=True)
class Published:
    """A requirement. Its digest is that of its text, so a new release changes nothing until the text does."""

    requirement: Requirement

    @property
    def digest(self) -> str:
        return content_reference(f"requirement {self.requirement}".encode())


Origin = Project | Prebuilt | Published


def read_source(path: Path) -> Project | Prebuilt | Built:
    """Read the value `{source: PATH}`. This blocks. Raises Failed."""
    try:
        mode = path.stat().st_mode
        if (path / MANIFEST_FILE).is_file():
            return read_dumped(path)
        if stat.S_ISDIR(mode):
            return read_project(path.resolve())
        if stat.S_ISREG(mode) and path.suffix == ".whl":
            return Prebuilt(path.absolute(), *read_wheels([path]))
    except OSError as error:
        raise Failed(f"cannot read {str(error.filename or path)!r}: {error.strerror}") from None
    except ValueError as error:
        raise Failed(f"cannot read {str(path)!r}: {error}") from None
    raise Failed(f"the source {str(path)!r} is neither a project's directory nor a wheel")


def read_requirement(text: str) -> Published:
    """Read the value `{requirement: TEXT}`. Raises Failed."""
    hint = "write one such as covey-s3==2.1, or {source: PATH} for a directory or a wheel"
    try:
        requirement = Requirement(text)
    except InvalidRequirement as error:
        raise Failed(f"the requirement is invalid: {str(error).splitlines()[0]}", hint) from None
    if requirement.marker:
        raise Failed("the requirement cannot have a marker", "select the nodes with `nodes`")
    requirement.name = canonicalize_name(requirement.name)
    return Published(requirement)
