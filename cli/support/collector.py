"""Fills a support bundle. A part that fails or is late is listed as missing, and never stops the others."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any

import click
import msgspec
from covey.bus.capture.record import Record
from covey.bus.server.interface import call_broker
from covey.bus.threads import run_detached
from covey.cli.config.daemon_view import as_daemon
from covey.cli.core.options import Settings
from covey.cli.core.output import to_plain
from covey.cli.core.session import Session
from covey.cli.diagnostics.version import installed_versions
from covey.cli.web.connection import Connection
from covey.cli.web.queries import run_command
from covey.components.interfaces.dcm import call_dcm
from covey.components.interfaces.plugins import SupportReport
from covey.components.interfaces.registry import call_registry
from covey.components.management.diagnostics.doctor.probes import stopped_node_findings
from covey.components.management.diagnostics.support.node_report import NodeReport, describe_failure, read_node
from covey.components.management.diagnostics.support.settings import (
    cluster_file_paths,
    node_file_paths,
    redact_settings,
)
from covey.components.management.failover.interface import call_failover
from covey.errors import Denied, NoService, NotFound, WrongCluster

from . import traffic
from .archive import Bundle, encode_json

DEFAULT_TIMEOUT_SECONDS = 60.0
CALL_TIMEOUT_SECONDS = 10.0

PROBE_TIMEOUT_SECONDS = 5.0
"""A node that does not respond in this time is not asked for anything else."""

LOCAL_READ_SECONDS = 15.0
"""Time for reading this node's files, which is also allowed after the timeout."""

MAX_CONCURRENT_NODES = 8

MAX_APP_KEYS = 10_000
MAX_APP_BYTES = 1024 * 1024

CLUSTER_COMMANDS = (
    "doctor",
    "cluster/status",
    "cluster/history",
    "cluster/views",
    "node/ls",
    "registry/status",
    "liveness/status",
    "liveness/paths",
    "network/ls",
    "condition/ls",
    "group/ls",
    "resource/classes",
)
"""Commands whose output has no values of resources, options or registry keys."""

NODE_COMMANDS = ("bus/status", "components", "node/show", "node/verdict", "plugin/ls")

SUBSTITUTES = {
    "node-log.json": ("log/show", {"last": "1000"}),
    "audit-log.json": ("log/audit", {"last": "1000"}),
    "boot-log.json": ("node/boot-log", {}),
}
"""The commands that replace parts of a node's report if that is unavailable, as for a user who is not an admin."""


