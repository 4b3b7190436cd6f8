"""The sections `networks` and `subnets` of a cluster file, and the table that results from them. Pure: no I/O."""

from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Annotated, Any

from covey.components.dcm.definitions import NetworkDefinition, NetworkTable, SubnetDefinition, check_name_not_id
from covey.components.dcm.network.topology import DEFAULT_NETWORK, Networks
from covey.components.dcm.network.validation import (
    MAX_PRIORITY_OR_HOPS,
    nested_subnets,
    parse_prefix,
    unreachable_nodes,
)
from covey.config.cluster_file import Sections
from covey.config.loading.error_messages import suggestion_hint, validation_error
from covey.config.loading.findings import Problem, quoted
from covey.errors import UsageError
from pydantic import AfterValidator, BaseModel, Field


def _validate_prefix(text: str) -> str:
    try:
        return parse_prefix(text)
    except UsageError as error:
        raise validation_error("bad_value", error.message, error.hint) from None


class NetworkEntry(BaseModel, extra="forbid", frozen=True):
    """A network."""

    priorities: dict[str, Annotated[int, Field(ge=0, le=MAX_PRIORITY_OR_HOPS)]] = Field(
        default={}, description="Priority by service. The highest is tried first, and 0 means never."
    )


class SubnetEntry(BaseModel, extra="forbid", frozen=True):
    """A subnet."""

    prefix: Annotated[str, AfterValidator(_validate_prefix)] | None = Field(
        default=None, description="May be left out if the name is the prefix.", examples=["10.1.0.0/16"]
    )
    network: str = Field(default=DEFAULT_NETWORK, description="The network that it belongs to.")
    hops: dict[str, Annotated[int, Field(ge=1, le=MAX_PRIORITY_OR_HOPS)]] = Field(
        default={}, description="Distance to other subnets, by name or prefix."
    )


def read_networks(text: str, file: str) -> Sections:
    """Read both sections. `NetworkDraft` validates the names, since that of a subnet may be a prefix."""
    return Sections(text, file, {"networks": NetworkEntry, "subnets": SubnetEntry}, key=str)


