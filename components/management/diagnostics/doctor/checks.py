"""The checks of `covey doctor`. Pure: no I/O.

A check is a function that yields findings. To add one, list it in `DOCTOR_CHECKS` and register its `doctor.` code for
`covey explain`.
"""

from collections.abc import Iterator

import msgspec
from covey.bus.rpc.calls.long_polls import MAX_LONG_POLLS
from covey.bus.server.local import open_files
from covey.components.dcm.identity.join_check import REMEDIES
from covey.components.dcm.membership.preflight import (
    check_clock,
    check_probes,
    compare_versions,
)
from covey.components.dcm.settings import FREE_SPACE_LIMITS_BYTES
from covey.components.interfaces.health import ClusterStatus, Finding, Health, ProbeResult
from covey.components.interfaces.networks import Distance
from covey.components.policy.limits import check_limit
from covey.components.policy.registry_health import find_slow_disks
from covey.components.registry.settings import MAX_LEASES
from covey.config.hints.suggestions import format_some
from covey.config.host_port import host_of
from covey.errors import Stranded

from .link_checks import check_links, explains_failure

DISK_USE_LIMITS = (0.9, 0.8)
"""The used fractions for an error and a warning. Free bytes alone would report a small disk that is nearly empty."""

QUOTA_USE_LIMITS = (0.8, 0.9)
"""The used fraction of the registry's quota from which to report a warning and an error."""

CRASH_HINT = "see its log and the crash records in `core/` in the cluster's folder"

NEW_ADDRESSES_HINT = (
    "if they have new addresses too, list their names or new addresses in `cluster.servers` in the node file"
)


NO_KNOWN_SERVER_HINT = (
    "none of the registry servers that this node knows responds: if they are down, start them. If they were replaced "
    "while it was away, it finds the new ones once it has their secret in the `cluster:` section of its node file; "
    "without a secret, run `covey node offline` and `covey node prepare` here, and then on a member "
    "`covey node undefine`, if it lists this node, and `covey node define`. Use `covey registry force` on a server "
    "only if the cluster is lost for good"
)


class Survey(msgspec.Struct, frozen=True):
    """Facts about the whole cluster, collected by node `own_number`.

    `silent` maps unresponsive nodes to the error; `elsewhere` holds nodes that are in another cluster. `networks` and
    `subnets` are keyed by address. `status` and `hops` come from `cluster_status` and `network_measure`.
    """

    own_number: int
    names: dict[int, str]
    health: tuple[Health, ...]
    silent: dict[int, str]
    status: ClusterStatus
    elsewhere: frozenset[int] = frozenset()
    networks: dict[str, str] = {}
    subnets: dict[str, str] = {}
    hops: tuple[Distance, ...] = ()

    def name_of(self, number: int) -> str:
        """Return a node's name, or its number if this node does not know the definition."""
        return self.names.get(number, f"node {number}")

    def with_node_name(self, finding: Finding) -> Finding:
        """Return a finding with the name of its node, if it has one."""
        if finding.node is None or finding.node not in self.names:
            return finding
        return msgspec.structs.replace(finding, node_name=self.names[finding.node])


def _check_responses(survey: Survey) -> Iterator[Finding]:
    for number, reason in sorted(survey.silent.items()):
        name = survey.name_of(number)
        hint = (
            f"check its daemon, the network and `covey node show {name}`; after a reinstall or disk replacement, "
            "run `covey node verdict` on that host"
        )
        if any(hole.node == number for health in survey.health for hole in health.black_holes):
            hint = "repair the MTU black hole on the path to it first"
        message = f"{name} does not respond: {reason}"
        yield Finding("doctor.silent", "error", number, message, hint)


def _check_single_cluster(survey: Survey) -> Iterator[Finding]:
    for health in survey.health:
        if health.other_clusters:
            message = f"{health.name} hears from a second cluster with this name: {', '.join(health.other_clusters)}"
            hint = (
                "keep one; on each node of the other, stop covey, move the state directory's contents away, "
                "except for plugin-data, and start it again"
            )
            yield Finding("doctor.second_cluster", "error", health.number or None, message, hint)


