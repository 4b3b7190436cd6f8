"""The file in which a server records how far it has seen etcd advance, so that it notices lost writes.

It takes the place of the embedded engine's replica, and its presence shows that the cluster uses etcd.
"""

import logging
from pathlib import Path

import msgspec
from covey.config.atomic_files import sync_directory, write_atomic

log = logging.getLogger(__name__)

FILE = "etcd.json"


class Progress(msgspec.Struct, frozen=True, order=True):
    """The generation, and the revision of the newest write that is known to be committed in it."""

    generation: int = 0
    revision: int = 0


def exists(directory: Path) -> bool:
    """Whether the registry folder belongs to the etcd engine."""
    return (directory / FILE).exists()


def read(directory: Path) -> Progress:
    """Return the recorded progress, or none if the file is missing or corrupt."""
    try:
        return msgspec.json.decode((directory / FILE).read_bytes(), type=Progress)
    except FileNotFoundError:
        return Progress()
    except (OSError, msgspec.MsgspecError) as error:
        log.warning("%s cannot be read, so an earlier rollback of etcd would go unnoticed: %s", directory / FILE, error)
        return Progress()


def write(directory: Path, progress: Progress) -> None:
    """Replace the file atomically and durably. Raises OSError."""
    if not directory.is_dir():
        directory.mkdir(mode=0o700, parents=True)
        sync_directory(directory.parent)
    write_atomic(directory / FILE, msgspec.json.encode(progress) + b"\n", sole_writer=True)
