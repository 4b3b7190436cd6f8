"""Describe how structs are encoded. Run it with the interpreter of a release to record that release:

    .venv/release-COMMIT/bin/python tests/upgrade/structs.py >tests/upgrade/fixtures/COMMIT/structs.yaml

A struct is described by features, as in interface.py: its tag, its layout, and the encoded name or the position of each
field with the field's type. Python names are not features, so a class, an attribute or a module can be renamed as
long as `tag=` and `msgspec.field(name=...)` keep the encoding.
"""

import pkgutil
import sys
from collections.abc import Iterable, Iterator
from importlib import import_module
from typing import Any

import msgspec
import yaml
from msgspec import inspect

ENCODED = {
    "bus.capture.message_ring": "Entry",
    "bus.capture.record": "Record RecordedPeriods",
    "bus.capture.tap": "TapOptions",
    "bus.counters": "Counters",
    "bus.messages": "Envelope NodeInfo Peer SubnetRoute WorkerOptions Hello Welcome ErrorBody Subscribe Resolve"
    " Subscribed PeerSubscribe",
    "bus.rpc.component_context": "Local",
    "bus.rpc.streams.outflow": "Batch",
    "bus.server.events.retained_files": "Changes",
    "bus.server.grants": "Grant",
    "bus.server.local.json_gateway": "_Options _EventOptions",
    "bus.server.routing.locator": "_Status",
    "bus.streams": "Started StreamCall",
    "bus.transport.trust": "Refusal",
    "components.dcm.definitions": "ServerList NodeTable NetworkTable Clusters BlockList Replacement Replica",
    "components.dcm.enrolment.local_state": "EnrolmentRecord",
    "components.dcm.enrolment.messages": "Hello Greeting Rejection Announcement Application Intent",
    "components.dcm.join_token": "Transcript",
    "components.dcm.lifecycle.crash_records": "_Crash",
    "components.dcm.membership.excluded_hosts": "ExcludedHost StrandedHost",
    "components.dcm.messages": "Knock Admitted Prepare Prepared Commit Committed Abort Aborted Declined Resolve"
    " Resolved",
    "components.dcm.move.balance_planner": "BalancePlan",
    "components.dcm.network.relocation": "LocationResponse",
    "components.dcm.network.trial": "Report",
    "components.dcm.plugins.dependencies": "DependencyGraphs",
    "components.dcm.storage.boot_log": "Record",
    "components.groups.messages": "Entry Takeover Propose Outdated Announce Heartbeat Fetch FastSend FastRefused Fast"
    " RecoverFast RecoverFastResponse FetchResponse CallVote Votes",
    "components.interfaces.catch_up": "Prerequisites CaughtUp",
    "components.interfaces.cluster_file": "Origin VersionSummary",
    "components.interfaces.conditions": "Silence Problem",
    "components.interfaces.failover": "Definition State Fenced StartOutcome",
    "components.interfaces.groups": "GroupMember",
    "components.interfaces.health": "Finding Health NodeReport ProbeResult",
    "components.interfaces.hold": "Hold",
    "components.interfaces.job_bodies": "StoredJob",
    "components.interfaces.job_keys": "JobUsage",
    "components.interfaces.liveness": "PathObservation ClockVerdict",
    "components.interfaces.nodes": "ClusterDefinition NodeDefinition Verdict NodePlacement DefinitionStatus",
    "components.interfaces.queue": "NewJob NewEvent JobDefaults Added Published Outcome Exchanged JobDetails JobList"
    " Changed Stats",
    "components.interfaces.registry": "Operation Comparison",
    "components.liveness.departures": "Departure",
    "components.liveness.messages": "ViewDelta RejoinDelay ViewChanged Heartbeat HeartbeatAck ProbeKey Alert Reprobe"
    " Join JoinRefused JoinDelayed Configured Leave Removed ViewsAnnounced",
    "components.management.alerts.conditions.dry_run": "Sample",
    "components.management.alerts.conditions.local_alerts": "_File",
    "components.management.alerts.conditions.sent_alerts": "_Start SenderReport",
    "components.management.alerts.definitions": "Condition Response Record",
    "components.management.alerts.health.lost_senders": "_FirstListing",
    "components.management.alerts.messages": "Undecided",
    "components.management.backups.interface": "Schedule ScheduleReport",
    "components.management.cluster_file.controller_settings": "NodeTrial",
    "components.management.cluster_file.drift.comparison": "Difference Correction Report",
    "components.management.declared.model.declaration": "Declaration",
    "components.management.declared.model.endings": "Endings",
    "components.management.declared.model.references": "Reading",
    "components.management.declared.model.removals": "Removals",
    "components.management.declared.node.execution.journal": "_File",
    "components.management.declared.rollouts.state": "Change Report Progress",
    "components.management.declared.rollouts.stored": "Applied",
    "components.management.declared.store.leftovers": "Leftovers",
    "components.management.diagnostics.support.node_report": "NodeReport",
    "components.management.failover.guard.files": "StartRecord",
    "components.management.failover.interface": "Inspection",
    "components.management.failover.model.messages": "Device Member Event Command Report",
    "components.management.failover.model.worker_messages": "Perform Interrupt Result Heartbeat LogLine",
    "components.registry.admin.backup": "BackupHeader",
    "components.registry.etcd.layout": "Header PrimaryRecord Successor Outcome EntryHeader LeaseRecord StoredServer",
    "components.registry.etcd.progress": "Progress",
    "components.registry.messages": "Leading FindPrimary AppendSystem SystemAppended SystemRefused ReadSystem"
    " SystemRead Caller",
    "components.registry.raft.peer_messages": "PreVote RequestVote PreVoteResponse RequestVoteResponse AppendEntries"
    " AppendEntriesResponse RebuildRequest InstallSnapshot InstallSnapshotResponse TimeoutNow DirectEndpoints",
    "components.registry.runtime.peer_transport": "LinkStats",
    "components.registry.state.entries": "Bootstrap TermStarted WritesOpened Transaction LeasedTransaction LeaseGrant"
    " LeaseRevocation BatchedTransactions SystemEntry Configuration ReplicaDamaged",
    "components.registry.state.records": "_Vote",
    "components.registry.state.store": "Image",
    "components.registry.storage.contents": "Identity",
    "components.registry.storage.wal_segments": "SegmentHeader _BatchHeader",
    "components.registry.storage.wal_sync_mark": "SyncMark",
    "components.resources.messages": "RequestVersions ClassVersions VersionsBroadcast ChangeRequest",
    "components.sections.plan": "ClusterFile Plan",
    "components.sections.versions": "Head",
    "controllers.builtin.file.changes": "_Owed",
    "controllers.builtin.file.store": "History",
    "controllers.builtin.postgresql.backlog": "Backlog",
    "controllers.schema.classes": "ClassDescription",
    "plugins.builtin.queue.records": "Data Record Publication",
}
"""The structs that reach the wire, the disk or JSON output, by their names in the release that was recorded last.

The structs that they contain are found from their fields. Only recording reads this table.
"""


