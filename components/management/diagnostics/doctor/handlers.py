"""Read-only RPC methods for `covey doctor`."""

import asyncio
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress

import msgspec
from covey.bus.messages import Role
from covey.bus.rpc.services.service import Request, verb
from covey.bus.rpc.services.withheld import OPERATOR_HINT, WITHHELD, may_see_data
from covey.bus.transport.prefix_table import Prefixes
from covey.components.client.link_loads import fetch_own_loads
from covey.components.daemon.dcm_service import DcmHost
from covey.components.dcm.endpoints import peer_endpoints
from covey.components.dcm.lifecycle.crash_records import find_crash_loops
from covey.components.dcm.membership import preflight_probes
from covey.components.dcm.network.routes import compute_paths
from covey.components.dcm.node.cluster_queries import online_members
from covey.components.dcm.plugins.declaration import YIELDING_SECTIONS
from covey.components.dcm.settings import HEALTH_TIMEOUT_SECONDS, PROBED_NEIGHBOURS
from covey.components.interfaces.dcm import call_dcm
from covey.components.interfaces.health import DoctorReport, Finding, Health, NodeReport, call_finding_source
from covey.components.interfaces.networks import Distance
from covey.components.interfaces.queue import SERVICE as QUEUE_SERVICE
from covey.components.interfaces.resources import call_resources
from covey.components.management.cluster_file.drift.handlers import DriftHandlers
from covey.components.sections.plan import APPLICATIONS_SECTION, FUNCTION, hidden_sections
from covey.config.adapter_selection import is_fixed
from covey.config.host_port import host_of
from covey.errors import CoveyError, Timeout

from . import checks, probes, systemd_unit, udp_paths
from .black_holes import find_black_holes
from .confirmation import confirm_failures
from .groups import check_group_limits
from .node_names import check_node_names
from .providers import check_providers
from .queues import check_dispatcher
from .requirements import check_requirements
from .settings_limits import check_settings_limits

FUNCTION_PREFIX = "doctor."
"""Prefix of the functions by which plugin components contribute findings."""

RESOURCES_TIMEOUT_SECONDS = 10.0
"""Seconds for the Resource Manager's checks, which wait for unreachable nodes."""