def _check_node_states(survey: Survey) -> Iterator[Finding]:
    """Report each node that is not online, has a damaged file or is still enrolling."""
    for health in survey.health:
        if health.enrolment and not health.problem:
            hint = "it retries by itself; `covey explain doctor.enrolment` lists the usual causes"
            yield Finding(
                "doctor.enrolment", "warning", health.number or None, f"{health.name} is {health.enrolment}", hint
            )
            if health.state == "undefined":
                continue
        if health.problem:
            hint = (
                "restore the file, then run `covey node online`; or define the node again after "
                "`covey node forget CLUSTER` (if `covey cluster ls` shows none, empty the state directory, "
                "except for plugin-data)"
            )
            yield Finding("doctor.damaged_file", "error", health.number, health.problem, hint)
        elif health.state == "failed":
            hint = "see `covey node verdict` and `covey node boot-log` there"
            code = "doctor.identity" if health.identity else "doctor.failed"
            yield Finding(code, "error", health.number, f"{health.name} failed: {health.reason}", hint)
        elif health.state == "checking" and health.identity in REMEDIES:
            yield Finding(
                "doctor.identity",
                "error",
                health.number,
                f"{health.name} is waiting: {health.reason}",
                REMEDIES[health.identity],
            )
        elif health.state == "undefined" and health.number == 0:
            hint = "create one with `covey cluster define`, or run `covey node define` on a member"
            yield Finding("doctor.no_cluster", "warning", None, f"{health.name} is in no cluster", hint)
        elif health.state == "offline":
            reason = "an operator took it offline" if health.operator else health.reason or "it left"
            hint = f"`covey node online {health.name}`"
            yield Finding("doctor.offline", "warning", health.number, f"{health.name} is offline: {reason}", hint)
        elif health.state != "online":
            reason = health.reason or "in progress"
            hint = "run `covey node boot-log` on it to see what it is waiting for"
            yield Finding(
                "doctor.pending", "warning", health.number, f"{health.name} is {health.state}: {reason}", hint
            )


ETCD_CODES = {
    "unreachable": "doctor.etcd_unreachable",
    "credentials": "doctor.etcd_credentials",
    "no_space": "doctor.etcd_no_space",
    "rolled_back": "doctor.etcd_rolled_back",
    "missing": "doctor.etcd_data",
    "obsolete": "doctor.etcd_data",
    "unconfigured": "doctor.etcd_data",
}


def _check_registry(survey: Survey) -> Iterator[Finding]:
    """Report lost quorum, a read-only registry, damaged or offline servers, and a lack of fault tolerance."""
    status = survey.status
    if survey.own_number == 0 or status.node_state in ("offline", "failed", "undefined"):
        # A node that is not in contact with the cluster knows nothing about it.
        return
    if any(health.number == survey.own_number and health.identity == Stranded.code for health in survey.health):
        # The cluster that told this node so has a quorum, and advice on recovering it would do harm.
        return
    registry = status.registry
    recovery = _recovery_hint(survey)
    if registry.etcd and (problem := registry.etcd.problem):
        yield Finding(ETCD_CODES[problem.kind], "error", None, problem.message, problem.hint)
        # The lost quorum and the offline servers are only consequences.
        return
    # On etcd the servers do not vote, so a single one is enough to have a primary.
    if not status.quorate and registry.etcd:
        hint = "start any one registry server; see `covey registry status`"
        yield Finding("doctor.no_quorum", "error", None, "this node is in contact with no primary", hint)
    elif not status.quorate:
        yield _describe_lost_quorum(survey, recovery)
    elif not registry.writable:
        reason = registry.closed_because or f"it is in phase {registry.phase}"
        hint = recovery or "`covey registry status`"
        yield Finding("doctor.read_only", "error", None, f"the registry is read-only: {reason}", hint)
    yield from _check_servers(survey, recovery)
    # Tolerating a failure takes three servers, so a smaller cluster could not follow the advice.
    if registry.tolerates == 0 and registry.writable and len(survey.names) >= 3:
        hint = (
            "three servers tolerate one failure. Hosts in `cluster.servers` normally become servers by themselves once "
            "they are online, so see `covey registry status` first; add others with `covey registry define-server`"
        )
        yield Finding("doctor.no_spare", "warning", None, "the loss of one registry server would stop all writes", hint)


