"""Which process is behind a bus client or a service.

A program is called by its service's name, but sends under its client's name, such as `client-7`. A response links the
two, so this also works for recordings. A broker's status adds process ids, and providers that have not responded.
"""

import re
from fnmatch import filter as filter_names
from typing import TYPE_CHECKING

from covey.bus.routine import JOB_TRACE_PREFIX, POLL_PREFIX
from covey.components.client.built_in import BUILT_IN, COMPONENTS

from .recent import Recent

if TYPE_CHECKING:
    from covey.bus.capture.record import Record
    from covey.bus.server.interface import BrokerStatus, ClientStatus

MAX_SERVICES = 100
"""Services that are remembered for one process."""

ANONYMOUS = "client"
"""The name of a process that has chosen no name and provides no service."""

_JOINING_NAME = re.compile(r"join-\d+")
_ASSIGNED_NAME = re.compile(r"client-[0-9.]+")


def service_of(request: Record) -> str:
    """Return the service that a request is addressed to."""
    return request.destination.partition("@")[0]


def is_built_in(client: str) -> bool:
    """Whether a client with the role `component` is covey's own. A third-party plugin has that role too."""
    return client in BUILT_IN or bool(_ASSIGNED_NAME.fullmatch(client))


def is_from_broker(response: Record) -> bool:
    """Whether a response is a broker's error, sent in place of a provider that is missing, full or dead."""
    return response.kind == "error" and response.source.startswith("bus@")


def _list_names(client: ClientStatus) -> list[str]:
    """Return a client's services. For one that has none, its label stands in."""
    return client.services or ([client.label] if client.label else [])


class Processes:
    """Groups clients, given as `name@node`, into processes. A process is identified by one of its clients."""

    def __init__(self) -> None:
        self._processes: Recent[str, str] = Recent()  # By client, if it is not the only one of its process.
        self._services: Recent[str, set[str]] = Recent()  # By process.
        self._providers: Recent[str, str] = Recent()  # The latest of each service.
        self._components: Recent[str, None] = Recent()  # covey's own clients, as an ordered set.
        self._inferred: Recent[str, set[str]] = Recent()  # Services by client. None are inferred if a status has it.

    def add_status(self, node: int, status: BrokerStatus) -> None:
        """Learn from a broker's `bus.status`.

        A process's other connections are grouped with the one that provides services. Several that do stay apart, as
        the components do that share a process.
        """
        providers: dict[int, list[str]] = {}
        for client in status.parties:
            self._inferred[f"{client.name}@{node}"] = set()
            if client.role == "component" and is_built_in(client.name):
                self._components[f"{client.name}@{node}"] = None
            if names := _list_names(client):
                address = f"{client.name}@{node}"
                providers.setdefault(client.pid, []).append(address)
                self._processes.pop(address, None)
                for service in names:
                    self.add_provider(address, service)
        for client in status.parties:
            if client.pid and not _list_names(client) and len(found := providers.get(client.pid, [])) == 1:
                self._processes[f"{client.name}@{node}"] = found[0]

    def add_call(self, request: Record, response: Record) -> None:
        """Learn from a request and its response."""
        if not is_from_broker(response):
            self.add_provider(response.source, service_of(request))

    def add_provider(self, client: str, service: str) -> None:
        """Note that a client provides a service."""
        process = self.process_of(client)
        services = self._services.get(process, set())
        if len(services) < MAX_SERVICES:
            services.add(service)
        self._services[process] = services
        self._providers[service] = process

    def infer(self, client: str, services: set[str]) -> None:
        """Note the services of a client's process as its traces suggest them, unless more is known."""
        if services and self.is_unidentified(client):
            self._inferred[client] = set(services)

    def is_unidentified(self, client: str) -> bool:
        """Whether a client may belong to any program."""
        is_known = client in self._inferred or self.provides(client)
        return not is_known and bool(_ASSIGNED_NAME.fullmatch(client.partition("@")[0]))

    def likely_services(self, client: str) -> set[str]:
        """Return the known services of a client's process, or else the inferred ones."""
        return self.provides(client) or self._inferred.get(client, set())

    def likely_label(self, client: str) -> str:
        """Like `label`, but also with an inferred name. Only the brief view shows those."""
        if self.provides(client) or not (services := self.likely_services(client)):
            return self.label(client)
        return f"{'+'.join(sorted(services))}@{client.partition('@')[2]}"

    def process_of(self, client: str) -> str:
        return self._processes.get(client, client)

    def provides(self, client: str) -> set[str]:
        """Return the known services of a client's process."""
        return self._services.get(self.process_of(client), set())

    def name(self, client: str) -> str:
        """Name a client's process after its services, such as `shop` or `admin+shop`, or else after the client.

        covey's own processes keep their names: `controllers` provides a service for each built-in controller.
        """
        own, services = self.process_of(client).partition("@")[0], self.provides(client)
        if services and own not in services and own not in COMPONENTS:
            return "+".join(sorted(services))
        return ANONYMOUS if _ASSIGNED_NAME.fullmatch(own) else own

    def label(self, client: str) -> str:
        """Return an address, with an assigned name such as `client-7` replaced by that of its process."""
        if not (self.provides(client) and _ASSIGNED_NAME.fullmatch(client.partition("@")[0])):
            return client
        provider = self.process_of(client)
        name, _, node = provider.partition("@")
        return f"{self.name(client)}@{node}" if _ASSIGNED_NAME.fullmatch(name) else provider

    def all_names(self, client: str) -> set[str]:
        """Return the names, without a node, under which a client may be shown."""
        names = {client.partition("@")[0], self.process_of(client).partition("@")[0]}
        return names if names.intersection(COMPONENTS) else names | self.likely_services(client)

    def clients_named(self, pattern: str) -> list[str]:
        """Return the known clients that have chosen a name, and have any name that matches a shell pattern."""
        chosen = [client for client in (*self._services, *self._processes) if not client.startswith("client-")]
        return [client for client in chosen if filter_names(self.all_names(client), pattern)]

    def is_component(self, client: str) -> bool:
        """Whether a client is one of covey's own components, or the process in which covey runs a controller."""
        name = client.partition("@")[0]
        if name in BUILT_IN or client in self._components or _JOINING_NAME.fullmatch(name):
            return True
        return any(other.startswith("controller.") for other in self.all_names(client))

    def is_unnamed_handler(self, record: Record) -> bool:
        """Whether a message's sender continues another client's trace, but is not known to provide a service."""
        if record.kind not in ("request", "event") or not record.cause or self.likely_services(record.source):
            return False
        has_begun_trace = record.cause.startswith((f"{record.source}#", POLL_PREFIX, JOB_TRACE_PREFIX))
        return not (has_begun_trace or self.is_component(record.source))

    def provider_name(self, service: str) -> str:
        """Name the process that provides a service."""
        provider = self._providers.get(service, "")
        return self.name(provider) if service in self.provides(provider) else service
