"""Builds the registry's status report and availability errors."""

from collections.abc import Collection, Iterable, Mapping, Sequence

from covey.bus.rpc.typed.results import Maybe
from covey.components.interfaces.registry import FileDamage, Phase, RegistryStatus, ServerStatus
from covey.components.policy.registry_health import find_slow_disks
from covey.components.registry.messages import Leading
from covey.components.registry.raft import membership
from covey.components.registry.raft.node import Raft
from covey.components.registry.raft.states import ESTABLISHED, READ_ONLY_REASONS, State
from covey.components.registry.state.store import Store
from covey.components.registry.storage.contents import Damage
from covey.errors import DiskFull, NotPrimary, ReadOnly
from msgspec import UNSET

from .quota import count_usage, read_quota


def read_only_reason(raft: Raft, damaged: Sequence[Damage]) -> str:
    """Return why user writes are disabled."""
    reason = READ_ONLY_REASONS[raft.state]
    if raft.state is State.DAMAGED:
        return f"{reason}: {damaged[0].location}" if damaged else reason
    if raft.leader and not raft.is_leader:
        return f"the primary, node {raft.leader}, has not opened writes yet"
    full_disks: Mapping[int, str] = {}
    if raft.leadership:
        full_disks = raft.leadership.blocking_full_disks
    elif raft.disk_full_reason:
        full_disks = {raft.node: raft.disk_full_reason}
    if not full_disks:
        return reason
    reasons = f"{_format_full_disks(full_disks)}: {'; '.join(full_disks.values())}"
    return reasons if raft.state is State.DISK_FULL_LEADER else f"{reason}; {reasons}"


def check_writable(raft: Raft, system: bool, reason: str) -> None:
    """Raise DiskFull or ReadOnly while writes are disabled. System transactions pass once reads are enabled."""
    if system and raft.state in ESTABLISHED:
        return
    if raft.state is State.DISK_FULL_LEADER and raft.leadership and raft.leadership.blocking_full_disks:
        raise disk_full_error(raft.leadership.blocking_full_disks)
    raise ReadOnly(f"writes are closed: {reason}", "reads are available; try again in a moment")


def announced_primary(raft: Raft, phase: Phase, writable: bool) -> Leading:
    """Return the primary to announce: none until it has committed the first entry of its epoch."""
    commit_index = raft.log.commit_index
    is_new_leader = raft.state not in ESTABLISHED if raft.is_leader else raft.leader_status.phase == "stale"
    if not raft.leader or is_new_leader:
        return Leading(0, 0, phase, False, commit_index, raft.generation)
    return Leading(raft.current_term, raft.leader, phase, writable, commit_index, raft.generation)


def build_report(
    now: float,
    raft: Raft,
    store: Store,
    leading: Leading,
    reason: str,
    damaged: Sequence[Damage],
    repaired: Sequence[Damage],
) -> RegistryStatus:
    """Return this server's status. Unknown values are null, and only the primary knows the other servers' state."""
    is_intact = raft.state is not State.DAMAGED
    servers = raft.log.configuration
    return RegistryStatus(
        engine="embedded",
        phase=leading.phase,
        writable=leading.writable,
        closed_because=reason or None,
        incarnation=_log_position(raft, raft.log.last_index) if is_intact else None,
        epoch=raft.current_term,
        revision=store.revision if is_intact else None,
        history_start=store.history_start,
        keys=len(store),
        leases=len(store.leases),
        size_bytes=count_usage(store) if is_intact else None,
        quota_bytes=read_quota(store) if is_intact else None,
        format=store.format,
        state_hash=f"{store.state_hash:032x}",
        primary=leading.primary or None,
        servers=[_describe_server(now, raft, number) for number in membership.all_servers(servers) or (raft.node,)],
        tolerates=membership.fault_tolerance(servers) if servers.voters else 0,
        damaged=[_describe_damage(damage) for damage in damaged],
        repaired=[_describe_damage(damage) for damage in repaired],
    )


def merge_reports(listed: Iterable[int], reports: Mapping[int, RegistryStatus]) -> tuple[list[ServerStatus], int]:
    """Build `servers` and `tolerates` from each server's own report, for use without a primary.

    The voter list comes from the newest intact replica, or from `listed` if there is none.
    """
    newest = newest_report(reports.values())
    if newest and newest.incarnation:
        voters = {server.number: server.voter for server in newest.servers}
        tolerates, last_index = newest.tolerates, newest.incarnation[2]
    else:
        voters = dict.fromkeys(listed, True)
        tolerates, last_index = max(len(voters) - 1, 0) // 2, 0
    own_rows = {row.number: row for number, report in reports.items() for row in report.servers if row.number == number}
    servers = []
    for number, voter in voters.items():
        if (own := own_rows.get(number)) is None:
            servers.append(ServerStatus(number, "offline", voter, None, None))
            continue
        state = own.state if voter else "learner"
        lag = max(last_index - own.incarnation[2], 0) if own.incarnation else None
        servers.append(
            ServerStatus(
                number, state, voter, own.incarnation, lag, disk_full=own.disk_full, write_seconds=own.write_seconds
            )
        )
    return servers, tolerates