def _check_servers(survey: Survey, recovery: str) -> Iterator[Finding]:
    """Report each registry server on which a quorum cannot rely."""
    status, registry = survey.status, survey.status.registry
    running = {health.number for health in survey.health if health.state == "online"}
    for server in registry.servers:
        number, name, state = server.number, survey.name_of(server.number), server.state
        message = f"the registry server of {name} is {state}"
        if state == "damaged":
            hint = recovery or "it is rebuilt automatically, given a majority of other servers and enough disk space"
            yield Finding("doctor.server", "error", number, message, hint)
        elif server.timed_out and status.quorate:
            message = f"the state of the registry server of {name} is unknown: it did not respond in time"
            hint = f"look for a congested link in `covey bus status`, or run `covey registry status` on {name}"
            yield Finding("doctor.server", "warning", number, message, hint)
        elif state == "offline" and number in survey.elsewhere:
            hint = f"run `covey node move --to {status.name}` on it, or `covey registry undefine-server {name}`"
            yield Finding("doctor.server", "warning", number, f"{message}: its node is in another cluster", hint)
        elif state == "offline" and status.quorate:
            hint = f"`covey registry online {name}`" if number in running else "bring its node back"
            if registry.etcd and number in running:
                hint += ", or run `covey doctor` on that node: it may be unable to use etcd"
            yield Finding("doctor.server", "warning", number, message, hint)
        elif server.far_behind:
            hint = "it catches up by itself if its link and its disk are faster than the writes; stop no other server"
            yield Finding("doctor.server", "warning", number, f"the registry server of {name} is far behind", hint)


def _describe_lost_quorum(survey: Survey, recovery: str) -> Finding:
    """Report that the embedded registry has no primary. `recovery` is the remedy for corrupt replicas, if any."""
    message = "this side of the cluster has no quorum"
    voters = {server.number: server for server in survey.status.registry.servers if server.voter}
    if full := ", ".join(survey.name_of(number) for number in voters if voters[number].disk_full):
        message += f": a registry server cannot vote while its disk is full, as on {full}"
        recovery = recovery or f"free disk space on {full}, and start any registry server that is down"
    running = [server for server in voters.values() if server.state in ("primary", "follower")]
    slow = ", ".join(map(survey.name_of, find_slow_disks(running)))
    if slow and 2 * len(running) > len(voters):
        message += f": the election waits for the slow disk on {slow}"
        recovery = recovery or "wait for the election, which takes several disk syncs; see `doctor.slow_disk`"
    if moved := ", ".join(survey.name_of(number) for number in voters if number in survey.elsewhere):
        message += f": these registry servers are in another cluster: {moved}"
        recovery = recovery or f"run `covey node move --to {survey.status.name}` on them"
    if any(health.moving for health in survey.health):
        recovery = recovery or f"start the other registry servers; {NEW_ADDRESSES_HINT}"
    online_voters = sum(health.number in voters and health.state == "online" for health in survey.health)
    if 2 * online_voters > len(voters):
        recovery = recovery or (
            "the nodes of most registry servers are online: start any server that was taken offline with "
            "`covey registry online NODE`, or else wait for an election, and check the network paths"
        )
    if survey.status.node_state == "checking" and voters.keys() - {survey.own_number} <= survey.silent.keys():
        recovery = recovery or NO_KNOWN_SERVER_HINT
    hint = recovery or (
        "first run `covey cluster status` on the other registry servers: if they have quorum, repair the network, and "
        "if they are down, start them. Use `covey registry force` only if they are lost for good, because it splits a "
        "cluster whose majority still runs"
    )
    return Finding("doctor.no_quorum", "error", None, message, hint)


