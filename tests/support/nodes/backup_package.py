"""A controller in description format 2, and its earlier version in format 1."""

from pathlib import Path

from .fake_packages import put_package

FIRST = """\
covey: 1
controller: backup
classes:
  Job:
    version: 1
    key: [Since]
    attributes:
      Since:  {type: timestamp, kind: persistent}
      Retain: {type: duration, kind: persistent, writable: true, default: 7d}
    actions:
      Show: {arguments: {Salt: {type: binary, default: aGk=}}, result: {Seen: {type: string}}}
"""
SECOND = """\
covey: 2
controller: backup
classes:
  Job:
    version: 2
    key: [Since]
    attributes:
      Since:  {type: timestamp, kind: persistent}
      Keep:   {type: duration, kind: persistent, writable: true, default: 7d, max: 365d, renamed_from: Retain}
      Labels: {type: map, values: uint32, kind: persistent, writable: true, default: {}}
      Target:
        type: record
        kind: persistent
        writable: true
        optional: true
        fields: {Host: {type: string}, Password: {type: string, sensitive: true}}
    actions:
      Show: {arguments: {Salt: {type: binary, default: aGk=}}, result: {Seen: {type: string}}}
"""
CODE = """\
import covey


class Backup(covey.Controller):
    description = "backup.yaml"

    def discover(self):
        yield covey.Found("Job", key={"Since": "2030-01-01T00:00:00Z"})

    def set(self, resource, values):
        assert all(type(value).__name__ != "float" for name, value in values.items() if name == "Keep")

    @covey.action("Job", "Show")
    def show(self, resource, *, Salt):
        attributes = dict(resource.attributes)
        password = (attributes.pop("Target", None) or {}).get("Password", "")
        return {"Seen": repr((type(resource.key["Since"]).__name__, attributes, Salt, len(password)))}
"""
KEY = "2030-01-01T00:00:00Z"


def put_backup(site: Path, description: str) -> Path:
    """Install the controller into the directory `site`, and return the path of its description."""
    files = {"covey_backup/__init__.py": CODE, "covey_backup/backup.yaml": description}
    put_package(site, "covey-backup", files, {"backup": "covey_backup:Backup"})
    return site / "covey_backup" / "backup.yaml"
