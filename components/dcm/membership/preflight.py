"""The checks of a member and a new node before a define. Pure: no I/O.

A check is a function that yields findings. To add one, list it in `PREFLIGHT_CHECKS` and register its `doctor.` code
for `covey explain`. `covey doctor` repeats the checks of versions, clocks and reachability for the defined nodes.
"""

import ipaddress
from collections.abc import Callable, Collection, Iterable, Iterator

import msgspec
from covey.components.interfaces.health import Finding, NodeReport, ProbeResult, Severity
from covey.config.capabilities import OLDEST_PEER_RELEASE, is_outdated
from covey.errors import Preflight

CLOCK_SKEW_LIMITS_SECONDS = (2.0, 300.0)
"""Clock skew in seconds that is a warning (logs are hard to correlate) and an error (token expiry is unreliable)."""


class PreflightFacts(msgspec.Struct, frozen=True):
    """Facts about a member and the node it is about to define. Addresses are ADDRESS/PREFIX."""

    address: str
    member: NodeReport
    newcomer: NodeReport
    skew: float
    addresses: tuple[str, ...]
    others: tuple[str, ...]


def compare_versions(node: int | None, subject: str, report: NodeReport, own: NodeReport) -> Iterator[Finding]:
    if report.protocol != own.protocol:
        yield Finding(
            "doctor.protocol",
            "error",
            node,
            f"{subject} uses protocol version {report.protocol}, but this node uses {own.protocol}",
            "install the same covey version on both",
        )
    elif is_outdated(report.version):
        message = f"{subject} runs a release older than {OLDEST_PEER_RELEASE}"
        yield Finding("doctor.version", "error", node, message, f"stop covey there, and upgrade it to {own.version}")
    elif report.version != own.version:
        hint = "this is expected during a rolling upgrade; upgrade all nodes to the same version"
        message = f"{subject} runs covey {report.version}, not {own.version}"
        yield Finding("doctor.version", "warning", node, message, hint)


def check_clock(node: int | None, subject: str, skew: float) -> Iterator[Finding]:
    if abs(skew) >= CLOCK_SKEW_LIMITS_SECONDS[0]:
        severity: Severity = "error" if abs(skew) >= CLOCK_SKEW_LIMITS_SECONDS[1] else "warning"
        direction = "ahead of" if skew > 0 else "behind"
        hint = "either clock may be the wrong one; synchronize both with NTP (chrony, systemd-timesyncd)"
        yield Finding(
            "doctor.clock", severity, node, f"the clock of {subject} is {abs(skew):.0f} s {direction} this node's", hint
        )


def check_probes(
    node: int | None,
    subject: str,
    probes: Iterable[ProbeResult],
    name: Callable[[int], str],
    linked: Collection[int] = (),
) -> Iterator[Finding]:
    """Yield an error for each probed node that was not reached at all, and a warning if only some attempts failed."""
    by_node: dict[int, list[ProbeResult]] = {}
    for probe in probes:
        by_node.setdefault(probe.node, []).append(probe)
    for other, results in sorted(by_node.items()):
        failed = [probe for probe in results if probe.problem]
        if not failed:
            continue
        endpoints = ", ".join(probe.endpoint for probe in failed)
        severity: Severity = "warning"
        hint = (
            "allow TCP and UDP to the node port and TCP to the join port (node port + 1) in the firewall, and check "
            "the address and route"
        )
        if len(failed) < len(results):
            problem = f"cannot reach {name(other)} at {len(failed)} of its {len(results)} addresses"
        elif other in linked:
            problem = f"has a working link to {name(other)}, but a new connection got no response"
            hint = (
                "the cause is unknown: a full line or a busy host delays new connections, so see `covey bus status`; "
                "if both are idle, check that the firewall admits new connections"
            )
        else:
            severity, problem = "error", f"cannot reach {name(other)} at any of its addresses"
        yield Finding(
            "doctor.unreachable", severity, node, f"{subject} {problem}: {endpoints}: {failed[0].problem}", hint
        )


def _check_mutual_reachability(facts: PreflightFacts) -> Iterator[Finding]:
    yield from check_probes(None, "this node", facts.member.probes, lambda _: "the new node")
    yield from check_probes(None, "the new node", facts.newcomer.probes, lambda _: "the cluster")


def _check_version_and_clock(facts: PreflightFacts) -> Iterator[Finding]:
    yield from compare_versions(None, "the new node", facts.newcomer, facts.member)
    yield from check_clock(None, "the new node", facts.skew)


def _check_subnets(facts: PreflightFacts) -> Iterator[Finding]:
    """Compare the new node's addresses with the cluster's: loopback use, prefix lengths and shared subnets."""
    new = [ipaddress.ip_interface(address) for address in facts.addresses]
    old = [ipaddress.ip_interface(address) for address in facts.others]
    loopback_mismatch = all(address.ip.is_loopback for address in new) != all(address.ip.is_loopback for address in old)
    if new and old and loopback_mismatch:
        yield Finding(
            "doctor.loopback",
            "error",
            None,
            f"one side has only loopback addresses: the new node {_format_addresses(new)}, "
            f"the cluster {_format_addresses(old)}",
            "give the node an address that the others can reach: `node: {adapters: …}` in its YAML",
        )
        return
    for address in new:
        for other in old:
            if _share_subnet(address, other) and address.network != other.network:
                yield Finding(
                    "doctor.prefix",
                    "warning",
                    None,
                    f"{address} of the new node overlaps {other} of the cluster, but their prefix lengths differ",
                    "correct the wrong prefix length in `node: {adapters: …}`",
                )
                break
    if new and old and not any(_share_subnet(address, other) for address in new for other in old):
        yield Finding(
            "doctor.apart",
            "warning",
            None,
            f"the new node ({_format_addresses(new)}) shares no subnetwork with any node of the cluster",
            "this works if the subnetworks are routed, but each hop is a point of failure",
        )


_Interface = ipaddress.IPv4Interface | ipaddress.IPv6Interface


def _share_subnet(first: _Interface, second: _Interface) -> bool:
    return first.version == second.version and first.network.overlaps(second.network)


def _format_addresses(addresses: list[_Interface]) -> str:
    return ", ".join(map(str, addresses[:4])) + (", …" if len(addresses) > 4 else "")


PREFLIGHT_CHECKS: tuple[Callable[[PreflightFacts], Iterator[Finding]], ...] = (
    _check_mutual_reachability,
    _check_version_and_clock,
    _check_subnets,
)


def run_preflight(facts: PreflightFacts) -> tuple[Finding, ...]:
    return tuple(finding for check in PREFLIGHT_CHECKS for finding in check(facts))


def raise_on_errors(address: str, findings: Iterable[Finding]) -> None:
    """Raise Preflight when one of the findings is an error."""
    errors = [finding for finding in findings if finding.severity == "error"]
    if errors:
        summary = "; ".join(f"[{finding.code}] {finding.message}" for finding in errors)
        raise Preflight(f"the node at {address} failed the preflight checks: {summary}", errors[0].hint)
