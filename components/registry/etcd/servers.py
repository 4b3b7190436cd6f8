"""The server list on etcd: the nodes that connect to it and may become the primary. One running server is enough."""

import asyncio

from covey.bus.rpc.client import Client
from covey.components.interfaces.registry import ServersResult, call_registry
from covey.components.records.registry_keys import SERVERS_KEY, unpack_value
from covey.components.registry.messages import ChangeServers
from covey.components.registry.raft import membership
from covey.components.registry.state.entries import Configuration
from covey.errors import CoveyError, NotFound, NotPrimary, Refused

from . import layout
from .faults import HINTS
from .fence import Fence

PROBE_TIMEOUT_SECONDS = 2.0
"""Timeout in seconds for asking a node whether it can use etcd."""

REACHABILITY_TIMEOUT_SECONDS = 0.3
"""Timeout in seconds for checking that a successor is reachable."""

WILLINGNESS_TIMEOUT_SECONDS = 1.0
"""The same for a reluctant primary, which stays if no server responds, and so allows for a busy one."""

BLIND_TRANSFER_INTERVAL_SECONDS = 30.0
"""Seconds between transfers to unreachable servers, which would otherwise pass leadership around in a partition."""


class Servers:
    """Changes the server list during one epoch."""

    def __init__(self, fence: Fence, bus: Client) -> None:
        self._fence, self._mirror, self._bus = fence, fence.mirror, bus
        self._node = fence.session.node
        self._change_lock = asyncio.Lock()

    def successors(self) -> list[int]:
        """Return the other servers that could become the primary now, starting after this one."""
        servers = membership.read_from_store(self._mirror)
        eligible = set(servers.voters) & self._mirror.connected_servers - {self._node, *servers.stopped}
        return sorted(eligible, key=lambda number: (number < self._node, number))

    async def resign(self, target: int) -> None:
        """Give up the election key in favour of node `target`, or of any server if 0. Raises Refused."""
        eligible = [number for number in self.successors() if target in (0, number)]
        if not eligible:
            subject = f"node {target} cannot" if target else "no other server can"
            raise Refused(
                f"{subject} become the primary: the target must be a registry server that is connected to etcd"
            )
        willing, reluctant = await self._ask_servers(eligible, REACHABILITY_TIMEOUT_SECONDS)
        if target in reluctant:
            raise Refused(f"node {target} cannot become the primary: it avoids the leadership")
        reachable = willing or reluctant
        if (
            not reachable
            and not target
            and asyncio.get_running_loop().time()
            < self._fence.session.blind_transfer_at + BLIND_TRANSFER_INTERVAL_SECONDS
        ):
            raise Refused(
                "no other server can become the primary: none is reachable, and the last one reached none either"
            )
        await self._name_successor(layout.Successor((reachable or eligible)[0], not reachable))

    async def hand_over(self) -> bool:
        """Give up the election key if another server is reachable and willing to lead. Return whether one is."""
        willing, _ = await self._ask_servers(self.successors(), WILLINGNESS_TIMEOUT_SECONDS)
        if willing:
            await self._name_successor(layout.Successor(willing[0], False))
        return bool(willing)

    async def _name_successor(self, successor: layout.Successor) -> None:
        etcd = self._fence.etcd
        await self._fence.apply(etcd.put(layout.SUCCESSOR, layout.encode(successor)), etcd.delete(layout.PRIMARY))

    async def _ask_servers(self, numbers: list[int], timeout: float) -> tuple[list[int], list[int]]:
        """Return the servers that are willing to lead, and those that are reluctant. The others are unreachable."""
        willing: list[int] = []
        reluctant: list[int] = []

        async def ask(number: int) -> None:
            try:
                is_reluctant = await call_registry(self._bus, node=number, timeout=timeout).avoids_leadership()
            except CoveyError:
                return
            (reluctant if is_reluctant else willing).append(number)

        await asyncio.gather(*map(ask, numbers))
        return sorted(willing, key=numbers.index), sorted(reluctant, key=numbers.index)

    async def change(self, request: ChangeServers) -> ServersResult:
        """Add, remove, start or stop a server."""
        number, mirror = request.server, self._mirror
        if request.change == "define":
            await self._check_configured(number)
        async with self._change_lock:
            await self._fence.confirm_epoch()
            servers = membership.read_from_store(mirror)
            if number not in membership.all_servers(servers) and mirror.get(f"/nodes/{number}") is None:
                raise NotFound(f"no node has the number {number}", "`covey node ls` lists the nodes")
            updated = membership.apply_change(servers, request.change, number)
            if updated is not None and number == self._node and request.change in ("undefine", "stop"):
                if not self.successors():
                    raise Refused(
                        f"node {number} is the only registry server that is connected to etcd",
                        "bring another server online first; see `covey registry status`",
                    )
                await self.resign(0)
                raise NotPrimary(f"node {number} is handing over; the next primary changes the list", primary=0)
            if updated is not None:
                await self._write_server_list(updated)
            return membership.to_result(updated or servers, mirror.index)

    async def reconcile(self) -> None:
        """Record this server as the primary, and promote the learners that have connected."""
        async with self._change_lock:
            servers = updated = membership.read_from_store(self._mirror)
            for number in set(servers.learners) & self._mirror.connected_servers:
                updated = membership.promote(updated, number)
            item = self._mirror.get(SERVERS_KEY)
            if updated != servers or (item and unpack_value(item.value).get("primary") != self._node):
                await self._write_server_list(updated)

    async def _write_server_list(self, servers: Configuration) -> None:
        value = layout.encode({**membership.to_dict(servers), "primary": self._node})
        await self._fence.write("", [self._fence.etcd.put(layout.KEYS + SERVERS_KEY, value)])
        await self._fence.wait_for_mirror()

    async def _check_configured(self, number: int) -> None:
        if number == self._node:
            return
        try:
            engines = await call_registry(self._bus, node=number, timeout=PROBE_TIMEOUT_SECONDS).engines()
        except CoveyError:
            return  # An offline node may be added. It remains a learner until it connects.
        if "etcd" not in engines:
            raise Refused(f"node {number} cannot use etcd, which stores this cluster's registry", HINTS["unconfigured"])
