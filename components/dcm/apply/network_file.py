"""The sections `networks` and `subnets` of a cluster file, and the table that results from them. Pure: no I/O."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Annotated, Any

from pydantic import AfterValidator, BaseModel, Field

from ....config.cluster_file import Sections
from ....config.loading.error_locator import Problem
from ....config.loading.error_messages import suggestion_hint, validation_error
from ....config.loading.findings import quoted
from ....errors import UsageError
from ..definitions import NetworkDefinition, NetworkTable, SubnetDefinition, check_name_not_id
from ..network.topology import DEFAULT, Networks
from ..network.validation import MOST, nested, read_prefix, unreachable


def _prefix(text: str) -> str:
    try:
        return read_prefix(text)
    except UsageError as why:
        raise validation_error("bad_value", why.message, why.hint) from None


class NetworkEntry(BaseModel, extra="forbid", frozen=True):
    """A network."""

    priorities: dict[str, Annotated[int, Field(ge=0, le=MOST)]] = Field(
        default={}, description="Priority by service. The highest is tried first, and 0 means never."
    )


class SubnetEntry(BaseModel, extra="forbid", frozen=True):
    """A subnet."""

    prefix: Annotated[str, AfterValidator(_prefix)] | None = Field(
        default=None, description="May be left out if the name is the prefix.", examples=["10.1.0.0/16"]
    )
    network: str = Field(default=DEFAULT, description="The network that it belongs to.")
    hops: dict[str, Annotated[int, Field(ge=1, le=MOST)]] = Field(
        default={}, description="Distance to other subnets, by name or prefix."
    )


def read_networks(text: str, file: str) -> Sections:
    """Read both sections. `NetworkDraft` validates the names, since that of a subnet may be a prefix."""
    return Sections(text, file, {"networks": NetworkEntry, "subnets": SubnetEntry}, key=str)


def written(table: NetworkTable) -> dict[str, dict[str, Any]]:
    """Return a table as the two sections. The network `default` always exists, so it appears only with priorities."""
    names = {subnet.prefix: subnet.name for subnet in table.subnets.values()}
    return {
        "networks": {
            name: {"priorities": dict(sorted(network.priorities.items()))} if network.priorities else {}
            for name, network in sorted(table.networks.items())
            if name != DEFAULT or network.priorities
        },
        "subnets": {
            one.name: {"prefix": one.prefix, "network": one.network}
            | ({"hops": {names.get(prefix, prefix): far for prefix, far in one.hops.items()}} if one.hops else {})
            for one in sorted(table.subnets.values(), key=lambda one: one.name)
        },
    }


class NetworkDraft:
    """The `table` that results from a file, and its `problems`."""

    def __init__(
        self, now: Networks, read: Sections, prune: bool, services: Collection[str], new_id: Callable[[], str]
    ) -> None:
        self._now = now
        self._read = read
        self._prune = prune
        self._new_id = new_id
        self.problems: list[Problem] = []
        networks = self._networks(services)
        self.table = NetworkTable(networks, self._subnets(), now.table.revision)
        self.problems += [*self._references(), *self._overlaps()]
        if all(read.entries[section].keys() == listed.keys() for section, listed in read.written.items()):
            self.problems += self._reachability()  # with entries missing, it would report errors that are none

    def _stays(self, section: str, name: str) -> bool:
        return not self._prune or section not in self._read.written or name in self._read.written[section]

    def _mappings(self, section: str, key: str) -> Iterator[tuple[str, Mapping[str, Any]]]:
        for name, entry in self._read.written.get(section, {}).items():
            if isinstance(entry, dict) and isinstance(entry.get(key), dict):
                yield name, entry[key]

    def _check_name(self, section: str, name: str) -> None:
        try:
            if section == "subnets" and "/" in name:
                read_prefix(name)
            else:
                check_name_not_id(name, f"{section.removesuffix('s')} name")
        except UsageError as why:
            self.problems.append(Problem((section, name), "bad_name", why.message, why.hint, at_key=True))

    def _networks(self, services: Collection[str]) -> dict[str, NetworkDefinition]:
        old = self._now.table.networks
        for name in self._read.written.get("networks", {}).keys() - old.keys():
            self._check_name("networks", name)
        for name, priorities in self._mappings("networks", "priorities"):
            for service in priorities.keys() - set(services):
                hint = suggestion_hint(service, services) or "services: " + ", ".join(sorted(services))
                at, message = ("networks", name, "priorities", service), f"there is no service {quoted(service)}"
                self.problems.append(Problem(at, "unknown_service", message, hint, at_key=True))
        found = {
            name: one
            for name, one in old.items()
            if self._stays("networks", name) or (name == DEFAULT and not one.priorities)
        }
        for name, entry in self._read.entries["networks"].items():
            if name in old or name != DEFAULT or entry.priorities:
                id = old[name].id if name in old else DEFAULT if name == DEFAULT else self._new_id()
                found[name] = NetworkDefinition(name, id, dict(sorted(entry.priorities.items())))
        return found

    def _prefixes(self) -> dict[str, str]:
        """Return the prefix of each valid subnet in the file."""
        found, known = {}, {one.name for one in self._now.table.subnets.values()}
        for name in self._read.written.get("subnets", {}):
            own = _as_prefix(name)
            if name not in known:
                self._check_name("subnets", name)
            entry = self._read.entries["subnets"].get(name)
            if entry is not None and (prefix := entry.prefix or own):
                found[name] = prefix
            elif entry is not None and "/" not in name:
                message, hint = f"subnets.{name} is missing 'prefix'", "write prefix: 10.1.0.0/16"
                self.problems.append(Problem(("subnets", name), "missing", message, hint, at_key=True))
        return found

    def _subnets(self) -> dict[str, SubnetDefinition]:
        """Return the subnets by id. A new name with the prefix of a subnet that the file omits renames that one."""
        old, listed = self._now.table.subnets.values(), self._read.written.get("subnets", {})
        prefixes = self._prefixes()
        by_name = {one.name: one for one in old}
        renamable = {one.prefix: one for one in old if one.name not in listed}
        former = {name: by_name.get(name) or renamable.pop(prefix, None) for name, prefix in prefixes.items()}
        moved = {one.prefix: prefixes[name] for name, one in former.items() if one}
        replaced = {one.id for one in former.values() if one}
        found = {
            one.id: SubnetDefinition(
                one.id, one.name, one.prefix, one.network, {moved.get(key, key): far for key, far in one.hops.items()}
            )
            for one in old
            if one.id not in replaced and self._stays("subnets", one.name)
        }
        every = {one.name: one.prefix for one in found.values()} | prefixes
        for name, hops in self._mappings("subnets", "hops"):
            self.problems += _hop_problems(name, hops, every, listed)
        for name, prefix in prefixes.items():
            entry, before = self._read.entries["subnets"][name], former[name]
            hops = {every.get(other) or _as_prefix(other): far for other, far in entry.hops.items()}
            id = before.id if before else self._new_id()
            found[id] = SubnetDefinition(id, name, prefix, entry.network, dict(sorted(hops.items())))
        return found

    def _references(self) -> Iterator[Problem]:
        known = {DEFAULT, *self.table.networks, *self._read.written.get("networks", ())}
        listed = self._read.written.get("subnets", {})
        for name, entry in listed.items():
            network = entry.get("network") if isinstance(entry, dict) else None
            if isinstance(network, str) and network not in known:
                at, hint = ("subnets", name, "network"), suggestion_hint(network, known) or "define it under networks:"
                yield Problem(at, "unknown_network", f"there is no network {quoted(network)}", hint)
        left = [one for one in self.table.subnets.values() if one.name not in listed and one.network not in known]
        if left:
            used = "; ".join(f"'{one.network}' is used by the subnet {one.name}" for one in left)
            hint = "list the network here, or move its subnets to another"
            yield Problem(("networks",), "in_use", f"cannot prune: {used}", hint, at_key=True)

    def _overlaps(self) -> Iterator[Problem]:
        listed = self._read.entries["subnets"]
        unsure = self._read.written.get("subnets", {}).keys() - listed.keys()
        for outer, inner in nested(one for one in self.table.subnets.values() if one.name not in unsure):
            own, other = (inner, outer) if inner.name in listed else (outer, inner)
            message = f"{own.prefix} overlaps the subnet {other.name} ({other.prefix})"
            hint = "an address must be in one subnet" if other.name in listed else "list that subnet too, or --prune"
            yield Problem(("subnets", own.name, "prefix"), "overlap", message, hint)
        for id, new in self.table.subnets.items():
            if id in self._now.table.subnets and self._now.table.subnets[id].prefix != new.prefix:
                yield from self._stranded(new)

    def _stranded(self, subnet: SubnetDefinition) -> Iterator[Problem]:
        """Refuse a new prefix that leaves one of the subnet's addresses in no defined subnet."""
        after = Networks(self.table, self._now.nodes)
        for node, address in self._now.in_subnet(subnet.id):
            if after.subnet_of(address).id not in self.table.subnets:
                message = f"the address {address} of node {node} would be outside its subnet {subnet.name}"
                hint = "choose a wider prefix, or add a subnet for the address"
                yield Problem(("subnets", subnet.name, "prefix"), "in_use", message, hint)
                return

    def _reachability(self) -> Iterator[Problem]:
        listed = self._read.entries["networks"]
        for service, node, networks in unreachable(Networks(self.table, self._now.nodes)):
            named: list[tuple[str, ...]] = [
                ("networks", name, "priorities", service) for name in networks if name in listed
            ]
            named += [
                ("subnets", name, "network")
                for name, entry in self._read.entries["subnets"].items()
                if entry.network in networks
            ]
            message = f"{service} could not reach {node.name} ({node.number}): all its networks would have priority 0"
            hint = "keep one of them enabled: " + ", ".join(networks)
            yield Problem(named[0] if named else (), "unreachable", message, hint)


def _hop_problems(
    name: str, hops: Mapping[str, Any], prefixes: Mapping[str, str], listed: Collection[str]
) -> Iterator[Problem]:
    seen = {prefixes.get(name): "the subnet itself"}
    for other in hops:
        at, prefix = ("subnets", name, "hops", other), prefixes.get(other) or _as_prefix(other)
        if not prefix and other not in listed:
            hint = suggestion_hint(other, prefixes) or "write the name of a defined subnet, or a prefix"
            yield Problem(at, "unknown_subnet", f"there is no subnet {quoted(other)}", hint, at_key=True)
        elif prefix in seen:
            yield Problem(at, "bad_value", f"{quoted(other)} is {seen[prefix]}", "remove this entry", at_key=True)
        elif prefix:
            seen[prefix] = f"the same subnet as {quoted(other)}"


def _as_prefix(text: str) -> str:
    try:
        return read_prefix(text)
    except UsageError:
        return ""