def _check_disk_latency(survey: Survey) -> Iterator[Finding]:
    for number, seconds in find_slow_disks(survey.status.registry.servers).items():
        message = f"the disk of {survey.name_of(number)} is slow: a registry write takes {seconds * 1000:,.0f} ms"
        hint = "writes and elections wait for it: reduce the other load on that disk, or move the state directory"
        yield Finding("doctor.slow_disk", "warning", number, message, hint)


def _check_quota(survey: Survey) -> Iterator[Finding]:
    registry = survey.status.registry
    size, quota = registry.size_bytes, registry.quota_bytes
    if not (size and quota):
        return
    message = f"the registry uses {size * 100 // quota}% of its quota of {quota / 2**20:,.0f} MiB"
    hint = (
        "writes that add data fail at the quota: free space with `covey registry delete --prefix PREFIX`, or raise "
        "it with `covey registry quota SIZE`"
    )
    if size >= quota * QUOTA_USE_LIMITS[1]:
        yield Finding("doctor.quota", "error", None, message, hint)
    elif registry.keeps_refusing:
        yield Finding("doctor.quota", "error", None, f"{message}, and keeps refusing writes that do not fit", hint)
    elif size >= quota * QUOTA_USE_LIMITS[0]:
        yield Finding("doctor.quota", "warning", None, message, hint)


def _check_leases(survey: Survey) -> Iterator[Finding]:
    """Warn if the number of registry leases is near its limit."""
    hint = "each key with a time to live has one; see `covey lease ls`, then revoke some or let keys share a lease"
    yield from check_limit("leases", survey.status.registry.leases or 0, MAX_LEASES, hint)


def _check_watches(survey: Survey) -> Iterator[Finding]:
    """Warn if the number of registry watches is near the limit on long polls, since each watch is a long poll."""
    hint = "each holder of a lock and each waiter has one; end unused watches, or watch a common prefix"
    yield from check_limit("registry watches", survey.status.registry.watches or 0, MAX_LONG_POLLS, hint)


def _recovery_hint(survey: Survey) -> str:
    """Return the remedy if too many replicas are corrupt for a majority to rebuild them, or ""."""
    registry = survey.status.registry
    voters = [server for server in registry.servers if server.voter]
    damaged = sum(server.state == "damaged" for server in voters)
    if registry.tolerates is msgspec.UNSET or damaged <= registry.tolerates:
        return ""
    # `incarnation` is a replica's log position, so the highest one loses the fewest writes.
    if positions := {server.number: server.incarnation for server in voters if server.incarnation}:
        best = survey.name_of(max(positions, key=positions.__getitem__))
        return (
            "too few intact replicas remain for a majority: restore the corrupt files, or stop covey on all servers "
            f"and run `covey registry force` on {best} to recover from its replica"
        )
    if offline := [survey.name_of(server.number) for server in voters if server.state == "offline"]:
        return f"no intact replica responds: bring back {' and '.join(offline)}, which may have one"
    return "no replica is intact: recover from a backup with `covey registry restore`"


def _unexplained_probes(survey: Survey, health: Health) -> Iterator[ProbeResult]:
    """Yield a node's probes, except those whose failure has a known cause."""
    for probe in health.report.probes:
        if probe.node in survey.silent or probe.node in survey.elsewhere:
            continue
        if probe.problem and explains_failure(survey.health, health, probe):
            continue
        yield probe


def _check_links(survey: Survey) -> Iterator[Finding]:
    return check_links(survey.health, survey.name_of)


def _check_reachability(survey: Survey) -> Iterator[Finding]:
    """Report failed probes."""
    for health in survey.health:
        probes = _unexplained_probes(survey, health)
        # Every report reached the surveying node over one of its own links.
        linked = [each.number for each in survey.health] if health.number == survey.own_number else health.linked
        yield from check_probes(health.number, health.name, probes, survey.name_of, linked)


