"""The node's own list of its apps, from which they start after a reboot. Only the supervisor writes it."""

from collections.abc import Mapping
from pathlib import Path

import msgspec
from covey.config.atomic_files import write_atomic
from covey.errors import Failed

from .spec import AppSpec

RECORDS_FILE = "apps.json"
"""The file in a cluster's directory."""

RECORDS_FORMAT = 1


class _Records(msgspec.Struct):
    format: int
    apps: list[AppSpec]


def has_records(state_dir: str) -> bool:
    """Return whether a node has apps in any of its clusters."""
    return any(Path(state_dir).glob(f"*/{RECORDS_FILE}"))


def read_records(cluster_directory: str) -> dict[str, AppSpec]:
    """Return the last spec of each app that became ready. Raises Failed."""
    path = Path(cluster_directory, RECORDS_FILE)
    try:
        records = msgspec.json.decode(path.read_bytes(), type=_Records)
    except FileNotFoundError:
        return {}
    except (OSError, ValueError) as error:
        raise Failed(f"cannot read {path}: {error}", "remove it, and the declared apps are deployed again") from None
    if records.format != RECORDS_FORMAT:
        raise Failed(f"{path} has format {records.format}, which this release cannot read", "upgrade covey")
    return {spec.name: spec for spec in records.apps}


def write_records(cluster_directory: str, specs: Mapping[str, AppSpec]) -> None:
    """Replace the list durably. Raises OSError."""
    records = _Records(RECORDS_FORMAT, list(specs.values()))
    write_atomic(Path(cluster_directory, RECORDS_FILE), msgspec.json.encode(records), mode=0o600)
