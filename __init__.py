"""The public API of covey. Names are imported on first use, so `import covey` is cheap."""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from . import errors as errors
    from . import testing as testing
    from .apps.app import App as App
    from .apps.job_handler import JobDecorator as JobDecorator
    from .apps.job_handler import JobHandler as JobHandler
    from .bus.backoff import backoff as backoff
    from .bus.lease_clock import lease_clock as lease_clock
    from .bus.messages import NodeInfo as NodeInfo
    from .bus.messages import Role as Role
    from .bus.rpc.client import Client as Client
    from .bus.rpc.client import describe as describe
    from .bus.rpc.component_context import Local as Local
    from .bus.rpc.events.subscription import Event as Event
    from .bus.rpc.events.subscription import Subscription as Subscription
    from .bus.rpc.header_context import headers as headers
    from .bus.rpc.middleware import Message as Message
    from .bus.rpc.middleware import Middleware as Middleware
    from .bus.rpc.services.handler_threads import HandlerThreads as HandlerThreads
    from .bus.rpc.services.service import Offloaded as Offloaded
    from .bus.rpc.services.service import Request as Request
    from .bus.rpc.services.service import Requests as Requests
    from .bus.rpc.services.service import Service as Service
    from .bus.rpc.services.service import verb as verb
    from .bus.rpc.services.wrapped_handler import run_in_middleware as run_in_middleware
    from .bus.rpc.streams.reader import Stream as Stream
    from .bus.rpc.timing.retry_delay import RetryDelay as RetryDelay
    from .bus.rpc.typed.interface import Interface as Interface
    from .bus.server.grant_lookup import fetch_grant as fetch_grant
    from .bus.server.grants import Grant as Grant
    from .bus.text.timestamps import format_time as format_time
    from .bus.values.models import register_type as register_type
    from .bus.wall_clock import now as now
    from .components.client.blocking.connection import SyncConnection as SyncConnection
    from .components.client.blocking.connection import SyncRegistry as SyncRegistry
    from .components.client.blocking.connection import SyncResources as SyncResources
    from .components.client.blocking.connection import connect_sync as connect_sync
    from .components.client.blocking.iterators import SyncGroup as SyncGroup
    from .components.client.blocking.iterators import SyncGroupEvents as SyncGroupEvents
    from .components.client.blocking.iterators import SyncSubscription as SyncSubscription
    from .components.client.blocking.locks import SyncLease as SyncLease
    from .components.client.blocking.locks import SyncLock as SyncLock
    from .components.client.blocking.loop_thread import SyncIterator as SyncIterator
    from .components.client.blocking.mapping import SyncRegistryMapping as SyncRegistryMapping
    from .components.client.blocking.queues import SyncJob as SyncJob
    from .components.client.blocking.queues import SyncQueue as SyncQueue
    from .components.client.blocking.streams import SyncStream as SyncStream
    from .components.client.connection import Connection as Connection
    from .components.client.connection import connect as connect
    from .components.client.context import ComponentContext as ComponentContext
    from .components.client.event_failures import EventFailures as EventFailures
    from .components.client.features import require_feature as require_feature
    from .components.client.groups import Group as Group
    from .components.client.groups import GroupEvent as GroupEvent
    from .components.client.groups import GroupEvents as GroupEvents
    from .components.client.groups import GroupProposal as GroupProposal
    from .components.client.handler_signature import HandlerSignature as HandlerSignature
    from .components.client.locks.client import Lease as Lease
    from .components.client.locks.client import Lock as Lock
    from .components.client.locks.queue import LockHolder as LockHolder
    from .components.client.locks.queue import lock_prefix as lock_prefix
    from .components.client.queues.api import Queue as Queue
    from .components.client.queues.job import Job as Job
    from .components.client.queues.job_function import RunningJob as RunningJob
    from .components.client.queues.stages import report_stage as report_stage
    from .components.client.registry.api import Registry as Registry
    from .components.client.registry.api import RegistryListing as RegistryListing
    from .components.client.registry.api import TransactionResult as TransactionResult
    from .components.client.registry.mapping import RegistryMapping as RegistryMapping
    from .components.client.registry.mirror import RegistryMirror as RegistryMirror
    from .components.client.registry.prefix_deletion import PrefixDeletion as PrefixDeletion
    from .components.client.registry.watch import RegistryBatch as RegistryBatch
    from .components.client.registry.watch import RegistryChange as RegistryChange
    from .components.client.registry.watch import RegistryWatch as RegistryWatch
    from .components.client.resource_results import ActionResult as ActionResult
    from .components.client.resource_results import ResourceChange as ResourceChange
    from .components.client.resource_results import ResourceList as ResourceList
    from .components.client.resource_results import ResourceRow as ResourceRow
    from .components.client.resource_watch import ResourceWatch as ResourceWatch
    from .components.client.resources import Resources as Resources
    from .components.client.routine_calls import polling as polling
    from .components.client.trusted_clock import TrustedClock as TrustedClock
    from .components.daemon.hosting.code_watch import CodeWatch as CodeWatch
    from .components.daemon.process.systemd_notify import notify_systemd as notify_systemd
    from .components.interfaces.cluster_file import Applied as Applied
    from .components.interfaces.groups import GroupMember as GroupMember
    from .components.interfaces.health import Finding as Finding
    from .components.interfaces.health import NodeStatus as NodeStatus
    from .components.interfaces.nodes import NodeDetails as NodeDetails
    from .components.interfaces.nodes import NodeState as NodeState
    from .components.interfaces.nodes import UndefinedNode as UndefinedNode
    from .components.interfaces.queue import JobProgress as JobProgress
    from .components.interfaces.queue import JobSummary as JobSummary
    from .components.interfaces.registry import RegistryEntry as RegistryEntry
    from .components.operations.blocking import SyncCluster as SyncCluster
    from .components.operations.blocking import SyncNodes as SyncNodes
    from .components.operations.cluster import Cluster as Cluster
    from .components.operations.nodes import Nodes as Nodes
    from .components.operations.overview import Overview as Overview
    from .components.operations.restart import Restarted as Restarted
    from .components.policy.limits import check_limit as check_limit
    from .components.sections.section import Section as Section
    from .components.sections.section import SectionDraft as SectionDraft
    from .config.atomic_files import write_atomic as write_atomic
    from .config.fields.field_types import Secret as Secret
    from .config.fields.quantities import Duration as Duration
    from .config.fields.quantities import between as between
    from .config.fields.quantity_text import to_seconds as to_seconds
    from .config.fields.setting_marks import Setting as Setting
    from .config.hints.suggestions import closest_match as closest_match
    from .config.loading.verbatim import Verbatim as Verbatim
    from .config.secrets.known_secrets import register_secret as register_secret
    from .config.secrets.secret_text import is_literal_secret as is_literal_secret
    from .controllers.api.abilities import Preview as Preview
    from .controllers.api.abilities import Previewable as Previewable
    from .controllers.api.abilities import Proposal as Proposal
    from .controllers.api.abilities import Restorable as Restorable
    from .controllers.api.abilities import SavePoint as SavePoint
    from .controllers.api.base import Controller as Controller
    from .controllers.api.base import Found as Found
    from .controllers.api.base import Member as Member
    from .controllers.api.base import Node as Node
    from .controllers.api.base import Resource as Resource
    from .controllers.api.base import action as action
    from .controllers.api.escaping import escape_name as escape_name
    from .controllers.api.escaping import unescape_name as unescape_name
    from .controllers.api.partial_discovery import Undiscovered as Undiscovered
    from .controllers.api.progress import cancelled as cancelled
    from .controllers.api.progress import progress as progress
    from .controllers.api.replication import InstanceStatus as InstanceStatus
    from .controllers.api.replication import Primary as Primary
    from .controllers.api.replication import PrimarySettings as PrimarySettings
    from .controllers.api.replication import Replicable as Replicable
    from .controllers.api.reporter import Reporter as Reporter
    from .controllers.commands.subprocesses import CommandResult as CommandResult
    from .controllers.commands.subprocesses import run_command as run_command
    from .controllers.host.procfs import is_process_killed as is_process_killed
    from .controllers.host.procfs import read_host_boot_id as read_host_boot_id
    from .controllers.runtime.lifecycle import actor_task as actor_task
    from .controllers.runtime.lifecycle import discovery_deadline as discovery_deadline
    from .controllers.runtime.lifecycle import secret_check as secret_check
    from .controllers.runtime.lifecycle import setup as setup
    from .controllers.runtime.lifecycle import single_threaded as single_threaded
    from .controllers.runtime.lifecycle import task as task
    from .controllers.runtime.lifecycle import teardown as teardown
    from .controllers.runtime.lifecycle import validator as validator
    from .controllers.runtime.standalone_resources import StandaloneResource as StandaloneResource
    from .controllers.runtime.standalone_resources import StandaloneResources as StandaloneResources
    from .controllers.runtime.standalone_resources import resource_source as resource_source
    from .controllers.runtime.standalone_resources import resource_test as resource_test
    from .controllers.schema.content import content_reference as content_reference
    from .errors import *  # noqa: F403  # every exception class
    from .plugins.hookspecs import Component as Component
    from .plugins.hookspecs import IdentitySource as IdentitySource
    from .plugins.hookspecs import hookimpl as hookimpl