def _check_networks(survey: Survey) -> Iterator[Finding]:
    """Report a node that reaches no peer on one network, although it reaches peers on another."""
    for health in survey.health:
        results: dict[str, list[bool]] = {}
        for probe in _unexplained_probes(survey, health):
            network = survey.networks.get(host_of(probe.endpoint))
            if network is not None:
                results.setdefault(network, []).append(not probe.problem)
        for network, reached in sorted(results.items()):
            if not any(reached) and any(any(others) for others in results.values()):
                yield Finding(
                    "doctor.network",
                    "error",
                    health.number,
                    f"{health.name} reaches no node on the network {network}, although other networks work",
                    "check its interface, cable and switch; `covey network explain` shows the affected traffic",
                )


def _check_interface_mtus(survey: Survey) -> Iterator[Finding]:
    """Report subnetworks whose interfaces have different MTUs, because large packets are lost there."""
    sizes: dict[str, dict[int, list[str]]] = {}
    for health in survey.health:
        for host, mtu in sorted(health.mtus.items()):
            if host in survey.subnets:
                sizes.setdefault(survey.subnets[host], {}).setdefault(mtu, []).append(f"{health.name} ({host})")
    for subnet, by_mtu in sorted(sizes.items()):
        if len(by_mtu) > 1:
            summary = "; ".join(f"{mtu} at {', '.join(interfaces)}" for mtu, interfaces in sorted(by_mtu.items()))
            hint = "set the same MTU on all its interfaces and switches, or large messages may stall"
            message = f"interfaces in the subnetwork {subnet} have different MTUs: {summary}"
            yield Finding("doctor.mtu", "warning", None, message, hint)


def _check_hops(survey: Survey) -> Iterator[Finding]:
    """Report subnetworks that are more hops away than configured."""
    for row in survey.hops:
        if row.hops is not None and row.hops > row.known:
            message = f"measured {row.hops} hops from {row.from_} to {row.to}, but {row.known} are configured"
            hint = "store the measured values with `covey network measure --apply`"
            yield Finding("doctor.hops", "warning", survey.own_number, message, hint)


def _check_path_mtus(survey: Survey) -> Iterator[Finding]:
    """Report paths whose MTU is below that of the interfaces at both ends."""
    sizes = {host: mtu for health in survey.health for host, mtu in health.mtus.items()}
    paths_by_mtu: dict[tuple[str, int, int], list[str]] = {}
    for health in survey.health:
        for path in health.mtu_mismatches:
            # A smaller MTU at the target's interface is not the path's fault.
            size = min(path.size, sizes.get(path.target, path.size))
            if path.path_mtu < size:
                subnet = survey.subnets.get(path.target, "")
                paths_by_mtu.setdefault((subnet, size, path.path_mtu), []).append(f"{path.source} to {path.target}")
    for (subnet, size, path_mtu), paths in sorted(paths_by_mtu.items()):
        yield Finding(
            "doctor.path_mtu",
            "warning",
            None,
            f"the interface MTU towards the subnetwork {subnet} is {size}, but the path MTU is {path_mtu}: "
            f"{format_some(sorted(paths), 4)}",
            "raise the MTU of the switches, routers and tunnels on the path, or lower it on each node: "
            f"`ip link set dev ADAPTER mtu {path_mtu}`",
        )


def _check_versions_and_clocks(survey: Survey) -> Iterator[Finding]:
    own = next((health.report for health in survey.health if health.number == survey.own_number), None)
    for health in survey.health:
        if own is not None and health.number != survey.own_number:
            yield from compare_versions(health.number, health.name, health.report, own)
            yield from check_clock(health.number, health.name, health.skew)


def _check_addresses(survey: Survey) -> Iterator[Finding]:
    """Report nodes that do not listen at their defined addresses."""
    for health in survey.health:
        for problem in health.absent.values():
            hint = "the node listens there as soon as the address appears; check the interface with `ip address`"
            yield Finding("doctor.not_here", "warning", health.number or None, f"{health.name}: {problem}", hint)
        absent = {address.partition("/")[0] for address in health.absent}
        if missing := sorted(
            address for address in set(health.defined) - set(health.listens) if host_of(address) not in absent
        ):
            message = f"{health.name} is defined at {', '.join(missing)} and does not listen there"
            yield Finding("doctor.address", "error", health.number, message, _address_hint(health, survey))