class DoctorHandlers:
    """Runs health checks. `status` returns the cluster status, `measure` the hop counts, and `drift` more findings."""

    def __init__(self, dcm: DcmHost, drift: DriftHandlers) -> None:
        self._rpc = dcm.rpc
        self._local_node = dcm.rpc.local_node
        self._daemon = dcm.rpc.daemon
        self._plugins = dcm.plugins
        self._status = dcm.status.cluster_status
        self._measure = dcm.networks.network_measure
        self._host = dcm.components
        self._drift = drift.findings

    @verb(Role.COMPONENT, routine="checks")
    async def health_brief(self) -> Health:
        """Return only this node's state, crash loops and failed plugins, for a brief `doctor_report`."""
        local_node, replica = self._local_node, self._local_node.replica
        number, name = (replica.node.number, replica.node.name) if replica else (0, local_node.name)
        crash_loops = await asyncio.to_thread(find_crash_loops, local_node.cluster_layout.core) if replica else ()
        machine = self._daemon.machine
        plugins = self._plugins.list_problems(self._daemon.crashed, machine.running)
        return Health(number, name, NodeReport(), machine.state, crash_loops=crash_loops, plugins=plugins)

    @verb(Role.LOOK, read_only=True)
    async def doctor(self, request: Request) -> list[Finding]:
        """Check the whole cluster. Errors come first.

        A caller below operator gets every finding, but only those about nodes, networks and the registry in full.
        """
        return (await self._report(brief=False, with_data=may_see_data(request))).findings

    @verb(Role.COMPONENT, routine="checks")
    async def doctor_report(self, *, brief: bool = False) -> DoctorReport:
        """Return the `findings` of `doctor`, and in `checked` whether each component that was asked gave its own.

        With `brief`, only the checks that the built-in conditions need are certain to run. None probes the network.
        """
        return await self._report(brief=brief, with_data=True)

    async def _report(self, *, brief: bool, with_data: bool) -> DoctorReport:
        checked: dict[str, bool] = {}
        survey, blocked, resource_findings, plugin_findings = await asyncio.gather(
            self._survey(brief),
            self._blocked_paths(brief),
            self._resource_findings(checked, brief),
            self._plugin_findings(checked),
        )
        # Without a quorum, a node's own claim to be online may be out of date.
        online = [each.number for each in survey.health if each.state == "online" and survey.status.quorate]
        (drift, unchecked_declarations), registry_findings = await asyncio.gather(
            self._drift([each.number for each in survey.health], online, brief),
            self._registry_findings(survey, checked, brief),
        )
        setting_findings = [*resource_findings, *drift, *registry_findings]
        if not with_data:
            survey = msgspec.structs.replace(survey, health=tuple(map(_health_without_errors, survey.health)))
            setting_findings = [_without_text(finding) for finding in setting_findings]
            plugin_findings = [_without_text(finding) for finding in plugin_findings]
        findings = [*udp_paths.check_udp_paths(survey, blocked), *checks.run_doctor(survey, brief), *setting_findings]
        findings += [
            Finding("doctor.plugin", "warning", None, message, "the plugin must rename its section")
            for message in _describe_section_conflicts(self._host.graphs().offered_by)
        ]
        errors = [finding for finding in plugin_findings if finding.severity == "error"]
        findings = [*errors, *findings, *(finding for finding in plugin_findings if finding not in errors)]
        findings.sort(key=lambda finding: finding.severity != "error")
        return DoctorReport([survey.with_node_name(finding) for finding in findings], checked, unchecked_declarations)

    async def _registry_findings(self, survey: checks.Survey, checked: dict[str, bool], brief: bool) -> list[Finding]:
        """Run the checks that need the registry. They run together, since on a faulty path each waits for a timeout."""
        bus = self._local_node.bus
        is_working_member = survey.status.quorate and survey.status.node_state == "online"
        pending = []
        if not checked.get(QUEUE_SERVICE):
            pending.append(check_dispatcher(bus, survey))
        if is_working_member and not brief:
            cluster_name = survey.status.name or "CLUSTER"
            pending.append(check_node_names(bus, cluster_name, self._local_node.nodes, survey.status.view.members))
            pending.append(check_settings_limits(bus))
            pending.append(check_group_limits(bus))
        return [finding for findings in await asyncio.gather(*pending) for finding in findings]

    async def _plugin_findings(self, checked: dict[str, bool]) -> list[Finding]:
        """Call `findings` on the service NAME of each plugin component that has the function `doctor.NAME` ready."""

        async def query(service: str) -> list[Finding]:
            try:
                source = call_finding_source(self._local_node.bus, service=service, timeout=HEALTH_TIMEOUT_SECONDS)
                findings = await source.findings()
                checked[service] = True
                return findings
            except CoveyError as error:
                message = f"{service} could not be checked: {error}"
                return [Finding("doctor.plugin", "warning", None, message, "see `covey plugin ls`")]

        services = sorted(
            name.removeprefix(FUNCTION_PREFIX)
            for name in self._host.ready_functions()
            if name.startswith(FUNCTION_PREFIX)
        )
        checked |= dict.fromkeys(services, False)
        if not services or not (await self._status()).quorate:
            return []
        return [finding for findings in await asyncio.gather(*map(query, services)) for finding in findings]

    async def _resource_findings(self, checked: dict[str, bool], brief: bool) -> list[Finding]:
        """Return the Resource Manager's warnings. The other checks report why it is not running."""
        if self._daemon.machine.state != "online" or not (await self._status()).quorate:
            return []
        try:
            resources = call_resources(self._local_node.bus, timeout=RESOURCES_TIMEOUT_SECONDS)
            findings = await (resources.rollout_findings() if brief else resources.findings())
        except Timeout as error:
            message = f"conditions and resources could not be checked: {error.message}"
            return [Finding("doctor.condition", "warning", None, message, "run `covey condition ls`")]
        except CoveyError:
            return []
        checked["resources"] = True
        return findings

    async def _survey(self, brief: bool) -> checks.Survey:
        """Collect the facts that the checks evaluate, from all nodes at once."""
        replica = self._local_node.replica
        names = {number: node.name for number, node in sorted(replica.nodes.nodes.items())} if replica else {}
        own_number = replica.node.number if replica else 0
        own_health, status, hops, results = await asyncio.gather(
            self.health_brief() if brief else self.health(),
            self._status(),
            self._measure_hops(brief),
            asyncio.gather(*(self._query_health(number, brief) for number in names if number != own_number)),
        )
        # The type of each result tells its outcome; see `_query_health`.
        health = (own_health, *(result for result in results if isinstance(result, Health)))
        silent = {number: reason for result in results if isinstance(result, tuple) for number, reason in [result]}
        elsewhere = frozenset(result for result in results if isinstance(result, int))
        # The other cluster watches over such a node, so here it need not even respond.
        elsewhere |= {node.number for node in status.nodes if node.other_cluster and node.number in silent}
        silent = {number: reason for number, reason in silent.items() if number not in elsewhere}
        networks, subnets = self._address_topology()
        return await confirm_failures(
            checks.Survey(own_number, names, health, silent, status, elsewhere, networks, subnets, hops),
            lambda number: self.health() if number == own_number else self._query_health(number, brief),
        )

    async def _blocked_paths(self, brief: bool) -> set[udp_paths.Path]:
        return set() if brief else await udp_paths.blocked_paths(self._local_node.bus)

    async def _measure_hops(self, brief: bool) -> tuple[Distance, ...]:
        """Return the hop counts to the other subnetworks, or nothing if measuring takes too long."""
        if self._local_node.replica is not None and not brief:
            with suppress(TimeoutError):
                async with asyncio.timeout(HEALTH_TIMEOUT_SECONDS):
                    return tuple(await self._measure())
        return ()

    def _address_topology(self) -> tuple[dict[str, str], dict[str, str]]:
        """Return the network and the subnetwork of each address."""
        if self._local_node.replica is None:
            return {}, {}
        topology = self._local_node.networks
        subnets = {address.partition("/")[0]: topology.subnet_of(address) for _, address in topology.all_addresses()}
        network_names = {host: subnet.network for host, subnet in subnets.items()}
        subnet_names = {host: subnet.name for host, subnet in subnets.items()}
        return network_names, subnet_names

    async def _query_health(self, number: int, brief: bool) -> Health | tuple[int, str] | int:
        """Return another node's health.

        If it does not respond, return its number and the error, or only its number if it is in another cluster.
        """
        sent_at = time.time()
        dcm = call_dcm(self._local_node.bus, node=number, timeout=HEALTH_TIMEOUT_SECONDS)
        try:
            if brief:
                return await dcm.health_brief()
            health = await dcm.health()
        except CoveyError as error:
            is_member = number in await online_members(self._local_node.bus)
            is_elsewhere = not is_member and await self._rpc.other_cluster(number)
            return number if is_elsewhere else (number, error.message)
        skew = preflight_probes.clock_skew(health.report.clock, sent_at, time.time())
        return msgspec.structs.replace(health, skew=skew)

    def _reached_paths(self, report: NodeReport) -> list[tuple[str, str]]:
        """Return (source, target) for each address that was reached, except where the kernel chooses the source."""
        if self._local_node.replica is None:
            return []
        sources = Prefixes(compute_paths(self._local_node.networks, self._local_node.replica.node.number))
        targets = [host_of(probe.endpoint) for probe in report.probes if not probe.problem]
        return [(path.source, target) for target in targets if (path := sources.find(target)) and path.source]

    def _absent_addresses(self) -> dict[str, str]:
        """Explain each entry of `node.adapters` that matches nothing, and each detected address that has gone."""
        local_node = self._local_node
        absent = dict(local_node.host.selection.missing)
        detects_addresses = not local_node.is_off_network and not is_fixed(local_node.settings.config.node.adapters)
        if local_node.replica is not None and not local_node.relocating and detects_addresses:
            hosts = {address.partition("/")[0] for address in local_node.host.selection.declared}
            gone = [address for address in local_node.replica.node.addresses if address.partition("/")[0] not in hosts]
            absent |= {address: f"its defined address {address} is not available on this host" for address in gone}
        return absent

    @verb(Role.COMPONENT, routine="checks")
    async def health(self) -> Health:
        """Return this node's health, including its connectivity to the next nodes by number."""
        local_node, machine = self._local_node, self._daemon.machine
        replica = local_node.replica
        mtus = await asyncio.to_thread(probes.interface_mtus, local_node.host.addresses())
        largest_mtu = max(mtus.values(), default=0)
        path_probes = []
        routes = {}
        if replica is not None:
            routes = compute_paths(local_node.networks, replica.node.number)
            others = [node for number, node in sorted(local_node.nodes.items()) if number != replica.node.number]
            # Each node probes its successors in a ring, so every node is probed at a bounded cost.
            higher = [node for node in others if node.number > replica.node.number]
            neighbours = [*higher, *(node for node in others if node not in higher)][:PROBED_NEIGHBOURS]
            path_probes = [
                probes.probe_path(local_node.bus, node.number, target, largest_mtu)
                for node in neighbours
                for target in peer_endpoints(node)
            ]
        report = await preflight_probes.node_report(path_probes)
        linked, mtu_mismatches, black_holes, loads = await asyncio.gather(
            probes.find_linked_nodes(local_node.bus, report),
            asyncio.to_thread(probes.find_mtu_mismatches, self._reached_paths(report), mtus),
            find_black_holes(report, routes, largest_mtu),
            fetch_own_loads(local_node.bus),
        )
        free, used = await asyncio.to_thread(probes.disk_space, local_node.layout.state_dir)
        verdict = machine.verdict
        health = await self.health_brief()
        return msgspec.structs.replace(
            health,
            report=report,
            reason=machine.reason,
            operator=local_node.clusters.offline,
            problem=local_node.problem,
            enrolment=self._rpc.waiting_for,
            other_clusters=tuple(self._rpc.other_clusters()),
            identity=verdict.code if verdict is not None else "",
            addresses=local_node.host.addresses(),
            port=local_node.port,
            defined=tuple(replica.node.endpoints()) if replica and not local_node.is_off_network else (),
            listens=tuple(local_node.host.endpoints()),
            absent=self._absent_addresses(),
            moving=local_node.relocating,
            mtus=mtus,
            mtu_mismatches=mtu_mismatches,
            linked=linked,
            black_holes=black_holes,
            faulty_links=tuple(load for load in loads or () if load.congested or load.lossy),
            free=free,
            used=used,
            open_files=probes.open_files_limit(),
            unit_findings=await asyncio.to_thread(systemd_unit.check_own_unit, health.number or None, health.name),
            provider_findings=await check_providers(local_node.bus, health.number or None, health.name),
            requirement_findings=await asyncio.to_thread(
                check_requirements, self._plugins.installed(), health.number or None, health.name
            ),
            crashed=dict(self._daemon.crashed),
        )


def _without_text(finding: Finding) -> Finding:
    hint = f"see `covey explain {finding.code}`, or {OPERATOR_HINT}"
    return msgspec.structs.replace(finding, message=WITHHELD, hint=hint)


def _health_without_errors(health: Health) -> Health:
    """Withhold the errors of plugins and processes, which may quote their options."""
    return msgspec.structs.replace(
        health,
        crashed=dict.fromkeys(health.crashed, WITHHELD),
        plugins=tuple((name, WITHHELD) for name, _ in health.plugins),
        crash_loops=tuple(f"a process keeps crashing; {WITHHELD}" for _ in health.crash_loops),
    )


def _describe_section_conflicts(offered_by: Mapping[str, str]) -> Iterator[str]:
    yield from hidden_sections(offered_by).values()
    for function in (FUNCTION + APPLICATIONS_SECTION, *YIELDING_SECTIONS):
        owner = offered_by.get(function)
        if owner and owner != YIELDING_SECTIONS.get(function):
            section = function.removeprefix(FUNCTION)
            yield f"the plugin {owner} has the section '{section}', so covey's own is unavailable"
