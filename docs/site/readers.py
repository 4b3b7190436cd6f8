"""Decide on which page of the Python reference each public name appears.

A name goes to the reader of the module that defines it. There is no default: a name from a module that no reader lists
stops `make reference`, so that its author has to choose.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from fnmatch import fnmatchcase

import covey
import covey.testing
from markup import prose


@dataclass(frozen=True)
class Reader:
    """A page of the reference."""

    page: str
    subject: str
    introduction: str
    first: str
    """The most used names, which open the page in this order, whichever module defines them."""
    modules: str
    """Patterns for the modules of its other names. Use `*` only where a new module would have the same reader."""

    def has_module(self, module: str) -> bool:
        return any(fnmatchcase(module, pattern) for pattern in self.modules.split())


READERS = (
    Reader(
        "python",
        "programs",
        "Write an [`App`](../develop/app.md), or open a connection with `connect` or `connect_sync` and "
        "[use the bus](../develop/bus.md) directly.\nA class whose name begins with `Sync` is the blocking form of the "
        "class without that prefix, which describes the methods of both.",
        first="""
            App connect connect_sync Connection Client SyncConnection Event Subscription Stream Queue Job JobSummary
            RunningJob cancelled Registry Lock Lease Request verb Role headers Middleware Message to_seconds
        """,
        modules="""
            apps.* bus.messages bus.values.models bus.rpc.client bus.rpc.services.* bus.rpc.typed.*
            components.client.blocking.* components.client.groups components.client.handler_signature
            components.client.event_failures components.client.routine_calls
            components.client.locks.* components.operations.* components.client.queues.*
            components.client.registry.* components.client.resource* components.daemon.process.systemd_notify
            components.interfaces.cluster_file components.interfaces.groups components.interfaces.health
            components.interfaces.nodes components.interfaces.queue components.interfaces.registry
        """,
    ),
    Reader(
        "python-controllers",
        "controllers",
        "A [controller](../develop/authors.md) is a subclass of `Controller`, which yields a `Found` for each resource "
        "and marks its actions with `action`.\nThe helpers for files, processes and secrets also serve components.",
        first="""
            Controller Found Resource action Node run_command CommandResult progress setup task teardown Reporter
        """,
        modules="""
            controllers.api.abilities controllers.api.base controllers.api.escaping controllers.api.partial_discovery
            controllers.commands.* controllers.runtime.lifecycle controllers.schema.* controllers.host.*
            bus.text.* config.atomic_files config.hints.* config.secrets.*
        """,
    ),
    Reader(
        "python-replication",
        "replication",
        "With these names, a controller lets failover run a database as a "
        "[primary with replicas](../develop/replicable.md).",
        first="""
            Replicable InstanceStatus Primary PrimarySettings testing.replication_contract testing.InstanceDriver
        """,
        modules="controllers.api.replication",
    ),
    Reader(
        "python-components",
        "components",
        "A plugin declares a [component](../develop/components.md) with `Component`, and its `main` gets a "
        "`ComponentContext`.\nIt uses the bus as [programs](python.md) do. The types for settings, such as `Duration` "
        "and `Secret`, also serve a controller's options.",
        first="Component hookimpl ComponentContext RegistryMirror TrustedClock Section SectionDraft Finding",
        modules="""
            bus.backoff bus.lease_clock bus.rpc.component_context bus.rpc.timing.* bus.server.* bus.wall_clock
            components.daemon.hosting.code_watch components.client.features components.policy.limits
            components.sections.* config.fields.*
            config.loading.* controllers.runtime.standalone_resources plugins.*
        """,
    ),
    Reader(
        "python-testing",
        "tests",
        prose(covey.testing.__doc__ or "").partition("\n\n")[2],
        first="""
            testing.Apps testing.wait_until_idle testing.running_cluster testing.Cluster testing.Node
            testing.check_controller testing.contract testing.FakeNode testing.HostedNode testing.HostedCluster
            testing.Clock
        """,
        modules="testing",
    ),
)


def public_names() -> dict[str, str]:
    """Return the module of each public name except the exception classes, both without the prefix `covey.`."""
    return covey._HOMES | {f"testing.{name}": "testing" for name in covey.testing.__all__}


def group_by_reader(modules: Mapping[str, str]) -> dict[Reader, list[str]]:
    """Return each reader's names: the most used ones, and then the others in alphabetical order."""
    groups = {reader: reader.first.split() for reader in READERS}
    placed = [name for names in groups.values() for name in names]
    if wrong := [name for name in placed if name not in modules or placed.count(name) > 1]:
        raise ValueError(f"`first` in {__file__} has names that are repeated or not public: {wrong}")
    for name in sorted(modules.keys() - placed, key=lambda name: (name.lower(), name)):
        readers = [reader for reader in READERS if reader.has_module(modules[name])]
        if len(readers) != 1:
            raise ValueError(f"exactly one reader in {__file__} must list {modules[name]}, which defines covey.{name}")
        groups[readers[0]].append(name)
    return groups
