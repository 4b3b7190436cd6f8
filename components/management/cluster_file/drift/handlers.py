"""RPC methods for `covey cluster drift`, and its findings for `covey doctor`."""

import asyncio
import os
from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Protocol

from covey.bus.messages import Role
from covey.bus.rpc.calls.fan_out import call_each, without_errors
from covey.bus.rpc.services.service import verb
from covey.bus.rpc.typed.interface import Interface
from covey.components.dcm.join_token import NONCE_BYTES
from covey.components.dcm.node.state import LocalNode
from covey.components.dcm.status.other_clusters import OtherClusters
from covey.components.interfaces.cluster_file import Drift, NodeCorrection, NodeDifference
from covey.components.interfaces.health import Finding
from covey.components.interfaces.resources import call_resources
from covey.components.management.cluster_file.hold import describe_hold
from covey.errors import CoveyError
from msgspec import UNSET
from msgspec.structs import asdict

from .comparison import Difference, DriftReport, compare_reports
from .exposed_keys import describe_exposed_key
from .local_report import CHECK_TIMEOUT_SECONDS, LocalReporter, ResourceCheck

REPORT_TIMEOUT_SECONDS = CHECK_TIMEOUT_SECONDS + 3.0


class _PeerMethods(Protocol):
    async def drift_report(self, *, nonce: bytes, resources: ResourceCheck) -> DriftReport: ...


_call_peer = Interface("dcm", _PeerMethods)


