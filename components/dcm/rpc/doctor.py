"""Read-only RPC methods for `covey doctor`."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import msgspec

from ....bus.messages import Role
from ....bus.rpc.service import verb
from ....bus.transport.prefix_table import Prefixes
from ....bus.transport.traffic import host_of
from ....config.host.adapter_selection import is_fixed
from ....errors import CoveyError, Timeout
from ..health import checks, probes, systemd_unit, udp_paths
from ..messages import NodeReport
from ..model.endpoints import peer_places
from ..network.routes import ways_of
from ..node.plugin_status import PluginList
from ..settings import HEALTH_TIME, NEIGHBOURS
from .context import RpcContext

FUNCTION = "doctor."
"""Prefix of the functions by which plugin components contribute findings."""

RESOURCES_TIME = 10.0
"""Seconds for the Resource Manager's checks, which wait for unreachable nodes."""


class DoctorHandlers:
    """Runs health checks. `status` returns the cluster status and `measure` the measured hop counts."""

    def __init__(
        self,
        rpc: RpcContext,
        plugins: PluginList,
        status: Callable[[], Awaitable[dict[str, Any]]],
        measure: Callable[[], Awaitable[list[dict[str, Any]]]],
        functions: Callable[[], set[str]],
    ) -> None:
        self._rpc = rpc
        self._home = rpc.home
        self._daemon = rpc.daemon
        self._plugins = plugins
        self._status = status
        self._measure = measure
        self._functions = functions

    @verb(Role.COMPONENT)
    async def health(self) -> dict[str, Any]:
        """Return this node's health, including its connectivity to the next nodes by number."""
        found: dict[str, Any] = msgspec.to_builtins(await self._health())
        return found

    @verb()
    async def doctor(self) -> list[dict[str, Any]]:
        """Check the whole cluster. Returns `{code, severity, node, message, hint}` per finding, errors first."""
        survey, blocked, more, added = await asyncio.gather(
            self._survey(), udp_paths.blocked_paths(self._home.bus), self._resource_findings(), self._plugin_findings()
        )
        findings = [*udp_paths.findings(survey, blocked), *checks.doctor(survey), *more]
        errors = [one for one in added if one.severity == "error"]
        findings = [*errors, *findings, *(one for one in added if one not in errors)]
        found: list[dict[str, Any]] = msgspec.to_builtins(findings)
        return found

    async def _plugin_findings(self) -> list[checks.Finding]:
        """Call `findings` on the service NAME of each plugin component that has the function `doctor.NAME` ready."""

        async def ask(service: str) -> list[checks.Finding]:
            try:
                found = await self._home.bus.call(service, "findings", timeout=HEALTH_TIME)
                return msgspec.convert(found, list[checks.Finding])
            except (CoveyError, msgspec.ValidationError) as why:
                message = f"{service} could not be checked: {why}"
                return [checks.Finding("doctor.plugin", "warning", None, message, "see `covey plugin ls`")]

        services = sorted(one.removeprefix(FUNCTION) for one in self._functions() if one.startswith(FUNCTION))
        if not services or not (await self._status())["quorate"]:
            return []
        return [one for found in await asyncio.gather(*map(ask, services)) for one in found]

    async def _resource_findings(self) -> list[checks.Finding]:
        """Return the Resource Manager's warnings. The other checks report why it is not running."""
        if self._daemon.machine.state != "online" or not (await self._status())["quorate"]:
            return []
        try:
            found = await self._home.bus.call("resources", "findings", timeout=RESOURCES_TIME)
        except Timeout as why:
            message = f"conditions and resources could not be checked: {why.message}"
            return [checks.Finding("doctor.condition", "warning", None, message, "run `covey condition ls`")]
        except CoveyError:
            return []
        return msgspec.convert(found, list[checks.Finding])

    async def _survey(self) -> checks.Survey:
        replica = self._home.replica
        names = {number: node.name for number, node in sorted(replica.nodes.nodes.items())} if replica else {}
        own = replica.node.number if replica else 0
        own_health, status, hops, *others = await asyncio.gather(
            self._health(),
            self._status(),
            self._hops(),
            *(self._ask_health(number) for number in names if number != own),
        )
        health = (own_health, *(one for one in others if isinstance(one, checks.Health)))
        silent = {number: why for one in others if isinstance(one, tuple) for number, why in [one]}
        elsewhere = frozenset(one for one in others if isinstance(one, int))
        networks, subnets = self._places()
        return checks.Survey(own, names, health, silent, status, elsewhere, networks, subnets, hops)

    async def _hops(self) -> tuple[dict[str, Any], ...]:
        """Return how far the other subnetworks are; nothing, when that takes too long."""
        if self._home.replica is not None:
            with suppress(TimeoutError):
                async with asyncio.timeout(HEALTH_TIME):
                    return tuple(await self._measure())
        return ()

    def _places(self) -> tuple[dict[str, str], dict[str, str]]:
        """Return the network and the subnetwork of each address."""
        if self._home.replica is None:
            return {}, {}
        now = self._home.networks
        found = {address.partition("/")[0]: now.subnet_of(address) for _, address in now.places()}
        return {host: each.network for host, each in found.items()}, {host: each.name for host, each in found.items()}

    async def _ask_health(self, number: int) -> checks.Health | tuple[int, str] | int:
        """Ask another node how it is; return its number and why it does not say, its number when it is elsewhere."""
        asked = time.time()
        try:
            answer = await self._home.bus.call("dcm", "health", node=number, timeout=HEALTH_TIME)
            found = msgspec.convert(answer, checks.Health)
        except CoveyError as why:
            return number if await self._rpc.other_cluster(number) else (number, why.message)
        except msgspec.ValidationError as why:
            return number, f"invalid response: {why}"
        return msgspec.structs.replace(found, skew=probes.skew(found.here.clock, asked, time.time()))

    def _paths(self, here: NodeReport) -> list[tuple[str, str]]:
        """Return from which own address each one leaves that was reached; not where the system decides."""
        if self._home.replica is None:
            return []
        sources = Prefixes(ways_of(self._home.networks, self._home.replica.node.number))
        targets = [host_of(way.endpoint) for way in here.ways if not way.problem]
        return [(way.source, target) for target in targets if (way := sources.find(target)) and way.source]

    def _absent(self) -> dict[str, str]:
        """Explain each entry of `node.adapters` that matches nothing, and each detected address that has gone."""
        home = self._home
        found = dict(home.selection.missing)
        if home.replica is not None and not home.relocating and not is_fixed(home.config.node.adapters):
            hosts = {each.partition("/")[0] for each in home.selection.declared}
            gone = [each for each in home.replica.node.addresses if each.partition("/")[0] not in hosts]
            found |= {each: f"its defined address {each} is not available on this host" for each in gone}
        return found

    async def _health(self) -> checks.Health:
        home, machine = self._home, self._daemon.machine
        replica = home.replica
        ways = []
        if replica is not None:
            others = [node for number, node in sorted(home.nodes.items()) if number != replica.node.number]
            after = [node for node in others if node.number > replica.node.number]
            ring = [*after, *(node for node in others if node not in after)][:NEIGHBOURS]
            ways = [probes.tried(home.bus, node.number, place, "local") for node in ring for place in peer_places(node)]
        here = await probes.here(ways)
        mtus = await asyncio.to_thread(probes.mtus, home.addresses())
        verdict = machine.verdict
        plugins = self._plugins.lines(self._daemon.crashed, machine.running)
        number, name = (replica.node.number, replica.node.name) if replica else (0, home.name)
        return checks.Health(
            number=number,
            name=name,
            here=here,
            state=machine.state,
            reason=machine.reason,
            operator=home.clusters.offline,
            problem=home.problem,
            enrolment=self._rpc.waiting_for,
            identity=verdict.code if verdict is not None else "",
            addresses=home.addresses(),
            port=home.port,
            defined=tuple(replica.node.endpoints()) if replica else (),
            listens=tuple(home.endpoints()),
            absent=self._absent(),
            moving=home.relocating,
            mtus=mtus,
            narrow=await asyncio.to_thread(probes.narrow, self._paths(here), mtus),
            free=await asyncio.to_thread(probes.free, home.layout.state_dir),
            open_files=probes.open_files(),
            unit_findings=await asyncio.to_thread(systemd_unit.check_own_unit, number or None, name),
            crashed=dict(self._daemon.crashed),
            plugins=tuple((line["name"], line["reason"]) for line in plugins if line["state"] == "failed"),
        )