class _Caller:
    """Makes each call in a session of its own, which limits its duration."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    async def call(self, service: str, verb: str, /, *arguments: Any, **keywords: Any) -> Any:
        session = await self._connection.session(CALL_TIMEOUT_SECONDS)
        return await session.call(service, verb, *arguments, **keywords)


class Collector:
    """Collects through the local daemon, and from the local files whatever that daemon does not provide."""

    def __init__(self, bundle: Bundle, settings: Settings, root: click.Group, node_file: Path | None) -> None:
        self._bundle = bundle
        self._settings = settings
        self._root = root
        self._node_file = node_file
        self._connection = Connection(settings)
        self._bus = _Caller(self._connection)
        self._timeout = settings.timeout_or(DEFAULT_TIMEOUT_SECONDS)
        self._probe_timeout = min(PROBE_TIMEOUT_SECONDS, self._timeout / 3)
        self._deadline = 0.0
        self._slots = asyncio.Semaphore(MAX_CONCURRENT_NODES)
        self._own_number: int | None = None
        self._has_own_report = False
        self._known_options: set[int | None] = set()  # The nodes whose options were read; None is this one.
        self._names: dict[int, str] = {}
        self._traffic: dict[int, list[Record]] = {}

    async def run(self) -> None:
        """Collect everything. Raises WrongCluster if `--cluster` does not match."""
        bundle = self._bundle
        self._deadline = asyncio.get_running_loop().time() + self._timeout
        bundle.add("version.json", installed_versions())
        try:
            async with asyncio.timeout(self._probe_timeout):
                session = await self._connection.session(self._timeout)
        except WrongCluster:
            raise
        except Exception as error:
            reason = f"cannot connect to the local daemon: {describe_failure(error)}"
            bundle.missing |= dict.fromkeys(("cluster/", "nodes/*/", "traffic.pcapng"), reason)
            bundle.not_searched_for.append("values under /app/")
        else:
            await self._collect_from_daemon(session)
        finally:
            await self._connection.close()
        if not self._has_own_report:
            await self._collect_from_files()
        if "cluster/cluster-file.json" not in bundle:
            bundle.not_searched_for.append("values in the cluster file")

    async def _collect_from_daemon(self, session: Session) -> None:
        own = session.bus.node
        self._own_number, self._names = own.number, {own.number: own.name}
        local = await self._attempt("nodes/*/", call_dcm(self._bus).local, self._probe_timeout)
        self._names |= {number: node["name"] for number, node in (local.nodes if local else {}).items()}
        self._bundle.redactor.allow([own.cluster_name, *self._names.values()])
        await asyncio.gather(
            *map(self._collect_node, self._names),
            *(self._add(f"cluster/{_file_name(path)}", partial(self._query, path)) for path in CLUSTER_COMMANDS),
            self._add("cluster/cluster-file.json", self._cluster_file),
            self._add("cluster/failover-ls.json", partial(_from_failover, call_failover(self._bus).ls)),
            self._add("cluster/failover-history.json", partial(_from_failover, call_failover(self._bus).history)),
            self._collect_app_values(),
        )
        if unknown := sorted(self._names.keys() - self._known_options - {own.number}):
            names = ", ".join(self._names[number] for number in unknown)
            self._bundle.not_searched_for.append(f"values in the file of node {names}")
        try:
            self._bundle.add("traffic.pcapng", traffic.encode_recording(self._traffic, self._names))
        except OSError as error:
            self._bundle.missing["traffic.pcapng"] = describe_failure(error)

    async def _collect_node(self, number: int) -> None:
        directory, target = self._directory(number), None if number == self._own_number else number
        broker = call_broker(self._bus, node=target)
        if await self._attempt(directory, broker.status, self._probe_timeout) is None:
            return
        async with self._slots:
            # The traffic comes first, before the other requests displace some of it.
            limit = traffic.MAX_RECORDS // len(self._names)
            read = partial(traffic.read_envelopes, broker, number, limit)
            self._traffic[number] = await self._attempt(f"traffic.pcapng, node {number}", read) or []
            await asyncio.gather(
                self._collect_report(directory, target),
                *(
                    self._add(directory + _file_name(path), partial(self._query, path, target))
                    for path in NODE_COMMANDS
                ),
            )

    async def _collect_report(self, directory: str, target: int | None) -> None:
        fetch = partial(call_dcm(self._bus, node=target).support_report, output=self._bundle.includes_output)
        # These are read from every node, because the cluster's status and the logs of other nodes may quote them.
        partial_name = f"{directory}config-partial.json"
        settings, report = await asyncio.gather(
            self._attempt(partial_name, partial(self._component_settings, target)), self._attempt(directory, fetch)
        )
        if settings is not None:
            self._known_options.add(target)
        if report is not None:
            self._add_report(directory, report)
            self._has_own_report |= target is None
            return
        reason = self._bundle.missing.pop(directory)
        for name in ("version.json", "config.json", "config-findings.json", "crashes.json", "failover-guard-log.json"):
            self._bundle.missing[directory + name] = reason
        if settings is not None:
            self._bundle.add(partial_name, settings)
        await asyncio.gather(
            *(
                self._add(directory + name, partial(self._query, path, target, **parameters))
                for name, (path, parameters) in SUBSTITUTES.items()
            ),
        )
        if target is not None and f"{directory}node-log.json" in self._bundle:
            self._bundle.not_searched_for.append(f"the secret files of node {self._names[target]}")

    async def _collect_from_files(self) -> None:
        state_dir, directory = self._settings.state_directory, self._directory(self._own_number)

        def read() -> NodeReport:
            with as_daemon(str(self._node_file)) if self._node_file and self._node_file.is_file() else nullcontext():
                report = read_node(state_dir, self._node_file, None, self._bundle.redactor)
            if self._own_number is None:
                report.add("doctor.json", partial(stopped_node_findings, state_dir))
            else:
                del report.files["version.json"]  # The daemon may run another version than this command.
            return report

        try:
            # A thread that a hung disk has blocked must not keep the command from ending.
            report = await asyncio.wait_for(run_detached(read, "files"), LOCAL_READ_SECONDS)
        except Exception as error:
            report = NodeReport(missing={"": describe_failure(error)})
        self._add_report(directory, report)
        if "config.json" not in report.files:
            self._bundle.not_searched_for.append("values in this node's file")

    def _add_report(self, directory: str, report: NodeReport | SupportReport) -> None:
        for name, content in report.files.items():
            self._bundle.add(directory + Path(name).name, content)
        for name, reason in report.missing.items():
            if directory + name not in self._bundle:
                self._bundle.missing[directory + name] = reason

    async def _collect_app_values(self) -> None:
        """Read the values under /app/, to include them or else to search the logs for them."""
        bundle, name = self._bundle, "cluster/app-values.json"
        values: dict[str, Any] = {}

        async def read() -> bool:
            after, size = "", 0
            while len(values) < MAX_APP_KEYS and size < MAX_APP_BYTES:
                page = await call_registry(self._bus).ls(prefix="/app/", consistency="stale", after=after, limit=500)
                if not page.items:
                    return True
                for item in page.items:
                    size += len(msgspec.msgpack.encode(item.value))
                    if size < MAX_APP_BYTES:
                        values[item.key] = item.value
                after = page.items[-1].key
            raise NotFound(
                f"only the first {len(values)} keys were read, because of the limit on their number and size"
            )

        is_complete = await self._attempt(name, read)
        if bundle.includes_app_values:
            # They are encoded here, because the redactor must not alter them.
            if values or is_complete:
                bundle.add(name if is_complete else "cluster/app-values-partial.json", encode_json(to_plain(values)))
            return
        bundle.redactor.withhold(values)
        if not is_complete:
            bundle.not_searched_for.append(f"values under /app/ ({bundle.redactor.clean(bundle.missing.pop(name))})")

    async def _cluster_file(self) -> Any:
        dcm = call_dcm(self._bus)
        components = await dcm.contributions()
        return redact_settings(await dcm.cluster_dump(), cluster_file_paths(components), self._bundle.redactor)

    async def _component_settings(self, target: int | None) -> Any:
        """Return the part of a node's settings that its components get."""
        local = await call_dcm(self._bus, node=target).local()
        if local.options_withheld:
            raise Denied("the options of plugins need the admin role")
        settings = local.settings
        sections = {name: settings[name] for name in ("liveness", "controllers", "components") if name in settings}
        return redact_settings(sections, node_file_paths(), self._bundle.redactor)

    async def _query(self, path: str, node: int | None = None, **parameters: str) -> Any:
        """Return what a command prints with `-o json`."""
        parameters |= {} if node is None else {"node": str(node)}
        return await run_command(self._connection, self._root, path, parameters)

    async def _add(self, name: str, fetch: Callable[[], Awaitable[Any]]) -> None:
        if (content := await self._attempt(name, fetch)) is not None:
            self._bundle.add(name, content)

    async def _attempt[T](
        self, name: str, fetch: Callable[[], Awaitable[T]], timeout: float = float("inf")
    ) -> T | None:
        """Return the result of `fetch`, or else list `name` as missing and return None."""
        try:
            async with asyncio.timeout_at(min(self._deadline, asyncio.get_running_loop().time() + timeout)):
                return await fetch()
        except Exception as error:
            self._bundle.missing[name] = describe_failure(error)
            return None

    def _directory(self, number: int | None) -> str:
        return f"nodes/{number or 'local'}/"


async def _from_failover(method: Callable[[], Awaitable[object]]) -> Any:
    """Call the component directly, because `covey failover` would start it."""
    try:
        return to_plain(await method())
    except NoService:
        raise NoService("failover is not running on this node, which is normal if no service is defined") from None


def _file_name(command: str) -> str:
    return f"{command.replace('/', '-')}.json"