class NetworkDraft:
    """The `table` that results from a file, and its `problems`.

    `sections.written` has every entry of the file as plain data, and `sections.entries` only the valid ones. Names and
    references are checked against the former, so that one run reports all errors, and an invalid entry is not also
    reported as missing.
    """

    def __init__(
        self,
        current: Networks,
        sections: Sections,
        prunes: Callable[[str, str], bool],
        services: Collection[str],
        new_id: Callable[[], str],
    ) -> None:
        self._current = current
        self._sections = sections
        self._prunes = prunes
        self._new_id = new_id
        self.problems: list[Problem] = []
        networks = self._build_networks(services)
        self.table = NetworkTable(networks, self._build_subnets(), current.table.revision)
        self.problems += [*self._check_references(), *self._check_overlaps()]
        if all(sections.entries[section].keys() == listed.keys() for section, listed in sections.written.items()):
            # With invalid entries missing, this check would report false errors.
            self.problems += self._check_reachability()

    def _is_retained(self, section: str, name: str) -> bool:
        """Return whether an existing entry stays. Pruning affects only the sections that the file has."""
        listed = self._sections.written.get(section)
        return listed is None or name in listed or not self._prunes(section, name)

    def _mappings(self, section: str, key: str) -> Iterator[tuple[str, Mapping[str, Any]]]:
        """Yield the name of each entry, valid or not, that has a mapping under `key`, and that mapping."""
        for name, entry in self._sections.written.get(section, {}).items():
            if isinstance(entry, dict) and isinstance(entry.get(key), dict):
                yield name, entry[key]

    def _check_name(self, section: str, name: str) -> None:
        try:
            if section == "subnets" and "/" in name:
                parse_prefix(name)
            else:
                check_name_not_id(name, f"{section.removesuffix('s')} name")
        except UsageError as error:
            self.problems.append(Problem((section, name), "bad_name", error.message, error.hint, at_key=True))

    def _build_networks(self, services: Collection[str]) -> dict[str, NetworkDefinition]:
        old = self._current.table.networks
        for name in self._sections.written.get("networks", {}).keys() - old.keys():
            self._check_name("networks", name)
        for name, priorities in self._mappings("networks", "priorities"):
            for service in priorities.keys() - set(services):
                hint = suggestion_hint(service, services) or "services: " + ", ".join(sorted(services))
                path, message = ("networks", name, "priorities", service), f"there is no service {quoted(service)}"
                self.problems.append(Problem(path, "unknown_service", message, hint, at_key=True))
        networks = {
            name: network
            for name, network in old.items()
            # A dump omits `default` if it has no priorities, so applying that dump must not prune it.
            if self._is_retained("networks", name) or (name == DEFAULT_NETWORK and not network.priorities)
        }
        for name, entry in self._sections.entries["networks"].items():
            # `default` exists without a definition, so it gets one only to hold priorities.
            if name in old or name != DEFAULT_NETWORK or entry.priorities:
                id = old[name].id if name in old else DEFAULT_NETWORK if name == DEFAULT_NETWORK else self._new_id()
                networks[name] = NetworkDefinition(name, id, dict(sorted(entry.priorities.items())))
        return networks

    def _subnet_prefixes(self) -> dict[str, str]:
        """Return the prefix of each valid subnet in the file."""
        prefixes, known = {}, {subnet.name for subnet in self._current.table.subnets.values()}
        for name in self._sections.written.get("subnets", {}):
            name_as_prefix = _as_prefix(name)
            if name not in known:
                self._check_name("subnets", name)
            entry = self._sections.entries["subnets"].get(name)
            if entry is not None and (prefix := entry.prefix or name_as_prefix):
                prefixes[name] = prefix
            elif entry is not None and "/" not in name:  # `_check_name` reports a malformed prefix as a name.
                message, hint = f"subnets.{name} is missing 'prefix'", "write prefix: 10.1.0.0/16"
                self.problems.append(Problem(("subnets", name), "missing", message, hint, at_key=True))
        return prefixes

    def _build_subnets(self) -> dict[str, SubnetDefinition]:
        """Return the subnets by id. A new name with the prefix of a subnet that the file omits renames that one."""
        old, listed = self._current.table.subnets.values(), self._sections.written.get("subnets", {})
        prefixes = self._subnet_prefixes()
        by_name = {subnet.name: subnet for subnet in old}
        renamable = {subnet.prefix: subnet for subnet in old if subnet.name not in listed}
        # `former` has the existing subnet that each entry replaces, if any. Hops are keyed by prefix, so `moved` maps
        # old prefixes to new ones for the subnets that the file leaves alone.
        former = {name: by_name.get(name) or renamable.pop(prefix, None) for name, prefix in prefixes.items()}
        moved = {subnet.prefix: prefixes[name] for name, subnet in former.items() if subnet}
        replaced = {subnet.id for subnet in former.values() if subnet}
        subnets = {
            subnet.id: SubnetDefinition(
                subnet.id,
                subnet.name,
                subnet.prefix,
                subnet.network,
                {moved.get(key, key): count for key, count in subnet.hops.items()},
            )
            for subnet in old
            if subnet.id not in replaced and self._is_retained("subnets", subnet.name)
        }
        all_prefixes = {subnet.name: subnet.prefix for subnet in subnets.values()} | prefixes
        for name, hops in self._mappings("subnets", "hops"):
            self.problems += _hop_problems(name, hops, all_prefixes, listed)
        for name, prefix in prefixes.items():
            entry, before = self._sections.entries["subnets"][name], former[name]
            hops = {all_prefixes.get(other) or _as_prefix(other): count for other, count in entry.hops.items()}
            id = before.id if before else self._new_id()
            subnets[id] = SubnetDefinition(id, name, prefix, entry.network, dict(sorted(hops.items())))
        return subnets

    def _check_references(self) -> Iterator[Problem]:
        """Report subnets whose network does not exist, because the file misnames it or would prune it."""
        known = {DEFAULT_NETWORK, *self.table.networks, *self._sections.written.get("networks", ())}
        listed = self._sections.written.get("subnets", {})
        for name, entry in listed.items():
            network = entry.get("network") if isinstance(entry, dict) else None
            if isinstance(network, str) and network not in known:
                path, hint = (
                    ("subnets", name, "network"),
                    suggestion_hint(network, known) or "define it under networks:",
                )
                yield Problem(path, "unknown_network", f"there is no network {quoted(network)}", hint)
        orphans = [
            subnet
            for subnet in self.table.subnets.values()
            if subnet.name not in listed and subnet.network not in known
        ]
        if orphans:
            used = "; ".join(f"'{subnet.network}' is used by the subnet {subnet.name}" for subnet in orphans)
            hint = "list the network here, or move its subnets to another"
            yield Problem(("networks",), "in_use", f"cannot prune: {used}", hint, at_key=True)

    def _check_overlaps(self) -> Iterator[Problem]:
        """Report overlapping subnets, and changed prefixes that would exclude a node's address."""
        listed = self._sections.entries["subnets"]
        # For an invalid entry the table still has the old prefix, which the file may be meant to change.
        invalid = self._sections.written.get("subnets", {}).keys() - listed.keys()
        for outer, inner in nested_subnets(
            subnet for subnet in self.table.subnets.values() if subnet.name not in invalid
        ):
            # The problem is attached to a subnet that is in the file, so that it has a line number.
            reported, other = (inner, outer) if inner.name in listed else (outer, inner)
            message = f"{reported.prefix} overlaps the subnet {other.name} ({other.prefix})"
            hint = "an address must be in one subnet" if other.name in listed else "list that subnet too, or --prune"
            yield Problem(("subnets", reported.name, "prefix"), "overlap", message, hint)
        for id, new in self.table.subnets.items():
            if id in self._current.table.subnets and self._current.table.subnets[id].prefix != new.prefix:
                yield from self._check_stranded_addresses(new)

    def _check_stranded_addresses(self, subnet: SubnetDefinition) -> Iterator[Problem]:
        """Refuse a new prefix that leaves one of the subnet's addresses in no defined subnet."""
        after = Networks(self.table, self._current.nodes)
        for node, address in self._current.addresses_in_subnet(subnet.id):
            # An address outside all defined subnets gets an implicit one, which is not in the table.
            if after.subnet_of(address).id not in self.table.subnets:
                message = f"the address {address} of node {node} would be outside its subnet {subnet.name}"
                hint = "choose a wider prefix, or add a subnet for the address"
                yield Problem(("subnets", subnet.name, "prefix"), "in_use", message, hint)
                return

    def _check_reachability(self) -> Iterator[Problem]:
        """Report each service that could no longer reach a node, at an entry of the file that contributes to it."""
        listed = self._sections.entries["networks"]
        for service, node, networks in unreachable_nodes(Networks(self.table, self._current.nodes)):
            paths: list[tuple[str, ...]] = [
                ("networks", name, "priorities", service) for name in networks if name in listed
            ]
            paths += [
                ("subnets", name, "network")
                for name, entry in self._sections.entries["subnets"].items()
                if entry.network in networks
            ]
            message = f"{service} could not reach {node.name} ({node.number}): all its networks would have priority 0"
            hint = "keep one of them enabled: " + ", ".join(networks)
            yield Problem(paths[0] if paths else (), "unreachable", message, hint)


def _hop_problems(
    name: str, hops: Mapping[str, Any], prefixes: Mapping[str, str], listed: Collection[str]
) -> Iterator[Problem]:
    """Report the hops of subnet `name` that lead to an unknown subnet, to itself, or to one subnet twice."""
    seen = {prefixes.get(name): "the subnet itself"}
    for other in hops:
        path, prefix = ("subnets", name, "hops", other), prefixes.get(other) or _as_prefix(other)
        if not prefix and other not in listed:  # A listed subnet without a prefix has its own error.
            hint = suggestion_hint(other, prefixes) or "write the name of a defined subnet, or a prefix"
            yield Problem(path, "unknown_subnet", f"there is no subnet {quoted(other)}", hint, at_key=True)
        elif prefix in seen:
            yield Problem(path, "bad_value", f"{quoted(other)} is {seen[prefix]}", "remove this entry", at_key=True)
        elif prefix:
            seen[prefix] = f"the same subnet as {quoted(other)}"


def _as_prefix(text: str) -> str:
    """Return `text` as a normalized prefix, or an empty string if it is not one."""
    try:
        return parse_prefix(text)
    except UsageError:
        return ""