class DriftHandlers:
    """Collects and compares the nodes' reports."""

    def __init__(self, local_node: LocalNode, reporter: LocalReporter, other_clusters: OtherClusters) -> None:
        self._other_clusters = other_clusters
        self._local_node = local_node
        self._reporter = reporter

    @verb(Role.COMPONENT, routine="checks")
    async def drift_report(self, *, nonce: bytes, resources: ResourceCheck) -> DriftReport:
        """Return what this node runs, and how that differs from its file and from the cluster's settings."""
        return await self._reporter.report(nonce, resources)

    @verb(Role.OPERATOR, read_only=True)
    async def cluster_drift(self) -> Drift:
        """Compare all nodes. A silent node counts as a difference, unless it is in another cluster."""
        self._local_node.require_replica()
        names = self._node_names()
        differences, reports = await self._compare(names, dict.fromkeys(names, "rediscover"))
        elsewhere = await self._find_other_clusters(names.keys() - reports.keys())
        differences = [(number, each) for number, each in differences if number not in elsewhere]
        differences += await self._check_rollout(names)
        return Drift(
            clean=not differences,
            nodes=len(names) - len(elsewhere),
            differences=[
                NodeDifference(
                    number,
                    names[number],
                    kind=each.kind,
                    message=each.message,
                    hint=each.hint,
                    name=each.name,
                    state=each.state,
                )
                for number, each in differences
            ],
            corrected=[
                NodeCorrection(number, names[number], **asdict(correction))
                for number, report in reports.items()
                for correction in report.corrected
            ],
            other_clusters={names[number]: cluster for number, cluster in elsewhere.items()} or UNSET,
        )

    async def _find_other_clusters(self, numbers: Collection[int]) -> dict[int, str]:
        """Return the cluster of each of these nodes that is known to be in another one."""
        outcomes = await call_each(sorted(numbers), lambda node: self._other_clusters.node_other_cluster(number=node))
        return {number: cluster for number, cluster in without_errors(outcomes).items() if cluster}

    async def findings(
        self, numbers: Collection[int], with_resources: Collection[int], brief: bool
    ) -> tuple[list[Finding], list[str]]:
        """Return the drift among some nodes as warnings, except for what `covey doctor` reports by itself.

        Declared resources are checked only on the nodes in `with_resources`. A plugin that only some nodes have is no
        fault. Also returns the names of the nodes on which the state of a declared resource is unknown. With
        `brief`, nothing but the declared resources is compared.
        """
        names = {number: name for number, name in self._node_names().items() if number in numbers}
        reports: dict[int, DriftReport] = {}
        if brief:
            checked = [number for number in names if number in with_resources]
            results = await asyncio.gather(*map(self._reporter.check_declared, checked))
            differences = [(number, each) for number, result in zip(checked, results, strict=True) for each in result]
            differences += await self._find_hold(with_resources)
        else:
            differences, reports = await self._compare(names, dict.fromkeys(with_resources, "last_discovery"))
        findings = [
            Finding("doctor.held", "warning", None, each.message, each.hint)
            if each.kind == "hold"
            else Finding("doctor.drift", "warning", number or None, f"{names[number]}: {each.message}", each.hint)
            for number, each in differences
            if each.kind not in ("version", "missing_plugin")
        ]
        findings += [
            Finding("doctor.declaration", "warning", number, f"{names[number]} fails at {each.message}", each.hint)
            for number, each in differences
            if each.is_failure
        ]
        for number, report in reports.items():
            findings += [describe_exposed_key(number, names[number], path) for path in report.exposed_keys]
        unknown = {
            number for number, each in differences if each.state == "unknown" and each.kind in ("node", "resource")
        }
        return findings, [name for number, name in names.items() if number in unknown or number not in with_resources]

    async def _check_rollout(self, names: Mapping[int, str]) -> list[tuple[int, Difference]]:
        """Report an open rollout for the node that it depends on. Each node matches the version that it was given."""
        own = self._local_node.require_replica().node.number
        try:
            status = await call_resources(self._local_node.bus, timeout=CHECK_TIMEOUT_SECONDS).rollout_status()
        except CoveyError as error:
            message = f"the rollout could not be checked: {error.message}"
            return [(own, Difference("rollout", message, error.hint, state="unknown"))]
        rows = [row for row in status.nodes if row.number in names and row.state != "done"]
        rows.sort(key=lambda row: row.state in ("waiting", "offline", "unsupported"))
        difference = Difference("rollout", status.message, status.hint)
        return [(rows[0].number if rows else own, difference)] if status.is_open else []

    def _node_names(self) -> dict[int, str]:
        """Return the nodes' names by number. A node that is in no cluster has no number, and is listed alone as 0."""
        replica = self._local_node.replica
        if replica is None:
            return {0: self._local_node.name}
        return {number: node.name for number, node in sorted(replica.nodes.nodes.items())}

    async def _compare(
        self, names: dict[int, str], resources: Mapping[int, ResourceCheck]
    ) -> tuple[list[tuple[int, Difference]], dict[int, DriftReport]]:
        """Return the differences in the order of the nodes, and the reports of the nodes that responded."""
        nonce = os.urandom(NONCE_BYTES)
        requests = (self._request_report(number, nonce, resources.get(number, "skip")) for number in names)
        responses, hold = await asyncio.gather(asyncio.gather(*requests), self._find_hold(resources))
        results = dict(zip(names, responses, strict=True))
        reports = {number: result for number, result in results.items() if isinstance(result, DriftReport)}
        differences = [(number, result) for number, result in results.items() if isinstance(result, Difference)]
        differences = sorted([*differences, *compare_reports(reports, names)], key=lambda pair: pair[0])
        return [*differences, *hold], reports

    async def _find_hold(self, with_resources: Collection[int]) -> list[tuple[int, Difference]]:
        """Return a difference for this node if the cluster is on hold after a restore, and otherwise [].

        `with_resources` has the nodes whose declared resources are checked. If there are none, the hold is not looked
        up. Errors are ignored, because the check of those resources reports an unreadable registry.
        """
        with suppress(CoveyError):
            if with_resources and (hold := await describe_hold(self._local_node.bus)):
                own_number = self._local_node.require_replica().node.number
                return [(own_number, Difference("hold", hold, "see `covey cluster resume --plan`"))]
        return []

    async def _request_report(self, number: int, nonce: bytes, resources: ResourceCheck) -> DriftReport | Difference:
        """Return a node's report, or a difference in the state `unknown` that says why there is none."""
        replica = self._local_node.replica
        if replica is None or number == replica.node.number:
            return await self._reporter.report(nonce, resources)
        try:
            peer = _call_peer(self._local_node.bus, node=number, timeout=REPORT_TIMEOUT_SECONDS)
            return await peer.drift_report(nonce=nonce, resources=resources)
        except CoveyError as error:
            message = f"the node could not be compared: {error.message}"
            return Difference("node", message, "see `covey doctor`", state="unknown")
