"""The *leftovers* of a rollback without `--undefine`: the former declarations whose resources have stayed.

They are stored until the next change of a declaration, so that the rollback can be repeated with `--undefine`. The
history is not enough for that: it lacks their approvals, and which nodes had applied them.
"""

import base64
import zlib
from collections.abc import Mapping

import msgspec
from covey.bus.messages import Role
from covey.bus.rpc.client import Client
from covey.components.management.declared.model.declaration import Declaration
from covey.components.sections.service import read_stored

LEFTOVERS_KEY = "/declared-leftovers"


class Leftovers(msgspec.Struct, frozen=True):
    """What a rollback to `version`, for one `owner` or all, has left. `role` is the one that it required."""

    version: int
    owner: str | None
    role: Role
    owners: dict[str, str | None]
    """The owner of each former declaration, by its name."""
    packed: str
    """The result of `pack_declarations`."""

    def declarations(self) -> dict[str, Declaration]:
        """Return the former declarations by name. One with a selector lists the nodes that had applied it."""
        return msgspec.json.decode(zlib.decompress(base64.b64decode(self.packed)), type=dict[str, Declaration])


def pack_declarations(declarations: Mapping[str, Declaration]) -> str:
    """Compress declarations, so that those of a large file fit in one value."""
    return base64.b64encode(zlib.compress(msgspec.json.encode(declarations))).decode()


async def read_leftovers(bus: Client) -> tuple[Leftovers | None, int]:
    """Return the leftovers and the revision of their key, or None and 0."""
    stored = await read_stored(bus, LEFTOVERS_KEY)
    if "" not in stored.values:  # The key is the whole prefix, which leaves "".
        return None, 0
    return msgspec.convert(stored.values[""], Leftovers), stored.revisions[""]
