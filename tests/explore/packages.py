"""The versions of the shipped plugin and of the deployed app."""

from pathlib import Path
from typing import NamedTuple

from support.packages import make_wheel

from .shipped import APP, PLUGIN

PACKAGE_CLASSES = ("Plugin", "App")


class Version(NamedTuple):
    """`flaw` says where it fails on a node, and is empty for a good version. No plan can see it."""

    name: str
    number: int
    flaw: str

    def write_wheel(self, directory: Path) -> Path:
        number = f"{self.number}.0"
        if self.name == APP:
            code = f"from explore.shipped import make_app\napp = make_app({self.number}, {self.flaw!r})\n"
            return make_wheel(directory, APP, number, {f"{APP}.py": code})
        code = (
            "from explore.shipped import Gadgets\n"
            f"class Controller(Gadgets):\n    number = {self.number}\n    flaw = {self.flaw!r}\n"
        )
        entry_points = {"covey.controllers": {PLUGIN: f"{PLUGIN}:Controller"}}
        return make_wheel(directory, PLUGIN, number, {f"{PLUGIN}.py": code}, entry_points=entry_points)


_VERSIONS: dict[str, Version] = {}


def remember_version(digits: str, version: Version) -> None:
    """Note the first digits of a version's reference, which a plan shows. They are the same in every cluster."""
    _VERSIONS[f"sha256:{digits}"] = version


def find_version(reference: str) -> Version:
    """Return what a `Package` in the settings stands for."""
    return next(version for start, version in _VERSIONS.items() if reference.startswith(start))
