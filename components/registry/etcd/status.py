"""Builds the status report of a server on etcd. Pure: no I/O."""

from covey.components.interfaces.registry import EtcdStatus, RegistryStatus, ServerStatus
from covey.components.registry.messages import Leading
from covey.components.registry.raft import membership
from covey.components.registry.requests.quota import count_usage
from covey.components.registry.state.entries import Configuration
from msgspec import UNSET

from .mirror import Mirror


def build_report(
    node: int, mirror: Mirror | None, leading: Leading, read_only_reason: str, etcd: EtcdStatus, watches: int
) -> RegistryStatus:
    """Return this server's status. A server is offline while it is not connected to etcd."""
    servers = Configuration((node,)) if mirror is None else membership.read_from_store(mirror)
    position = None if mirror is None else [mirror.generation, mirror.epoch, mirror.index]
    connected = (
        set() if mirror is None or (etcd.problem and etcd.problem.kind != "no_space") else mirror.connected_servers
    )
    rows = []
    for number in membership.all_servers(servers):
        voter = number in servers.voters
        state = "primary" if number == leading.primary else "follower" if voter else "learner"
        online = number in connected and number not in servers.stopped
        rows.append(
            ServerStatus(
                number=number,
                state=state if online or state == "primary" else "offline",
                voter=voter,
                incarnation=position if number in connected else None,
                lag=0 if online else None,
            )
        )
    return RegistryStatus(
        engine="etcd",
        phase=leading.phase,
        writable=leading.writable,
        closed_because=read_only_reason or None,
        incarnation=position,
        epoch=0 if mirror is None else mirror.epoch,
        revision=None if mirror is None else mirror.revision,
        size_bytes=None if mirror is None else count_usage(mirror),
        quota_bytes=None,  # etcd enforces its own.
        primary=leading.primary or None,
        servers=rows,
        tolerates=len(servers.voters) - 1,
        damaged=[],
        repaired=[],
        keys=UNSET if mirror is None else len(mirror),
        leases=UNSET if mirror is None else len(mirror.leases),
        watches=watches,
        format=UNSET if mirror is None else mirror.format,
        etcd=etcd,
    )