__version__ = "0.11.0"
"""The version of the code that is running. Package metadata could already describe an upgrade."""

_HOMES: dict[str, str] = {
    "App": "apps.app",
    **dict.fromkeys(("JobDecorator", "JobHandler"), "apps.job_handler"),
    "HandlerSignature": "components.client.handler_signature",
    "to_seconds": "config.fields.quantity_text",
    "EventFailures": "components.client.event_failures",
    "HandlerThreads": "bus.rpc.services.handler_threads",
    "run_in_middleware": "bus.rpc.services.wrapped_handler",
    "notify_systemd": "components.daemon.process.systemd_notify",
    **dict.fromkeys(("Client", "describe"), "bus.rpc.client"),
    **dict.fromkeys(("Role", "NodeInfo"), "bus.messages"),
    "Grant": "bus.server.grants",
    "fetch_grant": "bus.server.grant_lookup",
    **dict.fromkeys(("Offloaded", "Request", "Requests", "Service", "verb"), "bus.rpc.services.service"),
    "Interface": "bus.rpc.typed.interface",
    "headers": "bus.rpc.header_context",
    "polling": "components.client.routine_calls",
    **dict.fromkeys(("Message", "Middleware"), "bus.rpc.middleware"),
    "RetryDelay": "bus.rpc.timing.retry_delay",
    "Stream": "bus.rpc.streams.reader",
    "SyncStream": "components.client.blocking.streams",
    **dict.fromkeys(("Event", "Subscription"), "bus.rpc.events.subscription"),
    **dict.fromkeys(("Connection", "connect"), "components.client.connection"),
    "Cluster": "components.operations.cluster",
    "Nodes": "components.operations.nodes",
    "Overview": "components.operations.overview",
    "Restarted": "components.operations.restart",
    "Applied": "components.interfaces.cluster_file",
    **dict.fromkeys(("NodeDetails", "NodeState", "UndefinedNode"), "components.interfaces.nodes"),
    "ComponentContext": "components.client.context",
    "Local": "bus.rpc.component_context",
    **dict.fromkeys(("Finding", "NodeStatus"), "components.interfaces.health"),
    "check_limit": "components.policy.limits",
    "require_feature": "components.client.features",
    **dict.fromkeys(
        ("SyncConnection", "connect_sync", "SyncRegistry", "SyncResources"), "components.client.blocking.connection"
    ),
    **dict.fromkeys(("SyncSubscription", "SyncGroup", "SyncGroupEvents"), "components.client.blocking.iterators"),
    **dict.fromkeys(("SyncCluster", "SyncNodes"), "components.operations.blocking"),
    **dict.fromkeys(("SyncLease", "SyncLock"), "components.client.blocking.locks"),
    "SyncIterator": "components.client.blocking.loop_thread",
    "Queue": "components.client.queues.api",
    "Job": "components.client.queues.job",
    **dict.fromkeys(("SyncQueue", "SyncJob"), "components.client.blocking.queues"),
    **dict.fromkeys(("JobProgress", "JobSummary"), "components.interfaces.queue"),
    "report_stage": "components.client.queues.stages",
    "RunningJob": "components.client.queues.job_function",
    **dict.fromkeys(("Group", "GroupEvent", "GroupEvents", "GroupProposal"), "components.client.groups"),
    "GroupMember": "components.interfaces.groups",
    **dict.fromkeys(("Lease", "Lock"), "components.client.locks.client"),
    "lease_clock": "bus.lease_clock",
    **dict.fromkeys(("LockHolder", "lock_prefix"), "components.client.locks.queue"),
    "RegistryEntry": "components.interfaces.registry",
    **dict.fromkeys(("Registry", "RegistryListing", "TransactionResult"), "components.client.registry.api"),
    "RegistryMapping": "components.client.registry.mapping",
    "SyncRegistryMapping": "components.client.blocking.mapping",
    "RegistryMirror": "components.client.registry.mirror",
    "TrustedClock": "components.client.trusted_clock",
    "Setting": "config.fields.setting_marks",
    "PrefixDeletion": "components.client.registry.prefix_deletion",
    **dict.fromkeys(("RegistryWatch", "RegistryChange", "RegistryBatch"), "components.client.registry.watch"),
    "Resources": "components.client.resources",
    **dict.fromkeys(
        ("ResourceRow", "ResourceList", "ActionResult", "ResourceChange"), "components.client.resource_results"
    ),
    "ResourceWatch": "components.client.resource_watch",
    "register_type": "bus.values.models",
    **dict.fromkeys(("Section", "SectionDraft"), "components.sections.section"),
    **dict.fromkeys(("Duration", "between"), "config.fields.quantities"),
    "write_atomic": "config.atomic_files",
    "backoff": "bus.backoff",
    "Verbatim": "config.loading.verbatim",
    **dict.fromkeys(("StandaloneResource", "StandaloneResources"), "controllers.runtime.standalone_resources"),
    **dict.fromkeys(("resource_source", "resource_test"), "controllers.runtime.standalone_resources"),
    "now": "bus.wall_clock",
    **dict.fromkeys(("actor_task", "setup", "task", "teardown", "validator"), "controllers.runtime.lifecycle"),
    "secret_check": "controllers.runtime.lifecycle",
    **dict.fromkeys(("discovery_deadline", "single_threaded"), "controllers.runtime.lifecycle"),
    "Undiscovered": "controllers.api.partial_discovery",
    **dict.fromkeys(("escape_name", "unescape_name"), "controllers.api.escaping"),
    **dict.fromkeys(("cancelled", "progress"), "controllers.api.progress"),
    "closest_match": "config.hints.suggestions",
    "format_time": "bus.text.timestamps",
    **dict.fromkeys(("is_process_killed", "read_host_boot_id"), "controllers.host.procfs"),
    "register_secret": "config.secrets.known_secrets",
    "is_literal_secret": "config.secrets.secret_text",
    **dict.fromkeys(("CommandResult", "run_command"), "controllers.commands.subprocesses"),
    "content_reference": "controllers.schema.content",
    **dict.fromkeys(("InstanceStatus", "Primary", "PrimarySettings", "Replicable"), "controllers.api.replication"),
    **dict.fromkeys(("Preview", "Previewable", "Proposal", "Restorable", "SavePoint"), "controllers.api.abilities"),
    "Reporter": "controllers.api.reporter",
    "Secret": "config.fields.field_types",
    **dict.fromkeys(("Controller", "Found", "Member", "Node", "Resource", "action"), "controllers.api.base"),
    "CodeWatch": "components.daemon.hosting.code_watch",
    **dict.fromkeys(("Component", "IdentitySource", "hookimpl"), "plugins.hookspecs"),
}
"""The module of each name. All other exported names are classes in `errors`."""


