"""Validation and assignment of client and service names."""

from __future__ import annotations

import hashlib
import hmac
import re
import secrets
import time
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path

from ...config.atomic_files import write_atomic
from ...errors import Denied, NameTaken, Overloaded, UsageError
from ..messages import SHARES, Hello, Role
from ..peers.endpoints import LocalClient

SERVICE_NAME = re.compile(r"[a-z][a-z0-9_.:-]{0,62}\Z")

RESERVED_PREFIXES = ("controller.", "dcm.section.", "client-", "join-")

MAX_PARTIES = 4000
"""Maximum clients per node. Each needs a file descriptor."""

MAX_SERVICES = 100
"""Maximum services per client."""


def check_names(
    parties: Iterable[LocalClient], reserved: Collection[str], party: LocalClient | None, hello: Hello, role: Role
) -> None:
    """Validate the names in a hello from `party` (None: new); raises NameTaken, Denied, UsageError, Overloaded."""
    parties = list(parties)
    most = int(MAX_PARTIES * SHARES[role])
    if party is None and len(parties) >= most:
        raise Overloaded(f"{most} clients are already connected", "disconnect some of them")
    if party and hello.name not in ("", party.name):
        raise NameTaken(f"this connection is already named '{party.name}' and cannot become '{hello.name}'")
    if len(hello.services) > MAX_SERVICES:
        raise UsageError(f"{len(hello.services)} services on one connection, at most {MAX_SERVICES} are allowed")
    for name in dict.fromkeys([hello.name, *hello.services] if hello.name else hello.services):
        if not SERVICE_NAME.match(name):
            raise UsageError(
                f"'{name}' is not a valid bus name",
                "use lowercase letters, digits and - _ . : and start with a letter",
            )
        if role < Role.OPERATOR:
            raise Denied(f"serving '{name}' needs the role operator", "see security.roles in the node's YAML")
        if role < Role.COMPONENT and (name in reserved or name.startswith(RESERVED_PREFIXES)):
            raise Denied(f"the name '{name}' is reserved for covey's own components")
        shared = name != hello.name and name in (hello.shared or ())
        for holder in parties:
            if shared and name in holder.shared:
                continue
            if holder is not party and (holder.name == name or name in holder.services):
                owner = f"process {holder.pid}" if holder.pid else "the daemon"
                raise NameTaken(f"'{name}' is already served by {owner}")


_NAMES = re.compile(r"([0-9]{1,9}) ([0-9a-f]{64})\n", re.ASCII)


class Names:
    """Assign client names that are unique across broker restarts and can be reclaimed after reconnecting."""

    def __init__(self, generation: int = 1, key: bytes = b"") -> None:
        """`generation` counts broker starts. `key` is the secret for proofs, kept across restarts."""
        self.generation = generation
        self.key = key or secrets.token_bytes(32)
        self._given = 0

    def give(self) -> str:
        """Return a new name."""
        self._given += 1
        return f"client-{self._given}" if self.generation == 1 else f"client-{self.generation}.{self._given}"

    def proof(self, name: str) -> bytes:
        """Return the token that proves ownership of a name."""
        return hashlib.blake2b(name.encode(), key=self.key, digest_size=16).digest()

    def proved(self, name: str, proof: bytes) -> bool:
        """Whether a token proves ownership of an assigned name."""
        return name.startswith("client-") and hmac.compare_digest(proof, self.proof(name))


def read_names(folder: Path) -> Names:
    """Load the naming state from a folder and start the next generation."""
    file, key, generation = folder / "names", b"", 0
    with suppress(OSError, ValueError):
        found = _NAMES.fullmatch(file.read_text())
        if found:
            generation, key = int(found[1]), bytes.fromhex(found[2])
    names = Names(generation + 1, key)
    try:
        write_atomic(file, f"{names.generation} {names.key.hex()}\n".encode(), mode=0o600, sync=False, sole_writer=True)
    except OSError:  # a full disk: the next broker will not know of this one
        names.generation = int(time.time())
    return names
