"""Finds what refers to a node by its name: settings, and the records of failover.

All of it belongs to whichever machine has the name. A rename or an undefine leaves it without a node, and
`covey node replace` gives it to another machine.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any

from covey.bus.rpc.client import Client
from covey.components.client.locks.queue import holders
from covey.components.client.registry.listing import read_prefix
from covey.components.interfaces.dcm import call_dcm
from covey.components.records.failover import FENCING, LOCKS, STANDBY, STATES, State
from covey.components.records.registry_keys import LOCKS_PREFIX
from covey.components.sections.node_names import list_mentions
from covey.config.hints.suggestions import format_some
from covey.plugins import management


async def read_settings(bus: Client) -> Mapping[str, Any]:
    """Return the cluster's settings, of which there are none without the management features. Raises CoveyError."""
    return await call_dcm(bus).cluster_dump() if management.is_installed() else {}


async def read_settings_by_name(bus: Client) -> dict[str, list[str]]:
    """Return, for each name in the settings, the fields that use it. Raises CoveyError if they cannot be read."""
    return index_settings(await read_settings(bus))


def index_settings(settings: Mapping[str, Any]) -> dict[str, list[str]]:
    """Like `read_settings_by_name`, for the data of a cluster file. A field is given as `SECTION.ENTRY.FIELD`."""
    fields: dict[str, list[str]] = {}
    for section, entries in settings.items():
        for mention in list_mentions(entries, section) if isinstance(entries, dict) else ():
            fields.setdefault(mention.node, []).append(f"{section}.{mention.entry}.{mention.field}")
    return fields


@dataclass(frozen=True)
class FailoverUses:
    """What failover has recorded under the name of a `node`. `locks` are the services whose locks it holds."""

    node: str
    states: Mapping[str, State]
    locks: Collection[str]
    is_in_standby: bool
    is_being_fenced: bool

    @classmethod
    async def read(cls, bus: Client, node: str) -> FailoverUses:
        """Raises CoveyError."""
        entries = await read_prefix(bus, (STATES, STANDBY + node, LOCKS_PREFIX + LOCKS))
        states = {
            each.key.removeprefix(STATES): each.value_as(State) for each in entries if each.key.startswith(STATES)
        }
        lock_entries = [each for each in entries if each.key.startswith(LOCKS_PREFIX)]
        lock_holders = {holder.name.removeprefix(LOCKS): holder.value for holder in holders(lock_entries)}
        return cls(
            node,
            states,
            locks=[service for service in states if lock_holders.get(service) == node],
            is_in_standby=any(each.key == STANDBY + node for each in entries),
            is_being_fenced=FENCING + node in lock_holders,
        )

    @property
    def unconfirmed(self) -> list[str]:
        """The services that may be active on the node, because it has not confirmed their stop."""
        return [service for service, state in self.states.items() if state.awaits_stop_on(self.node)]

    @property
    def copies(self) -> list[str]:
        """The replicated services that count on the node's copy of their data."""
        return [service for service, state in self.states.items() if state.roster and self.node in state.roster.members]

    def describe(self, service: str) -> str:
        """Return a phrase for an `unconfirmed` service."""
        state = self.states[service]
        if state.blocked:
            return f"the service {service} is blocked on it"
        return f"it runs the paused service {service}" if state.paused else f"it runs the service {service}"


async def find_name_uses(bus: Client, name: str) -> list[str]:
    """Return a phrase for each use that a rename would break. Raises CoveyError if they cannot be read."""
    uses = [f"{field} lists it" for field in (await read_settings_by_name(bus)).get(name, ())]
    failover = await FailoverUses.read(bus, name)
    uses += map(failover.describe, failover.unconfirmed)
    if copies := [service for service in failover.copies if service not in failover.unconfirmed]:
        uses.append(f"it has a replica of {format_some(copies)}")
    if failover.is_in_standby:
        uses.append("it is in standby")
    return uses
