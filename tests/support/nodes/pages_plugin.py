"""A controller with an attribute of the type content, which keeps its pages in the node's state directory."""

from pathlib import Path

from .fake_packages import put_package

CODE = """\
from pathlib import Path

import covey

instances = {}


class Pages(covey.Controller):
    description = "pages.yaml"

    def __init__(self):
        instances[self.node.name] = self
        self.seen = []

    def discover(self):
        self.seen = self.node.declared("Page")
        for resource in self.seen:
            if (path := self._path(resource)).exists():
                body = covey.content_reference(path.read_bytes())
                yield covey.Found("Page", key=resource.key, Body=body)

    def set(self, resource, values):
        if "Body" in values:
            self._path(resource).write_bytes(self.node.content(values["Body"]))

    define = set

    @covey.action("Page", "Touch")
    def touch(self, resource):
        pass

    def _path(self, resource):
        return Path(self.node.state, f"{resource.key['Name']}.page")
"""

DESCRIPTION = """\
covey: 4
controller: pages
classes:
  Page:
    version: 1
    key: [Name]
    attributes:
      Name: {type: string, kind: persistent}
      Body: {type: content, kind: persistent, writable: true, required: true}
      Mode: {type: string, kind: persistent, writable: true, optional: true}
      Origin: {type: map, values: string, kind: persistent, writable: true, optional: true}
      Password: {type: string, kind: persistent, writable: true, optional: true, sensitive: true}
    actions:
      Touch: {}
"""


def install_pages(site: Path) -> None:
    """Install the package `pages` into a directory."""
    put_package(
        site, "covey-pages", {"pages/__init__.py": CODE, "pages/pages.yaml": DESCRIPTION}, {"pages": "pages:Pages"}
    )