def _load(name: str) -> Any:
    if name == "__all__":  # for `help(covey)`
        value: Any = sorted({*_HOMES, *_errors()})
    elif name in ("errors", "testing"):
        value = import_module(f".{name}", __name__)
    elif name in _HOMES:
        _require_linux()
        value = getattr(import_module(f".{_HOMES[name]}", __name__), name)
    elif name == "CeleryTransport":  # It needs the extra `celery`, so it is not in `__all__`.
        value = import_module(".plugins.builtin.celery.transport", __name__).CeleryTransport
    elif name[:1].isupper() and name in _errors():
        value = _errors()[name]
    else:
        raise AttributeError(f"module 'covey' has no attribute {name!r}")
    globals()[name] = value
    return value


def _require_linux() -> None:
    from .components.system.operating_system import unsupported_system

    if reason := unsupported_system():
        raise ImportError(reason)


if not TYPE_CHECKING:  # a type checker would accept any misspelt name
    __getattr__ = _load


def __dir__() -> list[str]:
    return sorted({*globals(), *_HOMES, *_errors()})


def _errors() -> dict[str, Any]:
    module = import_module(".errors", __name__)
    classes = ((name, found) for name, found in vars(module).items() if isinstance(found, type))
    return {name: found for name, found in classes if issubclass(found, module.CoveyError)}
