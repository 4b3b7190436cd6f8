"""The checks of `covey doctor` and the preflight checks of a define. Pure: no I/O.

A check is a function that yields findings. To add one, list it in `DOCTOR` or `PREFLIGHT` and register its `doctor.`
code for `covey explain`.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Literal

import msgspec

from ....bus.server import open_files
from ....bus.transport.traffic import host_of
from ....errors import Preflight
from ..identity.join_check import FIXES
from ..messages import NodeReport, ProbeResult
from ..node.lifecycle_events import State

Severity = Literal["error", "warning"]

CLOCKS = (2.0, 300.0)
"""Clock skew in seconds that is a warning (logs are hard to correlate) and an error (token expiry is unreliable)."""

ROOM = (64 * 2**20, 512 * 2**20)
"""Free bytes for the state folder below which to report an error and a warning."""

BY_NAME = "if they have new addresses too, list their names or new addresses in `cluster.servers` in the node file"


class Finding(msgspec.Struct, frozen=True):
    """An error or warning. `node` is None if it concerns no single node."""

    code: str
    severity: Severity
    node: int | None
    message: str
    hint: str = ""


class MtuMismatch(msgspec.Struct, frozen=True):
    """A network path whose MTU (`carries`) is below that of the interface (`size`)."""

    source: str
    target: str
    size: int
    carries: int


class Health(msgspec.Struct, frozen=True):
    """A node's health report. The caller fills in `skew`, the seconds by which the node's clock is ahead.

    `mtus` maps addresses to interface MTUs; `narrow` lists the paths with a lower MTU. `absent` explains each
    entry of `node.adapters` that the host lacks. `moving` means that the node has yet to record its new addresses.
    """

    number: int
    name: str
    here: NodeReport
    state: State
    reason: str = ""
    operator: bool = False
    problem: str = ""
    identity: str = ""
    addresses: tuple[str, ...] = ()
    port: int = 0
    defined: tuple[str, ...] = ()
    listens: tuple[str, ...] = ()
    free: int = 0
    crashed: dict[str, str] = {}
    plugins: tuple[tuple[str, str], ...] = ()
    skew: float = 0.0
    mtus: dict[str, int] = {}
    narrow: tuple[MtuMismatch, ...] = ()
    open_files: int = 0
    enrolment: str = ""
    absent: dict[str, str] = {}
    moving: bool = False
    unit_findings: tuple[Finding, ...] = ()


class Survey(msgspec.Struct, frozen=True):
    """Facts about the whole cluster, collected by node `own`.

    `silent` maps unresponsive nodes to the error; `elsewhere` holds nodes that are in another cluster. `networks` and
    `subnets` are keyed by address. `status` and `hops` come from `cluster_status` and `network_measure`.
    """

    own: int
    names: dict[int, str]
    health: tuple[Health, ...]
    silent: dict[int, str]
    status: dict[str, Any]
    elsewhere: frozenset[int] = frozenset()
    networks: dict[str, str] = {}
    subnets: dict[str, str] = {}
    hops: tuple[dict[str, Any], ...] = ()


class PreflightFacts(msgspec.Struct, frozen=True):
    """Facts about a member and the node it is about to define. Addresses are ADDRESS/PREFIX."""

    address: str
    member: NodeReport
    newcomer: NodeReport
    skew: float
    addresses: tuple[str, ...]
    others: tuple[str, ...]


# --- checks that both use -------------------------------------------------------------------------------------


def _version(node: int | None, who: str, its: NodeReport, own: NodeReport) -> Iterator[Finding]:
    if its.protocol != own.protocol:
        yield Finding(
            "doctor.protocol",
            "error",
            node,
            f"{who} uses protocol version {its.protocol}, but this node uses {own.protocol}",
            "install the same covey version on both",
        )
    elif its.version != own.version:
        hint = "this is expected during a rolling upgrade; upgrade all nodes to the same version"
        yield Finding("doctor.version", "warning", node, f"{who} runs covey {its.version}, not {own.version}", hint)


def _clock(node: int | None, who: str, skew: float) -> Iterator[Finding]:
    if abs(skew) >= CLOCKS[0]:
        severity: Severity = "error" if abs(skew) >= CLOCKS[1] else "warning"
        way = "ahead of" if skew > 0 else "behind"
        hint = "synchronize the clocks with NTP (chrony, systemd-timesyncd)"
        yield Finding(
            "doctor.clock", severity, node, f"the clock of {who} is {abs(skew):.0f} s {way} this node's", hint
        )


def _reach(node: int | None, who: str, ways: Iterable[ProbeResult], name: Callable[[int], str]) -> Iterator[Finding]:
    """Of each node whom it tried: an error when no endpoint was reached, a warning when some were not."""
    by_node: dict[int, list[ProbeResult]] = {}
    for way in ways:
        by_node.setdefault(way.node, []).append(way)
    for other, tried in sorted(by_node.items()):
        lost = [way for way in tried if way.problem]
        if not lost:
            continue
        where = ", ".join(way.endpoint for way in lost)
        severity: Severity = "error" if len(lost) == len(tried) else "warning"
        what = "at any of its addresses" if severity == "error" else f"at {len(lost)} of its {len(tried)} addresses"
        yield Finding(
            "doctor.unreachable",
            severity,
            node,
            f"{who} cannot reach {name(other)} {what}: {where}: {lost[0].problem}",
            "allow TCP and UDP to the node port and TCP to the join port (node port + 1) in the firewall, and check "
            "the address and route",
        )


# --- before a define ------------------------------------------------------------------------------------------


def _reach_both_ways(visit: PreflightFacts) -> Iterator[Finding]:
    yield from _reach(None, "this node", visit.member.ways, lambda _: "the new node")
    yield from _reach(None, "the new node", visit.newcomer.ways, lambda _: "the cluster")


def _same_version(visit: PreflightFacts) -> Iterator[Finding]:
    if visit.newcomer.protocol:  # a covey from before there were these checks says nothing of itself
        yield from _version(None, "the new node", visit.newcomer, visit.member)
        yield from _clock(None, "the new node", visit.skew)


def _subnets(visit: PreflightFacts) -> Iterator[Finding]:
    new = [ipaddress.ip_interface(each) for each in visit.addresses]
    old = [ipaddress.ip_interface(each) for each in visit.others]
    apart = all(one.ip.is_loopback for one in new) != all(one.ip.is_loopback for one in old)
    if new and old and apart:
        yield Finding(
            "doctor.loopback",
            "error",
            None,
            f"one side has only loopback addresses: the new node {_listed(new)}, the cluster {_listed(old)}",
            "give the node an address that the others can reach: `node: {adapters: …}` in its YAML",
        )
        return
    for one in new:
        for other in old:
            if one.version != other.version or not one.network.overlaps(other.network):
                continue
            if one.network != other.network:
                yield Finding(
                    "doctor.prefix",
                    "warning",
                    None,
                    f"{one} of the new node overlaps {other} of the cluster, but their prefix lengths differ",
                    "correct the wrong prefix length in `node: {adapters: …}`",
                )
                break
    if new and old and not any(_together(one, other) for one in new for other in old):
        yield Finding(
            "doctor.apart",
            "warning",
            None,
            f"the new node ({_listed(new)}) shares no subnetwork with any node of the cluster",
            "this works if the subnetworks are routed, but each hop is a point of failure",
        )


_Interface = ipaddress.IPv4Interface | ipaddress.IPv6Interface


def _together(one: _Interface, other: _Interface) -> bool:
    return one.version == other.version and one.network.overlaps(other.network)


def _listed(addresses: list[_Interface]) -> str:
    return ", ".join(map(str, addresses[:4])) + (", …" if len(addresses) > 4 else "")


PREFLIGHT: tuple[Callable[[PreflightFacts], Iterator[Finding]], ...] = (_reach_both_ways, _same_version, _subnets)


def preflight(visit: PreflightFacts) -> tuple[Finding, ...]:
    """Run the preflight checks of a define."""
    return tuple(found for check in PREFLIGHT for found in check(visit))


def refuse(address: str, findings: Iterable[Finding]) -> None:
    """Raise Preflight when one of the findings is an error."""
    errors = [found for found in findings if found.severity == "error"]
    if errors:
        told = "; ".join(f"[{found.code}] {found.message}" for found in errors)
        raise Preflight(f"the node at {address} failed the preflight checks: {told}", errors[0].hint)


# --- the doctor's own -----------------------------------------------------------------------------------------


def _silent(survey: Survey) -> Iterator[Finding]:
    for number, why in sorted(survey.silent.items()):
        hint = (
            f"check its daemon, the network and `covey node show {number}`; after a reinstall or disk replacement, "
            "run `covey node verdict` on that host"
        )
        message = f"{survey.names.get(number, number)} does not respond: {why}"
        yield Finding("doctor.silent", "error", number, message, hint)


def _states(survey: Survey) -> Iterator[Finding]:
    for one in survey.health:
        if one.enrolment and not one.problem:
            hint = "it retries by itself; `covey explain doctor.enrolment` lists the usual causes"
            yield Finding("doctor.enrolment", "warning", one.number or None, f"{one.name} is {one.enrolment}", hint)
            if one.state == "undefined":
                continue
        if one.problem:
            hint = (
                "restore the file, then run `covey node online`; or define the node again after "
                "`covey node forget CLUSTER` (if `covey cluster ls` shows none, start with an empty state folder)"
            )
            yield Finding("doctor.damaged_file", "error", one.number, one.problem, hint)
        elif one.state == "failed":
            hint = "see `covey node verdict` and `covey node boot-log` there"
            code = "doctor.identity" if one.identity else "doctor.failed"
            yield Finding(code, "error", one.number, f"{one.name} failed: {one.reason}", hint)
        elif one.state == "checking" and one.identity in FIXES:
            yield Finding(
                "doctor.identity", "error", one.number, f"{one.name} is waiting: {one.reason}", FIXES[one.identity]
            )
        elif one.state == "undefined" and one.number == 0:
            hint = "create one with `covey cluster define`, or run `covey node define` on a member"
            yield Finding("doctor.no_cluster", "warning", None, f"{one.name} is in no cluster", hint)
        elif one.state == "offline":
            why = "an operator took it offline" if one.operator else one.reason or "it left"
            hint = f"`covey node online {one.number}`"
            yield Finding("doctor.offline", "warning", one.number, f"{one.name} is offline: {why}", hint)
        elif one.state != "online":
            why = one.reason or "in progress"
            hint = "run `covey node boot-log` on it to see what it is waiting for"
            yield Finding("doctor.pending", "warning", one.number, f"{one.name} is {one.state}: {why}", hint)


ETCD_CODES = {
    "unreachable": "doctor.etcd_unreachable",
    "credentials": "doctor.etcd_credentials",
    "no_space": "doctor.etcd_no_space",
    "rolled_back": "doctor.etcd_rolled_back",
    "missing": "doctor.etcd_data",
    "obsolete": "doctor.etcd_data",
    "unconfigured": "doctor.etcd_data",
}


def _cluster(survey: Survey) -> Iterator[Finding]:
    status = survey.status
    if survey.own == 0 or status.get("node_state") in ("offline", "failed", "undefined"):
        return  # it does not speak with the cluster, so it knows nothing of it
    registry = status["registry"]
    rescue = _rescue(registry)
    if problem := registry.get("etcd", {}).get("problem"):
        yield Finding(ETCD_CODES[problem["kind"]], "error", None, problem["message"], problem["hint"])
        return  # the loss of quorum and the offline servers follow from it
    if not status["quorate"] and "etcd" in registry:
        hint = "start any one registry server; see `covey registry status`"
        yield Finding("doctor.no_quorum", "error", None, "this node is in contact with no primary", hint)
    elif not status["quorate"]:
        if any(one.moving for one in survey.health):
            rescue = rescue or f"start the other registry servers; {BY_NAME}"
        voters = {server["number"] for server in registry["servers"] if server.get("voter", True)}
        if 2 * sum(one.number in voters and one.state == "online" for one in survey.health) > len(voters):
            rescue = rescue or "most registry servers are online: wait for an election, and check the network paths"
        hint = rescue or "restart a majority of registry servers; if permanently lost, use `covey registry force`"
        yield Finding("doctor.no_quorum", "error", None, "this side of the cluster has no quorum", hint)
    elif not registry["writable"]:
        why = registry.get("closed_because") or f"it is in phase {registry['phase']}"
        hint = rescue or "`covey registry status`"
        yield Finding("doctor.read_only", "error", None, f"the registry is read-only: {why}", hint)
    running = {one.number for one in survey.health if one.state == "online"}
    for server in registry["servers"]:
        number, state = server["number"], server["state"]
        message = f"the registry server of node {number} is {state}"
        if state == "damaged":
            hint = rescue or "it is rebuilt automatically, given a majority of other servers and enough disk space"
            yield Finding("doctor.server", "error", number, message, hint)
        elif state == "offline" and status["quorate"]:
            hint = f"`covey registry online {number}`" if number in running else "bring its node back"
            if "etcd" in registry and number in running:
                hint += ", or run `covey doctor` on that node: it may be unable to use etcd"
            yield Finding("doctor.server", "warning", number, message, hint)
    if registry.get("tolerates") == 0 and registry["writable"] and len(survey.names) >= 3:
        hint = "add two servers with `covey registry define-server`: three servers tolerate one failure"
        yield Finding("doctor.no_spare", "warning", None, "the loss of one registry server would stop all writes", hint)


def _rescue(registry: dict[str, Any]) -> str:
    """Return what to do when so many copies are damaged that no majority can fill them; nothing when one can."""
    voters = [server for server in registry["servers"] if server.get("voter", True)]
    if sum(server["state"] == "damaged" for server in voters) <= registry.get("tolerates", len(voters)):
        return ""
    if sound := [server for server in voters if server.get("incarnation")]:
        best = max(sound, key=lambda server: server["incarnation"])["number"]
        return (
            "too few intact replicas remain for a majority: restore the corrupt files, or run `covey registry force` "
            f"on node {best} to recover from its replica"
        )
    if away := [str(server["number"]) for server in voters if server["state"] == "offline"]:
        return f"no intact replica responds: bring back node {' and node '.join(away)}, which may have one"
    return "no replica is intact: recover from a backup with `covey registry restore`"


def _reached(survey: Survey) -> Iterator[Finding]:
    for one in survey.health:
        ways = [way for way in one.here.ways if way.node not in survey.silent and way.node not in survey.elsewhere]
        yield from _reach(one.number, one.name, ways, lambda number: survey.names.get(number, f"node {number}"))


def _networks(survey: Survey) -> Iterator[Finding]:
    """Whether a node reaches nobody on one of its networks, while it reaches others elsewhere."""
    for one in survey.health:
        tried: dict[str, list[bool]] = {}
        for way in one.here.ways:
            network = survey.networks.get(host_of(way.endpoint))
            if network is not None and way.node not in survey.silent and way.node not in survey.elsewhere:
                tried.setdefault(network, []).append(not way.problem)
        for network, reached in sorted(tried.items()):
            if not any(reached) and any(any(others) for others in tried.values()):
                yield Finding(
                    "doctor.network",
                    "error",
                    one.number,
                    f"{one.name} reaches no node on the network {network}, although other networks work",
                    "check its interface, cable and switch; `covey network explain` shows the affected traffic",
                )


def _mtus(survey: Survey) -> Iterator[Finding]:
    """Whether the adapters of one subnetwork send packets of one size: larger ones are lost between them."""
    sizes: dict[str, dict[int, list[str]]] = {}
    for one in survey.health:
        for host, mtu in sorted(one.mtus.items()):
            if host in survey.subnets:
                sizes.setdefault(survey.subnets[host], {}).setdefault(mtu, []).append(f"{one.name} ({host})")
    for subnet, found in sorted(sizes.items()):
        if len(found) > 1:
            told = "; ".join(f"{mtu} at {', '.join(who)}" for mtu, who in sorted(found.items()))
            hint = "set the same MTU on all its interfaces and switches, or large messages may stall"
            message = f"interfaces in the subnetwork {subnet} have different MTUs: {told}"
            yield Finding("doctor.mtu", "warning", None, message, hint)


def _far(survey: Survey) -> Iterator[Finding]:
    """Whether a subnetwork is further away than the orders of addresses reckon with."""
    for one in survey.hops:
        if one["hops"] is not None and one["hops"] > one["known"]:
            message = (
                f"measured {one['hops']} hops from {one['from']} to {one['to']}, but {one['known']} are configured"
            )
            hint = "store the measured values with `covey network measure --apply`"
            yield Finding("doctor.hops", "warning", survey.own, message, hint)


def _narrow(survey: Survey) -> Iterator[Finding]:
    """Whether a path carries less than the adapters at both ends take."""
    sizes = {host: mtu for one in survey.health for host, mtu in one.mtus.items()}
    found: dict[tuple[str, int, int], list[str]] = {}
    for one in survey.health:
        for path in one.narrow:
            size = min(path.size, sizes.get(path.target, path.size))
            if path.carries < size:
                subnet = survey.subnets.get(path.target, "")
                found.setdefault((subnet, size, path.carries), []).append(f"{path.source} to {path.target}")
    for (subnet, size, carries), which in sorted(found.items()):
        more = f" and {len(which) - 4} more" if len(which) > 4 else ""
        yield Finding(
            "doctor.path_mtu",
            "warning",
            None,
            f"the interface MTU towards the subnetwork {subnet} is {size}, but the path MTU is {carries}: "
            f"{', '.join(sorted(which)[:4])}{more}",
            "raise the MTU of the switches, routers and tunnels on the path, or lower it on each node: "
            f"`ip link set dev ADAPTER mtu {carries}`",
        )


def _versions(survey: Survey) -> Iterator[Finding]:
    own = next((one.here for one in survey.health if one.number == survey.own), None)
    for one in survey.health:
        if own is not None and one.number != survey.own:
            yield from _version(one.number, one.name, one.here, own)
            yield from _clock(one.number, one.name, one.skew)


def _places(survey: Survey) -> Iterator[Finding]:
    """Whether each node listens where its definition says."""
    for one in survey.health:
        for problem in one.absent.values():
            hint = "the node listens there as soon as the address appears; check the interface with `ip address`"
            yield Finding("doctor.not_here", "warning", one.number or None, f"{one.name}: {problem}", hint)
        absent = {each.partition("/")[0] for each in one.absent}
        if missing := sorted(each for each in set(one.defined) - set(one.listens) if host_of(each) not in absent):
            message = f"{one.name} is defined at {', '.join(missing)} and does not listen there"
            yield Finding("doctor.address", "error", one.number, message, _address_hint(one, survey))


def _address_hint(node: Health, survey: Survey) -> str:
    """Return the remedy for a wrong definition. `node modify` needs an online node and a writable registry."""
    if node.state == "failed":
        return "resolve its failure first; it records its addresses when it joins"
    if node.moving and node.state == "online":
        return "it records its new addresses by itself, unless another online node has one of them; see its log"
    if node.moving and node.state == "offline":
        return "it records its new addresses when it goes online"
    if node.moving:
        return f"it records its new addresses by itself once it reaches a majority of the registry servers; {BY_NAME}"
    if survey.status.get("node_state") != "online" or not survey.status.get("registry", {}).get("writable"):
        return "correct `node.adapters` in its YAML, and restart it"
    wanted = " ".join(f"--address {each}" for each in node.addresses)
    return f"correct its YAML, or: covey node modify {node.number} {wanted} --port {node.port}"


def _machine(survey: Survey) -> Iterator[Finding]:
    for one in survey.health:
        yield from disk(one.number or None, one.name, one.free)
        yield from file_limit(one.number or None, one.name, one.open_files)
        yield from one.unit_findings
        for name, reason in sorted(one.crashed.items()):
            hint = "see its log and the crash records in `core/` in the cluster's folder"
            yield Finding("doctor.crash", "warning", one.number, f"{name} on {one.name} crashed: {reason}", hint)
        for name, reason in one.plugins if one.state == "online" else ():
            hint = f"`covey plugin why {name}` there"
            yield Finding("doctor.plugin", "warning", one.number, f"the plugin {name} on {one.name}: {reason}", hint)


def disk(node: int | None, who: str, free: int) -> Iterator[Finding]:
    """Yield a finding if `free` bytes are too few for a state folder."""
    if free < ROOM[1]:
        severity: Severity = "error" if free < ROOM[0] else "warning"
        hint = "free disk space: the registry stops writing when the disk is full"
        yield Finding("doctor.disk", severity, node, f"{who} has {free // 2**20} MiB free for its state folder", hint)


def file_limit(node: int | None, who: str, limit: int) -> Iterator[Finding]:
    """Yield a finding if a daemon's limit on open files (0: unknown) is low."""
    if 0 < limit < open_files.LOW:
        message = f"{who} has a limit of {limit} open files, which allows only few clients"
        yield Finding("doctor.open_files", "warning", node, message, open_files.HINT)


DOCTOR: tuple[Callable[[Survey], Iterator[Finding]], ...] = (
    _silent,
    _states,
    _cluster,
    _reached,
    _networks,
    _mtus,
    _narrow,
    _far,
    _versions,
    _places,
    _machine,
)


def doctor(survey: Survey) -> list[Finding]:
    """Run all checks and return the findings, errors first."""
    found = [finding for check in DOCTOR for finding in check(survey)]
    return sorted(found, key=lambda one: (one.severity, one.node or 0, one.code, one.message))