def package_of(module: str) -> str:
    """Return the part of covey that a module or a dotted name belongs to, such as `bus` or `components.dcm`."""
    parts = module.removeprefix("covey.").split(".")
    return ".".join(parts[:2]) if parts[0] == "components" else parts[0]


NEED_EXTRAS = ("covey.plugins.builtin.celery", "covey.plugins.builtin.tracing.")
"""Modules that have no structs, and need an extra that `make test` does not install."""


def structs_in(package: str) -> Iterator[type[msgspec.Struct]]:
    """Yield every struct that a package of the installed covey defines."""
    path = import_module(f"covey.{package}").__path__
    for module in pkgutil.walk_packages(path, f"covey.{package}."):
        if module.name.startswith(NEED_EXTRAS):
            continue
        for value in list(vars(import_module(module.name)).values()):
            if isinstance(value, type) and issubclass(value, msgspec.Struct) and value.__module__ == module.name:
                yield value


def features(struct: type[msgspec.Struct]) -> set[str]:
    """Return what a reader or writer of another version relies on. A field without a default is a requirement."""
    config = struct.__struct_config__
    tag = f"tag {config.tag_field} = {config.tag}" if config.tag else "untagged"
    result = {tag, "array" if config.array_like else "map"}
    for position, field in enumerate(msgspec.structs.fields(struct), 1):
        name = f"${position}" if config.array_like else field.encode_name
        result |= {f"{name} {kind}" for kind in _kinds(_type_info(field.type))}
        if field.required:
            result.add(f"!{name}")
        elif config.omit_defaults and isinstance(field.default, str | int | float):
            result.add(f"{name} defaults to {field.default!r}")  # every reader must fill in the same value
    return result


def _type_info(annotation: Any) -> inspect.Type:
    try:
        return inspect.type_info(annotation)
    except TypeError:  # a struct that is never decoded may have a union that msgspec does not support
        return inspect.AnyType()


def _children(info: inspect.Type) -> Iterator[inspect.Type]:
    for attribute in ("type", "item_type", "key_type", "value_type"):
        if hasattr(info, attribute):
            yield getattr(info, attribute)
    yield from getattr(info, "types", ())
    yield from getattr(info, "item_types", ())


def _kinds(info: inspect.Type) -> Iterator[str]:
    """Yield the encoded types and the enumerated values that a field can hold, at any depth."""
    match info:
        case inspect.LiteralType(values=values):
            yield from (f"= {value}" for value in values)
        case inspect.Metadata(extra_json_schema={"enum": values}):
            yield from (f"= {value}" for value in values)
        case inspect.EnumType(cls=members):
            yield from (f"= {member.value}" for member in members)
        case inspect.StructType(tag=tag):
            yield f"struct {tag}" if tag else "struct"
        case inspect.CollectionType() | inspect.TupleType() | inspect.NamedTupleType():
            yield "list"
        case inspect.RawType():
            yield from ("raw", "any")
        case inspect.UnionType() | inspect.Metadata():
            pass
        case _:
            yield type(info).__name__.removesuffix("Type").lower()
    for child in _children(info):
        yield from _kinds(child)


def _with_nested(infos: Iterable[inspect.Type]) -> Iterator[type[msgspec.Struct]]:
    pending, seen = list(infos), set()
    while pending:
        info = pending.pop()
        pending.extend(_children(info))
        if isinstance(info, inspect.StructType) and info.cls not in seen:
            seen.add(info.cls)
            pending.extend(field.type for field in info.fields)
            yield info.cls


if __name__ == "__main__":
    roots = [
        inspect.type_info(getattr(import_module(f"covey.{module}"), name))
        for module, names in ENCODED.items()
        for name in names.split()
    ]
    recorded = {
        f"{struct.__module__.removeprefix('covey.')}.{struct.__name__}": sorted(features(struct))
        for struct in _with_nested(roots)
    }
    yaml.safe_dump(recorded, sys.stdout, default_flow_style=None, width=120)