def _address_hint(node: Health, survey: Survey) -> str:
    """Return the remedy for a wrong definition. `node modify` needs an online node and a writable registry."""
    if node.state == "failed":
        return "resolve its failure first; it records its addresses when it joins"
    if node.moving and node.state == "online":
        return "it records its new addresses by itself, unless another online node has one of them; see its log"
    if node.moving and node.state == "offline":
        return "it records its new addresses when it goes online"
    if node.moving:
        return (
            "it records its new addresses by itself once it reaches a majority of the registry servers; "
            f"{NEW_ADDRESSES_HINT}"
        )
    if survey.status.node_state != "online" or not survey.status.registry.writable:
        return "correct `node.adapters` in its YAML, and restart it"
    options = " ".join(f"--address {address}" for address in node.addresses)
    return f"correct its YAML, or: covey node modify {node.name} {options} --port {node.port}"


def _check_crash_loops(survey: Survey) -> Iterator[Finding]:
    for health in survey.health:
        for loop in health.crash_loops:
            yield Finding("doctor.crash_loop", "warning", health.number, f"on {health.name}, {loop}", CRASH_HINT)


def _check_plugins(survey: Survey) -> Iterator[Finding]:
    for health in survey.health:
        for name, reason in health.plugins if health.state == "online" else ():
            hint = f"`covey plugin why {name}` there"
            yield Finding(
                "doctor.plugin", "warning", health.number, f"the plugin {name} on {health.name}: {reason}", hint
            )


def _check_hosts(survey: Survey) -> Iterator[Finding]:
    for health in survey.health:
        yield from check_disk_space(health.number or None, health.name, health.free, health.used or 0)
        yield from check_file_limit(health.number or None, health.name, health.open_files)
        yield from health.unit_findings
        yield from health.provider_findings
        yield from health.requirement_findings
        for name, reason in sorted(health.crashed.items()):
            message = f"{name} on {health.name} crashed: {reason}"
            yield Finding("doctor.crash", "warning", health.number, message, CRASH_HINT)


def check_disk_space(node: int | None, subject: str, free: int, used: int) -> Iterator[Finding]:
    """Yield a finding if a state directory is short of space."""
    fraction = used / (used + free) if free else 1.0
    is_error, is_low = (
        free < size and fraction > limit for size, limit in zip(FREE_SPACE_LIMITS_BYTES, DISK_USE_LIMITS, strict=True)
    )
    if is_low:
        message = f"{subject} has {free // 2**20} MiB free for its state directory"
        hint = "free disk space: the registry stops writing when the disk is full"
        yield Finding("doctor.disk", "error" if is_error else "warning", node, message, hint)


def check_file_limit(node: int | None, subject: str, limit: int) -> Iterator[Finding]:
    """Yield a finding if a daemon's limit on open files (0: unknown) is low."""
    if 0 < limit < open_files.LOW_LIMIT:
        message = f"{subject} has a limit of {limit} open files, which allows only few clients"
        yield Finding("doctor.open_files", "warning", node, message, open_files.HINT)


BRIEF_CHECKS = (_check_responses, _check_registry, _check_quota, _check_crash_loops, _check_plugins)
"""The checks whose findings raise a built-in alert, or show that its state is unknown. They need only brief reports."""

DOCTOR_CHECKS = (
    *BRIEF_CHECKS,
    _check_single_cluster,
    _check_node_states,
    _check_disk_latency,
    _check_leases,
    _check_watches,
    _check_reachability,
    _check_links,
    _check_networks,
    _check_interface_mtus,
    _check_path_mtus,
    _check_hops,
    _check_versions_and_clocks,
    _check_addresses,
    _check_hosts,
)


def run_doctor(survey: Survey, brief: bool = False) -> list[Finding]:
    """Run the checks and return the findings, errors first."""
    checks = BRIEF_CHECKS if brief else DOCTOR_CHECKS
    findings = [finding for check in checks for finding in check(survey)]
    # The severities sort as text, which puts "error" before "warning".
    return sorted(findings, key=lambda finding: (finding.severity, finding.node or 0, finding.code, finding.message))
