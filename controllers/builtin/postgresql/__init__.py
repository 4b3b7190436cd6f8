"""The `postgresql` controller, which lets failover replicate a PostgreSQL database synchronously.

The code that manages servers, and psycopg with it, is imported on demand.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from covey.config.hints.install_hints import install_hint, requirements_of
from covey.controllers.api.base import Controller, Found, Resource
from covey.controllers.api.replication import InstanceStatus, Primary, PrimarySettings, Replicable
from covey.controllers.runtime.lifecycle import teardown
from covey.errors import Failed

from .options import PostgresqlOptions

if TYPE_CHECKING:
    from .instance import Instance
    from .primary import PrimaryRole

CLASS = "PostgresqlInstance"

_DESCRIPTION = {
    "version": 1,
    "summary": "A PostgreSQL server that failover runs as a primary or as a replica.",
    "key": ["Name"],
    "replication": "synchronous",
    "attributes": {
        "Name": {"type": "string", "kind": "persistent", "summary": "The name under `instances`."},
        "Data": {"type": "string", "kind": "persistent", "summary": "The data directory."},
        "Port": {"type": "uint32", "kind": "persistent", "summary": "The TCP port."},
        "Role": {"type": "string", "kind": "dynamic", "summary": "primary, replica or stopped."},
    },
    "discover": {"every": "5m"},
    "poll": {"every": "30s"},
}


class Postgresql(Controller, Replicable):
    """PostgreSQL servers as replicable resources."""

    options: PostgresqlOptions
    _define_hint = "list the server under `controllers.postgresql.options.instances`"

    def __init__(self) -> None:
        self._instances: dict[str, Instance] = {}
        self._primaries: dict[str, PrimaryRole] = {}
        if not self.options.instances:
            return
        try:
            from .instance import Instance
            from .primary import PrimaryRole
        except ImportError as error:
            hint = install_hint(*requirements_of("postgresql"))
            raise Failed(f"psycopg cannot be imported: {error}", hint) from None
        for name, options in self.options.instances.items():
            self._instances[name] = Instance(options, self.node.name)
            self._primaries[name] = PrimaryRole(self._instances[name])

    def describe(self) -> Mapping[str, Any]:
        """Return the class, if there are instances."""
        return {"covey": 4, "classes": {CLASS: _DESCRIPTION}} if self._instances else {}

    def discover(self) -> Iterator[Found]:
        """Yield one resource for each entry of `instances`, whether or not it has data."""
        for name, options in self.options.instances.items():
            yield Found(CLASS, key={"Name": name}, Data=str(options.data), Port=options.port)

    def configured_keys(self) -> dict[str, list[dict[str, Any]]]:
        """Return the keys of the class's resources."""
        return {CLASS: [{"Name": name} for name in self._instances]}

    def read(self, resource: Resource) -> dict[str, Any]:
        """Return the role, without connecting to the server."""
        with self._using(resource) as instance:
            return {"Role": instance.server.role() if instance.server.processes() else "stopped"}

    def instance_status(self, resource: Resource) -> InstanceStatus:
        with self._using(resource) as instance:
            return instance.monitor.status()

    def start_instance(self, resource: Resource) -> None:
        with self._using(resource) as instance:
            instance.start()

    def stop_instance(self, resource: Resource) -> None:
        with self._using(resource) as instance:
            instance.server.stop()

    def follow(self, resource: Resource, primary: Primary) -> None:
        with self._using(resource) as instance:
            instance.follow(primary)

    def rejoin(self, resource: Resource, primary: Primary) -> None:
        from .rejoin import rejoin

        with self._using(resource) as instance:
            rejoin(instance, primary)

    def promote(self, resource: Resource, settings: PrimarySettings) -> None:
        with self._using(resource):
            self._primaries[resource.key["Name"]].promote(settings)

    def restart_primary(self, resource: Resource, settings: PrimarySettings) -> None:
        with self._using(resource):
            self._primaries[resource.key["Name"]].restart_primary(settings)

    def configure_primary(self, resource: Resource, settings: PrimarySettings) -> None:
        with self._using(resource):
            self._primaries[resource.key["Name"]].configure_primary(settings)

    @teardown
    def disconnect(self) -> None:
        """Close the connections. The servers keep running."""
        for instance in self._instances.values():
            instance.monitor.disconnect()

    @contextmanager
    def _using(self, resource: Resource) -> Iterator[Instance]:
        """Yield the resource's instance. An OSError, such as a full disk, is reported as Failed and not as a bug."""
        try:
            yield self._instances[resource.key["Name"]]
        except OSError as error:
            raise Failed(str(error)) from error
