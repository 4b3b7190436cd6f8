"""The `covey doctor` checks for congestion, packet loss and MTU black holes.

One bad line affects every link that crosses it, so each check yields one finding that lists the worst links.
"""

from collections.abc import Callable, Iterator, Sequence

from covey.bus.counters import LinkLoad
from covey.components.client.link_loads import format_rate, format_topics
from covey.components.interfaces.health import Finding, Health, ProbeResult
from covey.config.hints.suggestions import format_some

MAX_LISTED = 4

NameOf = Callable[[int], str]


def check_links(reports: Sequence[Health], name_of: NameOf) -> Iterator[Finding]:
    """Yield the findings about the links and paths of the nodes that have reported."""
    yield from _check_black_holes(reports, name_of)
    # A black hole also makes packets disappear and queues grow, but has another remedy.
    holes = [{health.number, hole.node} for health in reports for hole in health.black_holes]
    links = [link for health in reports for link in health.faulty_links if {link.from_node, link.to_node} not in holes]
    yield from _check_congestion([link for link in links if link.congested], name_of)
    yield from _check_loss([link for link in links if link.lossy], name_of)


def explains_failure(reports: Sequence[Health], prober: Health, probe: ProbeResult) -> bool:
    """Whether a finding of `check_links` accounts for a failed probe, which then says nothing about a firewall."""
    pair = {prober.number, probe.node}
    for health in reports:
        if any({health.number, hole.node} == pair for hole in health.black_holes):
            return True
        if any(link.congested and {link.from_node, link.to_node} == pair for link in health.faulty_links):
            return True
    return False


def _check_black_holes(reports: Sequence[Health], name_of: NameOf) -> Iterator[Finding]:
    holes = [(health.name, hole) for health in reports for hole in health.black_holes]
    if not holes:
        return
    paths = sorted(f"{name} to {name_of(hole.node)} ({hole.address})" for name, hole in holes)
    mtu = min(hole.path_mtu for _, hole in holes)
    yield Finding(
        "doctor.mtu_black_hole",
        "error",
        None,
        f"an MTU black hole silently drops full-size packets, while those of {mtu} bytes pass: "
        f"{format_some(paths, MAX_LISTED)}",
        "let the tunnel or router on that path clamp the TCP MSS or send ICMP 'packet too big', or lower the MTU on "
        f"the nodes behind it: `ip link set dev ADAPTER mtu {mtu}`",
    )


def _check_congestion(links: Sequence[LinkLoad], name_of: NameOf) -> Iterator[Finding]:
    if not links:
        return
    worst, *others = sorted(links, key=lambda link: link.queue_seconds or 0.0, reverse=True)
    message = (
        f"the link {_name_link(worst, name_of)} is congested: it carries {format_rate(worst.bytes_per_second)}, and "
        f"messages wait {worst.queue_seconds:.1f} s; it is filled by {format_topics(worst)}"
    )
    if others:
        message += f"; also congested: {format_some([_name_link(link, name_of) for link in others], MAX_LISTED)}"
    hint = (
        "send less over it, for example with a narrower subscription or tap, or use a faster line; if the line is not "
        f"full, look for packet loss or a lack of CPU on {name_of(worst.to_node)}"
    )
    yield Finding("doctor.congestion", "warning", None, message, hint)


def _check_loss(links: Sequence[LinkLoad], name_of: NameOf) -> Iterator[Finding]:
    if not links:
        return
    ordered = sorted(links, key=lambda link: link.loss or 0.0, reverse=True)
    losses = [f"{link.loss:.1%} {_name_link(link, name_of)}" for link in ordered]
    yield Finding(
        "doctor.packet_loss",
        "warning",
        None,
        f"packets were lost in the last minute: {format_some(losses, MAX_LISTED)}",
        "loss makes TCP slow: look for a full line, and for errors of interfaces, cables and tunnels on that path "
        "with `ip -s link` and `mtr`",
    )


def _name_link(link: LinkLoad, name_of: NameOf) -> str:
    return f"from {name_of(link.from_node)} to {name_of(link.to_node)} ({link.owner})"
