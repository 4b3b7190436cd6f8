"""Validation and assignment of client and service names."""

import hashlib
import hmac
import re
import secrets
import time
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path

from covey.bus.messages import MAX_CLIENTS, MAX_SERVICES, ROLE_SHARES, Hello, Role
from covey.bus.peers.endpoints import LocalClient
from covey.bus.server.grants import Grants
from covey.config.atomic_files import write_atomic
from covey.errors import Denied, NameTaken, Overloaded, UsageError

SERVICE_NAME = re.compile(r"[a-z][a-z0-9_.:-]{0,62}\Z")

RESERVED_PREFIXES = ("controller.", "dcm.section.", "client-", "join-")


def check_names(
    clients: Iterable[LocalClient],
    reserved: Collection[str],
    client: LocalClient | None,
    hello: Hello,
    role: Role,
    grants: Grants,
    uid: int,
) -> None:
    """Validate the names in a hello from `client` (None: new); raises NameTaken, Denied, UsageError, Overloaded."""
    clients = list(clients)
    limit = int(MAX_CLIENTS * ROLE_SHARES[role])
    if client is None and len(clients) >= limit:
        raise Overloaded(f"{limit} clients are already connected", "disconnect some of them")
    if client and hello.name not in ("", client.name):
        raise NameTaken(f"this connection is already named '{client.name}' and cannot become '{hello.name}'")
    if len(hello.services) > MAX_SERVICES:
        raise UsageError(f"{len(hello.services)} services on one connection, at most {MAX_SERVICES} are allowed")
    for name in dict.fromkeys([hello.name, *hello.services] if hello.name else hello.services):
        if not SERVICE_NAME.match(name):
            raise UsageError(
                f"'{name}' is not a valid bus name",
                "use lowercase letters, digits and - _ . : and start with a letter",
            )
        if role < Role.COMPONENT and (name in reserved or name.startswith(RESERVED_PREFIXES)):
            raise Denied(f"the name '{name}' is reserved for covey's own components")
        if role < Role.OPERATOR:
            grants.check_service(uid, bool(hello.read_only), name)
        shared = name != hello.name and name in (hello.shared or ())
        for holder in clients:
            if shared and name in holder.shared:
                continue
            if holder is not client and (holder.name == name or name in holder.services):
                owner = f"process {holder.pid}" if holder.pid else "the daemon"
                raise NameTaken(f"'{name}' is already served by {owner}")


def accept_label(label: str, reserved: Collection[str]) -> str:
    """Return a client's label, or nothing if a program's service could not have that name."""
    is_reserved = label in reserved or label.startswith(RESERVED_PREFIXES)
    return label if SERVICE_NAME.match(label) and not is_reserved else ""


_STATE_FORMAT = re.compile(r"([0-9]{1,9}) ([0-9a-f]{64})\n", re.ASCII)


class Names:
    """Assign client names that are unique across broker restarts and can be reclaimed after reconnecting."""

    def __init__(self, generation: int = 1, key: bytes = b"") -> None:
        """`generation` counts broker starts. `key` is the secret for proofs, kept across restarts."""
        self.generation = generation
        self.key = key or secrets.token_bytes(32)
        self._assigned_count = 0

    def assign(self) -> str:
        """Return a new name."""
        self._assigned_count += 1
        return (
            f"client-{self._assigned_count}"
            if self.generation == 1
            else f"client-{self.generation}.{self._assigned_count}"
        )

    def proof(self, name: str) -> bytes:
        """Return the token that proves ownership of a name."""
        return hashlib.blake2b(name.encode(), key=self.key, digest_size=16).digest()

    def verify_proof(self, name: str, proof: bytes) -> bool:
        """Whether a token proves ownership of an assigned name."""
        return name.startswith("client-") and hmac.compare_digest(proof, self.proof(name))


def read_names(directory: Path) -> Names:
    """Load the naming state from a folder and start the next generation."""
    file, key, generation = directory / "names", b"", 0
    with suppress(OSError, ValueError):
        match = _STATE_FORMAT.fullmatch(file.read_text())
        if match:
            generation, key = int(match[1]), bytes.fromhex(match[2])
    names = Names(generation + 1, key)
    try:
        write_atomic(file, f"{names.generation} {names.key.hex()}\n".encode(), mode=0o600, sync=False, sole_writer=True)
    except OSError:
        # The disk may be full. The next broker cannot learn this generation, so use one that it will not choose.
        names.generation = int(time.time())
    return names