def blocked_election_reason(servers: list[ServerStatus], names: Mapping[int, str]) -> str:
    """Return why there is no primary if a majority is running and full or slow disks explain it, or ""."""
    voters = [server for server in servers if server.voter]
    running = [server for server in voters if server.state in ("primary", "follower")]
    full = [names.get(server.number, server.number) for server in running if server.disk_full]
    if 2 * (len(running) - len(full)) <= len(voters) < 2 * len(running):
        return f"no primary can be elected, because {_format_full_disks(full)}"
    slow = [str(names.get(number, number)) for number in find_slow_disks(running)]
    if slow and len(voters) < 2 * len(running):
        return f"no primary has been elected yet; votes wait for the slow disk on {', '.join(slow)}"
    return ""


def newest_report(reports: Iterable[RegistryStatus]) -> RegistryStatus | None:
    """Return the status of the most up-to-date replica. Damaged replicas rank last."""
    return max(reports, key=lambda report: report.incarnation or [], default=None)


def _describe_server(now: float, raft: Raft, number: int) -> ServerStatus:
    """Return a server's row of the status. A stopped server is offline at once, but has a position until it exits."""
    servers, log = raft.log.configuration, raft.log
    match_index: int | None = None
    disk_full_reason = ""
    write_seconds: float | None = None
    if number == raft.node:
        write_seconds = raft.write_latency.seconds
        disk_full_reason = raft.disk_full_reason
        is_intact = raft.state is not State.DAMAGED
        match_index = log.last_index if is_intact else None
        state = "damaged" if not is_intact else "primary" if raft.is_leader else "follower"
    else:
        progress = raft.leadership.followers.get(number) if raft.leadership else None
        state = "offline"
        if raft.leadership and progress and raft.leadership.responded_recently(now, number):
            write_seconds = progress.write_seconds
            disk_full_reason = progress.disk_full_reason
            match_index = None if progress.damaged else progress.match_index
            state = "offline" if number in servers.stopped else "damaged" if progress.damaged else "follower"
    if number in servers.learners and (
        state != "offline" or (raft.leadership and number in raft.leadership.presumed_live_servers(now))
    ):
        state = "learner"
    leadership = raft.leadership
    far_behind: Maybe[bool] = UNSET
    if leadership and state == "follower" and leadership.is_far_behind(now, number):
        far_behind = True
    return ServerStatus(
        number,
        state,
        voter=number not in servers.learners,
        incarnation=None if match_index is None else _log_position(raft, match_index),
        lag=None if match_index is None or state == "offline" else log.last_index - match_index,
        disk_full=disk_full_reason or UNSET,
        write_seconds=UNSET if write_seconds is None else round(write_seconds, 6),
        far_behind=far_behind,
    )


def _log_position(raft: Raft, index: int) -> list[int] | None:
    position = raft.log.position_at(index)
    return [raft.generation, position.term, index] if position else None


def _describe_damage(damage: Damage) -> FileDamage:
    return FileDamage(damage.path, damage.position, damage.reason)


def not_primary_error(raft: Raft, in_doubt: bool) -> NotPrimary:
    """Return the error that redirects to the primary. `in_doubt` means the write may still be applied."""
    leader = 0 if raft.is_leader else raft.leader
    detail = f"the primary is node {leader}" if leader else "no primary is known"
    text = f"node {raft.node} is not the primary registry server; {detail}"
    return NotPrimary(text, primary=leader, in_doubt=in_doubt)


def disk_full_error(full_disks: Mapping[int, str]) -> DiskFull:
    """Return the error for a write blocked by full disks. `full_disks` maps node numbers to their errors."""
    hint = "free disk space; writes resume automatically"
    return DiskFull(f"{_format_full_disks(full_disks)}, nothing was written: {'; '.join(full_disks.values())}", hint)


def _format_full_disks(full_disks: Collection[int | str]) -> str:
    nodes = ", ".join(map(str, full_disks))
    return f"the disks of nodes {nodes} are full" if len(full_disks) > 1 else f"the disk of node {nodes} is full"
